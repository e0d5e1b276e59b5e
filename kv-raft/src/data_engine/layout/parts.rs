//! What a replica's state consists of, beside its progress: the one list that snapshots, checksums and clean-up go by.
//!
//! Invariants: every kind of row that entries write stands here, or it would be missing from snapshots unnoticed.
//!
//! Not here: how keys are made (keys); what rows hold (rows).

use kv_proto::ids::ExtentId;
use kv_proto::timestamp::Timestamp;

use super::keys::{self, ID_BYTES};
use crate::data_engine::options::Table;
use crate::data_engine::replica_state::Progress;

/// Rows of one kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Latest,
    History,
    Changes,
    Sessions,
    /// Marks of keys that cease to exist by themselves.
    Expiries,
    /// Of transactions that have not ended.
    Transactions,
}

impl Part {
    /// In the order in which snapshots hold them and checksums take them.
    pub(crate) const ALL: [Self; 6] =
        [Self::Latest, Self::History, Self::Changes, Self::Sessions, Self::Expiries, Self::Transactions];

    pub(crate) fn table(self) -> Table {
        match self {
            Self::Latest => Table::Latest,
            Self::History => Table::History,
            Self::Changes => Table::Changes,
            Self::Sessions | Self::Expiries | Self::Transactions => Table::Meta,
        }
    }

    /// In front of the id that its keys lie under.
    fn letter(self) -> Option<u8> {
        match self {
            Self::Latest | Self::History | Self::Changes => None,
            Self::Sessions => Some(keys::META_SESSION),
            Self::Expiries => Some(keys::META_EXPIRY),
            Self::Transactions => Some(keys::META_TRANSACTION),
        }
    }

    /// First key under an id, which is that of an extent or of a journal.
    pub(crate) fn start(self, id: u64) -> Vec<u8> {
        self.letter().into_iter().chain(id.to_be_bytes()).collect()
    }

    /// After the last key under an id. Ids are allotted from 1 up, so there always is a next one.
    pub(crate) fn end(self, id: u64) -> Vec<u8> {
        self.start(id.saturating_add(1))
    }

    /// The id that a key lies under; None for keys of other parts.
    pub(crate) fn id_of(self, key: &[u8]) -> Option<u64> {
        keys::id_of(match self.letter() {
            Some(letter) => key.strip_prefix(&[letter])?,
            None => key,
        })
    }

    /// Whether its rows are told apart by journal; all others by extent.
    pub(crate) fn is_of_journal(self) -> bool {
        matches!(self, Self::Changes | Self::Sessions | Self::Transactions)
    }

    /// Start and end of what lies in a replica's journal.
    pub(crate) fn in_journal(self, progress: &Progress) -> (Vec<u8>, Vec<u8>) {
        let journal = progress.journal.id().0;
        (self.start(journal), self.end(journal))
    }

    /// Starts and ends of a replica's rows, by extents, in key order. Marks of keys that expire may be of others that lie in the same extent.
    pub(crate) fn bounds(self, progress: &Progress) -> Vec<(Vec<u8>, Vec<u8>)> {
        let stretches = progress.areas.within(&progress.range);
        match self {
            Self::Latest => stretches.map(|(extent, keys)| keys::latest_range(extent, &keys)).collect(),
            Self::History => stretches.map(|(extent, keys)| keys::history_range(extent, &keys)).collect(),
            Self::Changes => progress.past.changes().chain([self.in_journal(progress)]).collect(),
            Self::Sessions | Self::Transactions => vec![self.in_journal(progress)],
            Self::Expiries => {
                progress.areas.extents().map(|extent| (self.start(extent.0), self.end(extent.0))).collect()
            }
        }
    }

    /// Whether a row within the bounds belongs to the state: each replica collects old versions before the safepoint in its own time.
    pub(crate) fn counts(self, key: &[u8], progress: &Progress) -> bool {
        let is_kept = |ended: Option<Timestamp>| ended.is_some_and(|ended| ended > progress.safepoint);
        match self {
            Self::Latest | Self::Sessions | Self::Transactions => true,
            // Of a key that lies in that extent, and in this replica's range.
            Self::Expiries => keys::decode_expiry(key).is_some_and(|(_, expiring)| {
                let is_there = || self.id_of(key) == Some(progress.areas.of(expiring).0);
                progress.range.contains(expiring) && is_there()
            }),
            Self::History => is_kept(keys::history_end(key)),
            Self::Changes => is_kept(keys::change_commit(key)),
        }
    }

    /// Whether checksums name it also where it has no rows: builds that do not know a part have none of it.
    pub(crate) fn is_always_named(self) -> bool {
        !matches!(self, Self::Expiries | Self::Transactions)
    }

    /// The key without the id, which differs between replicas.
    pub(crate) fn content(self, key: &[u8]) -> &[u8] {
        key.get(usize::from(self.letter().is_some()) + ID_BYTES..).unwrap_or_default()
    }

    /// The key under the id of another node's replica, whose extent and journal have the same one.
    pub(crate) fn moved(self, key: &[u8], to: ExtentId) -> Vec<u8> {
        self.under(to.0, self.content(key))
    }

    /// The inverse of [`Part::content`].
    pub(crate) fn under(self, id: u64, content: &[u8]) -> Vec<u8> {
        [&self.start(id), content].concat()
    }

    /// The part of a key that checksums cover. A journal entry that a merge carried over is never stored in a shorter form.
    pub(crate) fn checksummed(self, key: &[u8]) -> &[u8] {
        if self == Self::Changes && keys::carried_place(key).is_some() { key } else { self.at_first_level(key) }
    }

    /// The key as builds have it that know only the first feature level.
    pub(crate) fn at_first_level(self, key: &[u8]) -> &[u8] {
        match self {
            Self::Latest | Self::History | Self::Sessions | Self::Expiries | Self::Transactions => key,
            Self::Changes => key.get(..keys::CHANGE_BYTES_1).unwrap_or(key),
        }
    }
}
