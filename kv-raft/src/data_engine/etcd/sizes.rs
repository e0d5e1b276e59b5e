//! Derives the size of an etcd keyspace from its counters and its journal, and measures the data that is older than the
//! counters.
//!
//! Not here: the counters (`usage`); proposing the operations (`replica::retention`).

use kv_proto::ids::ShardId;
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;
use rocksdb::{ReadOptions, Snapshot};

use super::revisions::Revisions;
use super::shard::EtcdShard;
use super::timestamps::{JournalCursor, JournalRow};
use super::usage::{SizeCounters, version_bytes};
use crate::command::{EarlierSizes, EtcdOperation};
use crate::data_engine::read::ReadView;
use crate::data_engine::rows::{damaged, read_version};
use crate::data_engine::{DataEngine, DataError, RowKind, keys};

/// The uncompressed size of an etcd keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreSize {
    /// The current versions of keys and leases.
    pub live_bytes: u64,
    /// The part of `live_bytes` that is a standby's undo log.
    pub undo_bytes: u64,
    /// The old versions that etcd clients can still read.
    pub uncompacted_bytes: u64,
    /// The old versions that only the retention keeps.
    pub compacted_bytes: u64,
    /// The leases that have ended since the last revision, if that is compacted. Only a later revision can free them.
    pub trailing_bytes: u64,
    /// The old versions that only pinned snapshots keep.
    pub pinned_bytes: u64,
    /// The size on disk, if the keyspace had files before it was counted.
    pub file_bytes: Option<u64>,
}

impl StoreSize {
    /// Returns the size that etcd clients can reduce, by deleting and compacting.
    #[must_use]
    pub fn controlled_bytes(self) -> u64 {
        self.live_bytes + self.uncompacted_bytes
    }
}

/// A request to shorten the history of an etcd keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryTrim {
    /// The most history that remains.
    pub kept_bytes: u64,
    /// Whether that limit includes the uncompacted history, which otherwise stays whole.
    pub may_compact: bool,
}

/// Receives a row's key and the size of its value. Returns `None` if the key is invalid.
type Visitor<'v> = &'v mut dyn FnMut(&[u8], usize) -> Option<()>;

/// The released and the compacted revision of the last lookup, and their totals of replaced bytes.
#[derive(Debug, Default)]
pub(crate) struct TotalsCache(Mutex<Option<([i64; 2], [i64; 2])>>);

impl DataEngine {
    /// Returns the size of an etcd keyspace, or `None` until its counters are complete. Blocking.
    pub fn store_size(&self, shard: ShardId) -> Result<Option<StoreSize>, DataError> {
        let view = self.view(shard)?;
        let Some((revisions, counters)) = view.counters().filter(|(_, counters)| counters.is_complete) else {
            return Ok(None);
        };
        let [released, compacted] = view.totals(&revisions, &counters)?;
        let unsigned = |bytes: i64| u64::try_from(bytes).unwrap_or(0);
        let later_bytes = unsigned(counters.replaced_bytes - compacted);
        let trailing_bytes = if revisions.compacted == revisions.current { later_bytes } else { 0 };
        Ok(Some(StoreSize {
            live_bytes: unsigned(counters.live_bytes),
            undo_bytes: unsigned(counters.undo_bytes),
            uncompacted_bytes: later_bytes - trailing_bytes,
            compacted_bytes: unsigned(compacted - released),
            trailing_bytes,
            pinned_bytes: view.total_at_first_pin(&revisions)?.map_or(0, |pinned| unsigned(released - pinned)),
            file_bytes: counters.had_files.then(|| self.estimated_bytes(shard)),
        }))
    }
}

impl ReadView {
    fn counters(&self) -> Option<(Revisions, SizeCounters)> {
        let revisions = self.progress().revisions?;
        Some((revisions, revisions.sizes?))
    }

    /// Returns the totals of replaced bytes at the released and at the compacted revision.
    fn totals(&self, revisions: &Revisions, counters: &SizeCounters) -> Result<[i64; 2], DataError> {
        let wanted = [revisions.released, revisions.compacted];
        let cache = &self.replica_state().totals.0;
        if let Some((_, totals)) = cache.lock().filter(|(known, _)| *known == wanted) {
            return Ok(totals);
        }
        let snapshot = self.snapshot()?;
        let mut journal = JournalCursor::new(self, &snapshot);
        let mut total_at = |revision: i64| -> Result<i64, DataError> {
            if revision <= counters.began_revision {
                return Ok(counters.earlier_total(revision));
            }
            if revision == revisions.raised {
                return Ok(counters.replaced_bytes_at_raise);
            }
            journal.seek_revision(revision)?;
            Ok(journal.row()?.and_then(|row| row.replaced_bytes).unwrap_or(counters.replaced_bytes))
        };
        let totals = [total_at(revisions.released)?, total_at(revisions.compacted)?];
        *cache.lock() = Some((wanted, totals));
        Ok(totals)
    }

    /// Returns the total of replaced bytes at the oldest pinned snapshot, if that precedes the released revision.
    fn total_at_first_pin(&self, revisions: &Revisions) -> Result<Option<i64>, DataError> {
        let first = self.progress().pins.first(self.last_commit());
        let Some(pinned_at) = first.filter(|at| at.0 < revisions.released_at) else { return Ok(None) };
        let snapshot = self.snapshot()?;
        let mut journal = JournalCursor::new(self, &snapshot);
        journal.seek(pinned_at);
        Ok(journal.row()?.map(|row| row.replaced_bytes.unwrap_or(0)))
    }

    /// Returns the operation that carries out a trim, in whole revisions. Blocking.
    pub(crate) fn revision_to_trim(&self, trim: HistoryTrim) -> Result<Option<EtcdOperation<'static>>, DataError> {
        let Some((revisions, counters)) = self.counters() else { return Ok(None) };
        let [_, compacted_total] = self.totals(&revisions, &counters)?;
        let (last, last_total) = if trim.may_compact {
            (revisions.current, counters.replaced_bytes)
        } else {
            (revisions.compacted, compacted_total)
        };
        let goal = last_total.saturating_sub_unsigned(trim.kept_bytes);
        let total_of = |row: &JournalRow<'_>| row.replaced_bytes.unwrap_or(counters.earlier_total(row.revision));
        let snapshot = self.snapshot()?;
        let mut journal = JournalCursor::new(self, &snapshot);
        let reached_at = journal.seek_first(|row| total_of(row) >= goal)?;
        let Some(found) = journal.row()?.map(|row| row.revision) else { return Ok(None) };
        // The change of a lease repeats a revision, and is released only with the next one.
        let is_repeated = journal.seek_revision(found)? != reached_at;
        let revision = (found + i64::from(is_repeated)).min(last);
        let commit = journal.seek_revision(revision)?.filter(|_| revision > revisions.released);
        Ok(commit.map(|commit| EtcdOperation::Trim { revision, commit }))
    }

    /// Returns the operation that completes the counters, if counting has begun. Blocking; reads the whole replica, which
    /// may apply commands meanwhile.
    pub(crate) fn count_earlier(&self, engine: &DataEngine) -> Result<Option<EtcdOperation<'static>>, DataError> {
        let (pinned, progress, _held) = engine.pin(self.replica_state())?;
        let Some(shard) = EtcdShard::of(&progress) else { return Ok(None) };
        let Some(counters) = shard.revisions.sizes.filter(|counters| !counters.is_complete) else { return Ok(None) };
        let snapshot = pinned.borrow_dependent();
        let mut stored = SizeCounters::default();
        self.visit_versions(snapshot, RowKind::Latest, &mut |key, value_bytes| {
            key.get(keys::ID_BYTES..).map(|key| stored.add(shard.decode(key), value_bytes))
        })?;
        let compacted = shard.revisions.compacted.max(Revisions::NEW.current);
        let revisions = (counters.began_revision - compacted).max(0);
        let mut history_bytes = 0;
        if revisions > 0
            && let Some(first) = JournalCursor::new(self, snapshot).seek_revision(compacted + 1)?
        {
            self.visit_versions(snapshot, RowKind::History, &mut |key, value_bytes| {
                let (key, end) = keys::decode_history(key)?;
                if (first..Timestamp(counters.began_at)).contains(&end) {
                    history_bytes += version_bytes(shard.decode(&key), value_bytes);
                }
                Some(())
            })?;
        }
        Ok(Some(EtcdOperation::CompleteCounters(EarlierSizes {
            live_bytes: stored.live_bytes - counters.live_bytes,
            undo_bytes: stored.undo_bytes - counters.undo_bytes,
            history_bytes,
            revisions,
            had_files: counters.began_revision > Revisions::NEW.current
                && engine.estimated_bytes(self.replica_state().shard) > 0,
        })))
    }

    fn visit_versions(&self, snapshot: &Snapshot<'_>, kind: RowKind, visit: Visitor<'_>) -> Result<(), DataError> {
        for (start, end) in kind.bounds(self.progress()) {
            let mut options = ReadOptions::default();
            options.fill_cache(false);
            options.set_iterate_upper_bound(end);
            let mut rows = snapshot.raw_iterator_cf_opt(self.store().table(kind.table()), options);
            rows.seek(start);
            while let Some((key, row)) = rows.item() {
                self.check_cancelled()?;
                visit(key, read_version(row)?.1.len()).ok_or_else(|| damaged("key"))?;
                rows.next();
            }
            self.store().checked(rows.status())?;
        }
        Ok(())
    }
}
