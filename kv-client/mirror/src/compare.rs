//! Full resynchronisation: compares a standby keyspace with a snapshot of its primary, range by range, and produces the
//! writes that make them equal. Used for the initial copy, and after the primary has compacted changes that the standby
//! needs.
//!
//! Invariants: only keys that differ are written.
//!
//! Not here: changes that are committed meanwhile (`follower`).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::try_join;
use kv_client::latest::bulk::Limiter;
use kv_client::latest::data::KeyValue;
use kv_client::{Cursor, Keyspace, Routes, ShardId, Timestamp};
use kv_proto::ids::KeyspaceId;
use kv_proto::key_range::KeyRange;
use kv_proto::keys::{self, Layout};
use tokio::time::Instant;

use crate::error::{ErrorContext as _, Result};
use crate::pieces::{EtcdRow, Put, Write};
use crate::state;

/// About as many entries as usually fit into one batch.
const PAGE_ENTRIES: usize = 4000;

/// The tolerance between remaining TTLs, where a cluster reports no expiry time.
const TTL_TOLERANCE_MS: u64 = 2000;

/// The result of comparing one range.
pub(crate) struct RangeDiff {
    /// The writes that make the standby equal to the primary.
    pub(crate) writes: Vec<Write>,
    /// The last key of the range; `None` if the range reaches the end of the keyspace.
    pub(crate) up_to: Option<Bytes>,
}

fn sort_key(layout: Layout, key: &[u8]) -> Bytes {
    keys::encode(KeyspaceId(0), layout, key)
}

/// Returns the range of encoded keys after `key`, or the whole keyspace if `key` is empty.
fn range_after(keyspace: KeyspaceId, layout: Layout, key: &Bytes) -> Option<KeyRange> {
    let all = keys::keyspace_range(keyspace);
    if key.is_empty() {
        return Some(all);
    }
    // Appending a zero byte gives the smallest greater key.
    let mut next = keys::encode(keyspace, layout, key).to_vec();
    next.push(0);
    KeyRange::new(next, all.end().clone())
}

/// A keyspace with its routing table.
#[derive(Clone, Debug)]
pub(crate) struct RoutedKeyspace {
    pub(crate) keyspace: Keyspace,
    pub(crate) routes: Arc<Routes>,
    /// Sizes the pages of all comparisons, so that each round begins with the size that the last one reached.
    reads: Limiter,
}

impl RoutedKeyspace {
    pub(crate) async fn of(keyspace: &Keyspace) -> Result<Self> {
        let routes = keyspace.routes().await.doing(|| format!("find keyspace {}", keyspace.name()))?;
        Ok(Self { keyspace: keyspace.clone(), routes, reads: Limiter::for_keyspace(keyspace) })
    }

    /// Returns the value by which a key sorts in a scan. It is the same in both clusters.
    pub(crate) fn sort_key(&self, key: &[u8]) -> Bytes {
        sort_key(self.routes.layout(), key)
    }

    /// Returns a key's shard according to the cached routes.
    pub(crate) fn shard_of(&self, key: &[u8]) -> ShardId {
        self.routes.shard_of(key).map_or(ShardId(0), |route| route.shard())
    }
}

/// Entries in scan order, and whether more may follow.
type Page<'p> = (&'p mut Vec<KeyValue>, bool);

/// One continuous scan. Starting a new one would pass over all earlier keys of the shard again.
#[derive(Debug)]
struct Reader<'a> {
    side: &'a RoutedKeyspace,
    at: Option<Timestamp>,
    /// The remaining range and its cursor; `None` at the end.
    rest: Option<(KeyRange, Option<Cursor>)>,
    entries: Vec<KeyValue>,
}

impl<'a> Reader<'a> {
    fn new(side: &'a RoutedKeyspace, at: Option<Timestamp>, after: &Bytes) -> Self {
        let range = range_after(side.routes.keyspace(), side.routes.layout(), after);
        Self { side, at, rest: range.map(|range| (range, None)), entries: Vec::new() }
    }

    /// Reads until there is an entry, or the end.
    async fn fill(&mut self) -> Result<()> {
        let keyspace = &self.side.keyspace;
        while self.entries.is_empty()
            && let Some((range, cursor)) = self.rest.take()
        {
            let scan = self.at.map_or_else(|| keyspace.scan(), |at| keyspace.as_of(at).scan());
            let page = self.side.reads.read_page(&scan.within(range.clone()), PAGE_ENTRIES, cursor).await;
            let (entries, next) = page.doing(|| format!("read keyspace {}", keyspace.name()))?;
            self.entries = entries;
            self.rest = next.map(|next| (range, Some(next)));
        }
        Ok(())
    }

    fn page(&mut self) -> Page<'_> {
        (&mut self.entries, self.rest.is_some())
    }
}

/// Compares the standby's keys, from a given key on, with a snapshot of the primary.
#[derive(Debug)]
pub(crate) struct Comparison<'a> {
    source: Reader<'a>,
    target: Reader<'a>,
    rules: ComparisonRules,
}

/// Decides which differences a comparison removes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ComparisonRules {
    /// Keys that only the standby has are not deleted.
    pub(crate) keeps_others: bool,
    /// The leases and versions of an etcd keyspace are compared too.
    pub(crate) copies_leases: bool,
}

impl<'a> Comparison<'a> {
    /// Starts after the key `after`.
    pub(crate) fn new(
        source: &'a RoutedKeyspace,
        at: Timestamp,
        target: &'a RoutedKeyspace,
        after: &Bytes,
        rules: ComparisonRules,
    ) -> Self {
        let source = Reader::new(source, Some(at), after);
        let target = Reader::new(target, None, after);
        Self { source, target, rules }
    }

    /// Compares the next range.
    pub(crate) async fn next(&mut self) -> Result<RangeDiff> {
        try_join(self.source.fill(), self.target.fill()).await?;
        let layout = self.target.side.routes.layout();
        let mut compared =
            difference(layout, self.source.page(), self.target.page(), Instant::now(), self.rules.copies_leases);
        if self.rules.keeps_others {
            compared.writes.retain(|write| write.put.is_some());
        }
        Ok(compared)
    }
}

/// Returns the writes that turn `actual` into `wanted` over the range that both pages cover. Later entries stay in the
/// pages.
fn difference(layout: Layout, wanted: Page<'_>, actual: Page<'_>, now: Instant, copies_leases: bool) -> RangeDiff {
    let end = |(entries, has_more): &Page<'_>| entries.last().filter(|_| *has_more).map(|last| last.key.clone());
    let up_to = [end(&wanted), end(&actual)].into_iter().flatten().min_by_key(|key| sort_key(layout, key));
    let last = up_to.as_ref().map(|key| sort_key(layout, key));
    let is_in = |entry: &KeyValue| last.as_ref().is_none_or(|last| sort_key(layout, &entry.key) <= *last);
    let taken = |(entries, _): Page<'_>| -> BTreeMap<Bytes, KeyValue> {
        let taken = entries.drain(..entries.partition_point(is_in)).filter(|entry| !state::is_reserved(&entry.key));
        taken.map(|entry| (entry.key.clone(), entry)).collect()
    };
    let wanted = taken(wanted);
    let mut actual = taken(actual);
    let mut writes = Vec::new();
    for (key, entry) in wanted {
        let before = actual.remove(&key);
        let put = Put::of(&entry, now, copies_leases);
        let is_current = match (&put, before) {
            (Some(put), Some(before)) if put.etcd.is_some() => {
                put.etcd == EtcdRow::of(&before) && put.value == before.value
            }
            (Some(_), Some(before)) => is_same(&before, &entry),
            // A key that is not replicated has still replaced the value that the standby holds.
            (None, Some(_)) | (Some(_), None) => false,
            (None, None) => true,
        };
        if !is_current {
            writes.push(Write { key, put });
        }
    }
    writes.extend(actual.into_keys().map(|key| Write { key, put: None }));
    RangeDiff { writes, up_to }
}

fn is_same(one: &KeyValue, other: &KeyValue) -> bool {
    let ends_so = match (one.ttl_ms, other.ttl_ms) {
        _ if one.expires_ms != 0 && other.expires_ms != 0 => one.expires_ms == other.expires_ms,
        (Some(one), Some(other)) => one.abs_diff(other) < TTL_TOLERANCE_MS,
        (one, other) => one == other,
    };
    one.value == other.value && ends_so
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(text: &str) -> Vec<KeyValue> {
        let entry = |entry: &str| KeyValue {
            key: Bytes::copy_from_slice(&entry.as_bytes()[..1]),
            value: Bytes::copy_from_slice(&entry.as_bytes()[1..]),
            ..KeyValue::default()
        };
        text.split_whitespace().map(entry).collect()
    }

    /// What is written, up to where, and what is left of both.
    fn compared(wanted: (&str, bool), actual: (&str, bool)) -> String {
        let mut one = entries(wanted.0);
        let mut other = entries(actual.0);
        let wanted = (&mut one, wanted.1);
        let actual = (&mut other, actual.1);
        let RangeDiff { writes, up_to } = difference(Layout::Range, wanted, actual, Instant::now(), false);
        let sign = |write: &Write| if write.put.is_some() { "+" } else { "-" };
        let mut told: Vec<_> =
            writes.iter().map(|write| format!("{}{}", sign(write), String::from_utf8_lossy(&write.key))).collect();
        told.push(format!("to {:?}, left {} and {}", up_to.unwrap_or_default(), one.len(), other.len()));
        told.join(" ")
    }

    #[test]
    fn only_differences_are_written_and_only_up_to_the_end_of_both_pages() {
        let wanted = ("a1 b2 d4", false);
        assert_eq!(compared(wanted, ("", false)), "+a +b +d to b\"\", left 0 and 0");
        assert_eq!(compared(wanted, ("a1 bx c3", false)), "+b +d -c to b\"\", left 0 and 0");
        assert_eq!(compared(wanted, ("a0 b2", true)), "+a to b\"b\", left 1 and 0", "d may be there");
        assert_eq!(compared(("a1 b2", true), ("a1 c3 e5", false)), "+b to b\"b\", left 0 and 2");
    }

    #[test]
    fn the_range_after_a_key_starts_at_its_immediate_successor() {
        let range = range_after(KeyspaceId(7), Layout::Hash, &"k".into()).unwrap();
        let has = |key: &[u8]| range.contains(&keys::encode(KeyspaceId(7), Layout::Hash, key));
        assert!(!has(b"k") && range.contains(&[&*keys::encode(KeyspaceId(7), Layout::Hash, b"k"), b"\0"].concat()));
        assert_eq!(range_after(KeyspaceId(7), Layout::Hash, &Bytes::new()), Some(keys::keyspace_range(KeyspaceId(7))));
    }
}
