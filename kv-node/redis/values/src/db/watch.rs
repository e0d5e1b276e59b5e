//! The versions that WATCH records and EXEC compares.
//!
//! A stored key's version is its commit timestamp. An absent key has the version of its absence, which the leader of
//! its shard keeps (docs/adr/0116).
//!
//! Invariants: a transaction that runs depends on the versions of its watched keys until its round commits.

use bytes::Bytes;
use kv_proto::pb::redis::v1::Watched;

use super::Db;
use crate::errors::{CommandError, Result};
use crate::limits::WATCHED_ABSENT_KEYS_MAX;
use crate::rows::{Fence, head_key};

/// A key that did not exist when the round read it.
pub(super) struct Absence {
    version: u64,
    /// A transaction has run because the version was unchanged.
    is_required: bool,
}

impl Db {
    /// Returns the versions of keys for WATCH, with `None` for a key that this round has changed.
    pub(crate) fn versions<'k>(&mut self, keys: impl Iterator<Item = &'k Bytes> + Clone) -> Result<Vec<Option<u64>>> {
        let mut absent = Vec::new();
        for key in keys.clone() {
            let head = self.head(key)?;
            if head.read == Some(0)
                && !head.is_changed
                && !self.context.lacks_fences
                && !self.absences.contains_key(key)
            {
                absent.push(key);
            }
        }
        if absent.len() > WATCHED_ABSENT_KEYS_MAX {
            let why =
                format!("ERR a transaction may watch at most {WATCHED_ABSENT_KEYS_MAX} missing keys: split it up");
            return Err(CommandError::Abort(why));
        }
        if !absent.is_empty() {
            let versions =
                self.source.rows.absence_versions(&absent.iter().copied().map(head_key).collect::<Vec<_>>())?;
            let absences = versions.into_iter().map(|version| Absence { version, is_required: false });
            self.absences.extend(absent.into_iter().cloned().zip(absences));
        }
        keys.map(|key| self.version(key)).collect()
    }

    /// Returns whether no watched key has changed, and makes that a condition of the commit.
    pub(crate) fn is_as_watched(&mut self, watched: &[Watched]) -> Result<bool> {
        if watched.is_empty() {
            return Ok(true);
        }
        let versions = self.versions(watched.iter().map(|watched| &watched.key))?;
        if !versions.into_iter().eq(watched.iter().map(|watched| Some(watched.version))) {
            return Ok(false);
        }
        for Watched { key, .. } in watched {
            if let Some(absence) = self.absences.get_mut(key) {
                absence.is_required = absence.version != 0;
            }
        }
        Ok(true)
    }

    /// Returns the conditions on the absent keys that the round's transactions have watched.
    pub(super) fn absence_fences(&self) -> impl Iterator<Item = Fence> {
        let required = self.absences.iter().filter(|(_, absence)| absence.is_required);
        required.map(|(key, absence)| Fence::StillAbsent { key: head_key(key), version: absence.version })
    }

    fn version(&mut self, key: &Bytes) -> Result<Option<u64>> {
        let now = self.now();
        let absence = self.absences.get(key).map(|absence| absence.version);
        let head = self.head(key)?;
        let mark = head.expired_fields_mark(now)?;
        Ok(absence.or(head.read).filter(|_| !head.is_changed).map(|version| version ^ mark))
    }
}
