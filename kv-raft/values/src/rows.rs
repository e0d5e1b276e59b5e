//! The rows of a database: what their keys are, and how they are read and changed.
//!
//! A database is a hash keyspace. The head of a key lies under that key, so other clients find strings where they expect them. All other
//! rows begin with the byte 255, which no text has, then a kind, then a hash tag that puts them into the slot that they belong to.
//! `docs/disk-layout.md` has the table.

use std::sync::LazyLock;

use bytes::{BufMut as _, Bytes};
use kv_proto::slot::{SLOTS, Slot};

use crate::fault::Result;

/// Databases that SELECT takes.
pub const DATABASES: u32 = 16;

/// The keyspace of a database.
#[must_use]
pub fn keyspace(database: u32) -> String {
    format!("redis{database}")
}

const OURS: u8 = 0xff;

/// What a row is whose key is not a user's.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Sort {
    /// The head of a key that is empty, or begins as ours do. It sorts first, so that all heads are one range.
    Head = 0,
    Answers = b'a' as isize,
    Garbage = b'g' as isize,
    Owner = b'o' as isize,
    Page = b'p' as isize,
    Script = b's' as isize,
}

/// Bytes of 255, the sort and the tag.
const PREFIX_BYTES: usize = 6;

/// For each slot two bytes that hash to it. CRC16 maps pairs of bytes one to one, so there are four.
static TAGS: LazyLock<Vec<[u8; 2]>> = LazyLock::new(|| {
    let mut tags = vec![[0; 2]; SLOTS.into()];
    for tag in (0..=u16::MAX).map(u16::to_be_bytes).filter(|tag| !tag.contains(&b'}')) {
        *tags.get_mut(usize::from(Slot::of(&tag).get())).expect("there is one for each slot") = tag;
    }
    tags
});

/// Whether the row with this key is the text of a script.
#[must_use]
pub fn is_script(key: &[u8]) -> bool {
    key.starts_with(&[OURS, Sort::Script as u8])
}

impl Sort {
    /// What all keys of this sort begin with.
    pub(crate) fn prefix(self) -> Bytes {
        vec![OURS, self as u8].into()
    }

    pub(crate) fn key(self, slot: Slot, rest: &[&[u8]]) -> Bytes {
        let [first, second] = TAGS.get(usize::from(slot.get())).copied().expect("there is one for each slot");
        let mut key = vec![OURS, self as u8, b'{', first, second, b'}'];
        rest.iter().for_each(|part| key.put_slice(part));
        key.into()
    }
}

/// The key of the row that is a key's head.
#[must_use]
pub fn head_key(key: &Bytes) -> Bytes {
    if key.first().is_some_and(|first| *first != OURS) { key.clone() } else { Sort::Head.key(Slot::of(key), &[key]) }
}

/// The key whose head this row is; None of other rows.
#[must_use]
pub fn user_key(row: &Bytes) -> Option<Bytes> {
    match row.as_ref() {
        [OURS, 0, _, _, _, _, ..] => Some(row.slice(PREFIX_BYTES..)),
        [OURS, ..] => None,
        _ => Some(row.clone()),
    }
}

/// Names the pages of one value for as long as it lives, also after it was renamed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ValueId {
    pub(crate) slot: Slot,
    pub(crate) number: u64,
}

impl ValueId {
    /// One that nothing has, in the slot of a key.
    pub(crate) fn new(key: &[u8]) -> Self {
        Self { slot: Slot::of(key), number: rand::random() }
    }

    /// With a page's number, or as the prefix of all.
    pub(crate) fn key(self, sort: Sort, page: Option<u64>) -> Bytes {
        let page = page.map(u64::to_be_bytes);
        sort.key(self.slot, &[&self.number.to_be_bytes(), page.as_ref().map_or(&[], |page| page)])
    }

    /// From such a key.
    pub(crate) fn of(key: &[u8]) -> Option<Self> {
        Some(Self { slot: Slot::of(key), number: u64::from_be_bytes(*key.get(PREFIX_BYTES..)?.first_chunk()?) })
    }
}

/// What is stored under a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// Its bytes.
    pub value: Bytes,
    /// Its commit timestamp.
    pub version: u64,
    /// In milliseconds since 1970.
    pub expires: Option<u64>,
}

/// A place in the order of a hash keyspace.
pub type Position = (Slot, Bytes);

/// Which keys of each slot a scan is of: from the first on, and before the second.
pub type Among = (Bytes, Bytes);

/// All heads.
pub(crate) fn heads() -> Among {
    (Bytes::new(), Bytes::from_static(&[OURS, Sort::Head as u8 + 1]))
}

/// The rows that begin so.
pub(crate) fn below(prefix: Bytes) -> Among {
    let end = kv_proto::keys::prefix_end(&prefix).unwrap_or_default();
    (prefix, end)
}

/// Where rows are read from. They need not be of one moment, nor the latest: conditions find that out.
pub trait Rows {
    /// One row, which may have expired.
    fn get(&self, key: &Bytes) -> Result<Option<Row>>;

    /// These are about to be read: where that takes a request, they can be asked for together.
    fn expect(&self, _keys: &mut dyn Iterator<Item = Bytes>) {}

    /// Up to so many keys, maybe none, and where the scan goes on if it does.
    fn keys(&self, among: &Among, from: Option<&Position>, most: usize) -> Result<(Vec<Bytes>, Option<Position>)>;
}

/// One change of a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edit {
    /// Of the row.
    pub key: Bytes,
    /// None deletes it.
    pub value: Option<Bytes>,
    /// In milliseconds since 1970.
    pub expires: Option<u64>,
}

impl Edit {
    pub(crate) fn put(key: Bytes, value: impl Into<Bytes>) -> Self {
        Self { key, value: Some(value.into()), expires: None }
    }

    pub(crate) fn delete(key: Bytes) -> Self {
        Self { key, value: None, expires: None }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// Edits that apply together, if rows are still as they were read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// The key of a row and its version; None if it must not exist.
    pub conditions: Vec<(Bytes, Option<u64>)>,
    /// In order.
    pub edits: Vec<Edit>,
}

impl Batch {
    /// Whether one request holds it.
    pub(crate) fn fits(&self) -> bool {
        use kv_proto::limits::{BATCH_BYTES_MAX, BATCH_OPERATIONS_MAX};
        let conditions: usize = self.conditions.iter().map(|(key, _)| key.len()).sum();
        self.conditions.len().max(self.edits.len()) <= BATCH_OPERATIONS_MAX
            && conditions + self.edits.iter().map(Edit::bytes).sum::<usize>() <= BATCH_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_lies_in_the_slot_that_it_was_made_for_whatever_follows_its_tag() {
        for slot in (0..SLOTS).filter_map(Slot::new) {
            assert_eq!(Slot::of(&Sort::Page.key(slot, &[b"}{x}"])), slot);
        }
    }

    #[test]
    fn every_key_has_a_head_in_its_own_slot_and_no_other_row_is_one() {
        for key in [&b""[..], b"a", b"\xff", b"\xffp{ab}", b"{tag}x"].map(Bytes::from_static) {
            let head = head_key(&key);
            assert!(!head.is_empty() && head < heads().1 && Slot::of(&head) == Slot::of(&key));
            assert_eq!(user_key(&head), Some(key));
        }
        assert_eq!(user_key(&Sort::Owner.key(Slot::of(b"a"), &[b"a"])), None);
    }

    #[test]
    fn keys_of_rows_are_those_that_were_stored() {
        assert_eq!(
            &ValueId { slot: Slot::of(b"a"), number: 1 }.key(Sort::Owner, None)[..],
            b"\xffo{\xccy}\0\0\0\0\0\0\0\x01"
        );
    }
}
