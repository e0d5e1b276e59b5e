//! What a replica knows of the time before its shard was cut off another one: which keys changed when, as that one noted it.
//!
//! The notes lie where they lay, and are claimed by both. A replica that got its state from another node has them among its own.
//!
//! Invariants: what is claimed here came before everything in the replica's own journal.
//!
//! Not here: reading them (changes).

use std::sync::Arc;

use kv_proto::ids::JournalId;
use kv_proto::timestamp::Timestamp;

use crate::data_engine::keys;
use crate::data_engine::layout::extents::{Extents, Journal};
use crate::data_engine::rows::PastRow;

/// See the module. The oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Past(Arc<[Noted]>);

#[derive(Clone, Debug)]
struct Noted {
    journal: Journal,
    /// The place of the last command that the other shard had applied.
    until: Timestamp,
}

impl Past {
    /// Of a replica that is cut off one with this past, which notes changes in this journal. What nobody may read any more is left out.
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

    /// Where the changes lie, the oldest first: starts and ends of their keys.
    pub(crate) fn changes(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        self.0.iter().scan(Timestamp(0), |from, noted| {
            let journal = noted.journal.id();
            let bounds = (keys::changes_from(journal, from.next()), keys::changes_from(journal, noted.until.next()));
            *from = noted.until;
            Some(bounds)
        })
    }
}
