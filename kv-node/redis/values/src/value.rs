//! Redis values, and their encoding in a key's main row (its head).
//!
//! Invariants: the head of every collection starts with [`TYPED`]. A string is stored verbatim, unless it starts with
//! that marker itself and must be escaped. A string that does not fit a row is stored like a collection.

pub(crate) mod hash;
pub(crate) mod long_string;
pub mod table;
pub mod tree;
mod node;
mod leaf;
pub(crate) mod pages;
mod codec;

use std::rc::Rc;

use bytes::{BufMut as _, Bytes};
use kv_proto::redis_rows::TYPED;
use kv_proto::slot::Slot;

use self::codec::{Reader, put_bytes, put_number};
use self::pages::{Pages, RowSource, Writer};
use self::table::Table;
use self::tree::Tree;
use crate::errors::{Result, damaged};
use crate::rows::{Edit, Sort, ValueId, new_value_id};

/// The most freed pages of one value that a batch deletes directly. More are left to the sweep.
const DELETES_MAX: usize = 128;
/// The most pages listed in one garbage row.
const GARBAGE_PAGES: usize = 4096;

/// The type number in the head of a string that is stored in pages.
const LONG_STRING: u64 = 6;

/// A Redis data type. The discriminants are part of the storage format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A string, bitmap or HyperLogLog.
    String = 0,
    /// A map from fields to values.
    Hash = 1,
    /// A sequence of elements.
    List = 2,
    /// A set of unique members.
    Set = 3,
    /// A sorted set or geospatial index.
    SortedSet = 4,
    /// A stream with its consumer groups.
    Stream = 5,
}

impl Kind {
    const ALL: [Self; 6] = [Self::String, Self::Hash, Self::List, Self::Set, Self::SortedSet, Self::Stream];

    /// Returns the type number in the head of a [`Collection`].
    fn collection_number(self) -> u64 {
        if self == Self::String { LONG_STRING } else { self as u64 }
    }

    /// Returns the name that TYPE reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::String => "string",
            Self::Hash => "hash",
            Self::List => "list",
            Self::Set => "set",
            Self::SortedSet => "zset",
            Self::Stream => "stream",
        }
    }
}

/// The value of a Redis key.
pub enum Value {
    /// A string that fits a row.
    String(Bytes),
    /// A hash, list, set, sorted set, stream or longer string.
    Collection(Box<Collection>),
}

/// A value with elements. The commands of each type define the meaning of the trees and the summary.
pub struct Collection {
    /// The elements. The key is deleted when this becomes empty, unless it is a stream.
    pub main: Tree,
    /// A secondary tree: the score index of a sorted set, the deadlines of a hash, or the consumer groups of a stream.
    pub index: Tree,
    kind: Kind,
    summary: Bytes,
    is_summary_changed: bool,
    pages: Rc<Pages>,
    /// The number of pages ever allocated, and the number of times that the value has been written.
    written: (u64, u64),
}

/// Returns the number of bytes that escaping adds to a string.
pub(crate) fn marking_bytes(string: &[u8]) -> usize {
    if string.starts_with(TYPED) { TYPED.len() + 1 } else { 0 }
}

impl Value {
    /// Returns the value's type.
    #[must_use]
    pub fn kind(&self) -> Kind {
        match self {
            Self::String(_) => Kind::String,
            Self::Collection(collection) => collection.kind,
        }
    }

    pub(crate) fn decode(head: Bytes, source: &Rc<RowSource>) -> Result<Self> {
        if !head.starts_with(TYPED) {
            return Ok(Self::String(head));
        }
        let mut reader = Reader(head.slice(TYPED.len()..));
        let number = reader.number()?;
        if number == Kind::String as u64 {
            return Ok(Self::String(reader.0));
        }
        let kind = Kind::ALL.into_iter().find(|kind| kind.collection_number() == number).ok_or_else(damaged)?;
        let slot = u16::try_from(reader.number()?).ok().and_then(Slot::new).ok_or_else(damaged)?;
        let pages = Pages::new(source, ValueId { slot, number: reader.number()? });
        let written = (reader.number()?, reader.number()?);
        let summary = reader.bytes()?;
        let main = Tree::decode(&mut reader, &pages)?;
        let index = Tree::decode(&mut reader, &pages)?;
        // A missing page of a value that claims to have none could not be blamed on a key, and would fail the round.
        if written.0 == 0 && (main.has_children() || index.has_children()) {
            return Err(damaged());
        }
        Ok(Self::Collection(Box::new(Collection {
            main,
            index,
            kind,
            summary,
            is_summary_changed: false,
            pages,
            written,
        })))
    }

    /// Returns the encoded head, and appends the changed pages to `edits`.
    pub(crate) fn encode(self, edits: &mut Vec<Edit>) -> Bytes {
        match self {
            Self::String(string) if string.starts_with(TYPED) => {
                [TYPED, &[Kind::String as u8], &string].concat().into()
            }
            Self::String(string) => string,
            Self::Collection(collection) => collection.encode(edits),
        }
    }
}

impl Collection {
    pub(crate) fn new(kind: Kind, key: &[u8], source: &Rc<RowSource>) -> Self {
        let pages = Pages::new(source, new_value_id(key));
        let main = Tree::new(&pages);
        let index = Tree::new(&pages);
        Self { main, index, kind, summary: Bytes::new(), is_summary_changed: false, pages, written: (0, 0) }
    }

    /// Returns a view of the elements as a map from fields to values.
    pub fn table(&mut self) -> Table<'_> {
        Table::of(&mut self.main)
    }

    /// Returns the type-specific metadata in the head, which is initially empty.
    #[must_use]
    pub fn summary(&self) -> &Bytes {
        &self.summary
    }

    /// Replaces the type-specific metadata.
    pub fn set_summary(&mut self, summary: Bytes) {
        self.is_summary_changed |= summary != self.summary;
        self.summary = summary;
    }

    /// Returns a deep copy for `key`.
    pub(crate) fn copy(&mut self, key: &[u8], source: &Rc<RowSource>) -> Result<Self> {
        self.check_owner()?;
        let mut copy = Self::new(self.kind, key, source);
        copy.summary = self.summary.clone();
        copy.main.copy_from(&mut self.main)?;
        copy.index.copy_from(&mut self.index)?;
        copy.take_changed();
        Ok(copy)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.main.is_empty() && self.kind != Kind::Stream
    }

    /// Makes the collection count as changed, so that its key gets a new version.
    pub(crate) fn touch(&mut self) {
        self.is_summary_changed = true;
    }

    /// Returns whether the collection has changed since the last call.
    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.is_summary_changed) | self.main.take_changed() | self.index.take_changed()
    }

    pub(crate) fn id(&self) -> ValueId {
        self.pages.id.get()
    }

    /// Assigns a fresh ID before the first pages are written. They may be written ahead of the head, and must not
    /// collide with those of another attempt.
    pub(crate) fn assign_new_id(&self, key: &[u8]) {
        self.pages.id.set(new_value_id(key));
    }

    /// Records the head that the value was read from, and looks up whether its pages belong to that key.
    pub(crate) fn set_origin(&self, key: &Bytes, version: u64) -> Result<()> {
        if self.has_pages() { self.pages.set_origin(key, version) } else { Ok(()) }
    }

    /// Fails unless the owner row names the key that the value was read from. Only then may the elements be used.
    pub(crate) fn check_owner(&self) -> Result<()> {
        self.pages.check_owner()
    }

    /// Returns whether deleting the value frees pages: it has some, and they do not belong to another key.
    pub(crate) fn leaves_garbage(&self) -> bool {
        self.has_pages() && !self.pages.is_foreign()
    }

    /// Returns whether any page has ever been written.
    pub(crate) fn has_pages(&self) -> bool {
        self.written.0 > 0
    }

    fn encode(mut self, edits: &mut Vec<Edit>) -> Bytes {
        let id = self.id();
        let (next, writes) = self.written;
        let mut writer = Writer { pages: &self.pages, next, stamp: writes.wrapping_add(1), edits };
        let mut trees = Vec::new();
        self.main.encode(&mut trees, &mut writer);
        self.index.encode(&mut trees, &mut writer);
        let mut head = Vec::with_capacity(32 + self.summary.len() + trees.len());
        head.put_slice(TYPED);
        for number in [self.kind.collection_number(), id.slot.get().into(), id.number, writer.next, writer.stamp] {
            put_number(&mut head, number);
        }
        put_bytes(&mut head, &self.summary);
        head.put_slice(&trees);
        let freed = self.pages.take_freed();
        if freed.len() <= DELETES_MAX {
            edits.extend(freed.into_iter().map(|page| Edit::delete(id.key(Sort::Page, Some(page)))));
        } else {
            edits.extend(freed.chunks(GARBAGE_PAGES).map(|pages| {
                let list: Vec<u8> = pages.iter().flat_map(|page| page.to_be_bytes()).collect();
                Edit::put(id.key(Sort::Garbage, pages.first().copied()), list)
            }));
        }
        head.into()
    }
}
