//! Reads the structure of a large Redis collection, a tree of pages below a head row, without decoding its elements.
//! Backup and import tools use it to check that they have all pages of a value.
//!
//! A link holds a page number and the version stamp that the page must have. A value is complete if every link that is
//! reachable from its head leads to such a page.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::encoding::{decode_varint, encode_varint};

use super::{TYPED, ValueId, collection_type};
use crate::slot::Slot;

/// A reference to a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    /// The page's number within its value.
    pub page: u64,
    /// The stamp that the page begins with.
    pub stamp: u64,
}

/// The head of a collection that has an owner row and may have pages. Every other head is a whole value by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PagedHead {
    /// Names its pages.
    pub id: ValueId,
    /// The children of the roots of both trees.
    pub links: Vec<Link>,
    kind: u64,
    /// The bytes after the id.
    rest: Vec<u8>,
}

impl PagedHead {
    /// None for a string, a collection that never had pages, and bytes that are no valid head.
    #[must_use]
    pub fn parse(head: &[u8]) -> Option<Self> {
        collection_type(head)?;
        let input = &mut head.strip_prefix(TYPED)?;
        let kind = number(input)?;
        let slot = Slot::new(u16::try_from(number(input)?).ok()?)?;
        let id = ValueId { slot, number: number(input)? };
        let rest = *input;
        let pages_written = number(input)?;
        if pages_written == 0 {
            return None;
        }
        let _writes = number(input)?;
        skip_bytes(input)?;
        let mut links = Vec::new();
        for _tree in 0..2 {
            let _is_hashed = number(input)?;
            read_node(input, &mut links)?;
        }
        Some(Self { id, links, kind, rest: rest.to_vec() })
    }

    /// The bytes of this head for pages that are stored under another id.
    #[must_use]
    pub fn with_id(&self, id: ValueId) -> Bytes {
        let mut head = TYPED.to_vec();
        for number in [self.kind, id.slot.get().into(), id.number] {
            encode_varint(number, &mut head);
        }
        head.extend_from_slice(&self.rest);
        head.into()
    }
}

fn number(input: &mut &[u8]) -> Option<u64> {
    decode_varint(input).ok()
}

fn skip_bytes(input: &mut &[u8]) -> Option<()> {
    let length = usize::try_from(number(input)?).ok()?;
    *input = input.get(length..)?;
    Some(())
}

/// Reads one node of a tree and adds its children to `links`.
fn read_node(input: &mut &[u8], links: &mut Vec<Link>) -> Option<()> {
    let height = number(input)?;
    let items = number(input)?;
    for _ in 0..items {
        skip_bytes(input)?;
        if height == 0 {
            skip_bytes(input)?;
        } else {
            let _count = number(input)?;
            links.push(Link { page: number(input)?, stamp: number(input)? });
        }
    }
    Some(())
}

/// A page's stamp and its links to child pages.
#[derive(Debug)]
struct Page {
    stamp: u64,
    links: Vec<Link>,
}

impl Page {
    fn parse(mut input: &[u8]) -> Option<Self> {
        let stamp = number(&mut input)?;
        let mut links = Vec::new();
        read_node(&mut input, &mut links)?;
        Some(Self { stamp, links })
    }
}

/// Tracks which pages of one value are still missing, while its head and pages arrive in any order.
#[derive(Debug, Default)]
pub struct Coverage {
    /// The stamps of the pages that are linked and have not arrived.
    missing: BTreeMap<u64, u64>,
    linked: BTreeSet<u64>,
    /// Pages that arrived and are not linked yet.
    unlinked: BTreeMap<u64, Page>,
}

impl Coverage {
    /// Requires these pages and all pages below them.
    pub fn require(&mut self, links: &[Link]) {
        let mut open = links.to_vec();
        while let Some(link) = open.pop() {
            match self.unlinked.remove(&link.page) {
                Some(page) if page.stamp == link.stamp => {
                    self.linked.insert(link.page);
                    open.extend(page.links);
                }
                Some(_) | None => {
                    self.missing.insert(link.page, link.stamp);
                }
            }
        }
    }

    /// Records a page. Returns false if the value cannot use it: it is malformed, or the right page of that number
    /// arrived already.
    pub fn add(&mut self, number: u64, row: &[u8]) -> bool {
        let Some(page) = Page::parse(row).filter(|_| !self.linked.contains(&number)) else { return false };
        self.unlinked.insert(number, page);
        if let Some(stamp) = self.missing.remove(&number) {
            self.require(&[Link { page: number, stamp }]);
        }
        true
    }

    /// Whether all required pages have arrived.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.missing.is_empty()
    }

    /// The pages that arrived and that no link leads to.
    #[must_use]
    pub fn unlinked(&self) -> Vec<u64> {
        self.unlinked.keys().copied().collect()
    }
}
