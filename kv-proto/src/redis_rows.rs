//! How a Redis database is stored as ordinary key-value rows: the part of the layout that nodes and tools share.
//!
//! A database is a hash keyspace. Each Redis key has a head row under the same key, so that other clients can read
//! strings directly. A large collection also has pages, and an owner row that names its Redis key. The keys of those
//! internal rows start with the byte 255, which never occurs in UTF-8, then a letter, then a hash tag that selects
//! their slot. See `docs/internals/disk-layout.md`.
//!
//! Not here: the elements of a value and the commands on them (kv-values); copying values (`redis_copy`).

mod links;

use std::sync::LazyLock;

use bytes::Bytes;

pub use self::links::{Coverage, Link, PagedHead};
use crate::pb::admin::v1::{Keyspace, KeyspaceKind};
use crate::slot::{SLOTS, Slot};

/// The number of databases that SELECT accepts.
pub const DATABASES: u32 = 16;

/// The start of a head whose next byte is its type.
pub const TYPED: &[u8] = b"\xffkv\x01";

/// Within a slot, all heads sort before this key and all other rows after it.
pub const HEADS_END: &[u8] = &[RESERVED, Sort::Head as u8 + 1];

const RESERVED: u8 = 0xff;

/// The length of an internal key's prefix: the byte 255, the row kind and the hash tag.
const PREFIX_BYTES: usize = 6;

/// A two-byte hash tag for each slot. CRC16 is a bijection on byte pairs, so each slot has four candidates.
static TAGS: LazyLock<Vec<[u8; 2]>> = LazyLock::new(|| {
    let mut tags = vec![[0; 2]; SLOTS.into()];
    for tag in (0..=u16::MAX).map(u16::to_be_bytes).filter(|tag| !tag.contains(&b'}')) {
        *tags.get_mut(usize::from(Slot::of(&tag).get())).expect("there is one for each slot") = tag;
    }
    tags
});

/// The number of the database that a keyspace of this name stores; None for other keyspaces.
#[must_use]
pub fn database(keyspace: &str) -> Option<u32> {
    let digits = keyspace.strip_prefix("redis")?;
    digits.parse::<u32>().ok().filter(|number| *number < DATABASES && number.to_string() == digits)
}

/// Returns whether a keyspace is a Redis database, or a copy of one under another name. Only a database serves Redis
/// commands.
#[must_use]
pub fn holds_redis_rows(keyspace: &Keyspace) -> bool {
    keyspace.is_redis_copy || database(&keyspace.name).is_some()
}

/// A keyspace setting with which nodes refuse all commands of the Redis database that the keyspace stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockingSetting {
    /// A range keyspace has no hash slots.
    RangeKind,
    /// A maximum key age would expire single pages of large values.
    MaxAge,
}

impl BlockingSetting {
    /// Returns the setting that blocks the keyspace's database; `None` if it has none, or if it stores no database.
    #[must_use]
    pub fn of(keyspace: &Keyspace) -> Option<Self> {
        let setting = match keyspace.kind() {
            KeyspaceKind::Range => Self::RangeKind,
            KeyspaceKind::Hash | KeyspaceKind::Unspecified if keyspace.max_age_seconds > 0 => Self::MaxAge,
            KeyspaceKind::Hash | KeyspaceKind::Unspecified => return None,
        };
        database(&keyspace.name).map(|_| setting)
    }
}

/// The kind of a row whose key is not a user's.
#[derive(Clone, Copy, Debug)]
pub enum Sort {
    /// The head of a key that is empty or begins with the byte 255. It sorts first, so that all heads are one range.
    Head = 0,
    /// Replies that a node remembers for a retry.
    Answers = b'a' as isize,
    /// Marks pages for deletion by the sweep.
    Garbage = b'g' as isize,
    /// Names the key whose head may use a value's pages.
    Owner = b'o' as isize,
    /// A node of a value's tree.
    Page = b'p' as isize,
    /// The text of a script.
    Script = b's' as isize,
}

impl Sort {
    /// The prefix of all keys of this sort.
    #[must_use]
    pub fn prefix(self) -> Bytes {
        vec![RESERVED, self as u8].into()
    }

    /// A key of this sort that lies in `slot` and ends with the parts of `rest`.
    #[must_use]
    pub fn key(self, slot: Slot, rest: &[&[u8]]) -> Bytes {
        let [first, second] = TAGS.get(usize::from(slot.get())).copied().expect("there is one for each slot");
        let mut key = Vec::with_capacity(PREFIX_BYTES + rest.iter().map(|part| part.len()).sum::<usize>());
        key.extend_from_slice(&[RESERVED, self as u8, b'{', first, second, b'}']);
        rest.iter().for_each(|part| key.extend_from_slice(part));
        key.into()
    }

    /// Whether a row's key is of this sort.
    #[must_use]
    pub fn matches(self, key: &[u8]) -> bool {
        key.starts_with(&[RESERVED, self as u8])
    }
}

/// Whether a row is a page, an owner row, a garbage row or remembered replies: it has no meaning apart from the other
/// rows.
#[must_use]
pub fn is_internal(key: &[u8]) -> bool {
    let sorts = [Sort::Answers, Sort::Garbage, Sort::Owner, Sort::Page];
    matches!(key, [_, _, b'{', _, _, b'}', ..]) && sorts.into_iter().any(|sort| sort.matches(key))
}

/// The key of the row that is a key's head.
#[must_use]
pub fn head_key(key: &Bytes) -> Bytes {
    if key.first().is_some_and(|first| *first != RESERVED) {
        key.clone()
    } else {
        Sort::Head.key(Slot::of(key), &[key])
    }
}

/// The key whose head this row is; None for other rows.
#[must_use]
pub fn user_key(row: &Bytes) -> Option<Bytes> {
    match row.as_ref() {
        [RESERVED, 0, _, _, _, _, ..] => Some(row.slice(PREFIX_BYTES..)),
        [RESERVED, ..] => None,
        _ => Some(row.clone()),
    }
}

/// The type of the collection that a head holds, as TYPE names it. A string that is stored in pages
/// counts as a collection; any other string gives None.
#[must_use]
pub fn collection_type(head: &[u8]) -> Option<&'static str> {
    let number = head.strip_prefix(TYPED)?.first()?;
    ["hash", "list", "set", "zset", "stream", "string"].get(usize::from(number.checked_sub(1)?)).copied()
}

/// The string that a head holds; None for a collection, and for a string that is stored in pages.
#[must_use]
pub fn string(head: &Bytes) -> Option<Bytes> {
    match head.strip_prefix(TYPED) {
        Some([0, ..]) => Some(head.slice(TYPED.len() + 1..)),
        Some(_) | None => collection_type(head).is_none().then(|| head.clone()),
    }
}

/// Why a tool must not change this row of a keyspace on its own, and what to do instead; None if the change affects
/// only a whole value. `value` is the row's new value, or None if the row is deleted or only its expiry changes.
#[must_use]
pub fn write_refusal(keyspace: &str, key: &[u8], value: Option<&[u8]>) -> Option<&'static str> {
    database(keyspace).and(row_write_refusal(key, value))
}

/// Like [`write_refusal`], for a keyspace that holds Redis rows.
#[must_use]
pub fn row_write_refusal(key: &[u8], value: Option<&[u8]>) -> Option<&'static str> {
    if is_internal(key) {
        return Some(
            "is an internal row of a Redis database, and changing it could damage a value: \
             change the Redis key with `kvctl redis`, or copy it with `kvctl export` and `kvctl import`",
        );
    }
    value.and_then(PagedHead::parse)?;
    Some(
        "would get the head of a Redis collection without its pages: \
         copy the Redis key with `kvctl redis COPY`, or with `kvctl export` and `kvctl import`",
    )
}

/// Names the pages of one value for as long as it lives, also after it was renamed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ValueId {
    /// The slot of the pages.
    pub slot: Slot,
    /// Random, and never used for another value.
    pub number: u64,
}

impl ValueId {
    /// The key of one of the value's rows: with a page's number, or without one as the prefix of all.
    #[must_use]
    pub fn key(self, sort: Sort, page: Option<u64>) -> Bytes {
        let page = page.map(u64::to_be_bytes);
        sort.key(self.slot, &[&self.number.to_be_bytes(), page.as_ref().map_or(&[], |page| page)])
    }

    /// The id in a key that [`ValueId::key`] made.
    #[must_use]
    pub fn of(key: &[u8]) -> Option<Self> {
        Some(Self { slot: Slot::of(key), number: u64::from_be_bytes(*key.get(PREFIX_BYTES..)?.first_chunk()?) })
    }
}

/// The page number in the key of a page.
#[must_use]
pub fn page_number(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(PREFIX_BYTES + size_of::<u64>()..)?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_sixteen_names_are_databases() {
        assert_eq!([database("redis0"), database("redis15")], [Some(0), Some(15)]);
        for name in ["redis", "redis16", "redis01", "redis+1", "before"] {
            assert_eq!(database(name), None, "{name}");
        }
    }

    #[test]
    fn a_write_is_refused_only_if_it_touches_a_paged_value_in_a_redis_database() {
        let id = ValueId { slot: Slot::of(b"a"), number: 7 };
        let paged: &[u8] = b"\xffkv\x01\x02\x05\x07\x01\x01\x00\x00\x01\x01\x00\x03\x00\x01\x00\x00\x00";
        let small: &[u8] = b"\xffkv\x01\x02\x05\x07\x00\x01\x00\x00\x00\x01\x00\x01x\x00\x00\x00";
        for sort in [Sort::Page, Sort::Owner, Sort::Garbage, Sort::Answers] {
            assert!(write_refusal("redis3", &id.key(sort, None), None).is_some());
            assert!(write_refusal("default", &id.key(sort, None), None).is_none());
        }
        assert!(write_refusal("redis3", b"a", Some(paged)).is_some());
        assert!(write_refusal("default", b"a", Some(paged)).is_none());
        for value in [None, Some(small), Some(&b"text"[..])] {
            assert!(write_refusal("redis3", b"a", value).is_none());
            assert!(write_refusal("redis3", &head_key(&Bytes::from_static(b"\xffp{ab}")), value).is_none());
        }
    }

    #[test]
    fn a_string_that_looks_like_a_head_is_unescaped() {
        let of = |head: &'static [u8]| string(&Bytes::from_static(head));
        assert_eq!(of(b"text").unwrap(), "text");
        assert_eq!(of(b"\xffkv\x01\x00\xffkv\x01\x02").unwrap(), &b"\xffkv\x01\x02"[..]);
        assert_eq!(of(b"\xffkv\x01\x02"), None);
    }
}
