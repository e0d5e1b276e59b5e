//! Simulates power loss with an ext4 image on a loop device as a node's data directory. A cut loses all unsynced data.
//!
//! Invariants: after a cut no write reaches the image, not even the journal's. The image is unmounted on drop.
//!
//! Not here: fillable disks (disk), and I/O errors (bad_disk).

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::wait;

/// The size of the sparse image, which exceeds the free space that a node requires.
const IMAGE_BYTES: u64 = 1 << 30;
/// The time limit for killed processes to close their files.
const RELEASE_TIMEOUT: Duration = kv_tier::HANG_TIMEOUT;
/// Calls `FS_IOC_SHUTDOWN` with `FS_SHUTDOWN_FLAGS_NOLOGFLUSH` on each directory in its arguments. Rust has no safe
/// wrapper for this ioctl, and every Debian system has Perl.
const SHUTDOWN_SCRIPT: &str = r#"
    my ($how, @disks) = (pack("L", 2), map { open(my $disk, "<", $_) or die "$_: $!"; $disk } @ARGV);
    for my $disk (@disks) { ioctl($disk, 0x8004587d, $how) or die "shutdown: $!" }
"#;

/// A mounted file system in a file.
#[derive(Debug)]
pub struct ImageDisk {
    image: PathBuf,
    at: PathBuf,
}

impl ImageDisk {
    /// Creates the directory and mounts a new image, which is stored beside it. Returns `None`, and reports a skip,
    /// where that is not allowed.
    pub fn mount(at: &Path) -> Result<Option<Self>> {
        fs::create_dir_all(at)?;
        if !rustix::process::geteuid().is_root() {
            kv_tier::skip("a power cut needs root")?;
            return Ok(None);
        }
        let disk = Self { image: at.with_extension("ext4"), at: at.to_owned() };
        File::create(&disk.image)?.set_len(IMAGE_BYTES)?;
        let made = run(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(&disk.image)).and_then(|()| disk.attach());
        match made {
            Ok(()) => Ok(Some(disk)),
            Err(reason) => {
                kv_tier::skip(format!("a power cut needs loop devices, mkfs.ext4 and perl: {reason:#}"))?;
                Ok(None)
            }
        }
    }

    fn attach(&self) -> Result<()> {
        run(Command::new("mount").args(["-t", "ext4", "-o", "loop"]).arg(&self.image).arg(&self.at))
    }

    /// Cuts the power of all these disks within microseconds. Their users get I/O errors from then on.
    pub fn cut<'a>(disks: impl IntoIterator<Item = &'a Self>) -> Result<()> {
        run(Command::new("perl").args(["-e", SHUTDOWN_SCRIPT]).args(disks.into_iter().map(|disk| &disk.at)))
    }

    /// Remounts the image after a cut, once its users have been killed. The kernel recovers the journal, and only the
    /// data that reached the image remains.
    pub async fn power_on(&self) -> Result<()> {
        wait::until(&format!("{} to be unused", self.at.display()), RELEASE_TIMEOUT, || async {
            run(Command::new("umount").arg(&self.at))
        })
        .await?;
        // A remaining mount in another process's namespace would keep the cached data that the cut must lose.
        wait::until("the kernel to release the loop device", RELEASE_TIMEOUT, || async {
            let held = Command::new("losetup").arg("--associated").arg(&self.image).output()?.stdout;
            ensure!(held.is_empty(), "still in use: {}", String::from_utf8_lossy(&held));
            Ok(())
        })
        .await?;
        self.attach()
    }
}

impl Drop for ImageDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").args(["--quiet", "--lazy"]).arg(&self.at).status();
    }
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("starting {:?}", command.get_program()))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{:?}: {}", command.get_program(), stderr.trim());
    Ok(())
}
