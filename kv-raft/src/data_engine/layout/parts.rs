//! The kinds of rows that make up a replica's data. Snapshots, checksums and deletion all iterate over this list.
//!
//! Invariants: every kind of row that log entries write is listed, or snapshots would silently omit it.
//!
//! Not here: key layout (`keys`); value layout and replica metadata (`rows`).

use kv_proto::ids::ExtentId;
use kv_proto::timestamp::Timestamp;

use super::keys::{self, ID_BYTES};
use crate::data_engine::options::Table;
use crate::data_engine::replica_state::Progress;

/// A kind of row in a replica's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RowKind {
    Latest,
    History,
    Changes,
    Sessions,
    /// The expiry index.
    Expiries,
    /// Unresolved cross-shard transactions.
    Transactions,
    /// The headers of large rows. They are an index that replicas may have to different degrees.
    Headers,
    /// The keys of each lease. Only etcd keyspaces have these rows, so no two shards share them.
    Attachments,
    /// The versions of an etcd keyspace without their values, and its key counts. They differ between replicas.
    KeyIndex,
}

impl RowKind {
    /// All kinds, in the order that snapshots and checksums use.
    pub(crate) const ALL: [Self; 9] = [
        Self::Latest,
        Self::History,
        Self::Changes,
        Self::Sessions,
        Self::Expiries,
        Self::Transactions,
        Self::Headers,
        Self::Attachments,
        Self::KeyIndex,
    ];

    pub(crate) fn table(self) -> Table {
        match self {
            Self::Latest => Table::Latest,
            Self::History | Self::KeyIndex => Table::History,
            Self::Changes => Table::Changes,
            Self::Headers => Table::Headers,
            Self::Sessions | Self::Expiries | Self::Transactions | Self::Attachments => Table::Meta,
        }
    }

    /// Returns the tag that precedes the id in keys of this kind.
    fn letter(self) -> Option<u8> {
        match self {
            Self::Latest | Self::History | Self::Changes | Self::Headers | Self::KeyIndex => None,
            Self::Sessions => Some(keys::META_SESSION),
            Self::Expiries => Some(keys::META_EXPIRY),
            Self::Transactions => Some(keys::META_TRANSACTION),
            Self::Attachments => Some(keys::META_ATTACHMENT),
        }
    }

    /// Returns the lower bound of the keys under an extent or journal id.
    pub(crate) fn start(self, id: u64) -> Vec<u8> {
        let id = if self == Self::KeyIndex { keys::index_of(ExtentId(id)).0 } else { id };
        self.letter().into_iter().chain(id.to_be_bytes()).collect()
    }

    /// Returns the exclusive upper bound of the keys under an id. Ids count up from 1, so there is always a next id.
    pub(crate) fn end(self, id: u64) -> Vec<u8> {
        self.start(id.saturating_add(1))
    }

    /// Returns the extent or journal id of a key, or `None` for a key of another kind.
    pub(crate) fn id_of(self, key: &[u8]) -> Option<u64> {
        let id = keys::id_of(match self.letter() {
            Some(letter) => key.strip_prefix(&[letter])?,
            None => key,
        })?;
        match keys::indexed_extent(id) {
            Some(extent) => (self == Self::KeyIndex).then_some(extent.0),
            None => (self != Self::KeyIndex).then_some(id),
        }
    }

    /// Returns whether these rows are prefixed by a journal rather than an extent.
    pub(crate) fn is_of_journal(self) -> bool {
        matches!(self, Self::Changes | Self::Sessions | Self::Transactions)
    }

    /// Returns the key bounds of these rows in the replica's own journal.
    pub(crate) fn in_journal(self, progress: &Progress) -> (Vec<u8>, Vec<u8>) {
        let journal = progress.journal.id().0;
        (self.start(journal), self.end(journal))
    }

    /// Returns the key bounds of a replica's rows, per extent and in key order. For the expiry index, they include the
    /// entries of other shards that share an extent.
    pub(crate) fn bounds(self, progress: &Progress) -> Vec<(Vec<u8>, Vec<u8>)> {
        let stretches = progress.areas.within(&progress.range);
        match self {
            Self::Latest | Self::Headers => stretches.map(|(extent, keys)| keys::latest_range(extent, &keys)).collect(),
            Self::History => stretches.map(|(extent, keys)| keys::history_range(extent, &keys)).collect(),
            Self::Changes => progress.inherited.changes().chain([self.in_journal(progress)]).collect(),
            Self::Sessions | Self::Transactions => vec![self.in_journal(progress)],
            Self::Attachments | Self::KeyIndex if progress.revisions.is_none() => Vec::new(),
            Self::Expiries | Self::Attachments | Self::KeyIndex => {
                progress.areas.extents().map(|extent| (self.start(extent.0), self.end(extent.0))).collect()
            }
        }
    }

    /// Returns whether a row within the bounds is part of the replicated state. Versions before the safepoint are not,
    /// because each replica collects them independently.
    pub(crate) fn counts(self, key: &[u8], progress: &Progress) -> bool {
        let is_kept = |ended: Option<Timestamp>| ended.is_some_and(|ended| ended > progress.safepoint);
        match self {
            Self::Latest | Self::Sessions | Self::Transactions | Self::Headers | Self::Attachments => true,
            // The key must be in this replica's range and stored in the same extent.
            Self::Expiries => keys::decode_expiry(key).is_some_and(|(_, expiring)| {
                let is_there = || self.id_of(key) == Some(progress.areas.of(expiring).0);
                progress.range.contains(expiring) && is_there()
            }),
            Self::History | Self::KeyIndex => is_kept(keys::history_end(key)),
            // An etcd watch may start at the released revision, whose commit can be the safepoint.
            Self::Changes if progress.revisions.is_some() => is_kept(keys::change_commit(key).map(Timestamp::next)),
            Self::Changes => is_kept(keys::change_commit(key)),
        }
    }

    /// Returns whether checksums include the table's name even without rows. Newer kinds do not, to match builds that
    /// lack them.
    pub(crate) fn is_always_named(self) -> bool {
        !matches!(self, Self::Expiries | Self::Transactions | Self::Attachments)
    }

    /// The key without the id, which differs between replicas.
    pub(crate) fn content(self, key: &[u8]) -> &[u8] {
        key.get(usize::from(self.letter().is_some()) + ID_BYTES..).unwrap_or_default()
    }

    /// The inverse of [`RowKind::content`].
    pub(crate) fn under(self, id: u64, content: &[u8]) -> Vec<u8> {
        [&self.start(id), content].concat()
    }

    /// The part of a key that checksums cover. A journal entry that a merge carried over is never stored in a shorter
    /// form.
    pub(crate) fn checksummed(self, key: &[u8]) -> &[u8] {
        if self == Self::Changes && keys::carried_position(key).is_some() { key } else { self.at_first_level(key) }
    }

    /// Returns the key in the form that feature level 1 uses.
    pub(crate) fn at_first_level(self, key: &[u8]) -> &[u8] {
        match self {
            Self::Latest
            | Self::History
            | Self::Sessions
            | Self::Expiries
            | Self::Transactions
            | Self::Headers
            | Self::Attachments
            | Self::KeyIndex => key,
            Self::Changes => key.get(..keys::CHANGE_BYTES_1).unwrap_or(key),
        }
    }
}
