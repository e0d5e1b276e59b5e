//! Reads and writes pages: the rows that hold the B+ tree nodes of a large Redis value, other than the roots in its
//! head row.
//!
//! Each page starts with a stamp, which is the value's write count when the page was last written. Every pointer to a
//! page includes that stamp. A page can therefore be read at any time and from any replica: if it does not belong to
//! the head that was read, the mismatch is detected.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;

use bytes::Bytes;

use super::codec::{Reader, put_number};
use crate::errors::{CommandError, Result};
use crate::rows::{Edit, Rows, Sort, ValueId, head_key};

/// The limit on the data that one round reads or creates. It is all in memory at once, at a few times this size.
const ROUND_MEMORY_BYTES_MAX: usize = 256 << 20;

/// A round's row source and memory accounting.
pub(crate) struct RowSource {
    pub(crate) rows: Rc<dyn Rows>,
    held: Cell<usize>,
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
        Rc::new(Self { rows, held: Cell::new(0), mismatch: Cell::new(None) })
    }

    /// Counts bytes that stay in memory until the round ends.
    pub(crate) fn hold(&self, bytes: usize) -> Result<()> {
        // A client chooses `bytes`, and the round adds to the total afterwards.
        self.held.set(self.held.get().saturating_add(bytes).min(ROUND_MEMORY_BYTES_MAX + 1));
        if self.held.get() > ROUND_MEMORY_BYTES_MAX {
            let most = ROUND_MEMORY_BYTES_MAX >> 20;
            return Err(CommandError::Abort(format!(
                "ERR the command needs more than {most} MiB of memory: request less data at a time"
            )));
        }
        Ok(())
    }

    pub(crate) fn held(&self) -> usize {
        self.held.get()
    }
}

/// A pointer to a stored page.
#[derive(Clone, Copy, Debug)]
pub(super) struct PagePointer {
    pub(super) page: u64,
    pub(super) stamp: u64,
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

    pub(super) fn read(&self, PagePointer { page, stamp }: PagePointer) -> Result<Reader> {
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
        self.freed.borrow_mut().extend(stored.map(|stored| stored.page));
    }

    pub(super) fn take_freed(&self) -> Vec<u64> {
        self.freed.take()
    }
}

/// Writes the changed pages of one value for one commit.
pub(super) struct Writer<'e> {
    pub(super) id: ValueId,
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
        let page = before.map_or(self.next, |before| before.page);
        self.next = self.next.wrapping_add(before.is_none().into());
        let mut row = Vec::new();
        put_number(&mut row, self.stamp);
        body(&mut row, self);
        self.edits.push(Edit::put(self.id.key(Sort::Page, Some(page)), row));
        PagePointer { page, stamp: self.stamp }
    }
}
