//! Reads past changes from disk, for watchers that are further behind than the in-memory change buffer reaches.
//!
//! A shard that keeps old versions also keeps a journal of the keys that each command changed. Any replica, even one
//! added later, can therefore replay the changes after any position within the retention.
//!
//! Invariants: there are no gaps; the changes of a command are returned together, with each key once.
//!
//! Not here: recent changes (`buffer`).

use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use rocksdb::{DB, DBRawIteratorWithThreadMode, Direction, ReadOptions, Snapshot};

use super::buffer::{Change, Changes};
use super::deletions::DeletionCursor;
use crate::command::Versioned;
use crate::data_engine::error::DataError;
use crate::data_engine::journal::{JournalEntry, JournalReader};
use crate::data_engine::keys;
use crate::data_engine::options::Table;
use crate::data_engine::read::ReadView;
use crate::data_engine::rows::to_versioned;

/// The maximum number of journal keys scanned for one page, in or outside the range. It bounds the page's latency.
const SCANNED_KEYS_MAX: usize = 1 << 16;

/// A page ends after the command with which it has read this many bytes. Reporting a deletion reads the deleted value.
const READ_BYTES_MAX: usize = 16 << 20;

impl ReadView {
    /// Returns about `bytes_max` of changes to `range` after a position. Fails with [`DataError::TooOld`] if changes
    /// may be missing. Blocking.
    pub fn changes_after(&self, position: Timestamp, range: &KeyRange, bytes_max: usize) -> Result<Changes, DataError> {
        self.journal_complete_since(position)?;
        let snapshot = self.snapshot()?;
        let own = self.range().intersection(range);
        let mut changes = Vec::new();
        let mut bytes = 0;
        let mut read_bytes = 0;
        let mut scanned = 0;
        let mut passed = position;
        let mut reached = self.last_commit().max(position);
        let mut journal = JournalReader::new(self.store(), &snapshot, self.progress(), position, Direction::Forward)?;
        let mut deletions = DeletionCursor::new(self, &snapshot);
        while let Some(JournalEntry { position, keys }) = journal.next_entry()? {
            // Leave changes that are newer than this view for the next page.
            if position > reached {
                break;
            }
            if bytes >= bytes_max || read_bytes + deletions.read_bytes >= READ_BYTES_MAX || scanned >= SCANNED_KEYS_MAX
            {
                reached = passed;
                break;
            }
            scanned += keys.len();
            // The commit of the entry's previous change, if that is a deletion.
            let mut deleted_by = None;
            for key in keys.into_iter().filter(|key| own.as_ref().is_some_and(|own| own.contains(key))) {
                self.check_cancelled()?;
                let (version, commit) = match deleted_by {
                    Some(commit) if deletions.is_deleted(&key, commit, position)? => (None, commit),
                    Some(_) | None => self.change_at(&snapshot, &key, position, &mut read_bytes)?,
                };
                deleted_by = version.is_none().then_some(commit);
                let change = Change { position, key: key.into(), version, commit };
                bytes += change.bytes();
                changes.push(change);
            }
            passed = position;
        }
        // Check that garbage collection removed nothing during the read.
        self.journal_complete_since(position)?;
        Ok(Changes { changes, reached, range: self.range().clone() })
    }

    /// Returns the version that a journal entry wrote, or `None` for a deletion, and the commit of that change.
    fn change_at(
        &self,
        snapshot: &Snapshot<'_>,
        key: &[u8],
        position: Timestamp,
        read_bytes: &mut usize,
    ) -> Result<(Option<Versioned>, Timestamp), DataError> {
        // A put that had expired at its commit is still a put. Its deletion has a later position.
        let version = self.stored_at(snapshot, key, position, read_bytes)?;
        let commit = match &version {
            Some(version) => version.commit,
            None => self.ended_by(snapshot, key, position, read_bytes)?.unwrap_or(position),
        };
        Ok((version, commit))
    }

    /// Returns the previous version of each changed key, or `None` if it was absent. Stops after about `bytes_max`.
    /// Fails with [`DataError::TooOld`] if a version is no longer available, and with [`DataError::RangeChanged`] if
    /// another replica must be asked. Blocking.
    pub fn replaced(&self, changes: &[Change], bytes_max: usize) -> Result<Vec<Option<Versioned>>, DataError> {
        let snapshot = self.snapshot()?;
        let mut replaced = Vec::new();
        let mut bytes = 0;
        for change in changes {
            if bytes >= bytes_max {
                break;
            }
            self.check_cancelled()?;
            let before = self.replaced_by(&snapshot, change)?;
            bytes += before.as_ref().map_or(0, |before| before.value.len());
            replaced.push(before);
        }
        Ok(replaced)
    }

    fn replaced_by(&self, snapshot: &Snapshot<'_>, change: &Change) -> Result<Option<Versioned>, DataError> {
        // A replica that has given up the key, or was recreated since the change, would report the key as new.
        if !self.range().contains(&change.key) || change.position > self.last_commit() {
            return Err(DataError::RangeChanged);
        }
        // A deleted version usually ends at the change's commit, where a point read finds it without an iterator.
        if change.version.is_none()
            && let Some(deleted) = self.version_ended_at(snapshot, &change.key, change.commit)?
            && change.commit > self.replica_state().floor()
        {
            return Ok(Some(deleted));
        }
        // A put ends the previous version at its own commit. A delete ends the last version.
        let written = change.version.as_ref().map(|version| version.commit);
        let rows = self.history_until(snapshot, &change.key, written.unwrap_or(change.position))?;
        let found = rows.key().zip(rows.value()).and_then(|(key, row)| Some((keys::history_end(key)?, row)));
        let ended = written.or_else(|| found.map(|(end, _)| end));
        // Versions that ended at or before the safepoint may have been collected.
        let oldest = self.replica_state().floor();
        if ended.is_none_or(|ended| ended <= oldest) {
            return Err(DataError::TooOld { asked: change.position, oldest });
        }
        let before = found.filter(|(end, _)| Some(*end) == ended).map(|(_, row)| to_versioned(row)).transpose()?;
        Ok(before.filter(|before| written.is_none_or(|written| before.ends.is_alive(written))))
    }

    /// Returns the latest end timestamp, up to a position, among the retained versions of a key.
    fn ended_by(
        &self,
        snapshot: &Snapshot<'_>,
        key: &[u8],
        position: Timestamp,
        read_bytes: &mut usize,
    ) -> Result<Option<Timestamp>, DataError> {
        let rows = self.history_until(snapshot, key, position)?;
        *read_bytes += rows.value().map_or(0, <[u8]>::len);
        // Garbage collection may have removed the last version, and left an earlier one.
        Ok(rows.key().and_then(keys::history_end).filter(|end| *end > self.replica_state().floor()))
    }

    /// Returns an iterator at the key's last version that ended by `until`. The iterator is invalid if there is none.
    fn history_until<'s>(
        &self,
        snapshot: &'s Snapshot<'_>,
        key: &[u8],
        until: Timestamp,
    ) -> Result<DBRawIteratorWithThreadMode<'s, DB>, DataError> {
        let extent = self.areas().of(key);
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(keys::history_prefix(extent, key));
        let mut rows = snapshot.raw_iterator_cf_opt(self.store().table(Table::History), options);
        rows.seek_for_prev(keys::history(extent, key, until));
        self.store().checked(rows.status())?;
        Ok(rows)
    }

    /// Returns whether future writes keep the versions that they replace.
    #[must_use]
    pub fn has_retention(&self) -> bool {
        !self.replica_state().retention().is_zero()
    }

    /// Fails unless the journal holds all changes after the position.
    pub fn journal_complete_since(&self, position: Timestamp) -> Result<(), DataError> {
        let position = self.progress().idle_periods.advance(position);
        let oldest = self.progress().joined_at;
        if position < oldest { Err(DataError::TooOld { asked: position, oldest }) } else { self.readable(position) }
    }
}
