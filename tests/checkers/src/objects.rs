//! Linearizability checkers for banks, counters, queues, jobs, locks and key ranges.
//!
//! Each checker looks for the few anomalies of its data type instead of searching for a linearization. Callers leave
//! operations that were certainly not applied out of the history. An operation of unknown outcome never completes: it
//! may take effect at any time after its invocation, or never.

pub mod bank;
pub mod counter;
pub mod jobs;
pub mod lock;
pub mod queue;
pub mod range;

/// An operation with its real-time interval. All times of a history come from one clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timed<T> {
    /// A time before the request was sent.
    pub invoke: u64,
    /// A time after the response arrived; [`UNKNOWN`] if none did.
    pub complete: u64,
    /// The operation and its result.
    pub observed: T,
}

/// The completion time of an operation that got no response.
pub const UNKNOWN: u64 = u64::MAX;

/// Counts the operations whose outcome is known.
#[must_use]
pub fn answered<T>(history: &[Timed<T>]) -> usize {
    history.iter().filter(|operation| operation.complete != UNKNOWN).count()
}

#[cfg(test)]
fn history<T: Copy>(operations: &[(u64, u64, T)]) -> Vec<Timed<T>> {
    operations.iter().map(|&(invoke, complete, observed)| Timed { invoke, complete, observed }).collect()
}
