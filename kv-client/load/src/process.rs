//! Reads a process's CPU time and resident memory from /proc.
//!
//! Not here: the statistics that a node reports itself (`kvctl status`).

use std::time::Duration;

/// A failure to read a process's resource usage.
#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    /// The process does not exist, or access was denied.
    #[error("cannot read the resource usage of process {pid}")]
    Unreadable {
        /// The process id.
        pid: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The /proc files could not be parsed.
    #[error("/proc/{pid} has an unexpected format")]
    Format {
        /// The process id.
        pid: String,
    },
}

/// Clock ticks a second in /proc/PID/stat: USER_HZ, 100 on every Linux architecture Rust supports.
const TICKS_PER_SECOND: f64 = 100.0;

/// A sample of a process's resource usage.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Usage {
    /// User and system CPU time since the process started.
    pub processor: Duration,
    /// Resident memory in bytes.
    pub resident: u64,
}

/// Returns the resource usage of process `pid`, or of the current process for `"self"`.
///
/// # Errors
/// If the process's /proc files cannot be read or parsed.
pub fn usage(pid: &str) -> Result<Usage, ProcessError> {
    let read = |file: &str| {
        let unreadable = |source| ProcessError::Unreadable { pid: pid.to_owned(), source };
        std::fs::read_to_string(format!("/proc/{pid}/{file}")).map_err(unreadable)
    };
    parse(&read("stat")?, &read("status")?).ok_or_else(|| ProcessError::Format { pid: pid.to_owned() })
}

fn parse(stat: &str, status: &str) -> Option<Usage> {
    // The name in parentheses may hold spaces: fields count from after it. utime and stime are fields 14 and 15.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks: f64 = fields.get(11)?.parse::<f64>().ok()? + fields.get(12)?.parse::<f64>().ok()?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kibibytes: u64 = resident.trim().trim_end_matches(" kB").trim().parse().ok()?;
    Some(Usage { processor: Duration::from_secs_f64(ticks / TICKS_PER_SECOND), resident: kibibytes << 10 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_spaces_and_parentheses_does_not_shift_the_fields() {
        let stat = "42 (a (b) c) S 1 2 3 4 5 6 7 8 9 10 150 50 0 0 20 0 1 0 5 6 7";
        let usage = parse(stat, "Name:\ta\nVmRSS:\t    2048 kB\n").unwrap();
        assert_eq!(usage, Usage { processor: Duration::from_secs(2), resident: 2 << 20 });
    }
}
