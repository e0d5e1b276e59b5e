//! Reads and writes pages: the rows that hold the B+ tree nodes of a large Redis value, other than the roots in its
//! head row.
//!
//! Each page starts with a stamp, which is the value's write count when the page was last written. Every pointer to a
//! page includes that stamp. A page can therefore be read at any time and from any replica: if it does not belong to
//! the head that was read, the mismatch is detected.
//!
//! A leaf with an element that is larger than a row is stored in overflow pages. Its own page only links to them, in the
//! format of an inner node, so that backup tools can follow the links. Its page number includes their count, so that
//! they can be freed without a read.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;

use bytes::Bytes;

use super::codec::{Reader, put_bytes, put_number};
use crate::errors::{CommandError, NOT_ADMITTED, Result};
use crate::limits::{DATA_BYTES_MAX, LARGE_ROUND_BYTES, LOOKUP_BYTES_MAX, ROW_BYTES_MAX};
use crate::rows::{Edit, Rows, Sort, ValueId, head_key};

/// The part of a leaf that one overflow page holds.
const OVERFLOW_BYTES: usize = 512 << 10;

/// Enough for a page without a large element, so that encoding it needs one allocation.
const ROW_CAPACITY_BYTES: usize = 2560;

/// The position of the byte in a page number that counts the overflow pages. They have the numbers that follow.
const OVERFLOW_SHIFT: u32 = 48;

/// A round's row source and memory accounting.
pub(crate) struct RowSource {
    pub(crate) rows: Rc<dyn Rows>,
    held: Cell<usize>,
    lookup_bytes: Cell<usize>,
    /// The part of `lookup_bytes` that exists only in memory.
    overhead_bytes: Cell<usize>,
    /// The memory of the running script.
    pub(crate) script_bytes: Cell<usize>,
    /// Whether the feature level allows overflow pages.
    pub(crate) may_overflow: Cell<bool>,
    /// The cause of the last [`CommandError::Torn`].
    pub(crate) mismatch: Cell<Option<Mismatch>>,
}

/// A head, and a page or owner row that does not fit it. Either the value changed between the two reads, or it is
/// damaged.
pub(crate) struct Mismatch {
    pub(crate) key: Bytes,
    /// The owner row names another key.
    pub(crate) is_foreign: bool,
    /// The versions of both rows. If both are current, the value is damaged.
    pub(crate) conditions: [(Bytes, Option<u64>); 2],
}

impl RowSource {
    pub(crate) fn new(rows: Rc<dyn Rows>) -> Rc<Self> {
        Rc::new(Self {
            rows,
            held: Cell::new(0),
            lookup_bytes: Cell::new(0),
            overhead_bytes: Cell::new(0),
            script_bytes: Cell::new(0),
            may_overflow: Cell::new(true),
            mismatch: Cell::new(None),
        })
    }

    /// Counts bytes that stay in memory until the round ends.
    pub(crate) fn hold(&self, bytes: usize) -> Result<()> {
        // A client chooses `bytes`, and the round adds to the total afterwards.
        self.held.set(self.held.get().saturating_add(bytes).min(DATA_BYTES_MAX + 1));
        if self.held.get() > DATA_BYTES_MAX {
            let most = DATA_BYTES_MAX >> 20;
            return Err(CommandError::Abort(format!(
                "ERR the command needs more than {most} MiB of memory: request less data at a time"
            )));
        }
        self.admit()
    }

    /// Counts a page that was loaded to find or change a single element.
    pub(super) fn hold_for_lookup(&self, bytes: usize, overhead_bytes: usize) -> Result<()> {
        self.lookup_bytes.update(|held| held + bytes + overhead_bytes);
        self.overhead_bytes.update(|held| held + overhead_bytes);
        if self.lookup_bytes.get() > LOOKUP_BYTES_MAX {
            let most = LOOKUP_BYTES_MAX >> 20;
            return Err(CommandError::Abort(format!(
                "ERR the command needs more than {most} MiB of memory for pages: access fewer elements at a time"
            )));
        }
        self.admit()
    }

    fn admit(&self) -> Result<()> {
        let bytes = self.held() + self.script_bytes.get();
        let is_admitted = bytes <= LARGE_ROUND_BYTES || self.rows.reserve_memory(bytes).is_some();
        if is_admitted { Ok(()) } else { Err(CommandError::Abort(NOT_ADMITTED.to_owned())) }
    }

    pub(crate) fn release_all(&self) {
        [&self.held, &self.lookup_bytes, &self.overhead_bytes].into_iter().for_each(|bytes| bytes.set(0));
    }

    /// Returns the size of the data in memory, which the round may have to write.
    pub(crate) fn data_bytes(&self) -> usize {
        self.held() - self.overhead_bytes.get()
    }

    pub(crate) fn held(&self) -> usize {
        self.held.get() + self.lookup_bytes.get()
    }
}

/// A pointer to a stored page.
#[derive(Clone, Copy, Debug)]
pub(super) struct PagePointer {
    pub(super) page: u64,
    pub(super) stamp: u64,
}

impl PagePointer {
    pub(super) fn has_overflow(self) -> bool {
        !self.overflow().is_empty()
    }

    /// Returns the numbers of the overflow pages.
    fn overflow(self) -> std::ops::Range<u64> {
        let first = self.page % (1 << OVERFLOW_SHIFT) + 1;
        first..first + u64::from((self.page >> OVERFLOW_SHIFT) as u8)
    }
}

/// The head that a stored value was read from.
struct Origin {
    key: Bytes,
    version: u64,
    owner: Owner,
}

/// The key that a value's owner row names.
#[derive(Clone, Copy)]
enum Owner {
    ThisKey,
    OtherKey { version: u64 },
    Missing,
}

/// Reads the pages of one value, and tracks the pages that have been freed.
pub(super) struct Pages {
    pub(super) source: Rc<RowSource>,
    pub(super) id: Cell<ValueId>,
    origin: OnceCell<Origin>,
    freed: RefCell<Vec<u64>>,
}

impl Pages {
    pub(super) fn new(source: &Rc<RowSource>, id: ValueId) -> Rc<Self> {
        Rc::new(Self {
            source: Rc::clone(source),
            id: Cell::new(id),
            origin: OnceCell::new(),
            freed: RefCell::default(),
        })
    }

    pub(super) fn set_origin(&self, key: &Bytes, version: u64) -> Result<()> {
        let owner = match self.source.rows.get(&self.id.get().key(Sort::Owner, None))? {
            Some(row) if row.value == key => Owner::ThisKey,
            Some(row) => Owner::OtherKey { version: row.version },
            None => Owner::Missing,
        };
        self.origin.get_or_init(|| Origin { key: key.clone(), version, owner });
        Ok(())
    }

    pub(super) fn check_owner(&self) -> Result<()> {
        let version = match self.origin.get().map(|origin| origin.owner) {
            None | Some(Owner::ThisKey) => return Ok(()),
            Some(Owner::OtherKey { version }) => Some(version),
            Some(Owner::Missing) => None,
        };
        Err(self.torn(self.id.get().key(Sort::Owner, None), version))
    }

    pub(super) fn is_foreign(&self) -> bool {
        self.origin.get().is_some_and(|origin| matches!(origin.owner, Owner::OtherKey { .. }))
    }

    /// Hints that these pages are read next. Overflow pages are left out, because they are large.
    pub(super) fn expect(&self, pointers: impl Iterator<Item = PagePointer>) {
        let pages = pointers.filter(|pointer| !pointer.has_overflow()).map(|pointer| pointer.page);
        self.source.rows.expect_pages(pages.map(|page| self.id.get().key(Sort::Page, Some(page))).collect());
    }

    /// Returns the encoded node of a page.
    pub(super) fn read(&self, pointer: PagePointer) -> Result<Reader> {
        if !pointer.has_overflow() {
            return self.read_row(pointer);
        }
        let mut node = Vec::with_capacity(pointer.overflow().count() * OVERFLOW_BYTES);
        for page in pointer.overflow() {
            let mut row = self.read_row(PagePointer { page, ..pointer })?;
            let (_height, _items, _key) = (row.number()?, row.number()?, row.bytes()?);
            node.extend_from_slice(&row.bytes()?);
        }
        Ok(Reader(node.into()))
    }

    fn read_row(&self, PagePointer { page, stamp }: PagePointer) -> Result<Reader> {
        let key = self.id.get().key(Sort::Page, Some(page));
        let Some(row) = self.source.rows.get(&key)? else { return Err(self.torn(key, None)) };
        let mut reader = Reader(row.value);
        if reader.number()? == stamp { Ok(reader) } else { Err(self.torn(key, Some(row.version))) }
    }

    /// Records that a row does not fit the head.
    fn torn(&self, row: Bytes, version: Option<u64>) -> CommandError {
        self.source.mismatch.set(self.origin.get().map(|origin| Mismatch {
            key: origin.key.clone(),
            is_foreign: self.is_foreign(),
            conditions: [(head_key(&origin.key), Some(origin.version)), (row, version)],
        }));
        CommandError::Torn
    }

    pub(super) fn free(&self, stored: Option<PagePointer>) {
        self.freed.borrow_mut().extend(stored.into_iter().flat_map(|stored| stored.overflow().chain([stored.page])));
    }

    pub(super) fn take_freed(&self) -> Vec<u64> {
        self.freed.take()
    }
}

/// Writes the changed pages of one value for one commit.
pub(super) struct Writer<'e> {
    pub(super) pages: &'e Pages,
    /// The next page number. Numbers are never reused.
    pub(super) next: u64,
    pub(super) stamp: u64,
    pub(super) edits: &'e mut Vec<Edit>,
}

impl Writer<'_> {
    pub(super) fn write(
        &mut self,
        before: Option<PagePointer>,
        body: impl FnOnce(&mut Vec<u8>, &mut Self),
    ) -> PagePointer {
        let reused = before.filter(|before| !before.has_overflow());
        let page = reused.map_or_else(|| self.allocate(1), |reused| reused.page);
        let mut row = self.new_row();
        let stamp_bytes = row.len();
        body(&mut row, self);
        let overflows = row.len() > ROW_BYTES_MAX;
        if overflows || reused.is_none() {
            self.pages.free(before);
        }
        if overflows { self.write_overflow(row.get(stamp_bytes..).unwrap_or_default()) } else { self.put(page, &row) }
    }

    /// Writes an encoded leaf as overflow pages, each of which looks like a leaf with one entry.
    fn write_overflow(&mut self, node: &[u8]) -> PagePointer {
        let count = node.len().div_ceil(OVERFLOW_BYTES) as u64;
        let pointer = PagePointer { page: self.allocate(count + 1) | count << OVERFLOW_SHIFT, stamp: self.stamp };
        let mut links = self.new_row();
        // The height and the number of children.
        [1, count].into_iter().for_each(|number| put_number(&mut links, number));
        for (page, part) in pointer.overflow().zip(node.chunks(OVERFLOW_BYTES)) {
            let mut row = self.new_row();
            // The height, the number of entries, and an empty key.
            row.extend([0, 1, 0]);
            put_bytes(&mut row, part);
            self.put(page, &row);
            // An empty separator, the number of entries, and the pointer.
            [0, 1, page, self.stamp].into_iter().for_each(|number| put_number(&mut links, number));
        }
        self.put(pointer.page, &links)
    }

    /// Returns the first of `count` new page numbers.
    fn allocate(&mut self, count: u64) -> u64 {
        let first = self.next;
        self.next = first.wrapping_add(count);
        first
    }

    fn new_row(&self) -> Vec<u8> {
        let mut row = Vec::with_capacity(ROW_CAPACITY_BYTES);
        put_number(&mut row, self.stamp);
        row
    }

    fn put(&mut self, page: u64, row: &[u8]) -> PagePointer {
        // The row stays in memory until the commit, and about half of its capacity is unused.
        self.edits.push(Edit::put(self.pages.id.get().key(Sort::Page, Some(page)), Bytes::copy_from_slice(row)));
        PagePointer { page, stamp: self.stamp }
    }
}
