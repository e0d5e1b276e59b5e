//! A bucket's keys and values, from the last to the first.
//!
//! Not here: reading a page (pages).

use std::io::{Read, Seek};

use bytes::{Buf as _, Bytes};

use super::pages::{Item, Page, Pages};
use crate::error::DumpError;

/// Pages below one another. A page leads to dozens of others, so no file is large enough for half as many.
const DEPTH_MAX: usize = 32;

/// Where a walk through a bucket has come to: the pages from the top down, each with how many items are still to come.
#[derive(Debug)]
pub(super) struct Tree {
    path: Vec<(Page, usize)>,
}

impl Tree {
    pub(super) fn new(top: Page) -> Self {
        let count = top.count;
        Self { path: vec![(top, count)] }
    }

    /// What a bucket has as its value: the number of its top page, a counter, and the page itself if it has no number,
    /// as small buckets have no page of their own.
    pub(super) fn of_bucket<R: Read + Seek>(pages: &mut Pages<R>, mut value: Bytes) -> Result<Self, DumpError> {
        let (top, _counter) = (value.try_get_u64_le().unwrap_or(0), value.try_get_u64_le().unwrap_or(0));
        let top = if top == 0 { Page::parse(value) } else { Some(pages.page(top)?) };
        top.map(Self::new).ok_or_else(|| pages.damaged("a bucket without a page"))
    }

    /// The next item towards the front.
    pub(super) fn next<R: Read + Seek>(&mut self, pages: &mut Pages<R>) -> Result<Option<Item>, DumpError> {
        while let Some((page, left)) = self.path.last_mut() {
            let Some(index) = left.checked_sub(1) else {
                self.path.pop();
                continue;
            };
            *left = index;
            if page.is_leaf {
                let item = page.leaf(index).ok_or_else(|| pages.damaged("a key or a value beyond its page"))?;
                return Ok(Some(item));
            }
            let child = page.child(index).ok_or_else(|| pages.damaged("more items than the page can hold"))?;
            if self.path.len() == DEPTH_MAX {
                return Err(pages.damaged("pages below one another without end"));
            }
            let child = pages.page(child)?;
            let count = child.count;
            self.path.push((child, count));
        }
        Ok(None)
    }
}
