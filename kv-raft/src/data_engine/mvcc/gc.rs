//! MVCC garbage collection: a RocksDB compaction filter drops versions that were replaced by the safepoint, the oldest
//! readable timestamp.
//!
//! Invariants: only durable safepoints count, so a replica that reverts to its last flush still has every version that
//! it may serve; while a snapshot is being sent, its extents are not collected beyond the snapshot's safepoint.
//!
//! Not here: advancing the safepoint (`state_machine::apply`).

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::iter::repeat;
use std::sync::Arc;

use arc_swap::ArcSwap;
use kv_proto::timestamp::Timestamp;
use rocksdb::compaction_filter::{CompactionFilter, Decision};
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};

use crate::data_engine::layout::range_map::RangeMap;
use crate::data_engine::{Progress, RowKind, Table, keys, rows};
use crate::pins::{PinGuard, PinSet};

/// The guard that [`Safepoints::hold`] returns.
pub(crate) type SafepointGuard = Vec<PinGuard<(u64, Timestamp)>>;

/// The timestamp up to which each key range of old versions and of changes may be garbage-collected.
#[derive(Debug, Default)]
pub(crate) struct Safepoints {
    durable: ArcSwap<BTreeMap<Table, Arc<RangeMap<Timestamp>>>>,
    /// The safepoints of snapshots that are being sent.
    held: PinSet<(u64, Timestamp)>,
}

impl Safepoints {
    /// Publishes each replica's durable safepoint for its own rows, so that the halves of a split do not hold each other
    /// back. Rows that replicas share get the lowest.
    pub(crate) fn publish(&self, replicas: &[Arc<Progress>]) {
        let of_table = |table: Table| {
            let mut ranges = Vec::new();
            for kind in RowKind::ALL.into_iter().filter(|kind| kind.table() == table) {
                for replica in replicas {
                    ranges.extend(kind.bounds(replica).into_iter().zip(repeat(replica.safepoint)));
                }
            }
            (table, Arc::new(ranges.into_iter().collect()))
        };
        self.durable.store(Arc::new([Table::History, Table::Changes].map(of_table).into()));
    }

    /// Protects the versions that are readable at `safepoint` until the guard is dropped.
    pub(crate) fn hold(&self, ids: Vec<u64>, safepoint: Timestamp) -> SafepointGuard {
        ids.into_iter().map(|id| self.held.hold((id, safepoint))).collect()
    }

    /// Returns a filter with the current safepoints.
    pub(crate) fn collector(&self, table: Table) -> Collector {
        let durable = self.durable.load().get(&table).cloned().unwrap_or_default();
        Collector { table, durable, held: self.held.keys().into_iter().collect() }
    }
}

/// Returns the timestamp at which a row stopped being current, if the table holds such rows.
pub(crate) fn end_of(table: Table, key: &[u8]) -> Option<Timestamp> {
    match table {
        // The current rows of a key index have no end.
        Table::History => keys::history_end(key).filter(|end| *end < Timestamp::MAX),
        Table::Changes => keys::change_commit(key),
        Table::Latest | Table::Meta | Table::Headers => None,
    }
}

/// Creates a filter for each compaction, with the safepoints as of its start.
pub(crate) struct CollectorFactory {
    pub(crate) safepoints: Arc<Safepoints>,
    pub(crate) table: Table,
}

impl CompactionFilterFactory for CollectorFactory {
    type Filter = Collector;

    fn create(&mut self, _context: CompactionFilterContext) -> Collector {
        self.safepoints.collector(self.table)
    }

    fn name(&self) -> &CStr {
        c"kv.collector"
    }
}

/// Drops rows that ended at or before the safepoint of their replica.
pub(crate) struct Collector {
    table: Table,
    durable: Arc<RangeMap<Timestamp>>,
    held: Vec<(u64, Timestamp)>,
}

impl Collector {
    /// Returns whether a row is garbage. Without its value, returns whether it is garbage with any value.
    pub(crate) fn drops(&self, key: &[u8], row: Option<&[u8]>) -> bool {
        let Some((end, durable)) = end_of(self.table, key).zip(self.durable.get(key)) else { return false };
        let held = self.held.iter().filter(|(id, _)| Some(*id) == keys::id_of(key));
        let safepoint = held.map(|(_, safepoint)| *safepoint).fold(durable, Timestamp::min);
        // An etcd watch may start at the released revision, whose commit can be the safepoint.
        let has_revision =
            || self.table == Table::Changes && row.is_none_or(|row| rows::read_journal_revision(row).is_some());
        end < safepoint || (end == safepoint && !has_revision())
    }
}

impl CompactionFilter for Collector {
    fn filter(&mut self, _level: u32, key: &[u8], row: &[u8]) -> Decision {
        if self.drops(key, Some(row)) { Decision::Remove } else { Decision::Keep }
    }

    fn name(&self) -> &CStr {
        c"kv.collector"
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::ids::{ExtentId, JournalId};

    use super::*;

    /// The extents and journals 1 and 2 have this safepoint.
    fn safepoints(safepoint: u64) -> Safepoints {
        let of_kind = |kind: RowKind| {
            (kind.table(), Arc::new(RangeMap::from_iter([((kind.start(1), kind.end(2)), Timestamp(safepoint))])))
        };
        let durable = ArcSwap::from_pointee([RowKind::History, RowKind::Changes].map(of_kind).into());
        Safepoints { durable, ..Safepoints::default() }
    }

    fn drops(safepoints: &Safepoints, table: Table, key: &[u8]) -> bool {
        matches!(safepoints.collector(table).filter(0, key, b""), Decision::Remove)
    }

    #[test]
    fn a_snapshot_being_sent_holds_the_safepoint_of_its_extent_and_journal_until_it_is_done() {
        let safepoints = safepoints(9);
        let dropped = |id, end| {
            let version = drops(&safepoints, Table::History, &keys::history(ExtentId(id), b"k", Timestamp(end)));
            assert_eq!(drops(&safepoints, Table::Changes, &keys::change(JournalId(id), Timestamp(end), 1, 0)), version);
            version
        };
        let first = safepoints.hold(vec![1, 3], Timestamp(5));
        let again = safepoints.hold(vec![1, 3], Timestamp(5));
        assert_eq!([dropped(1, 5), dropped(1, 6), dropped(2, 9)], [true, false, true]);
        drop(first);
        assert!(!dropped(1, 6));
        drop(again);
        assert!(dropped(1, 9));
    }

    #[test]
    fn gc_drops_only_versions_that_ended_by_the_safepoint_and_skips_unknown_ids() {
        let safepoints = safepoints(5);
        for (id, end, is_dropped) in [(1, 4, true), (1, 5, true), (1, 6, false), (3, 4, false)] {
            let version = keys::history(ExtentId(id), b"k", Timestamp(end));
            assert_eq!(
                drops(&safepoints, Table::History, &version),
                is_dropped,
                "a version of {id} that ended at {end}"
            );
            let change = keys::change(JournalId(id), Timestamp(end), 1, 0);
            for change in [&change[..], &change[..keys::CHANGE_BYTES_1]] {
                assert_eq!(drops(&safepoints, Table::Changes, change), is_dropped, "a change of {id} at {end}");
            }
        }
    }
}
