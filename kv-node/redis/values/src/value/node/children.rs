//! The children of an inner node of the B+ tree that stores Redis collections.
//!
//! A command usually follows one child of about a hundred. The others therefore stay encoded, and are copied in runs
//! when the page is written again.
//!
//! Invariants: the totals equal the sums over all children, so a child's count and separator change only here.
//!
//! Not here: which child a search follows, and when children are split or merged (`node`).

use std::ops::Range;

use bytes::Bytes;
use smallvec::SmallVec;

use super::{COUNT_MAX, Node};
use crate::errors::{Result, damaged};
use crate::value::codec::{Reader, RunCopier, part, put_bytes, put_number, skip_number, take_bytes, take_number};
use crate::value::pages::{PagePointer, Pages, RowSource, Writer};

/// A separator key. Most are a few bytes of a hash or score.
pub(in crate::value) type Separator = SmallVec<u8, 16>;

/// A decoded child.
pub(in crate::value) struct Child {
    from: Separator,
    count: u64,
    stored: Option<PagePointer>,
    /// `None` until the page is loaded.
    node: Option<Node>,
    is_changed: bool,
}

#[derive(Default)]
pub(in crate::value) struct Children {
    /// The encoded children, as they were read.
    stored: Bytes,
    items: Vec<Item>,
    count: u64,
    separator_bytes: usize,
}

enum Item {
    /// Offsets in [`Children::stored`]: the whole child, and its separator within that.
    Encoded {
        all: Range<u32>,
        from: Range<u32>,
        count: u64,
    },
    Decoded(Box<Child>),
}

impl Child {
    pub(in crate::value) fn new(from: Separator, node: Node) -> Self {
        Self { from, count: node.count(), stored: None, node: Some(node), is_changed: true }
    }

    fn decode(mut encoded: &[u8]) -> Result<Self> {
        let mut decode = || {
            let from = Separator::from(take_bytes(&mut encoded)?);
            let count = take_number(&mut encoded)?.min(COUNT_MAX);
            let stored = Some(PagePointer { page: take_number(&mut encoded)?, stamp: take_number(&mut encoded)? });
            Some(Self { from, count, stored, node: None, is_changed: false })
        };
        decode().ok_or_else(damaged)
    }

    pub(super) fn separator(&self) -> &Separator {
        &self.from
    }

    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Returns whether the child is an unchanged leaf with one very large element, which is costly to load or move.
    pub(in crate::value) fn has_overflow(&self) -> bool {
        !self.is_changed && self.stored.is_some_and(PagePointer::has_overflow)
    }

    /// Loads the node for the sake of one element, if necessary. `above` is the parent's height.
    pub(super) fn load(&mut self, above: u64, pages: &Pages) -> Result<&mut Node> {
        let charge = if self.has_overflow() { Node::charge_as_data } else { Node::charge_as_lookup };
        self.load_and_charge(above, pages, charge)
    }

    pub(super) fn load_and_charge(
        &mut self,
        above: u64,
        pages: &Pages,
        charge: fn(&Node, &RowSource) -> Result<()>,
    ) -> Result<&mut Node> {
        if self.node.is_none() {
            let node = self.read(above, pages)?;
            charge(&node, &pages.source)?;
            self.node = Some(node);
        }
        self.node.as_mut().ok_or_else(damaged)
    }

    fn read(&self, above: u64, pages: &Pages) -> Result<Node> {
        let node = Node::decode(&mut pages.read(self.stored.ok_or_else(damaged)?)?)?;
        if node.height() + 1 == above && node.count() == self.count { Ok(node) } else { Err(damaged()) }
    }

    /// Frees the child's page, and returns its node for use elsewhere in the tree.
    pub(in crate::value) fn dissolve(mut self, above: u64, pages: &Pages) -> Result<Node> {
        self.load(above, pages)?;
        pages.free(self.stored);
        self.node.ok_or_else(damaged)
    }

    /// Frees all pages of the subtree without reading its leaves.
    pub(super) fn free(self, above: u64, pages: &Pages) -> Result<()> {
        if above == 1 {
            pages.free(self.stored);
        } else if let Node::Inner(height, children) = self.dissolve(above, pages)? {
            children.into_iter().try_for_each(|child| child?.free(height, pages))?;
        }
        Ok(())
    }

    /// Encodes the link to the child, after writing its node if that has changed.
    fn encode(&mut self, out: &mut Vec<u8>, writer: &mut Writer<'_>) {
        let stored = match self.node.take() {
            Some(mut node) if self.is_changed => writer.write(self.stored, |out, writer| node.encode(out, writer)),
            Some(_) | None => self.stored.expect("an unchanged child has a stored page"),
        };
        put_bytes(out, &self.from);
        [self.count, stored.page, stored.stamp].into_iter().for_each(|number| put_number(out, number));
    }
}

impl Item {
    fn separator<'b>(&'b self, stored: &'b [u8]) -> &'b [u8] {
        match self {
            Self::Encoded { from, .. } => part(stored, from),
            Self::Decoded(child) => &child.from,
        }
    }

    fn count(&self) -> u64 {
        match self {
            Self::Encoded { count, .. } => *count,
            Self::Decoded(child) => child.count,
        }
    }

    fn into_child(self, stored: &[u8]) -> Result<Child> {
        match self {
            Self::Encoded { all, .. } => Child::decode(part(stored, &all)),
            Self::Decoded(child) => Ok(*child),
        }
    }
}

impl Children {
    pub(in crate::value) fn len(&self) -> usize {
        self.items.len()
    }

    /// Returns the number of entries in all subtrees.
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    pub(super) fn separator_bytes(&self) -> usize {
        self.separator_bytes
    }

    /// Returns the number of entries in each subtree.
    pub(super) fn counts(&self) -> impl Iterator<Item = u64> {
        self.items.iter().map(Item::count)
    }

    /// Returns the index of the child in whose subtree a key belongs.
    pub(super) fn index_of(&self, key: &[u8]) -> usize {
        self.items.get(1..).unwrap_or_default().partition_point(|item| item.separator(&self.stored) <= key)
    }

    /// Returns a child. A change of its node must be followed by [`Self::note_change`].
    pub(in crate::value) fn get(&mut self, index: usize) -> Result<&mut Child> {
        let item = self.items.get_mut(index).ok_or_else(damaged)?;
        if let Item::Encoded { all, .. } = item {
            *item = Item::Decoded(Box::new(Child::decode(part(&self.stored, all))?));
        }
        if let Item::Decoded(child) = item { Ok(child) } else { Err(damaged()) }
    }

    /// Calls `visitor` with a child's node, which stays in memory only if it was loaded before.
    pub(super) fn peek(
        &self,
        index: usize,
        above: u64,
        pages: &Pages,
        visitor: impl FnOnce(&Node) -> Result<()>,
    ) -> Result<()> {
        match self.items.get(index).ok_or_else(damaged)? {
            Item::Encoded { all, .. } => visitor(&Child::decode(part(&self.stored, all))?.read(above, pages)?),
            Item::Decoded(child) => match &child.node {
                Some(node) => visitor(node),
                None => visitor(&child.read(above, pages)?),
            },
        }
    }

    /// Returns the page of a child whose node is not in memory.
    pub(super) fn unloaded_page(&self, index: usize) -> Option<PagePointer> {
        match self.items.get(index)? {
            Item::Encoded { all, .. } => Child::decode(part(&self.stored, all)).ok()?.stored,
            Item::Decoded(child) => child.stored.filter(|_| child.node.is_none()),
        }
    }

    /// Marks a child as changed, and records the number of entries that its node now has.
    pub(super) fn note_change(&mut self, index: usize, count: u64) -> Result<()> {
        let child = self.get(index)?;
        child.is_changed = true;
        let before = std::mem::replace(&mut child.count, count);
        self.count = self.count - before + count;
        Ok(())
    }

    /// Replaces the separator of the first child, and returns the previous one.
    pub(super) fn replace_first_separator(&mut self, from: Separator) -> Result<Separator> {
        let bytes = from.len();
        let before = std::mem::replace(&mut self.get(0)?.from, from);
        self.separator_bytes = self.separator_bytes - before.len() + bytes;
        Ok(before)
    }

    pub(in crate::value) fn insert(&mut self, index: usize, children: Vec<Child>) {
        self.count += children.iter().map(|child| child.count).sum::<u64>();
        self.separator_bytes += children.iter().map(|child| child.from.len()).sum::<usize>();
        self.items.splice(index..index, children.into_iter().map(|child| Item::Decoded(Box::new(child))));
    }

    pub(in crate::value) fn remove(&mut self, index: usize) -> Result<Child> {
        let child = self.items.remove(index).into_child(&self.stored)?;
        self.count -= child.count;
        self.separator_bytes -= child.from.len();
        Ok(child)
    }

    pub(super) fn split_off(&mut self, index: usize) -> Self {
        let items = self.items.split_off(index);
        let count = items.iter().map(Item::count).sum();
        let separator_bytes = items.iter().map(|item| item.separator(&self.stored).len()).sum();
        self.count -= count;
        self.separator_bytes -= separator_bytes;
        Self { stored: self.stored.clone(), items, count, separator_bytes }
    }

    pub(super) fn append(&mut self, right: Self) -> Result<()> {
        let children = right.into_iter().collect::<Result<_>>()?;
        self.insert(self.len(), children);
        Ok(())
    }

    fn into_iter(self) -> impl Iterator<Item = Result<Child>> {
        self.items.into_iter().map(move |item| item.into_child(&self.stored))
    }

    /// Reads `length` children. Returns `None` if they are malformed.
    pub(super) fn decode(reader: &mut Reader, length: usize) -> Option<Self> {
        let mut rest = reader.0.as_ref();
        let total_bytes = u32::try_from(rest.len()).ok()?;
        let mut items = Vec::with_capacity(length + 1);
        let mut total_count = 0;
        let mut separator_bytes = 0;
        let mut end = 0;
        for _ in 0..length {
            let bytes = take_bytes(&mut rest)?.len();
            let from_end = total_bytes - rest.len() as u32;
            let count = take_number(&mut rest)?.min(COUNT_MAX);
            // The page and its stamp.
            skip_number(&mut rest)?;
            skip_number(&mut rest)?;
            let start = std::mem::replace(&mut end, total_bytes - rest.len() as u32);
            items.push(Item::Encoded { all: start..end, from: from_end - bytes as u32..from_end, count });
            total_count += count;
            separator_bytes += bytes;
        }
        Some(Self { stored: reader.0.split_to(end as usize), items, count: total_count, separator_bytes })
    }

    /// Encodes the children, and writes those that have changed.
    pub(super) fn encode(&mut self, out: &mut Vec<u8>, writer: &mut Writer<'_>) {
        let mut unchanged = RunCopier::new(&self.stored);
        for item in &mut self.items {
            match item {
                Item::Encoded { all, .. } => unchanged.copy(all.clone(), out),
                Item::Decoded(child) => {
                    unchanged.flush(out);
                    child.encode(out, writer);
                }
            }
        }
        unchanged.flush(out);
    }
}
