//! The change history that a shard inherits in a split, so that watchers can resume from before the split.
//!
//! The child refers to the parent's journal of changed keys instead of copying it, and both keep it from being deleted.
//! A replica that was created from a snapshot has these entries in its own journal.
//!
//! Invariants: inherited entries precede all entries of the replica's own journal.
//!
//! Not here: reading the changes (`catch_up`).

use std::sync::Arc;

use kv_proto::ids::JournalId;
use kv_proto::timestamp::Timestamp;

use crate::data_engine::keys;
use crate::data_engine::layout::extents::{Extents, Journal};
use crate::data_engine::rows::InheritedJournalRow;

/// The journals that a replica inherited through splits, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct InheritedChanges(Arc<[InheritedJournal]>);

#[derive(Clone, Debug)]
struct InheritedJournal {
    journal: Journal,
    /// The parent's last position before the split.
    until: Timestamp,
}

impl InheritedChanges {
    /// Returns the inheritance of a split child: these journals and the parent's own, except those that end by the
    /// safepoint.
    pub(crate) fn followed_by(&self, journal: &Journal, until: Timestamp, safepoint: Timestamp) -> Self {
        let last = InheritedJournal { journal: journal.clone(), until };
        Self(self.0.iter().cloned().chain([last]).filter(|entry| entry.until > safepoint).collect())
    }

    /// Drops the journals whose inherited entries end by `position`.
    pub(crate) fn drop_until(&mut self, position: Timestamp) {
        if self.0.first().is_some_and(|oldest| oldest.until <= position) {
            self.0 = self.0.iter().filter(|entry| entry.until > position).cloned().collect();
        }
    }

    pub(crate) fn load(rows: &[InheritedJournalRow], extents: &Extents) -> Self {
        let entry = |row: &InheritedJournalRow| InheritedJournal {
            journal: extents.journal(JournalId(row.journal)),
            until: Timestamp(row.until),
        };
        Self(rows.iter().map(entry).collect())
    }

    pub(crate) fn rows(&self) -> Vec<InheritedJournalRow> {
        self.0.iter().map(|entry| InheritedJournalRow { journal: entry.journal.id().0, until: entry.until.0 }).collect()
    }

    pub(crate) fn journals(&self) -> impl Iterator<Item = JournalId> {
        self.0.iter().map(|entry| entry.journal.id())
    }

    /// Returns the key bounds of the inherited entries, oldest first.
    pub(crate) fn changes(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        self.0.iter().scan(Timestamp(0), |from, entry| {
            let journal = entry.journal.id();
            let bounds = (keys::changes_from(journal, from.next()), keys::changes_from(journal, entry.until.next()));
            *from = entry.until;
            Some(bounds)
        })
    }
}
