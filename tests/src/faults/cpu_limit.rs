//! Limits a child process to a share of one core, without privileges.
//!
//! Like a container's CPU quota, the process gets its share of every 100 ms, and then stands still until the next
//! period. A thread reads the CPU time from /proc, and sends SIGSTOP and SIGCONT. CPU time that the process uses beyond
//! its quota before the signal arrives is deducted from the next periods.
//!
//! Invariants: dropping the limit leaves the process running.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

const PERIOD: Duration = Duration::from_millis(100);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);

/// A limit on one process. Drop it before the process is reaped, because the process id may then be reused.
#[derive(Debug)]
pub struct CpuLimit {
    is_lifted: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl CpuLimit {
    /// Limits the process to `cores`, such as 0.1.
    pub fn start(pid: u32, cores: f64) -> Result<Self> {
        let process = Pid::from_raw(i32::try_from(pid)?).context("0 is not a process id")?;
        let mut meter = CpuMeter { tasks: format!("/proc/{pid}/task").into(), threads: BTreeMap::new() };
        meter.find_threads();
        ensure!(!meter.threads.is_empty(), "a CPU limit needs /proc/{pid}/task/*/schedstat");
        // Earlier CPU time is not charged.
        meter.used();
        let is_lifted = Arc::new(AtomicBool::new(false));
        let flag = is_lifted.clone();
        let thread = thread::spawn(move || enforce(process, meter, PERIOD.mul_f64(cores), &flag));
        Ok(Self { is_lifted, thread: Some(thread) })
    }
}

impl Drop for CpuLimit {
    fn drop(&mut self) {
        self.is_lifted.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn enforce(process: Pid, mut meter: CpuMeter, quota: Duration, is_lifted: &AtomicBool) {
    // A signal fails only if the process has ended, which its owner notices.
    let send = |signal| kill_process(process, signal).unwrap_or_default();
    let mut spent = Duration::ZERO;
    let mut period_end = Instant::now();
    while !is_lifted.load(Ordering::Relaxed) {
        period_end += PERIOD;
        let rest_of_period = || period_end.saturating_duration_since(Instant::now());
        meter.find_threads();
        spent += meter.used();
        if spent < quota {
            send(Signal::CONT);
        }
        while spent < quota && !rest_of_period().is_zero() {
            thread::sleep(quota.saturating_sub(spent).max(POLL_INTERVAL_MIN).min(rest_of_period()));
            spent += meter.used();
        }
        if spent >= quota {
            send(Signal::STOP);
        }
        thread::sleep(rest_of_period());
        // Unused quota expires.
        spent = spent.saturating_sub(quota);
    }
    send(Signal::CONT);
}

/// Reads CPU time thread by thread, because /proc/PID/stat counts in ticks of 10 ms, which can be a whole quota.
struct CpuMeter {
    tasks: PathBuf,
    /// Each thread's `schedstat` and its last reading, by thread id.
    threads: BTreeMap<OsString, (File, Duration)>,
}

impl CpuMeter {
    fn find_threads(&mut self) {
        for task in fs::read_dir(&self.tasks).into_iter().flatten().flatten() {
            if !self.threads.contains_key(&task.file_name())
                && let Ok(file) = File::open(task.path().join("schedstat"))
            {
                self.threads.insert(task.file_name(), (file, Duration::ZERO));
            }
        }
    }

    /// Returns the CPU time since the last call, and forgets the threads that have ended.
    fn used(&mut self) -> Duration {
        let mut used = Duration::ZERO;
        self.threads.retain(|_, (file, last)| {
            let Some(total) = run_time(file) else { return false };
            used += total.saturating_sub(*last);
            *last = total;
            true
        });
        used
    }
}

/// The first field of `schedstat` is the thread's CPU time in nanoseconds.
fn run_time(schedstat: &File) -> Option<Duration> {
    let mut buffer = [0; 64];
    let length = schedstat.read_at(&mut buffer, 0).ok()?;
    let text = str::from_utf8(buffer.get(..length)?).ok()?;
    Some(Duration::from_nanos(text.split(' ').next()?.parse().ok()?))
}
