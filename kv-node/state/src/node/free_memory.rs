//! Returns freed memory to the system while the node is near its budget.
//!
//! The allocator keeps freed pages for ten seconds, because reusing them saves page faults. During a bulk load they can
//! amount to half of a small budget.
//!
//! Not here: dividing the budget (`config::memory`); making room for connections (`connection_memory`), which this
//! job's thread drives.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use kv_raft::blocking::spawn_blocking;
use tokio_util::sync::CancellationToken;

use super::connection_memory::Lenders;
use super::shared::NodeShared;
use super::status::resident_bytes;

/// An upper bound on how fast the resident memory grows, in bytes per second.
const GROWTH_PER_SECOND: f64 = 1e9;

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// Returns the resident size above which memory is released. A node that really uses more than three quarters of its
/// budget releases again only after it has grown, and sooner if it exceeds the budget.
fn threshold(budget: u64, after_last_release: u64) -> u64 {
    let growth = if after_last_release > budget { budget / 64 } else { budget / 16 };
    (budget / 4 * 3).max(after_last_release + growth)
}

/// Returns the time in which the node cannot outgrow its budget by more than an eighth.
fn poll_interval(budget: u64, resident: u64) -> Duration {
    let seconds = budget.saturating_add(budget / 8).saturating_sub(resident) as f64 / GROWTH_PER_SECOND;
    Duration::from_secs_f64(seconds).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)
}

/// Watches the resident memory until cancelled. It uses a thread of its own, because memory grows fastest while the
/// async threads are busy.
pub(super) async fn run(shared: Arc<NodeShared>, stop: CancellationToken) {
    // The size is unknown in the simulation, and on other systems than Linux.
    if resident_bytes() == 0 {
        return;
    }
    let (running, stopped) = sync_channel(0);
    let mut thread = spawn_blocking(move || watch(&shared, &stopped));
    match stop.run_until_cancelled(&mut thread).await {
        // Lets the supervisor restart the job.
        Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Some(_) => {}
        None => {
            drop(running);
            drop(thread.await);
        }
    }
}

fn watch(shared: &NodeShared, stopped: &Receiver<()>) {
    let budget = shared.config.memory_budget();
    let mut lenders = Lenders::new(shared);
    let mut resident = resident_bytes();
    let mut lowest = resident;
    while stopped.recv_timeout(poll_interval(budget, resident)) == Err(RecvTimeoutError::Timeout) {
        resident = resident_bytes();
        if resident > threshold(budget, lowest) {
            kv_raft::release_free_memory();
            resident = resident_bytes();
            lowest = resident;
        }
        lowest = lowest.min(resident);
        lenders.adjust(resident);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn memory_is_released_near_the_budget_and_not_again_without_growth() {
        assert_eq!([40, 88, 120, 140].map(|after| threshold(128 * MIB, after * MIB) / MIB), [96, 96, 128, 142]);
    }

    #[test]
    fn a_node_far_below_its_budget_rarely_polls() {
        assert_eq!(poll_interval(4096 * MIB, 100 * MIB), POLL_INTERVAL_MAX);
        assert_eq!(poll_interval(128 * MIB, 200 * MIB), POLL_INTERVAL_MIN);
    }
}
