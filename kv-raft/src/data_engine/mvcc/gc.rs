//! MVCC garbage collection: a RocksDB compaction filter drops versions that were replaced by the safepoint, the oldest
//! readable timestamp.
//!
//! Invariants: only durable safepoints count, so a replica that reverts to its last flush still has every version that
//! it may serve; while a snapshot is being sent, its extents are not collected beyond the snapshot's safepoint.
//!
//! Not here: advancing the safepoint (`state_machine::apply`).

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use kv_proto::timestamp::Timestamp;
use rocksdb::compaction_filter::{CompactionFilter, Decision};
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};

use crate::data_engine::{keys, rows};
use crate::pins::{PinGuard, PinSet};

/// Safepoints by extent or journal id.
type ById = BTreeMap<u64, Timestamp>;

/// The guard that [`Safepoints::hold`] returns.
pub(crate) type SafepointGuard = Vec<PinGuard<(u64, Timestamp)>>;

/// The timestamp up to which each extent and journal may be garbage-collected.
#[derive(Debug, Default)]
pub(crate) struct Safepoints {
    durable: ArcSwap<ById>,
    /// The safepoints of snapshots that are being sent.
    held: PinSet<(u64, Timestamp)>,
}

impl Safepoints {
    /// Publishes each replica's durable safepoint for its extents and journals. A shared id gets the lowest.
    pub(crate) fn publish(&self, replicas: impl Iterator<Item = (Vec<u64>, Timestamp)>) {
        let mut durable = ById::new();
        for (ids, safepoint) in replicas {
            for id in ids {
                let lowest = durable.entry(id).or_insert(safepoint);
                *lowest = safepoint.min(*lowest);
            }
        }
        self.durable.store(Arc::new(durable));
    }

    /// Protects the versions that are readable at `safepoint` until the guard is dropped.
    pub(crate) fn hold(&self, ids: Vec<u64>, safepoint: Timestamp) -> SafepointGuard {
        ids.into_iter().map(|id| self.held.hold((id, safepoint))).collect()
    }

    fn permitted(&self) -> ById {
        let mut permitted = ById::clone(&self.durable.load());
        for (id, safepoint) in self.held.keys() {
            permitted.entry(id).and_modify(|permitted| *permitted = (*permitted).min(safepoint));
        }
        permitted
    }
}

/// Creates a filter for each compaction, with the safepoints as of its start.
pub(crate) struct CollectorFactory {
    safepoints: Arc<Safepoints>,
    ended: EndTimestampFn,
}

/// Extracts a row's end timestamp from its key, whose layout depends on the table.
pub(crate) type EndTimestampFn = fn(&[u8]) -> Option<Timestamp>;

impl CollectorFactory {
    pub(crate) fn new(safepoints: Arc<Safepoints>, ended: EndTimestampFn) -> Self {
        Self { safepoints, ended }
    }
}

impl CompactionFilterFactory for CollectorFactory {
    type Filter = Collector;

    fn create(&mut self, _context: CompactionFilterContext) -> Collector {
        Collector { permitted: self.safepoints.permitted(), ended: self.ended }
    }

    fn name(&self) -> &CStr {
        c"kv.collector"
    }
}

/// Drops rows that ended at or before the safepoint of their extent or journal.
pub(crate) struct Collector {
    permitted: ById,
    ended: EndTimestampFn,
}

impl CompactionFilter for Collector {
    fn filter(&mut self, _level: u32, key: &[u8], row: &[u8]) -> Decision {
        let safepoint = keys::id_of(key).and_then(|id| self.permitted.get(&id));
        match (safepoint, (self.ended)(key)) {
            // An etcd watch may start at the released revision, whose commit can be the safepoint.
            (Some(safepoint), Some(end)) if end == *safepoint && rows::read_journal_revision(row).is_some() => {
                Decision::Keep
            }
            (Some(safepoint), Some(end)) if end <= *safepoint => Decision::Remove,
            (Some(_) | None, Some(_) | None) => Decision::Keep,
        }
    }

    fn name(&self) -> &CStr {
        c"kv.collector"
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::ids::{ExtentId, JournalId};

    use super::*;

    #[test]
    fn a_snapshot_being_sent_holds_the_safepoint_of_its_extent_and_journal_until_it_is_done() {
        let safepoints = Safepoints::default();
        let first = safepoints.hold(vec![1, 3], Timestamp(5));
        let again = safepoints.hold(vec![1, 3], Timestamp(5));
        safepoints.publish([(vec![1, 3], Timestamp(9)), (vec![2, 2], Timestamp(9))].into_iter());
        let held: ById = [(1, Timestamp(5)), (2, Timestamp(9)), (3, Timestamp(5))].into();
        assert_eq!(safepoints.permitted(), held);
        drop(first);
        assert_eq!(safepoints.permitted(), held);
        drop(again);
        assert_eq!(safepoints.permitted(), [1, 2, 3].map(|id| (id, Timestamp(9))).into());
    }

    #[test]
    fn a_shared_extent_has_the_oldest_safepoint_of_its_replicas() {
        let safepoints = Safepoints::default();
        safepoints.publish([(vec![1, 1], Timestamp(9)), (vec![1, 2], Timestamp(4))].into_iter());
        assert_eq!(safepoints.permitted(), [(1, Timestamp(4)), (2, Timestamp(4))].into());
    }

    #[test]
    fn gc_drops_only_versions_that_ended_by_the_safepoint_and_skips_unknown_ids() {
        let drops = |ended: EndTimestampFn, key: &[u8]| {
            let mut collector = Collector { permitted: [(1, Timestamp(5))].into(), ended };
            matches!(collector.filter(0, key, b""), Decision::Remove)
        };
        for (id, end, is_dropped) in [(1, 4, true), (1, 5, true), (1, 6, false), (2, 4, false)] {
            let version = keys::history(ExtentId(id), b"k", Timestamp(end));
            assert_eq!(drops(keys::history_end, &version), is_dropped, "a version of {id} that ended at {end}");
            let change = keys::change(JournalId(id), Timestamp(end), 1, 0);
            for change in [&change[..], &change[..keys::CHANGE_BYTES_1]] {
                assert_eq!(drops(keys::change_commit, change), is_dropped, "a change of {id} at {end}");
            }
        }
    }
}
