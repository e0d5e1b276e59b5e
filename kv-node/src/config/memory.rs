//! Divides the node's memory budget among caches, write buffers and requests in flight.
//!
//! These are the parts that grow with load. The rest of the budget covers the program itself, idle Raft groups,
//! connection buffers, compactions and allocator overhead.
//!
//! Invariants: the default shares add up to three quarters of the budget.
//!
//! Not here: how the storage engines subdivide their shares (`kv_raft::log_store`, `kv_raft::data_engine`).

use super::Config;

/// Shares of the memory budget, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    /// Recent entries and write buffers of the log of all shards.
    pub log: u64,
    /// The data engine's read caches: blocks with their indexes and filters, and rows.
    pub data_cache: u64,
    /// Writes the data engine has not flushed.
    pub data_write_buffer: u64,
    /// Requests in flight; the same amount again is for unread responses. Queued work holds slices of the requests.
    pub requests: u64,
}

impl Memory {
    /// The smallest budget with which a node can work.
    pub const BUDGET_MIN: u64 = 128 << 20;

    pub(super) fn of(config: &Config) -> Self {
        let or = |set: u64, share: u64| if set == 0 { share } else { set };
        let eighth = config.memory_budget / 8;
        Self {
            log: or(config.log_cache, eighth),
            data_cache: or(config.data_cache, eighth * 2),
            data_write_buffer: or(config.data_write_buffer, eighth),
            requests: or(config.request_bytes_max, eighth),
        }
    }

    /// Returns the sum of all shares, including unread responses.
    #[must_use]
    pub fn total(&self) -> u64 {
        [self.log, self.data_cache, self.data_write_buffer, self.requests, self.requests]
            .iter()
            .fold(0, |sum, part| sum.saturating_add(*part))
    }
}
