//! Finds, lists, copies and corrupts files, such as those of data directories.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

/// Copies a directory recursively. No process may write to it during the copy.
pub fn copy_directory(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from).with_context(|| format!("reading {}", from.display()))? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_directory(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), &target).with_context(|| format!("copying {}", entry.path().display()))?;
        }
    }
    Ok(())
}

/// Lists all files under a directory, sorted by path. Tolerates a running node that removes a subdirectory.
pub fn files_below(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).with_context(|| format!("reading {}", directory.display()))? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            match files_below(&entry.path()) {
                Err(_) if !entry.path().exists() => {}
                below => found.extend(below?),
            }
        } else {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}

/// The largest non-empty file with this suffix under a directory.
pub fn largest_file(directory: &Path, suffix: &str) -> Result<PathBuf> {
    let size = |file: &PathBuf| fs::metadata(file).map(|metadata| metadata.len()).unwrap_or(0);
    let fits = |file: &PathBuf| file.to_string_lossy().ends_with(suffix) && size(file) > 0;
    let files = files_below(directory)?.into_iter().filter(fits);
    files.max_by_key(size).with_context(|| format!("no {suffix} file below {}", directory.display()))
}

/// Truncates the file to a percentage of its length.
pub fn truncate(file: &Path, percent: u64) -> Result<()> {
    keep_only(file, fs::metadata(file)?.len() * percent / 100)
}

/// Truncates the file to this many bytes.
pub fn keep_only(file: &Path, bytes: u64) -> Result<()> {
    let length = fs::metadata(file)?.len();
    ensure!(bytes < length, "{} has only {length} bytes", file.display());
    fs::OpenOptions::new().write(true).open(file)?.set_len(bytes)?;
    Ok(())
}

/// Flips one bit, `percent` of the way through the file's non-zero bytes. Zeros are skipped because they may be
/// padding.
pub fn flip_bit(file: &Path, percent: usize) -> Result<()> {
    let mut bytes = fs::read(file)?;
    let written = bytes.iter().filter(|byte| **byte != 0).count();
    let byte = bytes.iter_mut().filter(|byte| **byte != 0).nth(written * percent / 100);
    *byte.with_context(|| format!("{} is empty", file.display()))? ^= 0x10;
    fs::write(file, bytes)?;
    Ok(())
}

/// Looks for a program in the directories of `PATH`.
#[must_use]
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|directory| directory.join(name)).find(|file| file.is_file())
}
