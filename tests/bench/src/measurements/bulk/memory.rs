//! Tracks the peak resident memory of nodes across their restarts.
//!
//! It reads the kernel's high-water mark (`VmHWM`), so no peak between two samples is missed, except in the last
//! [`SAMPLE_INTERVAL`] of a process.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use kv_tests::servers::node::NodeProcess;

use crate::measurements::footprint::high_water_mib;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Written to /proc/PID/clear_refs, resets the high-water mark to the current resident memory.
const RESET_PEAK: &str = "5";

/// The peaks of all nodes since [`Memory::reset`].
#[derive(Default)]
pub(super) struct Memory {
    /// By node number.
    nodes: RefCell<BTreeMap<usize, Tracked>>,
}

#[derive(Default)]
struct Tracked {
    pid: Option<u32>,
    may_exit: bool,
    peak_mib: f64,
}

impl Memory {
    /// Tracks the node's current process. The peak of its earlier processes still counts.
    pub(super) fn track(&self, node: &NodeProcess) {
        let mut nodes = self.nodes.borrow_mut();
        let tracked = nodes.entry(node.number()).or_default();
        (tracked.pid, tracked.may_exit) = (node.pid(), false);
    }

    /// Accepts the exit of the node's current process.
    pub(super) fn expect_exit(&self, number: usize) {
        self.nodes.borrow_mut().entry(number).or_default().may_exit = true;
    }

    /// Reads every node's peak. Fails if a node has exited unexpectedly.
    pub(super) fn sample(&self) -> Result<()> {
        for (number, tracked) in self.nodes.borrow_mut().iter_mut() {
            match tracked.pid.and_then(high_water_mib) {
                Some(mib) => tracked.peak_mib = tracked.peak_mib.max(mib),
                None => ensure!(tracked.may_exit, "node {number} has exited"),
            }
        }
        Ok(())
    }

    /// Samples until a node exits unexpectedly.
    pub(super) async fn watch(&self) -> anyhow::Error {
        loop {
            if let Err(error) = self.sample() {
                return error;
            }
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }

    /// Returns each node's peak in MiB.
    pub(super) fn peaks(&self) -> Vec<f64> {
        self.nodes.borrow().values().map(|tracked| tracked.peak_mib).collect()
    }

    /// Starts a new period.
    pub(super) fn reset(&self) {
        for tracked in self.nodes.borrow_mut().values_mut() {
            if let Some(pid) = tracked.pid {
                // Without the reset, later periods report the peak since the process started, which is never lower.
                let _ = fs::write(format!("/proc/{pid}/clear_refs"), RESET_PEAK);
            }
            tracked.peak_mib = 0.0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peak_outlives_its_process_and_only_an_expected_exit_is_accepted() {
        let own = Tracked { pid: Some(std::process::id()), ..Tracked::default() };
        let memory = Memory { nodes: RefCell::new([(1, own)].into()) };
        memory.sample().unwrap();
        memory.nodes.borrow_mut().get_mut(&1).unwrap().pid = None;
        assert_eq!(memory.sample().unwrap_err().to_string(), "node 1 has exited");
        memory.expect_exit(1);
        memory.sample().unwrap();
        assert!(memory.peaks()[0] > 1.0);
        memory.reset();
        assert_eq!(memory.peaks(), [0.0]);
    }
}
