//! Query statistics: the totals of the costliest groups of requests (heavy hitters) in each tick of the last ten
//! minutes.
//!
//! Invariants:
//! - groups compete only within their kind and tick, and by cost, so no rate of cheap requests evicts a costly one;
//! - memory is bounded, and no request buffer is retained.
//!
//! Not here: forming groups (`observation`); hiding keys (`services::query_stats`); judging them (kv-view, `advise`).

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use kv_proto::ids::KeyspaceId;
use kv_proto::pb::admin::v1::{QueryGroup, QueryKind};
use kv_raft::timeline::keep;

use super::observation::Observation;
use super::series::{HEAT_ONE_IN, TICK_MS};

/// The length of a tick.
pub const TICK_SECONDS: u32 = (TICK_MS / 1000) as u32;
/// How long statistics are kept.
pub const WINDOW_SECONDS_MAX: u32 = 600;
/// The groups of each kind in the current tick. A full table drops its cheaper half.
const OPEN_GROUPS_MAX: usize = 128;
/// The groups of each kind in a past tick.
const CLOSED_GROUPS_MAX: usize = 16;
/// The groups of each kind in a response.
const LISTED_GROUPS_MAX: usize = 64;
/// The stored length of a key or pattern.
const KEY_BYTES_MAX: usize = 128;
const CLIENTS_MAX: usize = 3;

/// Groups by keyspace and fingerprint. They are boxed, because most are inserted only to be dropped again.
type Groups = BTreeMap<(KeyspaceId, u64), Box<QueryGroup>>;

#[derive(Default)]
struct Tick {
    groups: BTreeMap<QueryKind, Groups>,
    requests: BTreeMap<KeyspaceId, u64>,
}

/// A node's query statistics.
#[derive(Default)]
pub struct QueryLog {
    current: Tick,
    past: VecDeque<Tick>,
}

impl QueryLog {
    /// Adds a sampled request to the traffic of its keyspace.
    pub fn count_sample(&mut self, keyspace: KeyspaceId) {
        *self.current.requests.entry(keyspace).or_default() += u64::from(HEAT_ONE_IN);
    }

    /// Adds an observation to its group. `client` describes the sender, and is called only if that is stored.
    pub fn record(&mut self, keyspace: KeyspaceId, seen: &Observation<'_>, client: &dyn Fn() -> String) {
        let groups = self.current.groups.entry(seen.kind).or_default();
        if groups.len() >= OPEN_GROUPS_MAX {
            keep_costliest(groups, OPEN_GROUPS_MAX / 2);
        }
        let id = seen.fingerprint();
        let empty = || QueryGroup { kind: seen.kind.into(), id, active_seconds: TICK_SECONDS, ..Default::default() };
        let group = groups.entry((keyspace, id)).or_insert_with(|| Box::new(empty()));
        let is_new = group.requests == 0;
        if is_new || seen.cost > group.cost_max {
            group.key = excerpt(seen.key);
            group.pattern = excerpt(seen.pattern);
            group.cost_max = seen.cost;
        }
        // Most keys are sampled only once, and are not worth describing a client.
        let is_first_sample = is_new && seen.kind == QueryKind::Key;
        if !is_first_sample && group.clients.len() < CLIENTS_MAX {
            add_client(group, client());
        }
        group.requests += seen.requests;
        group.writes += seen.writes;
        group.cost += seen.cost;
        group.returned += seen.returned;
    }

    /// Ends the current tick, and forgets the oldest.
    pub(super) fn close_tick(&mut self) {
        let mut tick = std::mem::take(&mut self.current);
        tick.groups.values_mut().for_each(|groups| keep_costliest(groups, CLOSED_GROUPS_MAX));
        keep(&mut self.past, tick, (WINDOW_SECONDS_MAX / TICK_SECONDS) as usize);
    }

    /// Iterates over the current tick and those of the window before it, newest first.
    fn ticks(&self, window_seconds: u32) -> impl Iterator<Item = &Tick> {
        std::iter::once(&self.current).chain(self.past.iter().rev().take((window_seconds / TICK_SECONDS) as usize))
    }

    /// Returns the groups of each tick in the window, for [`merge`].
    #[must_use]
    pub fn groups(&self, window_seconds: u32) -> Vec<(KeyspaceId, QueryGroup)> {
        let mut found = Vec::new();
        for (age, tick) in (0_u32..).zip(self.ticks(window_seconds)) {
            let idle_seconds = age.saturating_sub(1) * TICK_SECONDS;
            for ((keyspace, _), group) in tick.groups.values().flatten() {
                found.push((*keyspace, QueryGroup { idle_seconds, ..QueryGroup::clone(group) }));
            }
        }
        found
    }

    /// Returns the estimated number of requests of each keyspace in the window.
    #[must_use]
    pub fn requests(&self, window_seconds: u32) -> BTreeMap<KeyspaceId, u64> {
        let mut totals = BTreeMap::<KeyspaceId, u64>::new();
        for (keyspace, requests) in self.ticks(window_seconds).flat_map(|tick| &tick.requests) {
            *totals.entry(*keyspace).or_default() += *requests;
        }
        totals
    }
}

/// Sums the parts of each group, and returns the costliest groups of each kind. `join_seconds` combines active times:
/// those of ticks add up, and those of nodes overlap.
pub fn merge(parts: impl Iterator<Item = QueryGroup>, join_seconds: fn(u32, u32) -> u32) -> Vec<QueryGroup> {
    let mut totals = BTreeMap::<_, QueryGroup>::new();
    for part in parts {
        let identity = (part.kind, part.keyspace.clone(), part.id);
        let Some(total) = totals.get_mut(&identity) else {
            totals.insert(identity, part);
            continue;
        };
        if part.cost_max > total.cost_max {
            total.key = part.key;
            total.pattern = part.pattern;
            total.cost_max = part.cost_max;
        }
        total.requests = total.requests.saturating_add(part.requests);
        total.writes = total.writes.saturating_add(part.writes);
        total.cost = total.cost.saturating_add(part.cost);
        total.returned = total.returned.saturating_add(part.returned);
        total.active_seconds = join_seconds(total.active_seconds, part.active_seconds);
        total.idle_seconds = total.idle_seconds.min(part.idle_seconds);
        part.clients.into_iter().for_each(|client| add_client(total, client));
    }
    let mut groups: Vec<_> = totals.into_values().collect();
    groups.sort_by_key(|group| (group.kind, Reverse(rank(group))));
    let kinds = groups.chunk_by(|left, right| left.kind == right.kind);
    kinds.flat_map(|groups| groups.iter().take(LISTED_GROUPS_MAX)).cloned().collect()
}

/// Orders the groups of one kind. The keys that a scan returns are useful work, and do not count.
fn rank(group: &QueryGroup) -> (u64, u64) {
    (group.cost.saturating_sub(group.returned), group.requests)
}

fn keep_costliest(groups: &mut Groups, count: usize) {
    let mut all = Vec::from_iter(std::mem::take(groups));
    all.sort_by_key(|(_, group)| Reverse(rank(group)));
    *groups = all.into_iter().take(count).collect();
}

fn add_client(group: &mut QueryGroup, client: String) {
    if group.clients.len() < CLIENTS_MAX && !group.clients.contains(&client) {
        group.clients.push(client);
    }
}

/// Copies the start of a key. Text is truncated between two characters, so that it remains text.
fn excerpt(key: &[u8]) -> Bytes {
    let Some(start) = key.get(..KEY_BYTES_MAX) else { return Bytes::copy_from_slice(key) };
    let partial_character = std::str::from_utf8(start).err().filter(|error| error.error_len().is_none());
    Bytes::copy_from_slice(partial_character.and_then(|error| start.get(..error.valid_up_to())).unwrap_or(start))
}

/// Describes a client by its user, if it has one, and by its address or connection.
#[must_use]
pub fn describe_client(user: Option<&str>, origin: Option<impl ToString>) -> String {
    let origin = origin.map_or_else(|| "an unknown address".to_owned(), |origin| origin.to_string());
    match user {
        Some(user) => format!("user {user} at {origin}"),
        None => origin,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(log: &mut QueryLog, seen: Observation<'_>) {
        log.record(KeyspaceId(2), &seen, &|| "client".to_owned());
    }

    fn costliest(log: &QueryLog, kind: QueryKind, window_seconds: u32) -> Option<QueryGroup> {
        let parts = log.groups(window_seconds).into_iter().map(|(_, group)| group);
        merge(parts, u32::saturating_add).into_iter().find(|group| group.kind() == kind)
    }

    #[test]
    fn one_bad_scan_and_a_hot_key_outlast_a_flood_in_bounded_memory() {
        let mut log = QueryLog::default();
        record(&mut log, Observation::scan(b"", b"*rare", 50_000, 1));
        for _ in 0..3 {
            for number in 0..20_000 {
                let name: Vec<u8> = number.to_string().bytes().map(|digit| digit - b'0' + b'a').collect();
                record(&mut log, Observation::scan(&name, b"", 100_001, 100_000));
                record(&mut log, Observation::sample(if number % 5 == 0 { &b"hot"[..] } else { &name[..] }, false));
            }
            assert!(log.groups(0).len() <= 2 * OPEN_GROUPS_MAX);
            log.close_tick();
        }
        assert_eq!(log.groups(WINDOW_SECONDS_MAX).len(), 3 * 2 * CLOSED_GROUPS_MAX);
        let scan = costliest(&log, QueryKind::Scan, WINDOW_SECONDS_MAX).unwrap();
        assert_eq!((&scan.pattern[..], scan.cost, scan.idle_seconds), (&b"*rare"[..], 50_000, 20));
        let hot = costliest(&log, QueryKind::Key, WINDOW_SECONDS_MAX).unwrap();
        assert_eq!((&hot.key[..], hot.requests, hot.active_seconds), (&b"hot"[..], 12_000 * 64, 30));
        assert_eq!(hot.clients, ["client"]);
    }

    #[test]
    fn a_group_leaves_the_window_and_then_the_memory() {
        let mut log = QueryLog::default();
        record(&mut log, Observation::conflict(b"key"));
        (0..2).for_each(|_| log.close_tick());
        assert_eq!([10, 20].map(|window| log.groups(window).len()), [0, 1]);
        (1..WINDOW_SECONDS_MAX / TICK_SECONDS).for_each(|_| log.close_tick());
        assert!(log.groups(u32::MAX).is_empty());
    }

    #[test]
    fn a_long_key_is_truncated_between_characters() {
        assert_eq!(excerpt("€".repeat(100).as_bytes()), "€".repeat(42));
        assert_eq!(excerpt(&[0xff; 4096]).len(), KEY_BYTES_MAX);
    }
}
