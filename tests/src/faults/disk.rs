//! A small tmpfs for a node's data directory, which a test can fill up.
//!
//! Invariants: the file system is unmounted on drop, even if the test failed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use rustix::io::Errno;

/// A mounted file system.
#[derive(Debug)]
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Creates the directory and mounts a file system on it. Returns `None` where mounting is not allowed.
    pub fn mount(at: &Path, mebibytes: u64) -> Result<Option<Self>> {
        fs::create_dir_all(at)?;
        let size = format!("size={mebibytes}m");
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(at).output();
        Ok(mounted.is_ok_and(|output| output.status.success()).then(|| Self(at.to_owned())))
    }

    /// Fills the disk until only `free_mib` MiB are free.
    pub fn fill_until_free(&self, free_mib: u64) -> Result<()> {
        loop {
            self.empty()?;
            let stats = rustix::fs::statvfs(&self.0)?;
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
        self.0.join("filler")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}
