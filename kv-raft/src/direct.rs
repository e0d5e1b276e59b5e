//! Detects whether a directory supports direct I/O (`O_DIRECT`), which bypasses the page cache.
//!
//! Not here: the direct writes themselves (`log_store`, `data_engine`).

use std::path::Path;

use rustix::fs::{Mode, OFlags};

/// The temporary file that the probe writes.
const PROBE: &str = "direct.probe";

/// An aligned page, which meets the direct I/O requirements of any disk.
#[repr(align(4096))]
struct Page([u8; 4096]);

/// Returns whether files in `dir` support direct writes. Returns false if the probe fails for any reason.
pub(crate) fn takes_direct_writes(dir: &Path) -> bool {
    let probe = dir.join(PROBE);
    let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::DIRECT | OFlags::CLOEXEC;
    let written = rustix::fs::open(&probe, flags, Mode::RUSR | Mode::WUSR)
        .and_then(|file| rustix::io::write(file, &Page([0; 4096]).0));
    // A leftover file is harmless: the next probe overwrites it.
    let _ = std::fs::remove_file(&probe);
    written.is_ok()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A temporary directory on the disk that holds the build. The default one may be on tmpfs, which either refuses
    /// direct writes or accepts them without checking their alignment.
    pub(crate) fn disk_dir() -> tempfile::TempDir {
        tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap()
    }

    #[test]
    fn a_directory_without_direct_io_support_is_detected() {
        assert!(Path::new("/proc/self").is_dir() && !takes_direct_writes(Path::new("/proc/self")));
    }

    #[test]
    fn the_probe_leaves_no_file_behind() {
        let dir = tempfile::tempdir().unwrap();
        takes_direct_writes(dir.path());
        assert!(!dir.path().join(PROBE).exists());
    }
}
