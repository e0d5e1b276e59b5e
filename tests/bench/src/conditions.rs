//! Observes the machine during a benchmark: steal time, the CPU time of other processes, and the CPU's speed.
//!
//! Not here: deciding whether an attempt was disturbed (attempts).

use std::collections::BTreeMap;
use std::fs;
use std::hint::black_box;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::results::Conditions;
use crate::smoke::Size;
use crate::statistics::{median, rounded};

const CALIBRATION_DURATION: Size<Duration> = Size { full: Duration::from_millis(500), smoke: Duration::ZERO };
const CALIBRATION_NUMBERS: usize = 1 << 16;
const SETTLE_INTERVAL: Size<Duration> = Size { full: Duration::from_millis(500), smoke: Duration::ZERO };
const SETTLE_INTERVALS_MAX: usize = 6;
/// A fifth of a core during one interval, in ticks of 10 ms.
const SETTLED_TICKS_MAX: u64 = 10;
/// `PF_KTHREAD` in the flags of /proc/PID/stat.
const KERNEL_THREAD: u64 = 0x0020_0000;

/// Cumulative CPU time, in clock ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct CpuTicks {
    /// All CPUs, whether busy or idle.
    total: u64,
    steal: u64,
    /// This process and its descendants.
    own: u64,
    /// All other processes. Kernel threads are left out, because they do the benchmark's I/O.
    others: u64,
}

struct Process {
    parent: u64,
    /// Includes reaped children, so that a sum over processes also counts the short-lived ones.
    ticks: u64,
}

/// The state of the machine when a benchmark began.
pub(crate) struct Observer {
    calibration_us: f64,
    ticks: CpuTicks,
}

impl Observer {
    pub(crate) fn start() -> Result<Self> {
        Ok(Self { calibration_us: calibrate(), ticks: CpuTicks::read()? })
    }

    pub(crate) fn finish(self) -> Result<Conditions> {
        let used = CpuTicks::read()?.since(self.ticks);
        Ok(Conditions {
            steal_percent: used.percent(used.steal),
            others_percent: used.percent(used.others),
            calibration_us: rounded(self.calibration_us.midpoint(calibrate())),
        })
    }
}

/// Returns the share of all CPUs that other processes use during the next `window`.
pub(crate) async fn others_percent(window: Duration) -> Result<f64> {
    let used = CpuTicks::during(window).await?;
    Ok(used.percent(used.others))
}

/// Waits a bounded time for the systems under test to go idle, so that one's compactions do not slow the next one.
pub(crate) async fn settle() -> Result<()> {
    for _ in 0..SETTLE_INTERVALS_MAX {
        if CpuTicks::during(SETTLE_INTERVAL.get()).await?.own <= SETTLED_TICKS_MAX {
            break;
        }
    }
    Ok(())
}

/// Returns the median microseconds to sort a fixed array. A busy host slows this down without causing steal time.
fn calibrate() -> f64 {
    let mut random = SmallRng::seed_from_u64(0);
    let numbers: Vec<u64> = (0..CALIBRATION_NUMBERS).map(|_| random.random()).collect();
    let deadline = Instant::now() + CALIBRATION_DURATION.get();
    let mut times = Vec::new();
    while times.is_empty() || Instant::now() < deadline {
        let mut copy = numbers.clone();
        let began = Instant::now();
        black_box(&mut copy).sort_unstable();
        times.push(began.elapsed().as_secs_f64() * 1e6);
    }
    median(times)
}

impl CpuTicks {
    fn read() -> Result<Self> {
        let entries = fs::read_dir("/proc")?.flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        // A process may exit meanwhile.
        let stats: Vec<String> = pids.filter_map(|pid| fs::read_to_string(format!("/proc/{pid}/stat")).ok()).collect();
        Self::parse(&fs::read_to_string("/proc/stat")?, &stats, std::process::id().into())
            .context("/proc/stat has an unexpected format")
    }

    fn parse(machine_stat: &str, process_stats: &[String], own_pid: u64) -> Option<Self> {
        // Steal time is the eighth column. The guest times after it are already part of the user time.
        let columns = machine_stat.split_whitespace().skip(1).take(8).map(|column| column.parse().ok());
        let columns: Vec<u64> = columns.collect::<Option<_>>()?;
        let mut ticks = Self { total: columns.iter().sum(), steal: *columns.get(7)?, ..Self::default() };
        let processes: BTreeMap<u64, Process> = process_stats.iter().filter_map(|stat| user_process(stat)).collect();
        for (pid, process) in &processes {
            let ancestors = std::iter::successors(Some(*pid), |pid| Some(processes.get(pid)?.parent));
            if ancestors.take(processes.len()).any(|pid| pid == own_pid) {
                ticks.own += process.ticks;
            } else {
                ticks.others += process.ticks;
            }
        }
        Some(ticks)
    }

    async fn during(window: Duration) -> Result<Self> {
        let before = Self::read()?;
        tokio::time::sleep(window).await;
        Ok(Self::read()?.since(before))
    }

    fn since(self, earlier: Self) -> Self {
        Self {
            total: self.total.saturating_sub(earlier.total),
            steal: self.steal.saturating_sub(earlier.steal),
            own: self.own.saturating_sub(earlier.own),
            others: self.others.saturating_sub(earlier.others),
        }
    }

    fn percent(self, ticks: u64) -> f64 {
        rounded(100.0 * ticks as f64 / self.total.max(1) as f64)
    }
}

/// Parses /proc/PID/stat. Returns `None` for a kernel thread.
fn user_process(stat: &str) -> Option<(u64, Process)> {
    let pid = stat.split_once(' ')?.0.parse().ok()?;
    let after_name: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    // Fields are numbered as in proc(5).
    let field = |number: usize| after_name.get(number - 3)?.parse::<u64>().ok();
    let process = Process { parent: field(4)?, ticks: (14..=17).map(field).sum::<Option<u64>>()? };
    (field(9)? & KERNEL_THREAD == 0).then_some((pid, process))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descendants_and_kernel_threads_are_not_other_processes() {
        let stats = [(1, 0, 0), (2, 0, KERNEL_THREAD), (10, 1, 0), (11, 10, 0), (12, 11, 0), (20, 1, 0)]
            .map(|(pid, parent, flags)| format!("{pid} (a) b) S {parent} 0 0 0 -1 {flags} 9 9 9 9 1 2 3 4 20 0"));
        let ticks = CpuTicks::parse("cpu  50 0 10 130 0 0 0 10 7 7\ncpu0 1", &stats, 10).unwrap();
        assert_eq!(ticks, CpuTicks { total: 200, steal: 10, own: 30, others: 20 });
        assert_eq!(ticks.percent(ticks.steal), 5.0);
    }
}
