//! Reads the branch and leaf pages of a bbolt database, etcd's storage format.
//!
//! A page starts with its number (8 bytes), type (2), item count (2) and overflow page count (4). Item headers follow,
//! each with an offset relative to itself, and then the items.
//!
//! Invariants: a scan reads each page at most once, so a cycle cannot make it endless; no read goes past a page's end.
//!
//! Not here: tree traversal (tree).

use std::io::{Read, Seek, SeekFrom};

use bytes::{Buf as _, Bytes};

use super::check::SnapshotLayout;
use crate::error::DumpError;

const HEADER_BYTES: usize = 16;
const ITEM_BYTES: usize = 16;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;

/// Reads pages from a database file.
#[derive(Debug)]
pub(super) struct Pages<R> {
    source: R,
    page_bytes: u64,
    pages: u64,
    /// One bit for each page that was read.
    seen: Vec<u64>,
    /// The offset of the last page read, for error messages.
    at: u64,
}

/// A branch or leaf page.
#[derive(Clone, Debug)]
pub(super) struct Page {
    bytes: Bytes,
    pub(super) count: usize,
    pub(super) is_leaf: bool,
}

/// A key and its value.
#[derive(Clone, Debug)]
pub(super) struct Item {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
}

impl<R: Read + Seek> Pages<R> {
    pub(super) fn new(source: R, checked: SnapshotLayout) -> Self {
        let words = usize::try_from(checked.pages.div_ceil(64)).unwrap_or(0);
        Self { source, page_bytes: checked.page_bytes, pages: checked.pages, seen: vec![0; words], at: 0 }
    }

    pub(super) fn page(&mut self, number: u64) -> Result<Page, DumpError> {
        if number >= self.pages {
            return Err(self.damaged("a page number is out of range"));
        }
        if !self.see(number) {
            return Err(self.damaged("a page is referenced twice"));
        }
        self.at = number * self.page_bytes;
        self.source.seek(SeekFrom::Start(self.at))?;
        let mut header = [0; HEADER_BYTES];
        self.source.read_exact(&mut header)?;
        let longer = u64::from((&header[12..]).get_u32_le());
        if (&header[..]).get_u64_le() != number || longer >= self.pages - number {
            return Err(self.damaged("invalid page header"));
        }
        let mut bytes = header.to_vec();
        let length = (longer + 1) * self.page_bytes;
        bytes.reserve_exact(usize::try_from(length).unwrap_or(0).saturating_sub(HEADER_BYTES));
        let rest = self.source.by_ref().take(length - HEADER_BYTES as u64).read_to_end(&mut bytes)?;
        if (rest as u64) < length - HEADER_BYTES as u64 {
            return Err(DumpError::CutShort);
        }
        Page::parse(bytes.into()).ok_or_else(|| self.damaged("expected a branch or leaf page"))
    }
}

impl<R> Pages<R> {
    pub(super) fn damaged(&self, what: &'static str) -> DumpError {
        DumpError::Damaged { at: self.at, what }
    }

    /// Runs a scan whose pages may be read again afterwards.
    pub(super) fn read_ahead<T>(&mut self, scan: impl FnOnce(&mut Self) -> T) -> T {
        let seen = self.seen.clone();
        let result = scan(self);
        self.seen = seen;
        result
    }

    /// Lets a new scan read every page.
    pub(super) fn rewind(&mut self) {
        self.seen.fill(0);
    }

    /// Marks a page as read. Returns false if it was already marked.
    fn see(&mut self, number: u64) -> bool {
        let word = usize::try_from(number / 64).ok().and_then(|word| self.seen.get_mut(word));
        let bit = 1 << (number % 64);
        word.is_some_and(|word| {
            let is_new = *word & bit == 0;
            *word |= bit;
            is_new
        })
    }
}

impl Page {
    pub(super) fn parse(bytes: Bytes) -> Option<Self> {
        let mut header = bytes.get(8..HEADER_BYTES)?;
        let kind = header.get_u16_le();
        let count = header.get_u16_le().into();
        let is_leaf = kind == LEAF;
        (is_leaf || kind == BRANCH).then_some(Self { bytes, count, is_leaf })
    }

    /// Returns the page number of a branch's child.
    pub(super) fn child(&self, index: usize) -> Option<u64> {
        let (_, mut item) = self.item(index)?;
        item.advance(8);
        Some(item.get_u64_le())
    }

    /// Returns a leaf's item, or `None` if it extends past the page.
    pub(super) fn leaf(&self, index: usize) -> Option<Item> {
        let (at, mut item) = self.item(index)?;
        let _is_bucket = item.get_u32_le();
        let key = at.checked_add(item.get_u32_le() as usize)?;
        let value = key.checked_add(item.get_u32_le() as usize)?;
        let end = value.checked_add(item.get_u32_le() as usize)?;
        (end <= self.bytes.len())
            .then(|| Item { key: self.bytes.slice(key..value), value: self.bytes.slice(value..end) })
    }

    /// Returns the offset and bytes of an item's header.
    fn item(&self, index: usize) -> Option<(usize, &[u8])> {
        let at = HEADER_BYTES + index * ITEM_BYTES;
        Some((at, self.bytes.get(at..at + ITEM_BYTES)?))
    }
}
