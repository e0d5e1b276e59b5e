//! Attributes the size of the data files to replicas, and to what keeps each byte: a value, the retention, a snapshot or
//! nothing.
//!
//! Not here: finding dead rows (`survey`).

use std::collections::BTreeMap;
use std::io;

use kv_env::samples::Sample;
use kv_proto::ids::ShardId;
use kv_proto::timestamp::Timestamp;

use super::files::{Purpose, Survey, Usage};
use crate::data_engine::layout::range_map::RangeMap;
use crate::data_engine::mvcc::gc::end_of;
use crate::data_engine::options::Table;
use crate::data_engine::{DataEngine, PinnedSnapshots, RowKind};

/// The surveys that one request may run. Files beyond them keep their earlier estimates.
const SURVEYS_MAX: usize = 2;

/// The size of a node's SST and blob files. The division into kinds is estimated from samples.
#[derive(Clone, Debug, Default)]
pub struct DiskUsage {
    /// The files that RocksDB uses.
    pub bytes: Usage,
    /// Their number.
    pub files: u64,
    /// The other files: the output of running flushes and compactions, and replaced files that are still being read.
    pub unreferenced_files: u64,
    /// Their size.
    pub unreferenced_bytes: u64,
    /// The part of each replica. Garbage of removed replicas and unreferenced values in blob files belong to none.
    pub replicas: BTreeMap<ShardId, Usage>,
}

/// Of two replicas that share a row, the one that keeps it longer is the lesser.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Owner {
    safepoint: Timestamp,
    /// The safepoint that the replica would have without its snapshots.
    unpinned_safepoint: Timestamp,
    shard: ShardId,
}

/// The replicas by their key ranges in one table.
pub(super) struct Owners {
    table: Table,
    ranges: RangeMap<Owner>,
}

impl Owners {
    pub(super) fn of(engine: &DataEngine, table: Table) -> Self {
        let mut ranges = Vec::new();
        for replica in engine.replica_states() {
            let progress = replica.progress();
            let unpinned_safepoint = progress.next_safepoint(replica.retention(), &PinnedSnapshots::default());
            let owner = Owner { safepoint: progress.safepoint, unpinned_safepoint, shard: replica.shard };
            ranges.extend(kinds_in(table).flat_map(|kind| kind.bounds(&progress)).map(|bounds| (bounds, owner)));
        }
        Self { table, ranges: ranges.into_iter().collect() }
    }

    /// Adds a sample to the usage of the node and of its replica.
    pub(super) fn count(&self, row: &Sample, survey: &mut Survey) {
        let owner = self.ranges.get(&row.key);
        let mut usage = Usage::default();
        *match (end_of(self.table, &row.key), owner) {
            _ if row.is_shadowed || row.is_tombstone => &mut usage.garbage,
            (None, _) => &mut usage.live,
            (Some(end), Some(owner)) if end <= owner.safepoint => &mut usage.garbage,
            (Some(end), Some(owner)) if end <= owner.unpinned_safepoint => &mut usage.pinned,
            (Some(_), _) => &mut usage.retained,
        } = row.bytes;
        survey.usage += usage;
        if let Some(owner) = owner {
            *survey.replicas.entry((owner.shard, self.table)).or_default() += usage;
        }
    }
}

/// The expiry index is left out, because the halves of a split share it.
fn kinds_in(table: Table) -> impl Iterator<Item = RowKind> {
    RowKind::ALL.into_iter().filter(move |kind| kind.table() == table && *kind != RowKind::Expiries)
}

impl DataEngine {
    /// Measures the flushed data. Blocking.
    pub fn usage(&self) -> io::Result<DiskUsage> {
        let mut survey = Survey::default();
        for _ in 0..SURVEYS_MAX {
            if !survey.is_complete || survey.has_unscanned_files {
                survey = self.survey_for(Purpose::Usage)?;
            }
        }
        let store = self.store();
        let files = (survey.files().count() + survey.blobs.len()) as u64;
        let mut usage = DiskUsage { bytes: survey.usage, files, ..DiskUsage::default() };
        for path in store.unreferenced_files()? {
            if let Some(bytes) = store.environment().size(&path)? {
                usage.unreferenced_files += 1;
                usage.unreferenced_bytes += bytes;
            }
        }
        // A small replica may have no sample, so the samples only divide the size that the files' indexes give.
        for replica in self.replica_states() {
            let progress = replica.progress();
            for table in Table::ALL {
                let ranges = kinds_in(table).flat_map(|kind| kind.bounds(&progress));
                let bytes = ranges.map(|(start, end)| store.bytes_between(table, &start, &end)).sum();
                let mut assumed = Usage::default();
                *match progress.pins.first(progress.last_commit) {
                    _ if !table.has_old_versions() => &mut assumed.live,
                    _ if progress.safepoint >= progress.last_commit => &mut assumed.garbage,
                    Some(_) if replica.retention().is_zero() => &mut assumed.pinned,
                    Some(_) | None => &mut assumed.retained,
                } = 1;
                let shares = survey.replicas.get(&(replica.shard, table)).unwrap_or(&assumed);
                *usage.replicas.entry(replica.shard).or_default() += divide(bytes, shares);
            }
        }
        Ok(usage)
    }
}

fn divide(bytes: u64, shares: &Usage) -> Usage {
    let total = (shares.needed() + shares.garbage).max(1);
    let part = |share: u64| (u128::from(bytes) * u128::from(share) / u128::from(total)) as u64;
    Usage {
        live: part(shares.live),
        retained: part(shares.retained),
        pinned: part(shares.pinned),
        garbage: part(shares.garbage),
    }
}
