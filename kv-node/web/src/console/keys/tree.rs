//! The prefix tree of the Keys page: the path to the current prefix, and the prefixes one level below it.
//!
//! A level ends at `/` or `:`. The tree comes from a bounded scan, which skips the rest of a large prefix in a range
//! keyspace. In a hash keyspace, the first slots are a sample of all keys.
//!
//! Invariants: a count that may be too low is marked with `+`. The script completes such counts on request.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use kv_proto::keys::prefix_end;
use kv_proto::pb::v1::{ListRoutesResponse, ScanRequest};
use kv_proto::redis_rows::user_key;
use kv_view::human;
use kv_view::text::show;
use maud::{Html, html};

use super::{is_redis, may_read, search, search_link};
use crate::console::PageResult;
use crate::console::context::PageContext;
use crate::console::parts::{CHARS_SHOWN, brief_name, card, key_labels};
use crate::console::scan::{BoundedScan, Budget, PAGE_KEYS};
use crate::problem::Problem;

const BRANCHES_SHOWN: usize = 50;
const ANCESTORS_SHOWN: usize = 6;

fn is_separator(byte: &u8) -> bool {
    matches!(byte, b'/' | b':')
}

#[derive(Clone, Copy, Default)]
struct KeyCount {
    keys: u64,
    was_skipped: bool,
}

/// The keys that begin with one prefix, counted by their next level.
#[derive(Default)]
struct Level {
    total: KeyCount,
    branches: BTreeMap<Bytes, KeyCount>,
    /// Whether the scan ended early, so that branches may be missing.
    is_sample: bool,
}

impl Level {
    async fn read(context: &PageContext, prefix: &[u8], is_ordered: bool) -> Result<Self, Problem> {
        let mut level = Self::default();
        let budget = Budget::new();
        let mut scan =
            BoundedScan::new(context.keyspace(), ScanRequest { keys_only: true, ..search(context) }, &budget);
        let is_redis = is_redis(context);
        while let Some(page) = scan.page(&context.call).await? {
            for entry in &page {
                let name = if is_redis { user_key(&entry.key) } else { Some(entry.key.clone()) };
                let Some(name) = name else { continue };
                level.total.keys += 1;
                // No prefix finds a key that a Redis database has escaped.
                if let Some(at) = name.iter().skip(prefix.len()).position(is_separator).filter(|_| name == entry.key) {
                    level.branches.entry(name.slice(..=prefix.len() + at)).or_default().keys += 1;
                }
            }
            if is_ordered
                && let Some(next) = &mut scan.next
                && let Some(last) = page.last()
            {
                level.skip_large_branch(prefix, &last.key, next);
            }
        }
        level.is_sample = scan.next.is_some();
        Ok(level)
    }

    /// Moves an ordered scan past the branch of its last key, if that branch has filled a page.
    fn skip_large_branch(&mut self, prefix: &[u8], last_key: &[u8], next: &mut ScanRequest) {
        let Some((branch, count)) = self.branches.iter_mut().next_back() else { return };
        if last_key.starts_with(branch) && count.keys >= u64::from(PAGE_KEYS) {
            count.was_skipped = true;
            self.total.was_skipped = true;
            next.start = prefix_end(branch).unwrap_or_default();
            next.end = prefix_end(prefix).unwrap_or_default();
            next.prefix.clear();
            next.cursor.clear();
        }
    }
}

pub(super) async fn render(context: &PageContext, routes: &ListRoutesResponse, prefix: &[u8]) -> PageResult {
    let Level { total, branches, is_sample } = Level::read(context, prefix, !routes.hashed).await?;
    let found = branches.len();
    let mut branches = Vec::from_iter(branches);
    branches.sort_by_key(|(_, count)| Reverse(count.keys));
    branches.truncate(BRANCHES_SHOWN);
    branches.sort_by(|one, other| one.0.cmp(&other.0));

    let row = |own: &[u8], label: Html, count: Option<KeyCount>| {
        html! { a href=(search_link(context, own)) aria-current=[(own == prefix).then_some("true")] {
            @if own.is_empty() { "All keys" } @else { code { (label) } }
            @if let Some(count) = count {
                @let is_partial = is_sample || count.was_skipped;
                span data-partial[is_partial] { (human::grouped(count.keys)) @if is_partial { "+" } }
            }
        } }
    };
    let names: Vec<_> =
        branches.iter().map(|(branch, _)| show(branch.strip_prefix(prefix).unwrap_or(branch))).collect();
    let labels = key_labels(&names, CHARS_SHOWN);
    let mut tree = html! { @for ((branch, count), label) in branches.iter().zip(labels) { li { (row(branch, label, Some(*count))) } } };
    let mut path = vec![prefix];
    path.extend(ancestors(prefix).filter(|own| may_read(context, routes.keyspace_id, own)).take(ANCESTORS_SHOWN));
    for (index, own) in path.iter().enumerate() {
        let parent = path.get(index + 1).copied().unwrap_or_default();
        let label = html! { (brief_name(own.strip_prefix(parent).unwrap_or(own))) };
        tree = html! { li { (row(own, label, (index == 0).then_some(total))) ul { (tree) } } };
    }
    let count = html! { @if is_sample || total.was_skipped { button data-count { "Count all" } } };
    let content = html! {
        ul #tree { (tree) }
        @if found > BRANCHES_SHOWN { footer { "The " (BRANCHES_SHOWN) " largest of " (human::grouped(found as u64)) " prefixes." } }
        @if is_sample { footer { "Found in a sample of " (human::count(total.keys as usize, "key")) ". Other prefixes may exist." } }
    };
    Ok(card("Prefixes", count, content))
}

/// Returns the levels above a prefix, from its parent to the empty prefix.
fn ancestors(prefix: &[u8]) -> impl Iterator<Item = &[u8]> {
    (0..prefix.len()).rev().filter_map(|length| prefix.get(..length)).filter(|own| own.last().is_none_or(is_separator))
}
