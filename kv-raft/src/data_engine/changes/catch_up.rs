//! What was changed after a place, from the disk: for those who were away for longer than memory reaches back.
//!
//! Where old versions are kept it is also noted which keys each command changed. So the changes after any readable place can be told, as
//! far back as the retention reaches, also by replicas that were not there.
//!
//! Invariants: as those of the tail: no gaps, no command's changes parted, each key once.
//!
//! Not here: recent changes (tail).

use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use rocksdb::{DB, DBRawIteratorWithThreadMode, Direction, ReadOptions, Snapshot};

use super::buffer::{Change, Changes};
use crate::command::Versioned;
use crate::data_engine::error::DataError;
use crate::data_engine::journal::{JournalEntry, JournalReader};
use crate::data_engine::keys;
use crate::data_engine::options::Table;
use crate::data_engine::read::ReadView;
use crate::data_engine::rows::to_versioned;

/// Keys that are looked at for a page, whether they are of the range or not: a page ends within a moment.
const LOOKED_MAX: usize = 1 << 16;

impl ReadView {
    /// What was changed of a range after a place, up to about so many bytes. [`DataError::TooOld`] if changes may be missing. Blocking.
    pub fn changes_after(&self, place: Timestamp, range: &KeyRange, bytes_max: usize) -> Result<Changes, DataError> {
        self.noted_since(place)?;
        let snapshot = self.snapshot()?;
        let own = self.range().intersection(range);
        let (mut changes, mut bytes, mut looked) = (Vec::new(), 0, 0);
        let (mut passed, mut reached) = (place, self.last_commit().max(place));
        let mut journal = JournalReader::new(self.store(), &snapshot, self.progress(), place, Direction::Forward)?;
        while let Some(JournalEntry { place, keys }) = journal.next_entry()? {
            // What came since the view was taken is for the next one.
            if place > reached {
                break;
            }
            if bytes >= bytes_max || looked >= LOOKED_MAX {
                reached = passed;
                break;
            }
            looked += keys.len();
            for key in keys.into_iter().filter(|key| own.as_ref().is_some_and(|own| own.contains(key))) {
                let version = self.version_at(&snapshot, &key, place)?;
                let commit = match &version {
                    Some(version) => version.commit,
                    None => self.ended_by(&snapshot, &key, place)?.unwrap_or(place),
                };
                let change = Change { place, key: key.into(), version, commit };
                bytes += change.bytes();
                changes.push(change);
            }
            passed = place;
        }
        // Nothing of it was collected meanwhile.
        self.noted_since(place)?;
        Ok(Changes { changes, reached, range: self.range().clone() })
    }

    /// What the keys of changes held before them, None for nothing: of the first one and as many more as take about so many bytes.
    /// [`DataError::TooOld`] if that is not known any more. Blocking.
    pub fn replaced(&self, changes: &[Change], bytes_max: usize) -> Result<Vec<Option<Versioned>>, DataError> {
        let snapshot = self.snapshot()?;
        let (mut replaced, mut bytes) = (Vec::new(), 0);
        for change in changes {
            if bytes >= bytes_max {
                break;
            }
            let before = self.replaced_by(&snapshot, change)?;
            bytes += before.as_ref().map_or(0, |before| before.value.len());
            replaced.push(before);
        }
        Ok(replaced)
    }

    fn replaced_by(&self, snapshot: &Snapshot<'_>, change: &Change) -> Result<Option<Versioned>, DataError> {
        // The version before ended with the commit that wrote the new one. A deletion ended the last there was.
        let written = change.version.as_ref().map(|version| version.commit);
        let rows = self.history_until(snapshot, &change.key, written.unwrap_or(change.place))?;
        let found = rows.key().zip(rows.value()).and_then(|(key, row)| Some((keys::history_end(key)?, row)));
        let ended = written.or_else(|| found.map(|(end, _)| end));
        // What ended by the safepoint is gone, or may be.
        let oldest = self.holding().floor();
        if ended.is_none_or(|ended| ended <= oldest) {
            return Err(DataError::TooOld { asked: change.place, oldest });
        }
        let before = found.filter(|(end, _)| Some(*end) == ended).map(|(_, row)| to_versioned(row)).transpose()?;
        Ok(before.filter(|before| written.is_none_or(|written| before.ends.is_alive(written))))
    }

    /// When the last version of a key ended that did up to a place, as far as that is kept.
    fn ended_by(&self, snapshot: &Snapshot<'_>, key: &[u8], place: Timestamp) -> Result<Option<Timestamp>, DataError> {
        Ok(self.history_until(snapshot, key, place)?.key().and_then(keys::history_end))
    }

    /// Old versions of a key, at the last that ended up to then; at nothing if there is none.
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

    /// Whether old versions are kept of all that is written from now on.
    #[must_use]
    pub fn has_retention(&self) -> bool {
        !self.holding().retention().is_zero()
    }

    /// Fails if not all changes after a place are noted.
    pub fn noted_since(&self, place: Timestamp) -> Result<(), DataError> {
        let oldest = self.progress().joined_at;
        if place < oldest { Err(DataError::TooOld { asked: place, oldest }) } else { self.readable(place) }
    }
}
