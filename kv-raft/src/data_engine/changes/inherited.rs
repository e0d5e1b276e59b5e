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
use crate::data_engine::rows::PastRow;

/// The journals that a replica inherited through splits, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Past(Arc<[Noted]>);

#[derive(Clone, Debug)]
struct Noted {
    journal: Journal,
    /// The parent's last position before the split.
    until: Timestamp,
}

impl Past {
    /// Returns the inheritance of a split child: these journals and the parent's own, except those that end by the
    /// safepoint.
    pub(crate) fn followed_by(&self, journal: &Journal, until: Timestamp, safepoint: Timestamp) -> Self {
        let last = Noted { journal: journal.clone(), until };
        Self(self.0.iter().cloned().chain([last]).filter(|noted| noted.until > safepoint).collect())
    }

    pub(crate) fn load(rows: &[PastRow], extents: &Extents) -> Self {
        let noted =
            |row: &PastRow| Noted { journal: extents.journal(JournalId(row.journal)), until: Timestamp(row.until) };
        Self(rows.iter().map(noted).collect())
    }

    pub(crate) fn rows(&self) -> Vec<PastRow> {
        self.0.iter().map(|noted| PastRow { journal: noted.journal.id().0, until: noted.until.0 }).collect()
    }

    pub(crate) fn journals(&self) -> impl Iterator<Item = JournalId> {
        self.0.iter().map(|noted| noted.journal.id())
    }

    /// Returns the key bounds of the inherited entries, oldest first.
    pub(crate) fn changes(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        self.0.iter().scan(Timestamp(0), |from, noted| {
            let journal = noted.journal.id();
            let bounds = (keys::changes_from(journal, from.next()), keys::changes_from(journal, noted.until.next()));
            *from = noted.until;
            Some(bounds)
        })
    }
}
