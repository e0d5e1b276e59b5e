//! The nodes of the B+ tree that stores Redis collections: search, split, merge and encoding.
//!
//! Invariants:
//! - All leaves have the same depth.
//! - A child's `count` is the number of entries in its subtree.
//! - Every key in a child's subtree is at least its `from`, except in the first child.
//! - All ancestors of a changed node are marked as changed.

use std::ops::Range;

use bytes::{Buf as _, Bytes};
use smallvec::SmallVec;

use super::codec::{Reader, put_bytes, put_number, take_bytes, take_number};
use super::leaf::{Entry, ITEM_MEMORY_BYTES, Leaf};
use super::pages::{PagePointer, Pages, RowSource, Writer};
use crate::errors::{CommandError, Result, damaged};

/// A separator key. Most are a few bytes of a hash or score.
pub(super) type Separator = SmallVec<[u8; 16]>;

/// A node is split above this size. Pages are small because a change rewrites one page per level, which then costs
/// little more than writing the element alone.
pub(super) const PAGE_BYTES: usize = 2048;
/// The size charged per entry or child, in addition to its key and value.
const ITEM_BYTES: usize = 16;
/// The memory overhead per entry.
pub(super) const ENTRY_MEMORY_BYTES: usize = size_of::<Entry>();
/// The size limit of a separator key. An inner node splits only with four or more children, so three separators must
/// fit a row, and those of two roots must fit a head.
const BOUND_BYTES_MAX: usize = 128 << 10;
/// More entries than any disk holds; sums of such counts do not overflow.
const COUNT_MAX: u64 = 1 << 40;

/// Selects an entry by key or by position.
#[derive(Clone, Copy)]
pub(super) enum Seek<'k> {
    Key(&'k [u8]),
    Index(u64),
}

pub(super) enum Node {
    Leaf(Leaf),
    /// The node's height and its children.
    Inner(u64, Vec<Child>),
}

pub(super) struct Child {
    from: Separator,
    count: u64,
    stored: Option<PagePointer>,
    /// `None` until the page is loaded.
    node: Option<Box<Node>>,
    is_changed: bool,
}

impl Child {
    pub(super) fn new(from: Separator, node: Node) -> Self {
        Self { from, count: node.count(), stored: None, node: Some(Box::new(node)), is_changed: true }
    }

    fn decode(rest: &mut &[u8]) -> Option<Self> {
        let from = Separator::from_slice(take_bytes(rest)?);
        let count = take_number(rest)?.min(COUNT_MAX);
        let stored = Some(PagePointer { page: take_number(rest)?, stamp: take_number(rest)? });
        Some(Self { from, count, stored, node: None, is_changed: false })
    }

    /// Returns whether the child is an unchanged leaf with one very large element, which is costly to load or move.
    pub(super) fn has_overflow(&self) -> bool {
        !self.is_changed && self.stored.is_some_and(PagePointer::has_overflow)
    }

    /// Loads the node for the sake of one element, if necessary. `above` is the parent's height.
    fn load(&mut self, above: u64, pages: &Pages) -> Result<&mut Node> {
        self.load_and_charge(
            above,
            pages,
            if self.has_overflow() { Node::charge_as_data } else { Node::charge_as_lookup },
        )
    }

    fn load_and_charge(
        &mut self,
        above: u64,
        pages: &Pages,
        charge: fn(&Node, &RowSource) -> Result<()>,
    ) -> Result<&mut Node> {
        if let (None, Some(stored)) = (&self.node, self.stored) {
            let node = self.read(stored, above, pages)?;
            charge(&node, &pages.source)?;
            self.node = Some(Box::new(node));
        }
        self.node.as_deref_mut().ok_or_else(damaged)
    }

    fn read(&self, stored: PagePointer, above: u64, pages: &Pages) -> Result<Node> {
        let node = Node::decode(&mut pages.read(stored)?)?;
        if node.height() + 1 == above && node.count() == self.count { Ok(node) } else { Err(damaged()) }
    }

    /// Frees the child's page, and returns its node for use elsewhere in the tree.
    pub(super) fn dissolve(mut self, above: u64, pages: &Pages) -> Result<Node> {
        self.load(above, pages)?;
        pages.free(self.stored);
        self.node.map(|node| *node).ok_or_else(damaged)
    }

    /// Frees all pages of the subtree without reading its leaves.
    fn free(self, above: u64, pages: &Pages) -> Result<()> {
        if above == 1 {
            pages.free(self.stored);
        } else if let Node::Inner(height, children) = self.dissolve(above, pages)? {
            children.into_iter().try_for_each(|child| child.free(height, pages))?;
        }
        Ok(())
    }
}

impl Node {
    pub(super) fn height(&self) -> u64 {
        if let Self::Inner(height, _) = self { *height } else { 0 }
    }

    pub(super) fn count(&self) -> u64 {
        match self {
            Self::Leaf(entries) => entries.len() as u64,
            Self::Inner(_, children) => children.iter().map(|child| child.count).sum(),
        }
    }

    fn items(&self) -> usize {
        match self {
            Self::Leaf(entries) => entries.len(),
            Self::Inner(_, children) => children.len(),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Leaf(entries) => ITEM_BYTES * entries.len() + entries.content_bytes(),
            Self::Inner(_, children) => children.iter().map(|child| ITEM_BYTES + child.from.len()).sum(),
        }
    }

    fn charge_as_data(&self, source: &RowSource) -> Result<()> {
        source.hold(self.bytes() + self.items() * ENTRY_MEMORY_BYTES)
    }

    fn charge_as_lookup(&self, source: &RowSource) -> Result<()> {
        let item_bytes = if self.height() == 0 { ITEM_MEMORY_BYTES } else { ENTRY_MEMORY_BYTES };
        source.hold_for_lookup(self.bytes(), self.items() * item_bytes)
    }

    /// Returns the rank of the sought entry, and the entry if it exists.
    pub(super) fn find(&mut self, seek: Seek<'_>, pages: &Pages) -> Result<(u64, Option<Entry>)> {
        match self {
            Self::Leaf(entries) => Ok(match locate(entries, seek) {
                Ok(at) => (at as u64, entries.get(at)),
                Err(at) => (at as u64, None),
            }),
            Self::Inner(height, children) => {
                let (at, before, seek) = descend(children, seek);
                let (rank, found) =
                    children.get_mut(at).ok_or_else(damaged)?.load(*height, pages)?.find(seek, pages)?;
                Ok((before + rank, found))
            }
        }
    }

    pub(super) fn search(&mut self, key: &[u8], pages: &Pages) -> Result<Option<(u64, Bytes)>> {
        match self {
            Self::Leaf(entries) => {
                Ok(entries.keys().position(|other| other == key).and_then(|at| Some((at as u64, entries.get(at)?.1))))
            }
            Self::Inner(height, children) => {
                let mut before = 0;
                for child in children {
                    if let Some((at, value)) = child.load(*height, pages)?.search(key, pages)? {
                        return Ok(Some((before + at, value)));
                    }
                    before += child.count;
                }
                Ok(None)
            }
        }
    }

    /// Calls `edit` with the leaf where the entry is or belongs and its index there, then rebalances.
    pub(super) fn change<T>(
        &mut self,
        seek: Seek<'_>,
        pages: &Pages,
        edit: impl FnOnce(&mut Leaf, std::result::Result<usize, usize>) -> T,
    ) -> Result<T> {
        match self {
            Self::Leaf(entries) => {
                let at = locate(entries, seek);
                Ok(edit(entries, at))
            }
            Self::Inner(height, children) => {
                let (at, _, seek) = descend(children, seek);
                let done = children.get_mut(at).ok_or_else(damaged)?.load(*height, pages)?.change(seek, pages, edit)?;
                rebalance(children, at, *height, pages)?;
                Ok(done)
            }
        }
    }

    pub(super) fn collect(&mut self, wanted: &Range<u64>, pages: &Pages, found: &mut Vec<Entry>) -> Result<()> {
        match self {
            Self::Leaf(entries) => found.extend(entries.entries(within(wanted, entries.len()))),
            Self::Inner(height, children) => {
                for (at, part) in parts(children, wanted) {
                    let child = children.get_mut(at).ok_or_else(damaged)?;
                    child.load_and_charge(*height, pages, Self::charge_as_data)?.collect(&part, pages, found)?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn visit(
        &self,
        wanted: &Range<u64>,
        pages: &Pages,
        visitor: &mut dyn FnMut(Entry) -> Result<()>,
    ) -> Result<()> {
        match self {
            Self::Leaf(entries) => entries.entries(within(wanted, entries.len())).try_for_each(visitor),
            Self::Inner(height, children) => parts(children, wanted).into_iter().try_for_each(|(at, part)| {
                let child = children.get(at).ok_or_else(damaged)?;
                match &child.node {
                    Some(loaded) => loaded.visit(&part, pages, visitor),
                    None => child.read(child.stored.ok_or_else(damaged)?, *height, pages)?.visit(&part, pages, visitor),
                }
            }),
        }
    }

    pub(super) fn remove(&mut self, unwanted: &Range<u64>, pages: &Pages) -> Result<()> {
        match self {
            Self::Leaf(entries) => _ = entries.remove(within(unwanted, entries.len())),
            Self::Inner(height, children) => {
                let mut cut = Vec::new();
                // Go backwards, so that earlier indexes stay valid.
                for (at, part) in parts(children, unwanted).into_iter().rev() {
                    let child = children.get_mut(at).ok_or_else(damaged)?;
                    if part == (0..child.count) {
                        children.remove(at).free(*height, pages)?;
                        cut.iter_mut().for_each(|later| *later -= 1);
                    } else {
                        child.load(*height, pages)?.remove(&part, pages)?;
                        cut.push(at);
                    }
                }
                cut.into_iter().try_for_each(|at| rebalance(children, at, *height, pages))?;
            }
        }
        Ok(())
    }

    /// Splits an oversized node, and returns its new right siblings.
    pub(super) fn split(&mut self) -> Result<Vec<Child>> {
        if self.bytes() <= PAGE_BYTES {
            return Ok(Vec::new());
        }
        let (from, mut right) = match self {
            Self::Leaf(entries) if entries.len() >= 2 => {
                let right = entries.split_off(entries.len() / 2);
                let bound = entries.keys().next_back().zip(right.keys().next()).map(|(left, right)| bound(left, right));
                (bound.ok_or_else(damaged)??, Self::Leaf(right))
            }
            Self::Inner(height, children) if children.len() >= 4 => {
                let mut right = children.split_off(children.len() / 2);
                (
                    right.first_mut().map(|first| std::mem::take(&mut first.from)).unwrap_or_default(),
                    Self::Inner(*height, right),
                )
            }
            Self::Leaf(_) | Self::Inner(..) => return Ok(Vec::new()),
        };
        let mut following = self.split()?;
        let last = right.split()?;
        following.push(Child::new(from, right));
        following.extend(last);
        Ok(following)
    }

    fn append(&mut self, from: Separator, right: Self) {
        match (self, right) {
            (Self::Leaf(entries), Self::Leaf(more)) => entries.append(&more),
            (Self::Inner(_, children), Self::Inner(_, mut more)) => {
                more.iter_mut().take(1).for_each(|first| first.from = from.clone());
                children.extend(more);
            }
            (Self::Leaf(_), Self::Inner(..)) | (Self::Inner(..), Self::Leaf(_)) => {
                unreachable!("siblings are equally high")
            }
        }
    }

    pub(super) fn decode(reader: &mut Reader) -> Result<Self> {
        let height = reader.number()?;
        let items = reader.number()?;
        if items > PAGE_BYTES as u64 || height > u64::from(COUNT_MAX.ilog2()) {
            return Err(damaged());
        }
        if height == 0 {
            return Leaf::decode(reader, items as usize).map(Self::Leaf).ok_or_else(damaged);
        }
        let mut rest = reader.0.as_ref();
        let mut children = Vec::with_capacity(items as usize + 1);
        for _ in 0..items {
            children.push(Child::decode(&mut rest).ok_or_else(damaged)?);
        }
        let consumed = reader.0.len() - rest.len();
        reader.0.advance(consumed);
        Ok(Self::Inner(height, children))
    }

    /// Encodes the node and writes its changed descendants. It frees each of them at once, so that a large tree and its
    /// pages are never both in memory. The node must not be used afterwards.
    pub(super) fn encode(&mut self, out: &mut Vec<u8>, writer: &mut Writer<'_>) {
        out.reserve(self.bytes());
        put_number(out, self.height());
        put_number(out, self.items() as u64);
        match self {
            Self::Leaf(entries) => entries.encode(out),
            Self::Inner(_, children) => {
                for child in children {
                    let stored = match child.node.take() {
                        Some(mut node) if child.is_changed => {
                            writer.write(child.stored, |out, writer| node.encode(out, writer))
                        }
                        Some(_) | None => child.stored.expect("an unchanged child has a stored page"),
                    };
                    put_bytes(out, &child.from);
                    [child.count, stored.page, stored.stamp].into_iter().for_each(|number| put_number(out, number));
                }
            }
        }
    }
}

fn locate(entries: &Leaf, seek: Seek<'_>) -> std::result::Result<usize, usize> {
    match seek {
        Seek::Key(key) => entries.binary_search(key),
        Seek::Index(index) if index < entries.len() as u64 => Ok(index as usize),
        Seek::Index(_) => Err(entries.len()),
    }
}

/// Returns the child to descend into, the number of entries before it, and the seek relative to it.
fn descend<'k>(children: &[Child], seek: Seek<'k>) -> (usize, u64, Seek<'k>) {
    let later = children.get(1..).unwrap_or_default();
    match seek {
        Seek::Key(key) => {
            let at = later.partition_point(|child| child.from.as_slice() <= key);
            (at, children.iter().take(at).map(|child| child.count).sum(), seek)
        }
        Seek::Index(index) => {
            let mut at = 0;
            let mut before = 0;
            while let Some(child) = children.get(at).filter(|child| at < later.len() && before + child.count <= index) {
                (at, before) = (at + 1, before + child.count);
            }
            (at, before, Seek::Index(index - before))
        }
    }
}

fn within(range: &Range<u64>, length: usize) -> Range<usize> {
    let end = range.end.min(length as u64);
    range.start.min(end) as usize..end as usize
}

/// Returns the children that overlap `range`, each with the overlap in its own positions.
fn parts(children: &[Child], range: &Range<u64>) -> Vec<(usize, Range<u64>)> {
    let mut before = 0;
    let part = |(at, child): (usize, &Child)| {
        let part = range.start.saturating_sub(before)..range.end.saturating_sub(before).min(child.count);
        before += child.count;
        (!part.is_empty()).then_some((at, part))
    };
    children.iter().enumerate().filter_map(part).collect()
}

/// Returns the separator key: the shortest prefix of `right` that is greater than `left`.
fn bound(left: &[u8], right: &[u8]) -> Result<Separator> {
    let same = left.iter().zip(right).take_while(|(left, right)| left == right).count();
    if same >= BOUND_BYTES_MAX {
        return Err(CommandError::Abort(format!(
            "ERR two members share a prefix of {} KiB or more, which is not supported",
            BOUND_BYTES_MAX >> 10
        )));
    }
    Ok(Separator::from_slice(right.get(..=same).unwrap_or(right)))
}

/// Rebalances a changed child: removes it if empty, splits it if too large, or merges it with a sibling if both are
/// small.
fn rebalance(children: &mut Vec<Child>, at: usize, height: u64, pages: &Pages) -> Result<()> {
    let Some(child) = children.get_mut(at) else { return Ok(()) };
    let node = child.load(height, pages)?;
    let following = node.split()?;
    let count = node.count();
    let bytes = node.bytes();
    (child.count, child.is_changed) = (count, true);
    if count == 0 {
        return children.remove(at).free(height, pages);
    }
    if !following.is_empty() || bytes >= PAGE_BYTES / 4 {
        children.splice(at + 1..at + 1, following);
        return Ok(());
    }
    let first = at.min(children.len().saturating_sub(2));
    let Some([left, right]) = children.get_mut(first..first + 2) else { return Ok(()) };
    if left.has_overflow() || right.has_overflow() {
        return Ok(());
    }
    if left.load(height, pages)?.bytes() + right.load(height, pages)?.bytes() + right.from.len() <= PAGE_BYTES * 3 / 4 {
        let right = children.remove(first + 1);
        let from = right.from.clone();
        let right = right.dissolve(height, pages)?;
        let left = children.get_mut(first).ok_or_else(damaged)?;
        let joined = left.load(height, pages)?;
        joined.append(from, right);
        (left.count, left.is_changed) = (joined.count(), true);
    }
    Ok(())
}
