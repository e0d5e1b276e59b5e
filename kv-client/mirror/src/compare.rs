//! Makes all keys of a keyspace what they were in the source at one moment, a range after the other: the first copy, and what helps once the
//! source does not know any more what changed.
//!
//! Invariants: only what differs is written.
//!
//! Not here: what changes meanwhile (follower).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::try_join;
use kv_client::latest::data::KeyValue;
use kv_client::{Cursor, Keyspace, Routes, ShardId, Timestamp};
use kv_proto::ids::KeyspaceId;
use kv_proto::key_range::KeyRange;
use kv_proto::keys::{self, Layout};
use tokio::time::Instant;

use crate::error::{Doing as _, Result};
use crate::pieces::{Put, Write, is_leased};
use crate::state;

/// As many as fit into a batch, most of the time.
const PAGE: usize = 4000;

/// The tolerance between remaining TTLs, where a cluster reports no expiry time.
const SAME_MS: u64 = 2000;

/// A range that was compared.
pub(crate) struct Compared {
    /// What makes the copy equal.
    pub(crate) writes: Vec<Write>,
    /// Its last key; None: there are no others behind it.
    pub(crate) up_to: Option<Bytes>,
}

fn place(layout: Layout, key: &[u8]) -> Bytes {
    keys::encode(KeyspaceId(0), layout, key)
}

/// The encoded keys behind one; all if that is empty, which is the first of all.
fn behind(keyspace: KeyspaceId, layout: Layout, key: &Bytes) -> Option<KeyRange> {
    let all = keys::keyspace_range(keyspace);
    if key.is_empty() {
        return Some(all);
    }
    // The next one that there can be.
    let mut next = keys::encode(keyspace, layout, key).to_vec();
    next.push(0);
    KeyRange::new(next, all.end().clone())
}

/// A keyspace and where its keys lie.
#[derive(Clone, Debug)]
pub(crate) struct Side {
    pub(crate) keyspace: Keyspace,
    pub(crate) routes: Arc<Routes>,
}

impl Side {
    pub(crate) async fn of(keyspace: &Keyspace) -> Result<Self> {
        let routes = keyspace.routes().await.doing(|| format!("find keyspace {}", keyspace.name()))?;
        Ok(Self { keyspace: keyspace.clone(), routes })
    }

    /// Where a key stands in a scan, the same in both clusters.
    pub(crate) fn place(&self, key: &[u8]) -> Bytes {
        place(self.routes.layout(), key)
    }

    /// The shard of a key, as far as is known.
    pub(crate) fn shard_of(&self, key: &[u8]) -> ShardId {
        self.routes.shard_of(key).map_or(ShardId(0), |route| route.shard())
    }
}

/// Entries in their order, and whether there may be others behind them.
type Page<'p> = (&'p mut Vec<KeyValue>, bool);

/// A keyspace that is read on and on. To begin costs a look at all keys of a shard before that.
#[derive(Debug)]
struct Reader<'a> {
    side: &'a Side,
    at: Option<Timestamp>,
    /// Where it goes on; None at the end.
    rest: Option<(KeyRange, Option<Cursor>)>,
    entries: Vec<KeyValue>,
}

impl<'a> Reader<'a> {
    fn new(side: &'a Side, at: Option<Timestamp>, after: &Bytes) -> Self {
        let range = behind(side.routes.keyspace(), side.routes.layout(), after);
        Self { side, at, rest: range.map(|range| (range, None)), entries: Vec::new() }
    }

    /// Reads until there is an entry, or the end.
    async fn fill(&mut self) -> Result<()> {
        let keyspace = &self.side.keyspace;
        while self.entries.is_empty()
            && let Some((range, cursor)) = self.rest.take()
        {
            let scan = self.at.map_or_else(|| keyspace.scan(), |at| keyspace.as_of(at).scan());
            let page = scan.within(range.clone()).page_size(PAGE).page(cursor).in_full().await;
            let (entries, next) = page.doing(|| format!("read keyspace {}", keyspace.name()))?;
            (self.entries, self.rest) = (entries, next.map(|next| (range, Some(next))));
        }
        Ok(())
    }

    fn page(&mut self) -> Page<'_> {
        (&mut self.entries, self.rest.is_some())
    }
}

/// Compares the keys behind one with those that the source had at a moment.
#[derive(Debug)]
pub(crate) struct Comparison<'a> {
    source: Reader<'a>,
    target: Reader<'a>,
    keeps_others: bool,
}

impl<'a> Comparison<'a> {
    /// `keeps_others`: what only the target has stays.
    pub(crate) fn new(
        (source, at): (&'a Side, Timestamp),
        target: &'a Side,
        after: &Bytes,
        keeps_others: bool,
    ) -> Self {
        let source = Reader::new(source, Some(at), after);
        let target = Reader::new(target, None, after);
        Self { source, target, keeps_others }
    }

    /// The next range.
    pub(crate) async fn next(&mut self) -> Result<Compared> {
        try_join(self.source.fill(), self.target.fill()).await?;
        let layout = self.target.side.routes.layout();
        let mut compared = difference(layout, self.source.page(), self.target.page(), Instant::now());
        if self.keeps_others {
            compared.writes.retain(|write| write.put.is_some());
        }
        Ok(compared)
    }
}

/// What makes the second page the first one, as far as both reach. What is behind that stays in them.
fn difference(layout: Layout, wanted: Page<'_>, there: Page<'_>, now: Instant) -> Compared {
    let end = |(entries, goes_on): &Page<'_>| entries.last().filter(|_| *goes_on).map(|last| last.key.clone());
    let up_to = [end(&wanted), end(&there)].into_iter().flatten().min_by_key(|key| place(layout, key));
    let last = up_to.as_ref().map(|key| place(layout, key));
    let is_in = |entry: &KeyValue| last.as_ref().is_none_or(|last| place(layout, &entry.key) <= *last);
    let taken = |(entries, _): Page<'_>| -> BTreeMap<Bytes, KeyValue> {
        let taken = entries.drain(..entries.partition_point(is_in)).filter(|entry| entry.key != state::KEY);
        taken.map(|entry| (entry.key.clone(), entry)).collect()
    };
    let wanted = taken(wanted);
    let mut there = taken(there);
    let mut writes = Vec::new();
    for (key, entry) in wanted {
        let before = there.remove(&key);
        if is_leased(&entry) {
            // What lives as long as a lease does not come along, and takes the place of what was there.
            writes.extend(before.map(|_| Write { key, put: None }));
        } else if !before.is_some_and(|before| is_same(&before, &entry)) {
            writes.push(Write { key, put: Some(Put::of(entry, now)) });
        }
    }
    writes.extend(there.into_keys().map(|key| Write { key, put: None }));
    Compared { writes, up_to }
}

fn is_same(one: &KeyValue, other: &KeyValue) -> bool {
    let ends_so = match (one.ttl_ms, other.ttl_ms) {
        _ if one.expires_ms != 0 && other.expires_ms != 0 => one.expires_ms == other.expires_ms,
        (Some(one), Some(other)) => one.abs_diff(other) < SAME_MS,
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
    fn compared(wanted: (&str, bool), there: (&str, bool)) -> String {
        let mut one = entries(wanted.0);
        let mut other = entries(there.0);
        let wanted = (&mut one, wanted.1);
        let there = (&mut other, there.1);
        let Compared { writes, up_to } = difference(Layout::Range, wanted, there, Instant::now());
        let sign = |write: &Write| if write.put.is_some() { "+" } else { "-" };
        let mut told: Vec<_> =
            writes.iter().map(|write| format!("{}{}", sign(write), String::from_utf8_lossy(&write.key))).collect();
        told.push(format!("to {:?}, left {} and {}", up_to.unwrap_or_default(), one.len(), other.len()));
        told.join(" ")
    }

    #[test]
    fn only_what_differs_is_written_and_only_as_far_as_both_pages_reach() {
        let wanted = ("a1 b2 d4", false);
        assert_eq!(compared(wanted, ("", false)), "+a +b +d to b\"\", left 0 and 0");
        assert_eq!(compared(wanted, ("a1 bx c3", false)), "+b +d -c to b\"\", left 0 and 0");
        assert_eq!(compared(wanted, ("a0 b2", true)), "+a to b\"b\", left 1 and 0", "d may be there");
        assert_eq!(compared(("a1 b2", true), ("a1 c3 e5", false)), "+b to b\"b\", left 0 and 2");
    }

    #[test]
    fn the_keys_behind_one_begin_with_the_next_that_there_can_be() {
        let range = behind(KeyspaceId(7), Layout::Hash, &"k".into()).unwrap();
        let has = |key: &[u8]| range.contains(&keys::encode(KeyspaceId(7), Layout::Hash, key));
        assert!(!has(b"k") && range.contains(&[&*keys::encode(KeyspaceId(7), Layout::Hash, b"k"), b"\0"].concat()));
        assert_eq!(behind(KeyspaceId(7), Layout::Hash, &Bytes::new()), Some(keys::keyspace_range(KeyspaceId(7))));
    }
}
