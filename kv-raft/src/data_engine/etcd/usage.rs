//! The size counters of an etcd keyspace, which are a part of its shard's applied state (docs/adr/0104). No I/O.
//!
//! One counter is the size of the current versions. Another is a running total of all replaced versions, and each journal
//! row records it. The size of the history between two revisions is therefore the difference of two totals.
//!
//! Counting begins at a log entry, with all counters at 0. The leader then scans the store, and adds the earlier data.
//!
//! Invariants: sizes are logical, so all replicas have equal counters; totals never decrease along the journal.
//!
//! Not here: looking totals up, and the scan (`sizes`); the quota (kv-node-state, `node::etcd_quotas`).

use kv_proto::bookmark::UNDO_PREFIX;
use kv_proto::timestamp::Timestamp;
use prost::Message;

use crate::command::EarlierSizes;

/// Approximates a version's header and its entries in the journal and the indexes. It is a part of the log format.
const VERSION_OVERHEAD_BYTES: usize = 64;

/// Returns the counted size of a version of a user key.
pub(super) fn version_bytes(key: &[u8], value_bytes: usize) -> i64 {
    (key.len() + value_bytes + VERSION_OVERHEAD_BYTES) as i64
}

/// The counters, which are also their stored form.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct SizeCounters {
    /// The size of the current versions, including leases. It may be negative until the counters are complete.
    #[prost(sint64, tag = "1")]
    pub(super) live_bytes: i64,
    /// The part of `live_bytes` that is a standby's undo log.
    #[prost(sint64, tag = "2")]
    pub(super) undo_bytes: i64,
    /// The total size of the versions that were replaced or deleted since counting began.
    #[prost(int64, tag = "3")]
    pub(crate) replaced_bytes: i64,
    /// That total at the last raise, whose revision has no journal row.
    #[prost(int64, tag = "4")]
    pub(super) replaced_bytes_at_raise: i64,
    /// The current revision when counting began.
    #[prost(int64, tag = "5")]
    pub(super) began_revision: i64,
    /// The commit timestamp at which counting began.
    #[prost(uint64, tag = "6")]
    pub(super) began_at: u64,
    /// The size of the uncompacted history from before counting began.
    #[prost(int64, tag = "7")]
    earlier_history_bytes: i64,
    /// The number of revisions in that history.
    #[prost(int64, tag = "8")]
    earlier_revisions: i64,
    /// Whether the earlier data has been added.
    #[prost(bool, tag = "9")]
    pub(crate) is_complete: bool,
    /// The retention keeps no version that was replaced by this timestamp, because the history was too large.
    #[prost(uint64, tag = "10")]
    pub(crate) trimmed_at: u64,
    /// As in [`EarlierSizes`].
    #[prost(bool, tag = "11")]
    pub(super) had_files: bool,
}

impl SizeCounters {
    /// Returns counters that cover the changes after `commit`, at which the store has this revision.
    pub(crate) fn begin(revision: i64, commit: Timestamp) -> Self {
        Self { began_revision: revision, began_at: commit.0, ..Self::default() }
    }

    /// Adds the data from before counting began, unless another leader has done that.
    pub(crate) fn complete(&mut self, earlier: EarlierSizes) {
        if !std::mem::replace(&mut self.is_complete, true) {
            self.live_bytes += earlier.live_bytes;
            self.undo_bytes += earlier.undo_bytes;
            self.earlier_history_bytes = earlier.history_bytes;
            self.earlier_revisions = earlier.revisions;
            self.had_files = earlier.had_files;
        }
    }

    /// Returns whether the live keys and values are known to take fewer than `bytes`.
    pub(crate) fn is_live_below(&self, bytes: u64) -> bool {
        self.is_complete && self.live_bytes.max(0).cast_unsigned() < bytes
    }

    /// Counts a new version of a user key.
    pub(crate) fn add(&mut self, key: &[u8], value_bytes: usize) {
        self.change_live(key, version_bytes(key, value_bytes));
    }

    /// Moves a version of a user key to the history.
    pub(crate) fn replace(&mut self, key: &[u8], value_bytes: usize) {
        let bytes = version_bytes(key, value_bytes);
        self.change_live(key, -bytes);
        self.replaced_bytes += bytes;
    }

    fn change_live(&mut self, key: &[u8], bytes: i64) {
        self.live_bytes += bytes;
        if key.starts_with(UNDO_PREFIX) {
            self.undo_bytes += bytes;
        }
    }

    /// Returns the total, which is 0 or negative, for a revision from before counting began. The journal has no totals
    /// for those revisions, so each gets an equal share of their history.
    pub(super) fn earlier_total(&self, revision: i64) -> i64 {
        let later_revisions = (self.began_revision - revision).min(self.earlier_revisions).max(0);
        let scaled = i128::from(self.earlier_history_bytes) * i128::from(later_revisions);
        -(scaled.checked_div(self.earlier_revisions.into()).unwrap_or(0) as i64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_counters_bound_the_live_data() {
        let mut counters = SizeCounters::default();
        counters.add(b"key", 1000);
        assert!(!counters.is_live_below(2000));
        counters.is_complete = true;
        assert!(counters.is_live_below(2000) && !counters.is_live_below(1000));
    }
}
