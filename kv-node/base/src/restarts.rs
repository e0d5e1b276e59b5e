//! The file `restarts`, from which a node learns that its previous process crashed, was killed or lost power.
//!
//! Each line is the time of a start after such an end, in Unix milliseconds. A last line `running` is removed by a
//! graceful shutdown.
//!
//! Invariants: the file only informs doctor, so an unreadable or unwritable file never stops the node.
//!
//! Not here: detecting an outdated copy of the data directory (`identity::starts`).

use crate::data_path::DataPath;
use crate::{atomic_file, log};

const FILE: &str = "restarts";
const RUNNING: &str = "running";
const RESTARTS_KEPT: usize = 16;

/// Records that a process runs in `directory`. Returns the times of the latest unclean restarts, oldest first.
#[must_use]
pub fn begin(directory: &DataPath, now_ms: u64) -> Vec<u64> {
    let bytes = directory.join(FILE).read().ok().flatten().unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let mut times: Vec<u64> = text.lines().filter_map(|line| line.parse().ok()).collect();
    if text.lines().last() == Some(RUNNING) {
        log::info!("the previous process did not shut down gracefully");
        times.push(now_ms);
    }
    let times = times.split_off(times.len().saturating_sub(RESTARTS_KEPT));
    write(directory, &times, RUNNING);
    times
}

/// Records a graceful shutdown. `times` is the result of [`begin`].
pub fn end(directory: &DataPath, times: &[u64]) {
    write(directory, times, "");
}

fn write(directory: &DataPath, times: &[u64], last_line: &str) {
    let lines: Vec<String> = times.iter().map(u64::to_string).chain([last_line.to_owned()]).collect();
    let path = directory.join(FILE);
    if let Err(error) = path.replace(lines.join("\n").as_bytes(), atomic_file::DEFAULT_MODE) {
        log::warn!(error = %error.source, "cannot write {path}: doctor may miss an unclean restart");
        // On a full disk, the old content would report a graceful shutdown as a crash.
        let _ = path.remove();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_start_without_a_graceful_shutdown_before_it_is_recorded() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = DataPath::from(temporary.path());
        assert!(begin(&directory, 1).is_empty());
        assert_eq!(begin(&directory, 2), [2]);
        end(&directory, &[2]);
        assert_eq!(begin(&directory, 3), [2]);
        let latest = (4..=30).map(|now_ms| begin(&directory, now_ms)).collect::<Vec<_>>().pop().unwrap();
        assert_eq!(latest, (15..=30).collect::<Vec<_>>());
    }

    #[test]
    fn a_damaged_file_and_a_full_disk_report_no_crash() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = DataPath::from(temporary.path());
        std::fs::write(temporary.path().join(FILE), b"\xff\n-1\n").unwrap();
        assert!(begin(&directory, 1).is_empty());
        std::os::unix::fs::symlink("/dev/full", temporary.path().join("restarts.tmp")).unwrap();
        end(&directory, &[]);
        assert!(begin(&directory, 2).is_empty());
    }
}
