//! Keeps a data directory usable by the node's user, and explains a directory that is not.
//!
//! An offline command that runs as root switches to the directory's owner. Unlike a `chown` at the end, that also holds
//! if the command is interrupted.
//!
//! Not here: the mode of new files (the umask, in `main`).

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use kv_node_base::config::Config;
use kv_node_base::identity::IDENTITY;
use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::process::{getegid, geteuid};

/// If this process is root, makes it the owner of the node's files for good. Returns the path by which it reaches the
/// directory from now on.
pub(super) fn become_owner(directory: &Path) -> io::Result<PathBuf> {
    // The directory itself may be a mount point that belongs to root.
    let identity = fs::metadata(directory.join(IDENTITY)).ok();
    let Some(owner) = identity.filter(|file| geteuid().is_root() && file.uid() != 0) else {
        return Ok(directory.to_owned());
    };
    let directory = directory.canonicalize()?;
    env::set_current_dir(&directory)?;
    uapi::setgroups(&[fs::metadata(&directory)?.gid()])?;
    uapi::setgid(owner.gid())?;
    uapi::setuid(owner.uid())?;
    // A rescued disk may be mounted below a directory that only root can enter.
    Ok(if directory.exists() { directory } else { PathBuf::from(".") })
}

/// Returns the remedy for `error` if it is a permission error that the data directory explains.
#[must_use]
pub fn advise(config: &Config, error: &str) -> Option<String> {
    // RocksDB passes on only the operating system's text.
    if !error.contains("Permission denied") || config.is_in_memory() {
        return None;
    }
    let directory = std::path::absolute(&config.data_dir).ok()?;
    let existing = directory.ancestors().find(|path| path.exists())?;
    let path = if existing == directory { first_inaccessible(existing)? } else { existing.to_owned() };
    let owner = fs::metadata(&path).ok()?.uid();
    let (user, group) = (geteuid().as_raw(), getegid().as_raw());
    let is_inside = path.starts_with(&directory);
    let (path, directory) = (path.display(), directory.display());
    if owner == user {
        let chmod = if is_inside { format!("-R u+rwX {directory}") } else { format!("u+rwx {path}") };
        return Some(format!("the mode of {path} denies access: run `chmod {chmod}`"));
    }
    let remedy = if !config.container.is_empty() {
        format!(
            "if a directory of the host is mounted there, run `chown -R {user}:{group} DIRECTORY` on the host; a new \
             volume accepts any user in group 0, as with `--user {user}:0`"
        )
    } else if is_inside {
        format!("if that is the node's user, run `chown -R {user}:{group} {directory}`")
    } else {
        format!("if that is the node's user, run `install -d -o {user} -g {group} {directory}` as root")
    };
    Some(format!("{path} belongs to user {owner}, but this process runs as user {user}: {remedy}"))
}

fn first_inaccessible(path: &Path) -> Option<PathBuf> {
    if access(path, Access::READ_OK | Access::WRITE_OK) == Err(Errno::ACCESS) {
        return Some(path.to_owned());
    }
    let mut entries = fs::read_dir(path).ok()?.flatten().filter(|entry| entry.file_name() != "lost+found");
    entries.find_map(|entry| first_inaccessible(&entry.path()))
}
