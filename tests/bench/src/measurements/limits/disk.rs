//! Measures the rate and latency of small writes followed by fdatasync.
//!
//! Not here: RocksDB's synced writes (rocks).

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::{Limit, Watch};

/// About the size of one put in the log.
const RECORD: [u8; 512] = [7; 512];
/// Size of the file that is overwritten cyclically.
const PREALLOCATED_BYTES: usize = 64 << 20;

/// The file grows with each record, so its length is synced as well.
pub(super) fn append(each: Duration) -> Result<Limit> {
    let directory = tempfile::tempdir()?;
    let mut file = File::create(directory.path().join("log"))?;
    let mut watch = Watch::start(each)?;
    while watch.goes_on() {
        let began = Instant::now();
        file.write_all(&RECORD)?;
        file.sync_data()?;
        watch.record(began);
    }
    Ok(watch.limit(1))
}

/// Overwrites preallocated blocks.
pub(super) fn overwrite(each: Duration) -> Result<Limit> {
    let directory = tempfile::tempdir()?;
    let mut file = File::create(directory.path().join("log"))?;
    file.write_all(&vec![0; PREALLOCATED_BYTES])?;
    file.sync_all()?;
    let mut watch = Watch::start(each)?;
    for at in (0..PREALLOCATED_BYTES as u64).step_by(RECORD.len()).cycle() {
        if !watch.goes_on() {
            break;
        }
        let began = Instant::now();
        file.write_all_at(&RECORD, at)?;
        file.sync_data()?;
        watch.record(began);
    }
    Ok(watch.limit(1))
}
