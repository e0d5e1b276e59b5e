//! Iterates over a bbolt bucket's B+ tree in descending key order.
//!
//! Not here: parsing pages (pages).

use std::io::{Read, Seek};

use bytes::{Buf as _, Bytes};

use super::pages::{Item, Page, Pages};
use crate::error::DumpError;

/// Maximum tree depth. With a fan-out of dozens, no real file reaches half of it.
const DEPTH_MAX: usize = 32;

/// A cursor in a bucket: the pages from the root down, each with its number of unvisited items.
#[derive(Clone, Debug)]
pub(super) struct Tree {
    path: Vec<(Page, usize)>,
}

impl Tree {
    pub(super) fn new(top: Page) -> Self {
        let count = top.count;
        Self { path: vec![(top, count)] }
    }

    /// Opens a bucket from its value: a root page number and a sequence counter. A small bucket has root 0, and its
    /// page follows inline.
    pub(super) fn of_bucket<R: Read + Seek>(pages: &mut Pages<R>, mut value: Bytes) -> Result<Self, DumpError> {
        let top = value.try_get_u64_le().unwrap_or(0);
        let _counter = value.try_get_u64_le().unwrap_or(0);
        let top = if top == 0 { Page::parse(value) } else { Some(pages.page(top)?) };
        top.map(Self::new).ok_or_else(|| pages.damaged("a bucket has no root page"))
    }

    /// Returns the next item in descending order.
    pub(super) fn next<R: Read + Seek>(&mut self, pages: &mut Pages<R>) -> Result<Option<Item>, DumpError> {
        while let Some((page, left)) = self.path.last_mut() {
            let Some(index) = left.checked_sub(1) else {
                self.path.pop();
                continue;
            };
            *left = index;
            if page.is_leaf {
                let item = page.leaf(index).ok_or_else(|| pages.damaged("a key or value extends past its page"))?;
                return Ok(Some(item));
            }
            let child = page.child(index).ok_or_else(|| pages.damaged("more items than the page can hold"))?;
            if self.path.len() == DEPTH_MAX {
                return Err(pages.damaged("the page tree is too deep"));
            }
            let child = pages.page(child)?;
            let count = child.count;
            self.path.push((child, count));
        }
        Ok(None)
    }
}
