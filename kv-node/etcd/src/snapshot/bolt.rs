//! Writes a bbolt database, etcd's storage format, from front to back. No I/O.
//!
//! Each bucket is a B+ tree that is bulk-loaded from sorted items, so a branch follows its children. The meta pages come
//! first, but name the file's length and root. The length is therefore an upper bound, and the root is the last page:
//!
//! ```text
//! meta meta | leaf leaf ... branch | further buckets | unused pages | root
//! ```
//!
//! As in etcd's own files, there is no freelist: bbolt treats unreachable pages as free.
//!
//! Invariants: every branch has at least two children, which bbolt asserts when it rebalances.
//!
//! Not here: the content of etcd's buckets (`file`).

use std::mem;

use bytes::BufMut as _;

const PAGE_BYTES: usize = 4096;

/// The size of a page's header, and of each item's.
const HEADER_BYTES: usize = 16;

/// A leaf ends at this size, and spans several pages. The file wastes about one page for each leaf.
pub(super) const LEAF_BYTES: usize = 64 << 10;

/// The children of a branch. The last branch of a level may have one more, or fewer.
const FANOUT: usize = 100;
const KEY_BYTES_MAX: usize = 20;
const _: () = assert!(HEADER_BYTES + (FANOUT + 1) * (HEADER_BYTES + KEY_BYTES_MAX) <= PAGE_BYTES);

const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
const META_PAGES: u64 = 2;
const MAGIC: u32 = 0xed0c_daed;
const FORMAT_VERSION: u32 = 2;
const NO_FREELIST: u64 = u64::MAX;

/// Upper bounds of a database's content.
#[derive(Clone, Copy)]
pub(super) struct Capacity {
    pub(super) buckets: u64,
    pub(super) items: u64,
    pub(super) value_bytes: u64,
}

impl Capacity {
    /// Returns a number of pages that suffices for the items in any order.
    fn pages(self) -> u64 {
        let bytes = self.items * (HEADER_BYTES + KEY_BYTES_MAX) as u64 + self.value_bytes;
        let full_leaves = self.items.min(bytes / LEAF_BYTES as u64);
        let leaves = full_leaves + self.buckets;
        let leaf_pages = (bytes + leaves * HEADER_BYTES as u64) / PAGE_BYTES as u64 + leaves;
        let branch_levels = full_leaves.checked_ilog(FANOUT as u64).map_or(0, |below| u64::from(below) + 1);
        let branches = leaves / (FANOUT as u64 - 1) + self.buckets * branch_levels;
        META_PAGES + leaf_pages + branches + 1
    }
}

struct Item {
    key: Vec<u8>,
    value: Vec<u8>,
}

/// A written page that has no parent yet.
struct Child {
    first_key: Vec<u8>,
    page: u64,
}

/// A database that is being written.
#[derive(Default)]
pub(super) struct BoltWriter {
    output: Vec<u8>,
    next_page: u64,
    pages: u64,
    leaf: Vec<Item>,
    leaf_bytes: usize,
    /// For each level of the current bucket, from the leaves up.
    levels: Vec<Vec<Child>>,
    buckets: Vec<Item>,
}

impl BoltWriter {
    /// Writes the meta pages.
    pub(super) fn new(capacity: Capacity) -> Self {
        let pages = capacity.pages();
        let mut writer = Self { pages, ..Self::default() };
        for transaction in 0..META_PAGES {
            // The zeros are the flags, and the root bucket's sequence number.
            let mut meta = [MAGIC, FORMAT_VERSION, PAGE_BYTES as u32, 0].map(u32::to_le_bytes).concat();
            meta.extend([pages - 1, 0, NO_FREELIST, pages, transaction].map(u64::to_le_bytes).concat());
            meta.put_u64_le(fnv1a(&meta));
            writer.write_page(META, 0, &[&meta]);
        }
        writer
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// Returns the bytes written since the last call.
    pub(super) fn take_output(&mut self) -> Vec<u8> {
        mem::take(&mut self.output)
    }

    /// Adds an item to the current bucket. Keys must ascend.
    pub(super) fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.leaf_bytes += HEADER_BYTES + key.len() + value.len();
        self.leaf.push(Item { key, value });
        if self.leaf_bytes >= LEAF_BYTES {
            self.end_leaf();
        }
    }

    /// Names the current bucket, and starts the next.
    pub(super) fn end_bucket(&mut self, name: &str) {
        if !self.leaf.is_empty() || self.levels.is_empty() {
            self.end_leaf();
        }
        let mut level = 0;
        while let Some(children) = self.levels.get_mut(level).map(mem::take) {
            if let [root] = children.as_slice() {
                self.buckets.push(Item { key: name.into(), value: [root.page, 0].map(u64::to_le_bytes).concat() });
            } else {
                self.write_branch(level, children);
            }
            level += 1;
        }
        self.levels.clear();
    }

    /// Writes up to `bytes_max` of the unused pages, or else the root. Returns whether the file is complete. The file
    /// exceeds [`Self::file_bytes`], and is invalid, if its content exceeded the capacity.
    pub(super) fn finish(&mut self, bytes_max: usize) -> bool {
        let unused = (self.pages - 1).saturating_sub(self.next_page).min(bytes_max.div_ceil(PAGE_BYTES) as u64);
        self.output.put_bytes(0, unused as usize * PAGE_BYTES);
        self.next_page += unused;
        if unused == 0 {
            let mut buckets = mem::take(&mut self.buckets);
            buckets.sort_by(|left, right| left.key.cmp(&right.key));
            self.write_leaf(&buckets, true);
        }
        unused == 0
    }

    fn end_leaf(&mut self) {
        let items = mem::take(&mut self.leaf);
        self.leaf_bytes = 0;
        let page = self.write_leaf(&items, false);
        let first_key = items.into_iter().next().map(|item| item.key).unwrap_or_default();
        self.add_child(0, Child { first_key, page });
    }

    fn add_child(&mut self, level: usize, child: Child) {
        let Some(children) = self.levels.get_mut(level) else { return self.levels.push(vec![child]) };
        children.push(child);
        // Two children remain for the level's last branch.
        if children.len() == FANOUT + 2 {
            let full = children.drain(..FANOUT).collect();
            self.write_branch(level, full);
        }
    }

    fn write_leaf(&mut self, items: &[Item], are_buckets: bool) -> u64 {
        let mut headers = Vec::new();
        let mut offset = items.len() * HEADER_BYTES;
        for Item { key, value } in items {
            // An offset counts from the item's own header.
            for field in [usize::from(are_buckets), offset - headers.len(), key.len(), value.len()] {
                headers.put_u32_le(field as u32);
            }
            offset += key.len() + value.len();
        }
        let mut parts = vec![headers.as_slice()];
        parts.extend(items.iter().flat_map(|item| [item.key.as_slice(), item.value.as_slice()]));
        self.write_page(LEAF, items.len(), &parts)
    }

    /// Writes the parent of pages of this level.
    fn write_branch(&mut self, level: usize, children: Vec<Child>) {
        let mut headers = Vec::new();
        let mut keys = Vec::new();
        for Child { first_key, page } in &children {
            headers.put_u32_le((children.len() * HEADER_BYTES + keys.len() - headers.len()) as u32);
            headers.put_u32_le(first_key.len() as u32);
            headers.put_u64_le(*page);
            keys.extend_from_slice(first_key);
        }
        let page = self.write_page(BRANCH, children.len(), &[&headers, &keys]);
        let first_key = children.into_iter().next().map(|child| child.first_key).unwrap_or_default();
        self.add_child(level + 1, Child { first_key, page });
    }

    /// Writes a page with the overflow pages that it needs, and returns its number.
    fn write_page(&mut self, kind: u16, items: usize, parts: &[&[u8]]) -> u64 {
        let number = self.next_page;
        let bytes = HEADER_BYTES + parts.iter().map(|part| part.len()).sum::<usize>();
        let pages = bytes.div_ceil(PAGE_BYTES);
        self.output.reserve(pages * PAGE_BYTES);
        self.output.put_u64_le(number);
        self.output.put_u16_le(kind);
        self.output.put_u16_le(items as u16);
        self.output.put_u32_le(pages as u32 - 1);
        parts.iter().for_each(|part| self.output.extend_from_slice(part));
        self.output.put_bytes(0, pages * PAGE_BYTES - bytes);
        self.next_page += pages as u64;
        number
    }
}

/// Returns the 64-bit FNV-1a hash, bbolt's checksum for meta pages.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use bytes::Buf as _;

    use super::*;

    /// Checks the pages' headers, and returns the number of pages that have no parent among them.
    fn count_roots(mut output: &[u8]) -> i64 {
        let mut roots = 0;
        while !output.is_empty() {
            let mut header = &output[8..];
            let kind = header.get_u16_le();
            let items = i64::from(header.get_u16_le());
            assert!(kind != BRANCH || items >= 2, "a branch has {items} children");
            roots += if kind == BRANCH { 1 - items } else { i64::from(kind == LEAF) };
            output.advance((header.get_u32_le() as usize + 1) * PAGE_BYTES);
        }
        roots
    }

    #[test]
    fn a_tree_of_any_height_has_one_root_and_fits_its_announced_length() {
        // Each leaf wastes all but one byte of its last page.
        let value_bytes = LEAF_BYTES + PAGE_BYTES + 1 - 2 * HEADER_BYTES - KEY_BYTES_MAX;
        for items in [0, 1, 2, 100, 101, 102, 103, 201, 202, 10_102] {
            let mut writer = BoltWriter::new(Capacity { buckets: 1, items, value_bytes: items * value_bytes as u64 });
            let mut roots = 0;
            for number in 0..items {
                writer.put(format!("{number:020}").into(), vec![0; value_bytes]);
                roots += count_roots(&writer.take_output());
            }
            writer.end_bucket("key");
            assert_eq!((roots + count_roots(&writer.take_output()), writer.buckets.len()), (1, 1), "{items} items");
            while !writer.finish(PAGE_BYTES) {}
            assert_eq!(writer.next_page, writer.pages, "{items} items");
        }
    }
}
