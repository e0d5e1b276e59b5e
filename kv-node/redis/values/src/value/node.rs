//! The nodes of the B+ tree that stores Redis collections: search, split, merge and encoding.
//!
//! Invariants:
//! - All leaves have the same depth.
//! - A child's `count` is the number of entries in its subtree.
//! - Every key in a child's subtree is at least its `from`, except in the first child.
//! - All ancestors of a changed node are marked as changed.
//!
//! Not here: the contents of a leaf (`leaf`) and of an inner node (`children`).

mod children;

use std::ops::Range;

use bytes::Bytes;

pub(super) use self::children::{Child, Children, Separator};
use super::codec::{Reader, put_number};
use super::leaf::{Entry, ITEM_MEMORY_BYTES, Leaf};
use super::pages::{PagePointer, Pages, RowSource, Writer};
use crate::errors::{CommandError, Result, damaged};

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
    Inner(u64, Children),
}

impl Node {
    pub(super) fn height(&self) -> u64 {
        if let Self::Inner(height, _) = self { *height } else { 0 }
    }

    pub(super) fn count(&self) -> u64 {
        match self {
            Self::Leaf(entries) => entries.len() as u64,
            Self::Inner(_, children) => children.count(),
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
            Self::Inner(_, children) => ITEM_BYTES * children.len() + children.separator_bytes(),
        }
    }

    fn charge_as_data(&self, source: &RowSource) -> Result<()> {
        source.hold(self.bytes() + self.items() * ENTRY_MEMORY_BYTES)
    }

    fn charge_as_lookup(&self, source: &RowSource) -> Result<()> {
        let item_bytes = if self.height() == 0 { ITEM_MEMORY_BYTES } else { ENTRY_MEMORY_BYTES };
        source.hold_for_lookup(self.bytes(), self.items() * item_bytes)
    }

    /// Returns the sought entry, if it exists.
    pub(super) fn find(&mut self, seek: Seek<'_>, pages: &Pages) -> Result<Option<Entry>> {
        match self {
            Self::Leaf(entries) => Ok(locate(entries, seek).ok().and_then(|at| entries.get(at))),
            Self::Inner(height, children) => {
                let (at, seek) = descend(children, seek);
                children.get(at)?.load(*height, pages)?.find(seek, pages)
            }
        }
    }

    /// Returns the number of keys less than `key`.
    pub(super) fn rank(&mut self, key: &[u8], pages: &Pages) -> Result<u64> {
        match self {
            Self::Leaf(entries) => Ok(entries.binary_search(key).unwrap_or_else(|at| at) as u64),
            Self::Inner(height, children) => {
                let at = children.index_of(key);
                let before: u64 = children.counts().take(at).sum();
                Ok(before + children.get(at)?.load(*height, pages)?.rank(key, pages)?)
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
                for index in 0..children.len() {
                    let child = children.get(index)?;
                    if let Some((at, value)) = child.load(*height, pages)?.search(key, pages)? {
                        return Ok(Some((before + at, value)));
                    }
                    before += child.count();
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
                let (at, seek) = descend(children, seek);
                let done = children.get(at)?.load(*height, pages)?.change(seek, pages, edit)?;
                rebalance(children, at, *height, pages)?;
                Ok(done)
            }
        }
    }

    pub(super) fn collect(&mut self, wanted: &Range<u64>, pages: &Pages, found: &mut Vec<Entry>) -> Result<()> {
        match self {
            Self::Leaf(entries) => found.extend(entries.entries(within(wanted, entries.len()))),
            Self::Inner(height, children) => {
                for (at, part) in parts_to_read(children, wanted, pages) {
                    let child = children.get(at)?;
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
            Self::Inner(height, children) => parts_to_read(children, wanted, pages)
                .into_iter()
                .try_for_each(|(at, part)| children.peek(at, *height, pages, |node| node.visit(&part, pages, visitor))),
        }
    }

    /// Adds the leaves of a range that are not in memory to `found`, and loads the inner nodes above them.
    pub(super) fn unloaded_leaves(
        &mut self,
        wanted: &Range<u64>,
        pages: &Pages,
        found: &mut Vec<PagePointer>,
    ) -> Result<()> {
        let Self::Inner(height, children) = self else { return Ok(()) };
        for (at, part) in parts(children, wanted) {
            if *height == 1 {
                found.extend(children.unloaded_page(at));
            } else {
                children.get(at)?.load(*height, pages)?.unloaded_leaves(&part, pages, found)?;
            }
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, unwanted: &Range<u64>, pages: &Pages) -> Result<()> {
        match self {
            Self::Leaf(entries) => _ = entries.remove(within(unwanted, entries.len())),
            Self::Inner(height, children) => {
                let mut cut = Vec::new();
                // Go backwards, so that earlier indexes stay valid.
                for (at, part) in parts(children, unwanted).into_iter().rev() {
                    let child = children.get(at)?;
                    if part == (0..child.count()) {
                        children.remove(at)?.free(*height, pages)?;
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
                (right.replace_first_separator(Separator::new())?, Self::Inner(*height, right))
            }
            Self::Leaf(_) | Self::Inner(..) => return Ok(Vec::new()),
        };
        let mut following = self.split()?;
        let last = right.split()?;
        following.push(Child::new(from, right));
        following.extend(last);
        Ok(following)
    }

    fn append(&mut self, from: Separator, right: Self) -> Result<()> {
        match (self, right) {
            (Self::Leaf(entries), Self::Leaf(more)) => entries.append(&more),
            (Self::Inner(_, children), Self::Inner(_, mut more)) => {
                more.replace_first_separator(from)?;
                children.append(more)?;
            }
            (Self::Leaf(_), Self::Inner(..)) | (Self::Inner(..), Self::Leaf(_)) => {
                unreachable!("siblings are equally high")
            }
        }
        Ok(())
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
        Children::decode(reader, items as usize).map(|children| Self::Inner(height, children)).ok_or_else(damaged)
    }

    /// Encodes the node and writes its changed descendants. It frees each of them at once, so that a large tree and its
    /// pages are never both in memory. The node must not be used afterwards.
    pub(super) fn encode(&mut self, out: &mut Vec<u8>, writer: &mut Writer<'_>) {
        out.reserve(self.bytes());
        put_number(out, self.height());
        put_number(out, self.items() as u64);
        match self {
            Self::Leaf(entries) => entries.encode(out),
            Self::Inner(_, children) => children.encode(out, writer),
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

/// Returns the child to descend into, and the seek relative to it.
fn descend<'k>(children: &Children, seek: Seek<'k>) -> (usize, Seek<'k>) {
    match seek {
        Seek::Key(key) => (children.index_of(key), seek),
        Seek::Index(mut index) => {
            let mut at = 0;
            for count in children.counts().take(children.len().saturating_sub(1)) {
                let Some(later) = index.checked_sub(count) else { break };
                (at, index) = (at + 1, later);
            }
            (at, Seek::Index(index))
        }
    }
}

fn within(range: &Range<u64>, length: usize) -> Range<usize> {
    let end = range.end.min(length as u64);
    range.start.min(end) as usize..end as usize
}

/// Returns the children that overlap `range`, each with the overlap in its own positions.
fn parts(children: &Children, range: &Range<u64>) -> Vec<(usize, Range<u64>)> {
    let mut before = 0;
    let mut parts = Vec::new();
    for (at, count) in children.counts().enumerate() {
        if before >= range.end {
            break;
        }
        let part = range.start.saturating_sub(before)..(range.end - before).min(count);
        parts.extend((!part.is_empty()).then_some((at, part)));
        before += count;
    }
    parts
}

/// Like [`parts`], and hints that the pages of these children are read next.
fn parts_to_read(children: &Children, range: &Range<u64>, pages: &Pages) -> Vec<(usize, Range<u64>)> {
    let parts = parts(children, range);
    if parts.len() > 1 {
        pages.expect(parts.iter().filter_map(|(at, _)| children.unloaded_page(*at)));
    }
    parts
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
    Ok(Separator::from(right.get(..=same).unwrap_or(right)))
}

/// Rebalances a changed child: removes it if empty, splits it if too large, or merges it with a sibling if both are
/// small.
fn rebalance(children: &mut Children, at: usize, height: u64, pages: &Pages) -> Result<()> {
    if at >= children.len() {
        return Ok(());
    }
    let node = children.get(at)?.load(height, pages)?;
    let following = node.split()?;
    let count = node.count();
    let bytes = node.bytes();
    children.note_change(at, count)?;
    if count == 0 {
        return children.remove(at)?.free(height, pages);
    }
    if !following.is_empty() {
        children.insert(at + 1, following);
    } else if bytes < PAGE_BYTES / 4 && children.len() >= 2 {
        merge_if_small(children, at.min(children.len() - 2), height, pages)?;
    }
    Ok(())
}

/// Merges a child with the next one, if that leaves room in their page.
fn merge_if_small(children: &mut Children, left: usize, height: u64, pages: &Pages) -> Result<()> {
    let right = left + 1;
    if children.get(left)?.has_overflow() || children.get(right)?.has_overflow() {
        return Ok(());
    }
    let left_bytes = children.get(left)?.load(height, pages)?.bytes();
    let right_bytes = children.get(right)?.load(height, pages)?.bytes();
    if left_bytes + right_bytes + children.get(right)?.separator().len() > PAGE_BYTES * 3 / 4 {
        return Ok(());
    }
    let right = children.remove(right)?;
    let from = right.separator().clone();
    let right = right.dissolve(height, pages)?;
    let joined = children.get(left)?.load(height, pages)?;
    joined.append(from, right)?;
    let count = joined.count();
    children.note_change(left, count)
}
