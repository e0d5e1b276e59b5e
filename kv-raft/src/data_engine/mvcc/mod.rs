//! Retention of old versions (MVCC): pinned snapshots keep versions readable, and garbage collection removes the rest.

pub(super) mod pinned_snapshots;
pub(super) mod gc;
mod safepoint;
