//! The counted B+ tree (an order-statistic tree) that stores Redis collections. It finds entries by key or by position
//! in logarithmic time, and loads pages on demand.
//!
//! A tree is either keyed, with unique keys in byte order, or purely positional, like a list. Reading by position works
//! in both.
//!
//! Not here: splitting and merging nodes (`node`).

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use kv_proto::limits::VALUE_BYTES_MAX;

use super::codec::{Reader, put_number};
pub use super::leaf::Entry;
use super::leaf::Leaf;
use super::node::{Child, Children, ENTRY_MEMORY_BYTES, Node, PAGE_BYTES, Seek, Separator};
use super::pages::{Pages, Writer};
use crate::errors::{CommandError, Result, needs_upgrade};
use crate::limits::{ENTRY_BYTES_MAX, LARGE_ROUND_BYTES};

/// The largest key and value that fit a page without overflow pages.
const INLINE_ENTRY_BYTES_MAX: usize = VALUE_BYTES_MAX - 64;

/// A B+ tree with lookup by key and by position.
pub struct Tree {
    root: Node,
    pages: Rc<Pages>,
    /// For a table: the fields are in hash order rather than insertion order.
    pub(super) is_hashed: bool,
    is_changed: bool,
}

impl Tree {
    pub(super) fn new(pages: &Rc<Pages>) -> Self {
        Self { root: Node::Leaf(Leaf::default()), pages: Rc::clone(pages), is_hashed: false, is_changed: false }
    }

    pub(super) fn has_children(&self) -> bool {
        self.root.height() > 0
    }

    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.root.count()
    }

    /// Returns whether the tree has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the value of a key.
    pub fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.root.find(Seek::Key(key), &self.pages)?.map(|(_, value)| value))
    }

    /// Returns the number of keys less than `key`, which need not exist.
    pub fn rank(&mut self, key: &[u8]) -> Result<u64> {
        self.root.rank(key, &self.pages)
    }

    /// Returns the entry at a position.
    pub fn at(&mut self, index: u64) -> Result<Option<Entry>> {
        self.root.find(Seek::Index(index), &self.pages)
    }

    /// Returns the entries in a range of positions, clamped to the tree's length.
    pub fn range(&mut self, range: Range<u64>) -> Result<Vec<Entry>> {
        let mut found = Vec::new();
        self.root.collect(&range, &self.pages, &mut found)?;
        Ok(found)
    }

    /// Calls `visitor` with each entry in a range of positions. Unlike [`Self::range`], it keeps no page in memory.
    pub fn visit(&self, range: Range<u64>, mut visitor: impl FnMut(Entry) -> Result<()>) -> Result<()> {
        self.root.visit(&range, &self.pages, &mut visitor)
    }

    /// Hints that the entries in a range of positions are read next, one at a time.
    pub(super) fn expect_range(&mut self, range: Range<u64>) -> Result<()> {
        let mut leaves = Vec::new();
        self.root.unloaded_leaves(&range, &self.pages, &mut leaves)?;
        self.pages.expect(leaves.into_iter());
        Ok(())
    }

    /// Sets a key, and returns its previous value.
    pub fn put(&mut self, key: Bytes, value: Bytes) -> Result<Option<Bytes>> {
        let before = self.get(&key)?;
        if before.as_ref() != Some(&value) {
            self.write(Seek::Key(&key.clone()), (key, value), true)?;
        }
        Ok(before)
    }

    /// Removes a key, and returns its value.
    pub fn remove(&mut self, key: &[u8]) -> Result<Option<Bytes>> {
        let Some(value) = self.get(key)? else { return Ok(None) };
        self.is_changed = true;
        self.root
            .change(Seek::Key(key), &self.pages, |leaf, position| position.ok().map(|at| leaf.remove(at..at + 1)))?;
        self.reshape()?;
        Ok(Some(value))
    }

    /// Inserts an entry into a positional tree before `index`, or appends it if `index` is past the end.
    pub fn insert_at(&mut self, index: u64, entry: Entry) -> Result<()> {
        self.write(Seek::Index(index), entry, false)
    }

    /// Replaces an entry of a positional tree.
    pub fn replace_at(&mut self, index: u64, entry: Entry) -> Result<()> {
        self.write(Seek::Index(index), entry, true)
    }

    /// Removes the entries at these positions, without reading most of them.
    pub fn remove_range(&mut self, range: Range<u64>) -> Result<()> {
        if range.start >= range.end.min(self.len()) {
            return Ok(());
        }
        self.is_changed = true;
        self.root.remove(&range, &self.pages)?;
        self.reshape()
    }

    /// Searches an unsorted tree linearly, and returns the key's position and value.
    pub(super) fn search(&mut self, key: &[u8]) -> Result<Option<(u64, Bytes)>> {
        self.root.search(key, &self.pages)
    }

    pub(super) fn copy_from(&mut self, other: &mut Self) -> Result<()> {
        self.is_hashed = other.is_hashed;
        other.range(0..u64::MAX)?.into_iter().try_for_each(|entry| self.insert_at(u64::MAX, entry))
    }

    fn write(&mut self, seek: Seek<'_>, entry: Entry, replaces: bool) -> Result<()> {
        let bytes = entry.0.len() + entry.1.len();
        if bytes > ENTRY_BYTES_MAX {
            return Err(CommandError::Abort(format!(
                "ERR the element has {bytes} bytes; the limit is {ENTRY_BYTES_MAX}"
            )));
        }
        if bytes > INLINE_ENTRY_BYTES_MAX && !self.pages.source.may_overflow.get() {
            return Err(CommandError::Abort(needs_upgrade("an element of 1 MiB or more")));
        }
        self.is_changed = true;
        let is_large_round = self.pages.source.held() > LARGE_ROUND_BYTES;
        let replaced_bytes = self.root.change(seek, &self.pages, |leaf, position| {
            let (Ok(at) | Err(at)) = position;
            let replaced_bytes = (replaces && position.is_ok()).then(|| leaf.remove(at..at + 1));
            leaf.insert(at, entry);
            if is_large_round {
                leaf.pack_if_due();
            }
            replaced_bytes
        })?;
        let growth = replaced_bytes.map_or(bytes + ENTRY_MEMORY_BYTES, |replaced| bytes.saturating_sub(replaced));
        self.pages.source.hold(growth)?;
        self.reshape()
    }

    /// Adjusts the height: removes levels while the root has a single child, then adds levels while the root is too
    /// large for the head row.
    fn reshape(&mut self) -> Result<()> {
        let empty = || Node::Leaf(Leaf::default());
        while let Node::Inner(height, children) = &mut self.root
            && children.len() <= 1
        {
            if children.len() == 0 {
                self.root = empty();
            } else if children.get(0)?.has_overflow() {
                break;
            } else {
                self.root = children.remove(0)?.dissolve(*height, &self.pages)?;
            }
        }
        loop {
            let following = self.root.split()?;
            let is_large_entry = self.root.height() == 0 && self.root.bytes() > PAGE_BYTES;
            if following.is_empty() && !is_large_entry {
                return Ok(());
            }
            let first = std::mem::replace(&mut self.root, empty());
            let height = first.height() + 1;
            let mut children = Children::default();
            children.insert(0, [Child::new(Separator::new(), first)].into_iter().chain(following).collect());
            self.root = Node::Inner(height, children);
        }
    }

    pub(super) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.is_changed)
    }

    pub(super) fn decode(reader: &mut Reader, pages: &Rc<Pages>) -> Result<Self> {
        let is_hashed = reader.number()? != 0;
        Ok(Self { root: Node::decode(reader)?, pages: Rc::clone(pages), is_hashed, is_changed: false })
    }

    /// Encodes the root, and writes the changed pages. The tree must not be used afterwards.
    pub(super) fn encode(&mut self, out: &mut Vec<u8>, writer: &mut Writer<'_>) {
        put_number(out, self.is_hashed.into());
        self.root.encode(out, writer);
    }
}

#[cfg(test)]
mod tests;
