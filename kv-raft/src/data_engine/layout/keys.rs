//! The key layout of the four RocksDB column families. Sizes are in bytes. Extents and journals are numeric prefixes
//! that separate the replicas of a node.
//!
//! - latest: extent (8), encoded key
//! - history: extent (8), escaped key, timestamp at which the version was replaced (8). The key index of an etcd
//!   keyspace has the same layout (`etcd::index_rows`)
//! - changes: journal (8), commit timestamp (8), log index (8), index of the command in the entry (4). The last two are
//!   absent in rows written by build 583d185 or received at feature level 1, so replicas may store the same change
//!   under either form.
//! - meta: a tag letter, then fields that depend on the tag
//!
//! Numbers are big endian, so byte order equals numeric order.
//!
//! Invariants: within an extent, latest and history sort by encoded key, and history then by timestamp; the versions of
//! one key are contiguous.
//!
//! Not here: the encoding of user keys (`kv_proto::keys`); the values (`rows`).

use bytes::Bytes;
use kv_proto::ids::{ClientId, ExtentId, JournalId, LeaseId, Sequence, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;

use crate::transaction::TransactionId;

/// Length of the extent or journal in front of every key.
pub(crate) const ID_BYTES: usize = 8;
const TIMESTAMP_BYTES: usize = 8;
/// The length of a changes key at feature level 1, which is also the prefix that checksums cover.
pub(crate) const CHANGE_BYTES_1: usize = ID_BYTES + TIMESTAMP_BYTES;

/// Distinguishes the id of an extent's key index from the extent's own.
const INDEX_BIT: u64 = 1 << 63;

/// A zero byte inside a key is followed by this; it sorts after [`END_OF_KEY`].
const ZERO_IN_KEY: u8 = 0xff;
/// Follows the zero byte that terminates a key.
const END_OF_KEY: u8 = 0x01;

/// The format version of the data directory.
pub(crate) const META_FORMAT: &[u8] = b"F";
/// The first extent id that is not reserved.
pub(crate) const META_EXTENTS: &[u8] = b"E";
/// The highest feature level at which the data directory may have been used.
pub(crate) const META_LEVEL: &[u8] = b"L";
pub(crate) const META_RECORD: u8 = b'R';
pub(crate) const META_APPLIED: u8 = b'A';
pub(crate) const META_MEMBERSHIP: u8 = b'M';
const META_TOMBSTONE: u8 = b'T';
/// Marks a quarantined replica. The value is the log index of the failed check.
const META_QUARANTINE: u8 = b'Q';
/// Sessions: journal (8), client (16).
pub(crate) const META_SESSION: u8 = b'S';
/// The expiry index: extent (8), expiry time (8), encoded key.
pub(crate) const META_EXPIRY: u8 = b'X';
/// The keys of each lease in an etcd keyspace: extent (8), lease (8), encoded key.
pub(crate) const META_ATTACHMENT: u8 = b'W';
/// Unresolved transactions: journal (8), client (16), sequence (8).
pub(crate) const META_TRANSACTION: u8 = b'U';
/// A snapshot's metadata: extent (8).
pub(crate) const META_SUMMARY: u8 = b'J';
/// A snapshot's metadata in the format of feature level 1.
pub(crate) const META_SUMMARY_1: u8 = b'I';
/// A snapshot contains one of these rows. Installing the snapshot deletes it.
pub(crate) const META_SUMMARIES: [u8; 2] = [META_SUMMARY, META_SUMMARY_1];

pub(crate) fn latest(extent: ExtentId, key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(latest_bytes(key));
    write_latest(&mut out, extent, key);
    out
}

pub(crate) fn latest_bytes(key: &[u8]) -> usize {
    ID_BYTES + key.len()
}

pub(crate) fn write_latest(out: &mut Vec<u8>, extent: ExtentId, key: &[u8]) {
    out.extend_from_slice(&extent.0.to_be_bytes());
    out.extend_from_slice(key);
}

/// Returns the boundary between the history of keys below `key` and the history of `key` and higher keys.
pub(crate) fn history_bound(extent: ExtentId, key: &[u8]) -> Vec<u8> {
    let zeros = key.iter().filter(|byte| **byte == 0).count();
    let mut out = Vec::with_capacity(ID_BYTES + key.len() + zeros + 2 + TIMESTAMP_BYTES);
    out.extend_from_slice(&extent.0.to_be_bytes());
    for byte in key {
        out.push(*byte);
        if *byte == 0 {
            out.push(ZERO_IN_KEY);
        }
    }
    out
}

/// Returns the prefix that matches exactly the history of `key`.
pub(crate) fn history_prefix(extent: ExtentId, key: &[u8]) -> Vec<u8> {
    let mut out = history_bound(extent, key);
    out.extend_from_slice(&[0, END_OF_KEY]);
    out
}

pub(crate) fn history(extent: ExtentId, key: &[u8], end: Timestamp) -> Vec<u8> {
    let mut out = history_prefix(extent, key);
    out.extend_from_slice(&end.0.to_be_bytes());
    out
}

/// Decodes the output of [`history`] into the encoded key and the version's end. Returns `None` for invalid bytes.
pub(crate) fn decode_history(bytes: &[u8]) -> Option<(Vec<u8>, Timestamp)> {
    let mut rest = bytes.get(ID_BYTES..)?;
    let mut key = Vec::with_capacity(rest.len());
    loop {
        let (byte, after) = rest.split_first()?;
        rest = after;
        if *byte != 0 {
            key.push(*byte);
            continue;
        }
        let (mark, after) = rest.split_first()?;
        rest = after;
        match *mark {
            ZERO_IN_KEY => key.push(0),
            END_OF_KEY => return Some((key, Timestamp(u64::from_be_bytes(rest.try_into().ok()?)))),
            _ => return None,
        }
    }
}

/// Returns a command's journal key. It includes the log position, because a transaction can share its commit timestamp
/// with another command.
pub(crate) fn change(journal: JournalId, commit: Timestamp, index: u64, command_index: u32) -> Vec<u8> {
    let mut out = Vec::with_capacity(CHANGE_BYTES_1 + 8 + 4);
    out.extend_from_slice(&journal.0.to_be_bytes());
    out.extend_from_slice(&commit.0.to_be_bytes());
    out.extend_from_slice(&index.to_be_bytes());
    out.extend_from_slice(&command_index.to_be_bytes());
    out
}

/// The key of a journal entry that a merge carried over from another shard, where it had the timestamp `position`.
pub(crate) fn carried_change(journal: JournalId, merge: Timestamp, position: Timestamp) -> Vec<u8> {
    [journal.0.to_be_bytes(), merge.0.to_be_bytes(), position.0.to_be_bytes()].concat()
}

/// The original timestamp of a journal entry that a merge carried over. None for other entries, whose keys have other
/// lengths.
pub(crate) fn carried_position(key: &[u8]) -> Option<Timestamp> {
    key.get(CHANGE_BYTES_1..)?.try_into().ok().map(|bytes| Timestamp(u64::from_be_bytes(bytes)))
}

/// Returns the lower bound of the changes after a position, in the journal of `start` and not before `start`.
pub(crate) fn after_position(start: &[u8], position: Timestamp) -> Vec<u8> {
    changes_from(JournalId(id_of(start).unwrap_or_default()), position.next()).max(start.to_vec())
}

/// Returns the lower bound of the changes at or after `commit`, in either key form.
pub(crate) fn changes_from(journal: JournalId, commit: Timestamp) -> Vec<u8> {
    [journal.0.to_be_bytes(), commit.0.to_be_bytes()].concat()
}

/// Returns the commit timestamp in a changes key.
pub(crate) fn change_commit(key: &[u8]) -> Option<Timestamp> {
    key.get(ID_BYTES..)?.first_chunk().map(|bytes| Timestamp(u64::from_be_bytes(*bytes)))
}

/// Returns the version's end timestamp in a history key.
pub(crate) fn history_end(key: &[u8]) -> Option<Timestamp> {
    key.last_chunk().map(|bytes| Timestamp(u64::from_be_bytes(*bytes)))
}

/// Returns the extent or journal id of a key.
pub(crate) fn id_of(key: &[u8]) -> Option<u64> {
    key.first_chunk().map(|bytes| u64::from_be_bytes(*bytes))
}

/// Returns the id under which the history holds the key index of an etcd keyspace's extent.
pub(crate) fn index_of(extent: ExtentId) -> ExtentId {
    ExtentId(extent.0 | INDEX_BIT)
}

/// The inverse of [`index_of`]. Returns `None` for the id of an extent or journal.
pub(crate) fn indexed_extent(id: u64) -> Option<ExtentId> {
    id.checked_sub(INDEX_BIT).map(ExtentId)
}

/// Returns an extent's exclusive upper bound. Ids count up from 1, so there is always a next id.
fn extent_end(extent: ExtentId) -> Vec<u8> {
    extent.0.saturating_add(1).to_be_bytes().to_vec()
}

/// Start and end of a key range in `latest`.
pub(crate) fn latest_range(extent: ExtentId, range: &KeyRange) -> (Vec<u8>, Vec<u8>) {
    let end = if range.end().is_empty() { extent_end(extent) } else { latest(extent, range.end()) };
    (latest(extent, range.start()), end)
}

/// Start and end of a key range in `history`.
pub(crate) fn history_range(extent: ExtentId, range: &KeyRange) -> (Vec<u8>, Vec<u8>) {
    let end = if range.end().is_empty() { extent_end(extent) } else { history_bound(extent, range.end()) };
    (history_bound(extent, range.start()), end)
}

/// The encoded key of a key in `latest`.
pub(crate) fn decode_latest(key: &[u8]) -> Option<Bytes> {
    key.get(ID_BYTES..).map(Bytes::copy_from_slice)
}

pub(crate) fn meta_record(shard: ShardId) -> Vec<u8> {
    lettered(META_RECORD, shard.0)
}

pub(crate) fn meta_applied(shard: ShardId) -> Vec<u8> {
    lettered(META_APPLIED, shard.0)
}

pub(crate) fn meta_membership(shard: ShardId) -> Vec<u8> {
    lettered(META_MEMBERSHIP, shard.0)
}

pub(crate) fn meta_tombstone(shard: ShardId) -> Vec<u8> {
    lettered(META_TOMBSTONE, shard.0)
}

pub(crate) fn meta_quarantine(shard: ShardId) -> Vec<u8> {
    lettered(META_QUARANTINE, shard.0)
}

/// `letter` is one of [`META_SUMMARIES`].
pub(crate) fn meta_summary(letter: u8, extent: ExtentId) -> Vec<u8> {
    lettered(letter, extent.0)
}

pub(crate) fn meta_session(journal: JournalId, client: ClientId) -> Vec<u8> {
    let mut out = lettered(META_SESSION, journal.0);
    out.extend_from_slice(&client.to_bytes());
    out
}

pub(crate) fn meta_transaction(journal: JournalId, id: TransactionId) -> Vec<u8> {
    let mut out = lettered(META_TRANSACTION, journal.0);
    out.extend_from_slice(&id.client.to_bytes());
    out.extend_from_slice(&id.sequence.0.to_be_bytes());
    out
}

/// Decodes the id in a transaction's key.
pub(crate) fn decode_transaction(key: &[u8]) -> Option<TransactionId> {
    let (client, sequence) = key.get(1 + ID_BYTES..)?.split_first_chunk::<16>()?;
    let sequence = Sequence(u64::from_be_bytes(sequence.try_into().ok()?));
    Some(TransactionId { client: ClientId::from_bytes(client)?, sequence })
}

/// Returns the key of an entry in the expiry index.
pub(crate) fn meta_expiry(extent: ExtentId, expires: Timestamp, key: &[u8]) -> Vec<u8> {
    let mut out = lettered(META_EXPIRY, extent.0);
    out.extend_from_slice(&expires.0.to_be_bytes());
    out.extend_from_slice(key);
    out
}

/// Decodes an entry of the expiry index into the expiry time and the encoded key.
pub(crate) fn decode_expiry(mark: &[u8]) -> Option<(Timestamp, &[u8])> {
    let (expires, key) = mark.get(1 + ID_BYTES..)?.split_first_chunk()?;
    Some((Timestamp(u64::from_be_bytes(*expires)), key))
}

/// Returns the key of the row that attaches an encoded key to a lease.
pub(crate) fn meta_attachment(extent: ExtentId, lease: LeaseId, key: &[u8]) -> Vec<u8> {
    [&lettered(META_ATTACHMENT, extent.0)[..], &lease.0.to_be_bytes(), key].concat()
}

/// Returns the bounds of a lease's attachments, from the encoded key `first` on.
pub(crate) fn attachments_from(extent: ExtentId, lease: LeaseId, first: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let end = kv_proto::keys::prefix_end(&meta_attachment(extent, lease, &[])).expect("the letter is below 0xff");
    (meta_attachment(extent, lease, first), end.to_vec())
}

/// Returns the encoded key in the output of [`meta_attachment`].
pub(crate) fn attached_key(attachment: &[u8]) -> &[u8] {
    attachment.get(1 + ID_BYTES + size_of::<LeaseId>()..).unwrap_or_default()
}

/// The letter and the number of a meta key; None for those without a number.
pub(crate) fn decode_meta(key: &[u8]) -> Option<(u8, u64)> {
    let (letter, rest) = key.split_first()?;
    rest.first_chunk().map(|number| (*letter, u64::from_be_bytes(*number)))
}

/// The shard of a replica's record; None for other rows.
pub(crate) fn decode_record(key: &[u8]) -> Option<ShardId> {
    decode_meta(key).filter(|(letter, _)| *letter == META_RECORD).map(|(_, shard)| ShardId(shard))
}

/// The client of a session's key.
pub(crate) fn decode_session(key: &[u8]) -> Option<ClientId> {
    key.get(1 + ID_BYTES..).and_then(ClientId::from_bytes)
}

fn lettered(letter: u8, number: u64) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + 8 + 16);
    out.push(letter);
    out.extend_from_slice(&number.to_be_bytes());
    out
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Few byte values, so that escapes, prefixes and equal keys occur.
    fn keys() -> impl Strategy<Value = Vec<u8>> {
        vec(prop_oneof![Just(0u8), Just(1), Just(2), Just(0xfe), Just(0xff)], 0..6)
    }

    proptest! {
        #[test]
        fn history_keys_round_trip(extent: u64, key in keys(), end: u64) {
            let bytes = history(ExtentId(extent), &key, Timestamp(end));
            prop_assert_eq!(decode_history(&bytes), Some((key, Timestamp(end))));
            prop_assert_eq!(history_end(&bytes), Some(Timestamp(end)));
            prop_assert_eq!(id_of(&bytes), Some(extent));
        }

        #[test]
        fn history_keys_sort_by_extent_then_key_then_end(
            left in (0u64..3, keys(), any::<u64>()),
            right in (0u64..3, keys(), any::<u64>()),
        ) {
            let encode = |(extent, key, end): &(u64, Vec<u8>, u64)| history(ExtentId(*extent), key, Timestamp(*end));
            prop_assert_eq!(encode(&left).cmp(&encode(&right)), left.cmp(&right));
        }

        #[test]
        fn a_history_prefix_belongs_to_one_key_only(left in keys(), right in keys(), end: u64) {
            let starts = history(ExtentId(7), &right, Timestamp(end)).starts_with(&history_prefix(ExtentId(7), &left));
            prop_assert_eq!(starts, left == right);
        }

        #[test]
        fn a_history_bound_separates_smaller_keys_from_the_rest(bound in keys(), key in keys(), end: u64) {
            let at_or_after = history(ExtentId(7), &key, Timestamp(end)) >= history_bound(ExtentId(7), &bound);
            prop_assert_eq!(at_or_after, key >= bound);
        }

        #[test]
        fn latest_keys_sort_by_extent_then_key(left in (0u64..3, keys()), right in (0u64..3, keys())) {
            let encode = |(extent, key): &(u64, Vec<u8>)| latest(ExtentId(*extent), key);
            prop_assert_eq!(encode(&left).cmp(&encode(&right)), left.cmp(&right));
        }

        #[test]
        fn arbitrary_bytes_decode_or_are_refused(bytes in vec(any::<u8>(), 0..40)) {
            let _ = decode_history(&bytes);
            let _ = decode_meta(&bytes);
            let _ = decode_session(&bytes);
        }
    }
}
