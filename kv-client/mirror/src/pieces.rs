//! Splits replicated writes into *pieces*: atomic batches within the cluster's limits on writes, bytes and shards. Does
//! no I/O.
//!
//! Invariants: a piece ends between two commits, so that the standby is consistent after it. Only a commit that is too
//! large for one batch is split, and its pieces are marked.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use kv_client::latest::bulk::ENTRY_COST_BYTES;
use kv_client::latest::data::{EtcdVersion, KeyChange, KeyValue};
use kv_client::{ShardId, Timestamp};
use kv_proto::limits::{BATCH_OPERATIONS_MAX, ENTRY_OVERHEAD_BYTES, TRANSACTION_SHARDS_MAX};
use kv_proto::reserved_keys::{Copied, Row};
use tokio::time::Instant;

use crate::state;

/// A batch also holds the replication state, whose key may be in a shard of its own.
const WRITES_MAX: usize = BATCH_OPERATIONS_MAX - 1;
pub(crate) const SHARDS_MAX: usize = TRANSACTION_SHARDS_MAX - 1;

/// A put or delete of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Write {
    pub(crate) key: Bytes,
    /// `None` deletes the key.
    pub(crate) put: Option<Put>,
}

/// A value and its expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Put {
    pub(crate) value: Bytes,
    pub(crate) expiry: Option<Expiry>,
    /// Present if an etcd keyspace is copied with its leases.
    pub(crate) etcd: Option<EtcdRow>,
}

/// A row of an etcd keyspace, apart from its key and value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EtcdRow {
    Lease,
    Key { lease_id: u64, version: EtcdVersion },
}

impl EtcdRow {
    pub(crate) fn of(entry: &KeyValue) -> Option<Self> {
        if entry.lease_owner.is_some() {
            return entry.is_lease().then_some(Self::Lease);
        }
        entry.etcd.map(|version| Self::Key { lease_id: entry.lease_id, version })
    }

    pub(crate) fn entry(self, key: Bytes, value: Bytes) -> KeyValue {
        let entry = KeyValue { key, value, ..KeyValue::default() };
        match self {
            Self::Lease => KeyValue { lease_owner: Some(0), ..entry },
            Self::Key { lease_id, version } => KeyValue { lease_id, etcd: Some(version), ..entry },
        }
    }
}

/// When a replicated key expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expiry {
    /// At the time that the source has stored.
    At(SystemTime),
    /// When its remaining TTL has passed, if the source reports no stored time.
    After(Instant),
}

impl Put {
    /// Converts an entry whose TTL was current at `now`. Returns `None` for an entry that is not replicated.
    pub(crate) fn of(entry: &KeyValue, now: Instant, copies_leases: bool) -> Option<Self> {
        if copies_leases && let Some(row) = EtcdRow::of(entry) {
            return Some(Self { value: entry.value.clone(), expiry: None, etcd: Some(row) });
        }
        // An expiry that overflows is treated as none.
        let expiry = match entry.expires_ms {
            0 => entry.ttl_ms.and_then(|ttl| now.checked_add(Duration::from_millis(ttl))).map(Expiry::After),
            at => UNIX_EPOCH.checked_add(Duration::from_millis(at)).map(Expiry::At),
        };
        (!is_leased(entry)).then(|| Self { value: entry.value.clone(), expiry, etcd: None })
    }
}

/// Whether a key is a lease, the claim of a lock, or attached to a lease. Renewals are not replicated, so such keys
/// are copied only to an etcd keyspace, which pauses its leases.
fn is_leased(entry: &KeyValue) -> bool {
    matches!(Row::of(entry).class(false).handling().copied, Copied::ByExport | Copied::Never)
}

impl Write {
    /// Converts a change. A key that is not replicated becomes a delete. Returns `None` for the keys of the
    /// replication state, which the primary must not overwrite.
    pub(crate) fn of(change: KeyChange, now: Instant, copies_leases: bool) -> Option<(Timestamp, Self)> {
        let entry = change.entry.filter(|entry| !state::is_reserved(&entry.key))?;
        let put = Put::of(&entry, now, copies_leases).filter(|_| !change.deleted);
        Some((Timestamp(entry.commit_timestamp), Self { key: entry.key, put }))
    }

    /// Returns the write's size for a limiter.
    pub(crate) fn cost(&self) -> usize {
        self.bytes() - ENTRY_OVERHEAD_BYTES + ENTRY_COST_BYTES
    }

    fn bytes(&self) -> usize {
        self.key.len() + self.put.as_ref().map_or(0, |put| put.value.len()) + ENTRY_OVERHEAD_BYTES
    }
}

/// The writes of one atomic batch.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Piece {
    pub(crate) writes: Vec<Write>,
    /// The timestamp up to which this piece completes the standby; `None` in the middle of a commit.
    pub(crate) reached: Option<Timestamp>,
}

/// A piece under construction. Only the last write of each key is kept.
#[derive(Debug, Default)]
struct PieceBuilder {
    writes: BTreeMap<Bytes, Write>,
    shards: BTreeSet<ShardId>,
    bytes: usize,
    reached: Option<Timestamp>,
}

impl PieceBuilder {
    fn can_hold(&self, more: &Self, bytes_max: usize) -> bool {
        let new = more.writes.keys().filter(|key| !self.writes.contains_key(*key)).count();
        self.writes.len() + new <= WRITES_MAX
            && self.bytes + more.bytes <= bytes_max
            && self.shards.union(&more.shards).count() <= SHARDS_MAX
    }

    /// Creates a piece with a single write.
    fn of(write: Write, shard: ShardId) -> Self {
        let bytes = write.bytes();
        let shards = BTreeSet::from([shard]);
        Self { writes: BTreeMap::from([(write.key.clone(), write)]), shards, bytes, reached: None }
    }

    fn absorb(&mut self, more: Self) {
        for write in more.writes.into_values() {
            self.bytes += write.bytes();
            if let Some(before) = self.writes.insert(write.key.clone(), write) {
                self.bytes -= before.bytes();
            }
        }
        self.shards.extend(more.shards);
        self.reached = more.reached;
    }

    fn done(self) -> Piece {
        Piece { writes: self.writes.into_values().collect(), reached: self.reached }
    }
}

/// Removes and returns the first writes, until they cost `bytes` or more. Only the last write of a key counts, as in a
/// piece. With `is_aligned`, the writes end between two commits.
pub(crate) fn take_leading(
    writes: &mut VecDeque<(Timestamp, Write)>,
    bytes: usize,
    is_aligned: bool,
) -> Vec<(Timestamp, Write)> {
    let mut costs = HashMap::new();
    let mut total = 0;
    let mut previous = None;
    let end = writes.iter().position(|(at, write)| {
        let is_in_commit = previous.replace(*at) == Some(*at) && is_aligned;
        let is_end = total >= bytes && !is_in_commit;
        total += write.cost();
        total -= costs.insert(&write.key, write.cost()).unwrap_or(0);
        is_end
    });
    let end = end.unwrap_or(writes.len());
    writes.drain(..end).collect()
}

/// Splits writes, sorted by commit timestamp, into pieces of at most `bytes_max` bytes.
pub(crate) fn pieces(
    writes: Vec<(Timestamp, Write)>,
    bytes_max: usize,
    shard_of: impl Fn(&[u8]) -> ShardId,
) -> Vec<Piece> {
    let mut done = Vec::new();
    let mut builder = PieceBuilder::default();
    for commit in writes.chunk_by(|(one, _), (other, _)| one == other) {
        let mut parts = parts(commit, bytes_max, &shard_of);
        let Some(mut last) = parts.pop() else { continue };
        last.reached = commit.first().map(|(at, _)| *at);
        // A commit that must be split starts a new piece, so that the state before it is consistent.
        if !parts.is_empty() || !builder.can_hold(&last, bytes_max) {
            done.push(std::mem::take(&mut builder));
        }
        done.extend(parts);
        builder.absorb(last);
    }
    done.push(builder);
    done.into_iter().filter(|builder| !builder.writes.is_empty()).map(PieceBuilder::done).collect()
}

/// Splits writes wherever a batch is full, ignoring commit boundaries. The standby is inconsistent after each piece.
pub(crate) fn unaligned_pieces(
    writes: impl IntoIterator<Item = Write>,
    bytes_max: usize,
    shard_of: impl Fn(&[u8]) -> ShardId,
) -> Vec<Piece> {
    let writes: Vec<_> = writes.into_iter().map(|write| (Timestamp(0), write)).collect();
    parts(&writes, bytes_max, &shard_of).into_iter().map(PieceBuilder::done).collect()
}

fn parts(commit: &[(Timestamp, Write)], bytes_max: usize, shard_of: &impl Fn(&[u8]) -> ShardId) -> Vec<PieceBuilder> {
    let mut parts = Vec::<PieceBuilder>::new();
    for (_, write) in commit {
        let one = PieceBuilder::of(write.clone(), shard_of(&write.key));
        match parts.last_mut().filter(|last| last.can_hold(&one, bytes_max)) {
            Some(last) => last.absorb(one),
            None => parts.push(one),
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(at: u64, key: impl Into<Bytes>, bytes: usize) -> (Timestamp, Write) {
        (
            Timestamp(at),
            Write { key: key.into(), put: Some(Put { value: vec![0; bytes].into(), expiry: None, etcd: None }) },
        )
    }

    fn cut(writes: Vec<(Timestamp, Write)>) -> Vec<(usize, Option<u64>)> {
        let pieces = pieces(writes, 4 << 20, |key| ShardId(u64::from(key[0])));
        pieces.into_iter().map(|piece| (piece.writes.len(), piece.reached.map(|at| at.0))).collect()
    }

    #[test]
    fn a_batch_ends_between_two_commits() {
        let mebibyte = 1 << 20;
        let small = vec![write(1, "a", 1), write(1, "b", 1), write(2, "a", 1)];
        assert_eq!(cut(small), [(2, Some(2))], "a key is written once");
        let three = |at| [write(at, format!("a{at}"), mebibyte), write(at, format!("b{at}"), mebibyte / 2)];
        let large: Vec<_> = (1..=4).flat_map(three).collect();
        assert_eq!(cut(large), [(4, Some(2)), (4, Some(4))]);
        let uneven = vec![write(1, "a", 3 * mebibyte), write(2, "b", 1), write(2, "c", mebibyte)];
        assert_eq!(cut(uneven), [(1, Some(1)), (2, Some(2))], "only part of the second commit fits the first batch");
        assert_eq!(cut(Vec::new()), []);
    }

    #[test]
    fn a_small_batch_size_divides_no_commit_and_counts_a_key_once() {
        let taken = |writes: &[(u64, &'static str)], is_aligned| {
            let mut writes: VecDeque<_> = writes.iter().map(|(at, key)| write(*at, *key, 1000)).collect();
            take_leading(&mut writes, 2000, is_aligned).len()
        };
        let commits = [(1, "a"), (2, "b"), (2, "c"), (3, "d")];
        assert_eq!((taken(&commits, true), taken(&commits, false)), (3, 2));
        assert_eq!(taken(&[(1, "a"), (2, "a"), (3, "a"), (4, "b"), (5, "c")], true), 4);
        assert_eq!(taken(&[], true), 0);
    }

    #[test]
    fn a_commit_larger_than_a_batch_is_split_and_only_its_last_piece_has_a_timestamp() {
        let many =
            |at, first: usize, count: usize| (first..first + count).map(move |key| write(at, format!("{key}"), 1));
        let writes: Vec<_> = many(1, 0, 10).chain(many(2, 0, 5000)).chain(many(3, 0, 1)).collect();
        assert_eq!(cut(writes), [(10, Some(1)), (WRITES_MAX, None), (5001 - WRITES_MAX, Some(3))]);
        let everywhere = (0..100_u8).map(|shard| write(4, vec![shard], 1)).collect();
        assert_eq!(cut(everywhere), [(SHARDS_MAX, None), (100 - SHARDS_MAX, Some(4))]);
    }

    #[test]
    fn a_key_keeps_its_expiry_and_a_leased_key_is_not_replicated() {
        let now = Instant::now();
        let of =
            |entry, deleted| Write::of(KeyChange { entry: Some(entry), deleted, ..KeyChange::default() }, now, false);
        let entry = |key: &'static [u8]| KeyValue { key: key.into(), commit_timestamp: 3, ..KeyValue::default() };
        let put = |entry| of(entry, false).unwrap().1.put;
        assert_eq!(
            put(KeyValue { ttl_ms: Some(5), ..entry(b"a") }).unwrap().expiry,
            Some(Expiry::After(now + Duration::from_millis(5)))
        );
        assert_eq!(
            put(KeyValue { ttl_ms: Some(5), expires_ms: 1500, ..entry(b"a") }).unwrap().expiry,
            Some(Expiry::At(UNIX_EPOCH + Duration::from_millis(1500)))
        );
        assert_eq!(put(entry(b"a")).unwrap().expiry, None);
        assert_eq!(put(KeyValue { lease_id: 7, ..entry(b"a") }), None, "it takes the place of what was there");
        assert_eq!(
            put(KeyValue { lease_owner: Some(0), ..entry(b"lock:{a}:7") }),
            None,
            "it would hold the lock for ever"
        );
        assert_eq!(of(entry(b"a"), true).unwrap(), (Timestamp(3), Write { key: "a".into(), put: None }));
        assert_eq!(of(entry(state::KEY), false), None);
    }
}
