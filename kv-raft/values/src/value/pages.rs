//! The rows of one value beside its head.
//!
//! A page begins with a stamp, the count of its value's writes when it was last written, and whatever points to it knows that stamp. So
//! pages that are read at any time and from any replica are those of the head that led to them, or are found not to be.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use super::codec::{Reader, put_number};
use crate::fault::{Fault, Result};
use crate::rows::{Edit, Rows, Sort, ValueId};

/// What one round may read or make of elements: they are in memory together, at a few times their size.
const HELD_BYTES_MAX: usize = 256 << 20;

/// The rows of a round, and how much of them is in memory.
pub(crate) struct Source {
    pub(crate) rows: Rc<dyn Rows>,
    held: Cell<usize>,
}

impl Source {
    pub(crate) fn new(rows: Rc<dyn Rows>) -> Rc<Self> {
        Rc::new(Self { rows, held: Cell::new(0) })
    }

    /// Counts bytes that stay in memory until the round ends.
    pub(crate) fn hold(&self, bytes: usize) -> Result<()> {
        self.held.set(self.held.get().saturating_add(bytes));
        if self.held.get() > HELD_BYTES_MAX {
            let most = HELD_BYTES_MAX >> 20;
            return Err(Fault::Abort(format!("ERR this takes more than {most} MiB at once: ask for it in parts")));
        }
        Ok(())
    }

    pub(crate) fn held(&self) -> usize {
        self.held.get()
    }
}

/// Where a page is stored.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stored {
    pub(super) page: u64,
    pub(super) stamp: u64,
}

/// Reads them, and remembers those that are no longer needed.
pub(super) struct Pages {
    pub(super) source: Rc<Source>,
    pub(super) id: Cell<ValueId>,
    freed: RefCell<Vec<u64>>,
}

impl Pages {
    pub(super) fn new(source: &Rc<Source>, id: ValueId) -> Rc<Self> {
        Rc::new(Self { source: Rc::clone(source), id: Cell::new(id), freed: RefCell::default() })
    }

    pub(super) fn read(&self, Stored { page, stamp }: Stored) -> Result<Reader> {
        let row = self.source.rows.get(&self.id.get().key(Sort::Page, Some(page)))?.ok_or(Fault::Torn)?;
        let mut reader = Reader(row.value);
        if reader.number()? == stamp { Ok(reader) } else { Err(Fault::Torn) }
    }

    pub(super) fn free(&self, stored: Option<Stored>) {
        self.freed.borrow_mut().extend(stored.map(|stored| stored.page));
    }

    pub(super) fn take_freed(&self) -> Vec<u64> {
        self.freed.take()
    }
}

/// Writes those of one commit.
pub(super) struct Writer<'e> {
    pub(super) id: ValueId,
    /// No number is used twice.
    pub(super) next: u64,
    pub(super) stamp: u64,
    pub(super) edits: &'e mut Vec<Edit>,
}

impl Writer<'_> {
    pub(super) fn write(&mut self, before: Option<Stored>, body: impl FnOnce(&mut Vec<u8>, &mut Self)) -> Stored {
        let page = before.map_or(self.next, |before| before.page);
        self.next = self.next.wrapping_add(before.is_none().into());
        let mut row = Vec::new();
        put_number(&mut row, self.stamp);
        body(&mut row, self);
        self.edits.push(Edit::put(self.id.key(Sort::Page, Some(page)), row));
        Stored { page, stamp: self.stamp }
    }
}
