//! Converts between user keys and encoded keys, the form in which keys are ordered and partitioned into shards.
//!
//! Encoded key = keyspace id (4 bytes, big endian), then in a hash keyspace the slot (2 bytes, big endian), then the
//! user's key as it is. Byte order of encoded keys is (keyspace, slot, key) order.
//!
//! Not here: the extent prefix under which a replica stores encoded keys (kv-raft, data engine).

use bytes::{BufMut, Bytes, BytesMut};

use crate::ids::KeyspaceId;
use crate::key_range::KeyRange;
use crate::slot::{SLOTS, Slot, Slots, through_tag};

const KEYSPACE_BYTES: usize = 4;
const SLOT_BYTES: usize = 2;

/// The length of the prefix that identifies the keyspace and slot of an encoded key.
pub const SLOT_PREFIX_BYTES: usize = KEYSPACE_BYTES + SLOT_BYTES;

/// How a keyspace lays out its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Layout {
    /// By slot, then key.
    Hash,
    /// By key.
    Range,
}

/// Encodes a user key.
#[must_use]
pub fn encode(keyspace: KeyspaceId, layout: Layout, key: &[u8]) -> Bytes {
    encode_at(keyspace, slot(layout, key), key)
}

/// Encodes many user keys into slices of one allocation.
#[must_use]
pub fn encode_all<'k>(
    keyspace: KeyspaceId,
    layout: Layout,
    keys: impl Iterator<Item = &'k Bytes> + Clone,
) -> Vec<Bytes> {
    let bytes = keys.clone().map(|key| KEYSPACE_BYTES + SLOT_BYTES + key.len()).sum();
    let mut encoded = BytesMut::with_capacity(bytes);
    let encode = |key: &Bytes| {
        put(&mut encoded, keyspace, slot(layout, key), key);
        encoded.split().freeze()
    };
    keys.map(encode).collect()
}

/// Encodes a key with an explicit slot. Used for scan bounds, whose slot does not follow from the key.
#[must_use]
pub fn encode_at(keyspace: KeyspaceId, slot: Option<Slot>, key: &[u8]) -> Bytes {
    // With the exact capacity, the conversion allocates nothing more.
    let mut encoded = Vec::with_capacity(KEYSPACE_BYTES + slot.map_or(0, |_| SLOT_BYTES) + key.len());
    put(&mut encoded, keyspace, slot, key);
    encoded.into()
}

fn slot(layout: Layout, key: &[u8]) -> Option<Slot> {
    match layout {
        Layout::Hash => Some(Slot::of(key)),
        Layout::Range => None,
    }
}

fn put(out: &mut impl BufMut, keyspace: KeyspaceId, slot: Option<Slot>, key: &[u8]) {
    out.put_u32(keyspace.0);
    if let Some(slot) = slot {
        out.put_u16(slot.get());
    }
    out.put_slice(key);
}

/// Returns the user key within an encoded key, or `None` if the input is too short for this layout.
#[must_use]
pub fn decode(layout: Layout, encoded: &Bytes) -> Option<Bytes> {
    let header = match layout {
        Layout::Hash => KEYSPACE_BYTES + SLOT_BYTES,
        Layout::Range => KEYSPACE_BYTES,
    };
    (encoded.len() >= header).then(|| encoded.slice(header..))
}

/// The slot of an encoded key of a hash keyspace; None if it is too short or out of range.
#[must_use]
pub fn slot_of(encoded: &[u8]) -> Option<Slot> {
    let bytes = encoded.get(KEYSPACE_BYTES..KEYSPACE_BYTES + SLOT_BYTES)?;
    Slot::new(u16::from_be_bytes(bytes.try_into().ok()?))
}

/// All keys of a keyspace.
#[must_use]
pub fn keyspace_range(keyspace: KeyspaceId) -> KeyRange {
    let start = Bytes::copy_from_slice(&keyspace.0.to_be_bytes());
    let end = keyspace.0.checked_add(1).map_or_else(Bytes::new, |next| Bytes::copy_from_slice(&next.to_be_bytes()));
    KeyRange::new(start, end).expect("a keyspace id sorts before the next one")
}

/// The encoded range of these slots of a hash keyspace.
#[must_use]
pub fn slots_range(keyspace: KeyspaceId, slots: Slots) -> KeyRange {
    let end = slots.end().map(|end| encode_at(keyspace, Some(end), b""));
    let end = end.unwrap_or_else(|| keyspace_range(keyspace).end().clone());
    KeyRange::new(encode_at(keyspace, Some(slots.first()), b""), end).expect("a slot sorts before the next one")
}

/// Encodes the user key range `[start, end)`, where an empty `end` means no upper bound. Returns `None` if the range is
/// empty or spans several slots.
#[must_use]
pub fn range(keyspace: KeyspaceId, layout: Layout, start: &[u8], end: &[u8]) -> Option<KeyRange> {
    let slot = slot(layout, start);
    if slot.is_some() {
        let last = prefix_end(through_tag(start)?)?;
        if end.is_empty() || end > &last[..] {
            return None;
        }
    }
    let end = if end.is_empty() { keyspace_range(keyspace).end().clone() } else { encode_at(keyspace, slot, end) };
    KeyRange::new(encode_at(keyspace, slot, start), end)
}

/// Splits a hash keyspace into `shards` ranges of nearly equal slot counts. `shards` is between 1 and [`SLOTS`].
#[must_use]
pub fn split_by_slots(keyspace: KeyspaceId, shards: u16) -> Vec<KeyRange> {
    assert!((1..=SLOTS).contains(&shards), "a hash keyspace has between 1 and {SLOTS} shards");
    let starts = (1..shards).map(|shard| {
        let first = u32::from(SLOTS) * u32::from(shard) / u32::from(shards);
        let slot = u16::try_from(first).ok().and_then(Slot::new).expect("a fraction of the slots is a slot");
        encode_at(keyspace, Some(slot), b"")
    });
    split_at(&keyspace_range(keyspace), starts)
}

/// Splits a range keyspace at the given user keys, which must be ascending, distinct and not empty; None otherwise.
#[must_use]
pub fn split_by_keys(keyspace: KeyspaceId, keys: &[Bytes]) -> Option<Vec<KeyRange>> {
    let ascending = keys.iter().zip(keys.iter().skip(1)).all(|(left, right)| left < right);
    let valid = ascending && keys.first().is_none_or(|first| !first.is_empty());
    valid.then(|| split_at(&keyspace_range(keyspace), keys.iter().map(|key| encode_at(keyspace, None, key))))
}

fn split_at(whole: &KeyRange, starts: impl Iterator<Item = Bytes>) -> Vec<KeyRange> {
    let mut bounds: Vec<Bytes> = std::iter::once(whole.start().clone()).chain(starts).collect();
    bounds.push(whole.end().clone());
    let pairs = bounds.iter().zip(bounds.iter().skip(1));
    pairs.map(|(start, end)| KeyRange::new(start.clone(), end.clone()).expect("bounds ascend")).collect()
}

/// The first key after every key that begins with `prefix`; None if there is none (all bytes are 0xff).
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Option<Bytes> {
    let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut end = BytesMut::from(prefix.get(..=last)?);
    *end.last_mut()? += 1;
    Some(end.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slot_ranges_are_contiguous_up_to_the_end_of_the_keyspace() {
        let range = |part| slots_range(KeyspaceId(7), Slots::part(part, 2).unwrap());
        assert_eq!((range(0).end(), range(1).end()), (range(1).start(), keyspace_range(KeyspaceId(7)).end()));
        let key = encode(KeyspaceId(7), Layout::Hash, b"foo");
        assert_eq!(range(0).contains(&key), Slots::part(0, 2).unwrap().hold(b"foo"));
    }

    #[test]
    fn a_range_of_a_hash_keyspace_has_one_hash_tag() {
        let of = |layout, start: &[u8], end: &[u8]| range(KeyspaceId(7), layout, start, end);
        let is_one = |start: &[u8], end: &[u8]| of(Layout::Hash, start, end).is_some();
        assert!(is_one(b"{a}", b"{a~") && is_one(b"{a}:1", b"{a}:2") && is_one(b"x{a}", b"x{a}b"));
        assert!(!is_one(b"", b"") && !is_one(b"{a}", b"") && !is_one(b"{a}", b"{b}") && !is_one(b"{a", b"{a}"));
        let all = of(Layout::Hash, b"{a}:", b"{a};").unwrap();
        assert!(all.contains(&encode(KeyspaceId(7), Layout::Hash, b"{a}:1")));
        assert_eq!(of(Layout::Range, b"", b""), Some(keyspace_range(KeyspaceId(7))));
        assert_eq!(of(Layout::Range, b"b", b"a"), None);
    }
}
