//! Whether a counter, a queue, a lock or a key range behaved as one that is linearizable.
//!
//! Each object has a few ways not to, which are looked for one by one instead of searching for an order. An operation that surely was not
//! applied is no part of a history. One whose outcome is unknown has no end, and may take effect at any time after its begin, or never.

pub mod counter;
pub mod lock;
pub mod queue;
pub mod range;

/// An operation, with times of one clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timed<T> {
    /// Before it was sent.
    pub invoke: u64,
    /// After its answer came; [`UNKNOWN`] if none did.
    pub complete: u64,
    /// What it was and came to.
    pub what: T,
}

/// The end of an operation that was not answered.
pub const UNKNOWN: u64 = u64::MAX;

/// Counts the operations whose outcome is known.
#[must_use]
pub fn answered<T>(history: &[Timed<T>]) -> usize {
    history.iter().filter(|operation| operation.complete != UNKNOWN).count()
}

#[cfg(test)]
fn history<T: Copy>(operations: &[(u64, u64, T)]) -> Vec<Timed<T>> {
    operations.iter().map(|&(invoke, complete, what)| Timed { invoke, complete, what }).collect()
}
