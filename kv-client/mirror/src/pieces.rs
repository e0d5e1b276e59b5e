//! Cuts what is to be written into batches, each of which is applied as one. Pure.
//!
//! Invariants: a batch ends between two commits, and then shows all up to a moment; only a commit that is larger than any batch comes in pieces,
//! and these say so.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use kv_client::latest::data::{KeyChange, KeyValue};
use kv_client::{ShardId, Timestamp};
use kv_proto::limits::{BATCH_OPERATIONS_MAX, ENTRY_OVERHEAD_BYTES, TRANSACTION_SHARDS_MAX};
use tokio::time::Instant;

use crate::state;

/// What a batch holds beside the state, whose key may be in a shard of its own.
const WRITES_MAX: usize = BATCH_OPERATIONS_MAX - 1;
const SHARDS_MAX: usize = TRANSACTION_SHARDS_MAX - 1;

/// What becomes of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Write {
    pub(crate) key: Bytes,
    /// None: it is deleted.
    pub(crate) put: Option<Put>,
}

/// A value and its expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Put {
    pub(crate) value: Bytes,
    pub(crate) ends: Option<Ends>,
}

/// When a replicated key expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ends {
    /// At the time that the source has stored.
    At(SystemTime),
    /// When its remaining TTL has passed, if the source reports no stored time.
    After(Instant),
}

impl Put {
    /// Of an entry that was told now.
    pub(crate) fn of(entry: KeyValue, now: Instant) -> Self {
        // What lives longer than can be counted does not end.
        let ends = match entry.expires_ms {
            0 => entry.ttl_ms.and_then(|ttl| now.checked_add(Duration::from_millis(ttl))).map(Ends::After),
            at => UNIX_EPOCH.checked_add(Duration::from_millis(at)).map(Ends::At),
        };
        Self { value: entry.value, ends }
    }
}

/// Whether a key is a lease, the claim of a lock, or attached to a lease. Such keys are not replicated, because renewals are not.
pub(crate) fn is_leased(entry: &KeyValue) -> bool {
    entry.lease_id != 0 || entry.lease_owner.is_some()
}

impl Write {
    /// None for the state, which is not the source's to change. What lives as long as a lease does not come along: nobody renews it here.
    pub(crate) fn of(change: KeyChange, now: Instant) -> Option<(Timestamp, Self)> {
        let entry = change.entry.filter(|entry| entry.key != state::KEY)?;
        let is_there = !change.deleted && !is_leased(&entry);
        let at = Timestamp(entry.commit_timestamp);
        let key = entry.key.clone();
        Some((at, Self { key, put: is_there.then(|| Put::of(entry, now)) }))
    }

    fn bytes(&self) -> usize {
        self.key.len() + self.put.as_ref().map_or(0, |put| put.value.len()) + ENTRY_OVERHEAD_BYTES
    }
}

/// What one batch does.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Piece {
    pub(crate) writes: Vec<Write>,
    /// All is there that was committed up to this moment; None in the middle of a commit.
    pub(crate) reached: Option<Timestamp>,
}

/// A batch as it fills. Of a key only what it is at the end counts.
#[derive(Debug, Default)]
struct Filling {
    writes: BTreeMap<Bytes, Write>,
    shards: BTreeSet<ShardId>,
    bytes: usize,
    reached: Option<Timestamp>,
}

impl Filling {
    fn has_room(&self, more: &Self, bytes_max: usize) -> bool {
        let new = more.writes.keys().filter(|key| !self.writes.contains_key(*key)).count();
        self.writes.len() + new <= WRITES_MAX
            && self.bytes + more.bytes <= bytes_max
            && self.shards.union(&more.shards).count() <= SHARDS_MAX
    }

    /// A batch of one.
    fn of(write: Write, shard: ShardId) -> Self {
        let bytes = write.bytes();
        let shards = BTreeSet::from([shard]);
        Self { writes: BTreeMap::from([(write.key.clone(), write)]), shards, bytes, reached: None }
    }

    fn take_in(&mut self, more: Self) {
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

/// Cuts commits that are in their order into batches of so many bytes.
pub(crate) fn pieces(
    writes: Vec<(Timestamp, Write)>,
    bytes_max: usize,
    shard_of: impl Fn(&[u8]) -> ShardId,
) -> Vec<Piece> {
    let mut done = Vec::new();
    let mut filling = Filling::default();
    for commit in writes.chunk_by(|(one, _), (other, _)| one == other) {
        let mut parts = parts(commit, bytes_max, &shard_of);
        let Some(mut last) = parts.pop() else { continue };
        last.reached = commit.first().map(|(at, _)| *at);
        // One that comes in pieces begins in a batch of its own, so that what is before it is shown whole.
        if !parts.is_empty() || !filling.has_room(&last, bytes_max) {
            done.push(std::mem::take(&mut filling));
        }
        done.extend(parts);
        filling.take_in(last);
    }
    done.push(filling);
    done.into_iter().filter(|filling| !filling.writes.is_empty()).map(Filling::done).collect()
}

/// Cuts writes wherever a batch is full: whoever reads meanwhile is told that no moment is shown.
pub(crate) fn loose(
    writes: impl IntoIterator<Item = Write>,
    bytes_max: usize,
    shard_of: impl Fn(&[u8]) -> ShardId,
) -> Vec<Piece> {
    let writes: Vec<_> = writes.into_iter().map(|write| (Timestamp(0), write)).collect();
    parts(&writes, bytes_max, &shard_of).into_iter().map(Filling::done).collect()
}

fn parts(commit: &[(Timestamp, Write)], bytes_max: usize, shard_of: &impl Fn(&[u8]) -> ShardId) -> Vec<Filling> {
    let mut parts = Vec::<Filling>::new();
    for (_, write) in commit {
        let one = Filling::of(write.clone(), shard_of(&write.key));
        match parts.last_mut().filter(|last| last.has_room(&one, bytes_max)) {
            Some(last) => last.take_in(one),
            None => parts.push(one),
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(at: u64, key: impl Into<Bytes>, bytes: usize) -> (Timestamp, Write) {
        (Timestamp(at), Write { key: key.into(), put: Some(Put { value: vec![0; bytes].into(), ends: None }) })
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
        assert_eq!(cut(Vec::new()), []);
    }

    #[test]
    fn what_is_larger_than_a_batch_says_where_no_moment_is_shown() {
        let many =
            |at, first: usize, count: usize| (first..first + count).map(move |key| write(at, format!("{key}"), 1));
        let writes: Vec<_> = many(1, 0, 10).chain(many(2, 0, 5000)).chain(many(3, 0, 1)).collect();
        assert_eq!(cut(writes), [(10, Some(1)), (WRITES_MAX, None), (5001 - WRITES_MAX, Some(3))]);
        let everywhere = (0..100_u8).map(|shard| write(4, vec![shard], 1)).collect();
        assert_eq!(cut(everywhere), [(SHARDS_MAX, None), (100 - SHARDS_MAX, Some(4))]);
    }

    #[test]
    fn a_key_ends_when_it_did_and_one_of_a_lease_does_not_come() {
        let now = Instant::now();
        let of = |entry, deleted| Write::of(KeyChange { entry: Some(entry), deleted, ..KeyChange::default() }, now);
        let entry = |key: &'static [u8]| KeyValue { key: key.into(), commit_timestamp: 3, ..KeyValue::default() };
        let put = |entry| of(entry, false).unwrap().1.put;
        assert_eq!(
            put(KeyValue { ttl_ms: Some(5), ..entry(b"a") }).unwrap().ends,
            Some(Ends::After(now + Duration::from_millis(5)))
        );
        assert_eq!(
            put(KeyValue { ttl_ms: Some(5), expires_ms: 1500, ..entry(b"a") }).unwrap().ends,
            Some(Ends::At(UNIX_EPOCH + Duration::from_millis(1500)))
        );
        assert_eq!(put(entry(b"a")).unwrap().ends, None);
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
