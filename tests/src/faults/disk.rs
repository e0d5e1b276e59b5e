//! A small tmpfs for a node's data directory, which a test can fill up.
//!
//! Without root, a helper process mounts it in a user namespace, and the directory becomes a link into that namespace.
//!
//! Invariants: the file system is unmounted on drop, even if the test failed.

use std::fs;
use std::io::Read as _;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::Result;
use rustix::io::Errno;

/// Mounts a tmpfs with the options `$0` at `$1`, prints a line, and keeps the tmpfs as its working directory until its
/// input ends.
const HOLDER_SCRIPT: &str = r#"mount -t tmpfs -o "$0" tmpfs "$1" && cd "$1" && mkdir small-disk && echo && exec cat"#;

/// A mounted file system.
#[derive(Debug)]
pub struct SmallDisk {
    at: PathBuf,
    /// The process that keeps the file system alive, if it is mounted in a user namespace.
    holder: Option<Child>,
}

impl SmallDisk {
    /// Creates the directory, which must be missing or empty, and mounts a file system on it. Returns `None` where
    /// neither mounting nor user namespaces are allowed.
    pub fn mount(at: &Path, mebibytes: u64) -> Result<Option<Self>> {
        fs::create_dir_all(at)?;
        let size = format!("size={mebibytes}m");
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(at).output();
        if mounted.is_ok_and(|output| output.status.success()) {
            return Ok(Some(Self { at: at.to_owned(), holder: None }));
        }
        Self::mount_in_user_namespace(at, &size)
    }

    fn mount_in_user_namespace(at: &Path, options: &str) -> Result<Option<Self>> {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--mount", "sh", "-c", HOLDER_SCRIPT, options]).arg(at);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let Ok(mut holder) = command.spawn() else { return Ok(None) };
        let is_mounted = holder.stdout.take().is_some_and(|mut output| output.read_exact(&mut [0]).is_ok());
        // The top of the file system would have the canonical path `/`, so a node would find every file below it.
        let inside = format!("/proc/{}/cwd/small-disk", holder.id());
        if !is_mounted || !Path::new(&inside).is_dir() {
            // This closes the holder's input first.
            holder.wait()?;
            return Ok(None);
        }
        let disk = Self { at: at.to_owned(), holder: Some(holder) };
        fs::remove_dir(at)?;
        symlink(inside, at)?;
        Ok(Some(disk))
    }

    /// Fills the disk until only `free_mib` MiB are free.
    pub fn fill_until_free(&self, free_mib: u64) -> Result<()> {
        loop {
            self.empty()?;
            let stats = rustix::fs::statvfs(&self.at)?;
            let surplus = (stats.f_bavail * stats.f_frsize).saturating_sub(free_mib << 20);
            let filler = fs::File::create(self.filler())?;
            match rustix::fs::fallocate(&filler, rustix::fs::FallocateFlags::empty(), 0, surplus.max(1)) {
                // The node has used some of the space in the meantime, so the surplus is measured again.
                Err(Errno::NOSPC) if surplus > 1 => {}
                taken => return Ok(taken?),
            }
        }
    }

    /// Frees the space that [`SmallDisk::fill_until_free`] filled.
    pub fn empty(&self) -> Result<()> {
        if self.filler().exists() {
            fs::remove_file(self.filler())?;
        }
        Ok(())
    }

    fn filler(&self) -> PathBuf {
        self.at.join("filler")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        if let Some(holder) = &mut self.holder {
            let _ = fs::remove_file(&self.at);
            let _ = holder.kill();
            let _ = holder.wait();
        } else {
            let _ = Command::new("umount").arg("--lazy").arg(&self.at).status();
        }
    }
}
