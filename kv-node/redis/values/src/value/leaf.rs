//! A leaf of the B+ tree that stores Redis collections.
//!
//! A command usually needs one entry of a page. Stored entries therefore stay encoded, and are copied in runs when the
//! page is written again. A new entry costs over 100 bytes beyond its size, so a large command packs its new entries
//! into the same encoding as it goes.
//!
//! Not here: when leaves are split or merged (`node`).

use std::ops::Range;

use bytes::Bytes;

use super::codec::{Reader, RunCopier, part, put_bytes, take_bytes};

/// A key and its value.
pub type Entry = (Bytes, Bytes);

/// The memory overhead per entry of a loaded leaf.
pub(super) const ITEM_MEMORY_BYTES: usize = size_of::<Item>();

/// A leaf is packed once 1/N of its entries are new, so packing takes amortised constant time.
const NEW_ENTRIES_DIVISOR: usize = 4;

/// A leaf with more content is not packed. Its entries are large, and a copy would cost more memory than it saves.
const PACKED_BYTES_MAX: usize = 2 << 10;

#[derive(Default)]
pub(super) struct Leaf {
    /// The encoded entries, as they were read or packed.
    stored: Bytes,
    items: Vec<Item>,
    /// The total size of all keys and values.
    content_bytes: usize,
    is_packed: bool,
}

enum Item {
    /// Offsets in [`Leaf::stored`]. The encoded entry begins at `start`, and ends with its value.
    Stored {
        start: u32,
        key: Range<u32>,
        value: Range<u32>,
    },
    New(Box<Entry>),
}

impl Item {
    fn key<'b>(&'b self, stored: &'b [u8]) -> &'b [u8] {
        match self {
            Self::Stored { key, .. } => part(stored, key),
            Self::New(entry) => &entry.0,
        }
    }

    fn entry(&self, stored: &Bytes) -> Entry {
        match self {
            Self::Stored { key, value, .. } => {
                (stored.slice_ref(part(stored, key)), stored.slice_ref(part(stored, value)))
            }
            Self::New(entry) => Entry::clone(entry),
        }
    }

    fn content_bytes(&self) -> usize {
        match self {
            Self::Stored { key, value, .. } => key.len() + value.len(),
            Self::New(entry) => entry.0.len() + entry.1.len(),
        }
    }
}

impl Leaf {
    pub(super) fn len(&self) -> usize {
        self.items.len()
    }

    pub(super) fn content_bytes(&self) -> usize {
        self.content_bytes
    }

    pub(super) fn get(&self, index: usize) -> Option<Entry> {
        Some(self.items.get(index)?.entry(&self.stored))
    }

    pub(super) fn keys(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.items.iter().map(|item| item.key(&self.stored))
    }

    pub(super) fn entries(&self, range: Range<usize>) -> impl Iterator<Item = Entry> {
        self.items.get(range).unwrap_or_default().iter().map(|item| item.entry(&self.stored))
    }

    pub(super) fn binary_search(&self, key: &[u8]) -> Result<usize, usize> {
        self.items.binary_search_by(|item| item.key(&self.stored).cmp(key))
    }

    pub(super) fn insert(&mut self, index: usize, entry: Entry) {
        let item = Item::New(Box::new(entry));
        self.content_bytes += item.content_bytes();
        self.items.insert(index, item);
    }

    /// Removes entries, and returns the size of their keys and values.
    pub(super) fn remove(&mut self, range: Range<usize>) -> usize {
        let removed = self.items.drain(range).map(|item| item.content_bytes()).sum();
        self.content_bytes -= removed;
        removed
    }

    pub(super) fn split_off(&mut self, index: usize) -> Self {
        let items = self.items.split_off(index);
        let content_bytes = items.iter().map(Item::content_bytes).sum();
        self.content_bytes -= content_bytes;
        let mut right = Self { stored: self.stored.clone(), items, content_bytes, is_packed: false };
        if self.is_packed {
            // Otherwise a half that gets no further entries would keep the bytes of both.
            self.pack();
            right.pack();
        }
        right
    }

    /// Packs the leaf if enough of its entries are new.
    pub(super) fn pack_if_due(&mut self) {
        let new_entries = self.items.iter().filter(|item| matches!(item, Item::New(_))).count();
        if new_entries > self.len() / NEW_ENTRIES_DIVISOR {
            self.pack();
        }
    }

    /// Replaces the entries with their encoding, in one allocation.
    fn pack(&mut self) {
        if self.content_bytes > PACKED_BYTES_MAX {
            return;
        }
        let mut encoded = Vec::with_capacity(2 * PACKED_BYTES_MAX);
        self.encode(&mut encoded);
        let mut reader = Reader(Bytes::copy_from_slice(&encoded));
        *self = Self::decode(&mut reader, self.len()).expect("the entries were just encoded");
        self.is_packed = true;
        // Room for the insertions until the next packing, so that the vector does not double.
        self.items.reserve_exact(self.items.len() / (NEW_ENTRIES_DIVISOR - 1) + 1);
    }

    pub(super) fn append(&mut self, right: &Self) {
        right.entries(0..right.len()).for_each(|entry| self.insert(self.len(), entry));
    }

    /// Reads `count` entries. Returns `None` if they are malformed.
    pub(super) fn decode(reader: &mut Reader, count: usize) -> Option<Self> {
        let mut rest = reader.0.as_ref();
        let length = u32::try_from(rest.len()).ok()?;
        let mut next = || {
            let bytes = take_bytes(&mut rest)?.len() as u32;
            let end = length - rest.len() as u32;
            Some(end - bytes..end)
        };
        let mut items = Vec::with_capacity(count + 1);
        let mut content_bytes = 0;
        let mut end = 0;
        for _ in 0..count {
            let key = next()?;
            let value = next()?;
            content_bytes += key.len() + value.len();
            items.push(Item::Stored { start: std::mem::replace(&mut end, value.end), key, value });
        }
        Some(Self { stored: reader.0.split_to(end as usize), items, content_bytes, is_packed: false })
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let mut unchanged = RunCopier::new(&self.stored);
        for item in &self.items {
            match item {
                Item::Stored { start, value, .. } => unchanged.copy(*start..value.end, out),
                Item::New(entry) => {
                    unchanged.flush(out);
                    put_bytes(out, &entry.0);
                    put_bytes(out, &entry.1);
                }
            }
        }
        unchanged.flush(out);
    }
}
