//! Disk fault injection for one process, by an `LD_PRELOAD` library that intercepts its reads, writes and syncs.
//!
//! Invariants: while the library is disarmed, every call behaves normally. Arming it affects the running process
//! immediately, without a restart.
//!
//! Not here: disks that fill up (disk) or lose power (image).

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

const SOURCE: &str = include_str!("bad_disk.c");
/// The layout of the control file that the library maps: five 32-bit numbers, a path substring and a path suffix.
const NUMBERS_BYTES: usize = 20;
const PART_BYTES: usize = 32;
const SUFFIX_BYTES: usize = 16;
const SLOW_SYNC_DELAY: Duration = Duration::from_millis(100);

/// The fault that an intercepted call suffers. The numbers match those in bad_disk.c.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// fsync and fdatasync fail with EIO, and nothing was synced.
    SyncFails = 1,
    /// fsync and fdatasync report success, but nothing was synced.
    SyncLies = 2,
    /// A write fails with EIO.
    WriteFails = 3,
    /// A write fails with ENOSPC.
    DiskFull = 4,
    /// Half of a write is written, then the process dies.
    Torn = 5,
    /// A read returns one flipped bit.
    Rot = 6,
    /// A read returns no bytes, as at the end of the file.
    ShortRead = 7,
    /// A read fails with EIO.
    ReadFails = 8,
    /// A sync takes 100 ms longer.
    Slow = 9,
    /// The process dies before a write, a sync or a rename.
    Dies = 10,
    /// A sync waits until the library is disarmed.
    Hangs = 11,
    /// A read takes longer, however many others run at the same time.
    SlowRead = 12,
}

/// Selects the calls that suffer a fault.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    /// The fault to inject.
    pub fault: Fault,
    /// A substring that the file's path must contain.
    pub part: &'static str,
    /// A suffix that the file's path must have.
    pub suffix: &'static str,
    /// The number of matching calls that succeed first.
    pub skip: u32,
    /// The number of matching calls that then suffer the fault.
    pub times: u32,
}

/// The fault injector of one process.
#[derive(Debug)]
pub struct BadDisk {
    control: File,
    library: PathBuf,
}

impl BadDisk {
    /// Compiles the library, and creates its control file in a directory. A C compiler is available, because RocksDB
    /// needs one.
    pub fn new(directory: &Path) -> Result<Self> {
        fs::create_dir_all(directory)?;
        let directory = directory.canonicalize()?;
        let (source, library, path) =
            (directory.join("bad_disk.c"), directory.join("bad_disk.so"), directory.join("control"));
        fs::write(&source, SOURCE)?;
        fs::write(&path, [0; NUMBERS_BYTES + PART_BYTES + SUFFIX_BYTES])?;
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-O1", "-Wall", "-Werror", &format!("-DCONTROL={path:?}"), "-o"]);
        let output = compiler.arg(&library).arg(&source).output().context("starting cc")?;
        ensure!(output.status.success(), "cc: {}", String::from_utf8_lossy(&output.stderr));
        Ok(Self { control: OpenOptions::new().read(true).write(true).open(path)?, library })
    }

    /// The library's path, for `LD_PRELOAD`.
    #[must_use]
    pub fn library(&self) -> PathBuf {
        self.library.clone()
    }

    /// Applies the rule to the running process and the next, and resets the count of hits.
    pub fn arm(&self, rule: Rule) -> Result<()> {
        self.arm_with_delay(rule, SLOW_SYNC_DELAY)
    }

    /// Adds `delay` to every sync of every file.
    pub fn delay_syncs(&self, delay: Duration) -> Result<()> {
        self.arm_with_delay(Rule { fault: Fault::Slow, part: "", suffix: "", skip: 0, times: u32::MAX }, delay)
    }

    /// Makes every sync of every file wait for [`BadDisk::disarm`].
    pub fn hang_syncs(&self) -> Result<()> {
        self.arm(Rule { fault: Fault::Hangs, part: "", suffix: "", skip: 0, times: u32::MAX })
    }

    /// Adds `delay` to every sync of an SST file, which slows flushes and compactions but not the Raft log.
    pub fn delay_table_syncs(&self, delay: Duration) -> Result<()> {
        self.arm_with_delay(Rule { fault: Fault::Slow, part: "", suffix: ".sst", skip: 0, times: u32::MAX }, delay)
    }

    /// Adds `delay` to every read of an SST file, as on a network disk with unlimited parallelism.
    pub fn delay_table_reads(&self, delay: Duration) -> Result<()> {
        self.arm_with_delay(Rule { fault: Fault::SlowRead, part: "", suffix: ".sst", skip: 0, times: u32::MAX }, delay)
    }

    /// Makes a sync of RocksDB's directory hang for an hour, after `skip` others.
    pub fn block_data_directory_sync(&self, skip: u32) -> Result<()> {
        let rule = Rule { fault: Fault::Slow, part: "", suffix: "/data/data", skip, times: 1 };
        self.arm_with_delay(rule, Duration::from_secs(3600))
    }

    fn arm_with_delay(&self, rule: Rule, delay: Duration) -> Result<()> {
        self.disarm()?;
        let mut patterns = vec![0; PART_BYTES + SUFFIX_BYTES];
        for (text, from, length) in [(rule.part, 0, PART_BYTES), (rule.suffix, PART_BYTES, SUFFIX_BYTES)] {
            ensure!(text.len() < length, "{text} is too long");
            let field = patterns.get_mut(from..from + text.len()).context("the pattern fits into its field")?;
            field.copy_from_slice(text.as_bytes());
        }
        self.control.write_all_at(&patterns, NUMBERS_BYTES as u64)?;
        for (offset, number) in [(4, rule.skip), (8, rule.times), (12, 0), (16, u32::try_from(delay.as_micros())?)] {
            self.control.write_all_at(&number.to_ne_bytes(), offset)?;
        }
        Ok(self.control.write_all_at(&(rule.fault as u32).to_ne_bytes(), 0)?)
    }

    /// Stops injecting faults.
    pub fn disarm(&self) -> Result<()> {
        Ok(self.control.write_all_at(&0_u32.to_ne_bytes(), 0)?)
    }

    /// The number of faults injected since the rule was armed.
    pub fn hits(&self) -> Result<u32> {
        let mut hits = [0; 4];
        self.control.read_exact_at(&mut hits, 12)?;
        Ok(u32::from_ne_bytes(hits))
    }
}
