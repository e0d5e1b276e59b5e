//! Maps keys to hash slots: CRC16-XMODEM modulo 16384 with hash tags, as in the Redis Cluster specification, so that
//! gRPC and Redis clients agree.
//!
//! Not here: which shard owns a slot (routes and the catalog).

use std::fmt;
use std::ops::Range;

use crc::{CRC_16_XMODEM, Crc};

use crate::pb::v1::SlotRange;

/// The number of slots in a hash keyspace.
pub const SLOTS: u16 = 16_384;

const CRC16: Crc<u16, crc::Table<16>> = Crc::<u16, crc::Table<16>>::new(&CRC_16_XMODEM);

/// A slot, below [`SLOTS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slot(u16);

impl Slot {
    /// The slot of a user key.
    #[must_use]
    pub fn of(key: &[u8]) -> Self {
        Self(CRC16.checksum(hash_tag(key)) % SLOTS)
    }

    /// Returns the slot with this number, or `None` if it is not below [`SLOTS`].
    #[must_use]
    pub fn new(slot: u16) -> Option<Self> {
        (slot < SLOTS).then_some(Self(slot))
    }

    /// Returns the slot number.
    #[must_use]
    pub fn get(self) -> u16 {
        self.0
    }
}

/// A contiguous, non-empty range of slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slots {
    first: Slot,
    last: Slot,
}

impl Slots {
    /// Divides all slots into `of` nearly equal ranges and returns the one with index `part`, if it exists.
    #[must_use]
    pub fn part(part: u16, of: u16) -> Option<Self> {
        if part >= of {
            return None;
        }
        let start = |part: u32| u32::from(SLOTS) * part / u32::from(of);
        let part = u32::from(part);
        Self::from_pb(SlotRange { first: start(part), last: start(part + 1).checked_sub(1)? })
    }

    /// Converts from the protobuf form. Returns `None` if the range is empty or out of bounds.
    #[must_use]
    pub fn from_pb(SlotRange { first, last }: SlotRange) -> Option<Self> {
        let slot = |slot: u32| u16::try_from(slot).ok().and_then(Slot::new);
        let first = slot(first)?;
        let last = slot(last)?;
        (first <= last).then_some(Self { first, last })
    }

    /// Converts to the protobuf form.
    #[must_use]
    pub fn to_pb(self) -> SlotRange {
        SlotRange { first: self.first.get().into(), last: self.last.get().into() }
    }

    /// Returns the first slot.
    #[must_use]
    pub fn first(self) -> Slot {
        self.first
    }

    /// The slot after the last; None if there is none.
    #[must_use]
    pub fn end(self) -> Option<Slot> {
        Slot::new(self.last.get() + 1)
    }

    /// Returns whether a user key hashes into this range.
    #[must_use]
    pub fn hold(self, key: &[u8]) -> bool {
        (self.first..=self.last).contains(&Slot::of(key))
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// Returns the key's prefix up to the end of its hash tag, if it has one. All keys with that prefix share a slot.
#[must_use]
pub fn through_tag(key: &[u8]) -> Option<&[u8]> {
    key.get(..=tag(key)?.end)
}

/// The part of the key that is hashed.
fn hash_tag(key: &[u8]) -> &[u8] {
    tag(key).and_then(|tag| key.get(tag)).unwrap_or(key)
}

/// Locates the hash tag: the bytes between the first `{` and the next `}`, if there are any.
fn tag(key: &[u8]) -> Option<Range<usize>> {
    let start = key.iter().position(|byte| *byte == b'{')? + 1;
    let length = key.get(start..)?.iter().position(|byte| *byte == b'}')?;
    (length > 0).then_some(start..start + length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_published_crc16_vector_holds() {
        assert_eq!(CRC16.checksum(b"123456789"), 0x31c3);
    }

    #[test]
    fn each_slot_is_in_one_part() {
        for of in [1, 2, 3, 8, 1000, SLOTS] {
            let mut next = Some(Slot(0));
            for part in 0..of {
                let slots = Slots::part(part, of).unwrap();
                assert_eq!((Some(slots.first()), Slots::from_pb(slots.to_pb())), (next, Some(slots)));
                next = slots.end();
            }
            assert_eq!((next, Slots::part(of, of)), (None, None));
        }
        assert!(Slots::part(0, 0).is_none() && Slots::part(0, SLOTS + 1).is_none());
        assert!(Slots::from_pb(SlotRange { first: 2, last: 1 }).is_none());
        assert!(Slots::from_pb(SlotRange { first: 0, last: SLOTS.into() }).is_none());
        let first = Slots::part(0, 2).unwrap();
        assert!(first.hold(b"bar") && first.hold(b"x{bar}") && !first.hold(b"foo") && !first.hold(b"x{foo}"));
    }

    #[test]
    fn hash_tags_follow_the_redis_cluster_specification() {
        assert_eq!(Slot::of(b"{user1000}.following"), Slot::of(b"{user1000}.followers"));
        assert_eq!(hash_tag(b"foo{}{bar}"), b"foo{}{bar}");
        assert_eq!(hash_tag(b"foo{{bar}}zap"), b"{bar");
        assert_eq!(hash_tag(b"foo{bar}{zap}"), b"bar");
        assert_eq!(hash_tag(b"foo{bar"), b"foo{bar");
        assert_eq!(Slot::of(b"foo").get(), 12_182, "CLUSTER KEYSLOT foo");
        assert_eq!(through_tag(b"x{a}b{c}"), Some(&b"x{a}"[..]));
        assert!([&b"{}"[..], b"{a", b"a}", b""].iter().all(|key| through_tag(key).is_none()));
    }
}
