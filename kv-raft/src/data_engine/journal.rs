//! Reads a replica's journal of changed keys in timestamp order.
//!
//! A merge stores the journal entries that it carries over under its own timestamp, so that it rewrites no part of the
//! journal that a split shares with another shard. The journal is therefore a series of sorted runs, which this reader
//! merges:
//!
//! ```text
//! stored:  10  30  | 50/20  50/40  60      the merge at 50 carried the entries 20 and 40
//! read:    10  20  30  40  60
//! ```
//!
//! Invariants: each timestamp is returned once, with each of its keys once.
//!
//! Not here: the values of those keys (`changes::catch_up`); journals shared with a parent (`changes::inherited`).

use std::collections::BinaryHeap;

use kv_proto::ids::JournalId;
use kv_proto::timestamp::Timestamp;
use rocksdb::{DBRawIterator, Direction, ReadOptions, Snapshot};

use super::error::DataError;
use super::keys;
use super::layout::parts::RowKind;
use super::options::Table;
use super::replica_state::Progress;
use super::rows::{damaged, read_changed_keys};
use super::store::Store;

/// The keys that changed at one timestamp, sorted.
pub(super) struct JournalEntry {
    pub(super) position: Timestamp,
    pub(super) keys: Vec<Vec<u8>>,
}

/// A k-way merge over the runs of a journal.
pub(super) struct JournalReader<'s> {
    store: &'s Store,
    runs: Vec<DBRawIterator<'s>>,
    /// For each run that has a row left: the priority and timestamp of that row, and the run's index.
    heads: BinaryHeap<(u64, Timestamp, usize)>,
    direction: Direction,
}

impl<'s> JournalReader<'s> {
    /// Reads the entries that are later than `after`. Blocking.
    pub(super) fn new(
        store: &'s Store,
        snapshot: &'s Snapshot<'_>,
        progress: &Progress,
        after: Timestamp,
        direction: Direction,
    ) -> Result<Self, DataError> {
        let mut reader = Self { store, runs: Vec::new(), heads: BinaryHeap::new(), direction };
        for (start, end) in run_bounds(progress, after) {
            let mut options = ReadOptions::default();
            options.set_iterate_lower_bound(start);
            options.set_iterate_upper_bound(end);
            let mut run = snapshot.raw_iterator_cf_opt(store.table(Table::Changes), options);
            match direction {
                Direction::Forward => run.seek_to_first(),
                Direction::Reverse => run.seek_to_last(),
            }
            reader.runs.push(run);
            reader.queue_head(reader.runs.len() - 1)?;
        }
        Ok(reader)
    }

    /// Returns the next entry, or None at the end of the journal. Blocking.
    pub(super) fn next_entry(&mut self) -> Result<Option<JournalEntry>, DataError> {
        let Some(&(_, position, _)) = self.heads.peek() else { return Ok(None) };
        let mut keys = Vec::new();
        while let Some(&(_, _, index)) = self.heads.peek().filter(|(_, head, _)| *head == position) {
            self.heads.pop();
            let Some(run) = self.runs.get_mut(index) else { continue };
            keys.extend(read_changed_keys(run.value().unwrap_or_default())?.into_iter().map(<[u8]>::to_vec));
            match self.direction {
                Direction::Forward => run.next(),
                Direction::Reverse => run.prev(),
            }
            self.queue_head(index)?;
        }
        // A command may write a key twice, and two shards that came from one split both hold the entries from before
        // it.
        keys.sort_unstable();
        keys.dedup();
        Ok(Some(JournalEntry { position, keys }))
    }

    fn queue_head(&mut self, index: usize) -> Result<(), DataError> {
        let Some(run) = self.runs.get(index) else { return Ok(()) };
        let Some(key) = run.key() else { return self.store.checked(run.status()) };
        let position =
            keys::carried_position(key).or_else(|| keys::change_commit(key)).ok_or_else(|| damaged("journal key"))?;
        let priority = match self.direction {
            Direction::Forward => !position.0,
            Direction::Reverse => position.0,
        };
        self.heads.push((priority, position, index));
        Ok(())
    }
}

/// The key bounds of the runs that may hold entries later than `after`. Each merge starts a run.
fn run_bounds(progress: &Progress, after: Timestamp) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut runs = Vec::new();
    for (start, end) in RowKind::Changes.bounds(progress) {
        let journal = JournalId(keys::id_of(&start).unwrap_or_default());
        let mut run_start = keys::after_position(&start, after);
        for &merge in progress.merges.iter().filter(|merge| **merge > after) {
            let border = keys::changes_from(journal, merge);
            if start <= border && border < end {
                runs.push((run_start, border));
                run_start = keys::carried_change(journal, merge, after.next());
            }
        }
        runs.push((run_start, end));
    }
    runs.retain(|(start, end)| start < end);
    runs
}
