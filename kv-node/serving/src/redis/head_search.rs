//! Searches the head rows of this node's replicas for deadlines that its schedules lack: after a restart, a change of
//! leader, a split or a promotion, after writes that were no round of this node, and after a schedule was full.
//!
//! Followers search too, but only for large values that expire. Nothing else would show a new leader that the pages of
//! a value that expired during the election once had a head.
//!
//! Invariants: a search reads only the local replica, so it wakes no shard; it skips large rows and bypasses the block
//! cache; it drains the write buffer only once, at its start; unless a schedule has dropped entries, a shard is not
//! searched again if it has not changed, or if it had no deadlines and has written only plain strings.
//!
//! Not here: the search for pages without a head (`sweep`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_node_state::security::tenants::cipher::TenantCipher;
use kv_proto::ids::{KeyspaceId, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::keys::{self, Layout, SLOT_PREFIX_BYTES};
use kv_proto::redis_rows::HEADS_END;
use kv_proto::slot::Slot;
use kv_proto::timestamp::Timestamp;
use kv_raft::data_engine::{DataError, ReadView, ScanAction, ScanEntry, ScanPage, ScanSpec, ScanWork};
use kv_raft::replica::ReadMode;
use kv_values::deadlines::HeadDeadlines;
use tokio::time::{Instant, sleep, sleep_until};

use super::Redis;
use super::blocking::spawn_blocking;
use super::local_shards::LocalShard;

/// How often the node looks for shards that need a search.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The least time between the searches of a shard that changes.
const SEARCH_INTERVAL: Duration = Duration::from_secs(15);

/// After a search that found no deadlines, the next one waits for this multiple of its duration, up to a maximum.
const EMPTY_SEARCH_PAUSE_FACTOR: u32 = 10;
const EMPTY_SEARCH_PAUSE_MAX: Duration = Duration::from_secs(3600);

/// The pause after a step, as a multiple of its duration, in the first search of a replica or leader and in others.
const FIRST_PAUSE_FACTOR: u32 = 10;
const REPEATED_PAUSE_FACTOR: u32 = 100;

/// A step that took very long has waited for a thread or the disk.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// A step ends after this many rows, including deleted ones, or after rows of this size.
const STEP_ROWS_MAX: usize = 2048;
const STEP_BYTES_MAX: usize = 4 << 20;

/// The head of a hash holds two tree nodes of about 2 KiB at most. Rows from this size on may be in blob files.
const LARGE_ROW_BYTES: usize = 8 << 10;

/// Entries that a schedule has dropped are searched for this long before they are due.
const OVERFLOW_LEAD_MS: u64 = 60_000;

/// A follower leaves an expired value to the leader for this long.
const FOLLOWER_DELAY_MS: u64 = 20_000;

/// The state of a replica that decides whether to search it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ReplicaFacts {
    is_leader: bool,
    last_commit: Timestamp,
    /// Changes with every write of a head that may have deadlines.
    heads_version: u64,
}

/// The current or last search of one replica.
#[derive(Debug)]
struct Search {
    /// The replica at the start of the search.
    facts: ReplicaFacts,
    began: Instant,
    /// The time that its steps and their pauses have taken.
    duration: Duration,
    has_found: bool,
    /// The encoded key at which to continue, or `None` once the search is complete.
    next: Option<Bytes>,
    is_first: bool,
    has_overflowed: bool,
}

impl Search {
    fn new(facts: ReplicaFacts, now: Instant) -> Self {
        Self {
            facts,
            began: now,
            duration: Duration::ZERO,
            has_found: false,
            next: Some(Bytes::new()),
            is_first: true,
            has_overflowed: false,
        }
    }

    /// Returns the least time until the next search. A large shard without deadlines is searched rarely.
    fn interval(&self) -> Duration {
        let factor = if self.has_found || self.has_overflowed { 0 } else { EMPTY_SEARCH_PAUSE_FACTOR };
        SEARCH_INTERVAL.max(self.duration + (self.duration * factor).min(EMPTY_SEARCH_PAUSE_MAX))
    }

    /// Starts another search if the schedules may lack deadlines of the replica.
    fn restart_if_outdated(&mut self, facts: ReplicaFacts, now: Instant) {
        let may_lack_deadlines = self.has_overflowed
            || facts.heads_version != self.facts.heads_version
            || (self.has_found && facts.last_commit != self.facts.last_commit);
        if facts.is_leader && !self.facts.is_leader {
            *self = Self::new(facts, now);
        } else if may_lack_deadlines && self.next.is_none() && now >= self.began + self.interval() {
            *self = Self { is_first: self.has_overflowed && facts.is_leader, ..Self::new(facts, now) };
        }
        self.facts.is_leader = facts.is_leader;
    }
}

impl Redis {
    pub(super) async fn search_heads(self: Arc<Self>) {
        let mut searches = BTreeMap::<ShardId, Search>::new();
        loop {
            let began = Instant::now();
            let shards = self.local_shards();
            searches.retain(|id, _| shards.contains_key(id));
            let until = self.shared().clock.millis_or_wall() + OVERFLOW_LEAD_MS;
            let has_overflowed = self.server.redis_deadlines().take_overflow(until);
            for (id, shard) in &shards {
                let facts = self.replica_facts(shard);
                let search = searches.entry(*id).or_insert_with(|| Search::new(facts, began));
                search.has_overflowed |= has_overflowed;
                search.restart_if_outdated(facts, began);
            }
            let mut open: Vec<_> = shards.values().zip(searches.values_mut()).collect();
            open.sort_by_key(|(_, search)| (!search.is_first, !search.facts.is_leader, search.began));
            for (shard, search) in open {
                while Instant::now() < began + POLL_INTERVAL
                    && let Some(from) = search.next.clone()
                {
                    let step_began = Instant::now();
                    let Some(Step { heads, next }) = self.search_step(shard, from).await else { break };
                    search.next = next;
                    search.has_found |= !heads.is_empty();
                    self.schedule_heads(shard.database, heads, search.facts.is_leader);
                    let factor = if search.is_first { FIRST_PAUSE_FACTOR } else { REPEATED_PAUSE_FACTOR };
                    sleep((step_began.elapsed() * factor).min(PAUSE_MAX)).await;
                    search.duration += step_began.elapsed();
                }
            }
            sleep_until(began + POLL_INTERVAL).await;
        }
    }

    fn replica_facts(&self, LocalShard { space, replica, .. }: &LocalShard) -> ReplicaFacts {
        // A replica cannot tell the type of an encrypted head.
        let is_plain = matches!(self.shared().cipher_for(space), Ok(None));
        let last_commit = replica.last_commit();
        let heads_version = if is_plain { replica.searched_row_versions().typed_heads } else { last_commit.0 };
        ReplicaFacts { is_leader: replica.is_leader(), last_commit, heads_version }
    }

    /// Reads some heads. Returns `None` if the replica cannot be read now.
    async fn search_step(&self, shard: &LocalShard, from: Bytes) -> Option<Step> {
        let keyspace = shard.space.id;
        let cipher = self.shared().cipher_for(&shard.space).ok()?;
        let view = shard.replica.read(ReadMode::Stale { max_staleness: None }).await.ok()?.without_caching();
        let view = if from.is_empty() { view } else { view.without_recent_writes() };
        spawn_blocking(move || read_heads(view, keyspace, cipher.as_deref(), from)).await.ok()?.ok()
    }

    fn schedule_heads(&self, database: u32, heads: Vec<(HeadDeadlines, u64)>, is_leader: bool) {
        for (mut head, version) in heads {
            if !is_leader {
                let pages = head.pages.map(|(id, at)| (id, at.saturating_add(FOLLOWER_DELAY_MS)));
                head = HeadDeadlines { fields: None, pages };
            }
            self.server.redis_deadlines().add(database, head, version);
        }
    }
}

/// The result of one step of a search.
struct Step {
    /// The heads that have deadlines, each with its version.
    heads: Vec<(HeadDeadlines, u64)>,
    next: Option<Bytes>,
}

fn scan_spec(range: KeyRange, keys_only: bool) -> ScanSpec {
    // Rows may be added between the two scans of a step. If that cuts a run short, the next step continues there.
    ScanSpec {
        range,
        limit_entries: 2 * STEP_ROWS_MAX,
        limit_bytes: 2 * STEP_BYTES_MAX,
        keys_only,
        at: None,
        reverse: false,
    }
}

/// Reads the small heads among the next rows. A scan of values cannot skip single values, so a scan of keys first finds
/// the runs of small heads, unless all rows are small.
fn read_heads(
    view: ReadView,
    keyspace: KeyspaceId,
    cipher: Option<&TenantCipher>,
    from: Bytes,
) -> Result<Step, DataError> {
    let Some(rest) = KeyRange::new(from, Bytes::new()) else { return Ok(Step { heads: Vec::new(), next: None }) };
    let needs_runs = view.may_have_large_rows();
    let mut runs = Runs { takes_heads: !needs_runs, ..Runs::new(keyspace) };
    let mut visit = |key: &Bytes, work| runs.visit(key, work);
    let ScanPage { entries, next, .. } = view.scan_some(&scan_spec(rest, needs_runs), &mut visit)?;
    runs.close(next.clone().unwrap_or_default());
    let view = view.without_recent_writes();
    let deadlines = |ScanEntry { key, versioned }| {
        let key = keys::decode(Layout::Hash, &key)?;
        let expires = versioned.ends.at().map(|at| at.millis());
        let value = match cipher {
            Some(cipher) => cipher.decrypt(&key, &versioned.value)?,
            None => versioned.value,
        };
        Some((HeadDeadlines::of(&key, &value, expires)?, versioned.commit.0))
    };
    if !needs_runs {
        return Ok(Step { heads: entries.into_iter().filter_map(deadlines).collect(), next });
    }
    let mut heads = Vec::new();
    for range in runs.ranges {
        let page = view.scan(&scan_spec(range, false))?;
        heads.extend(page.entries.into_iter().filter_map(deadlines));
        if page.next.is_some() {
            return Ok(Step { heads, next: page.next });
        }
    }
    Ok(Step { heads, next })
}

/// Collects the ranges of consecutive small heads in one step.
struct Runs {
    keyspace: KeyspaceId,
    /// All rows are small, so the scan takes the heads at once, and no ranges are collected.
    takes_heads: bool,
    ranges: Vec<KeyRange>,
    /// The first key of the current run.
    start: Option<Bytes>,
    visited: usize,
    /// The size of the rows up to the previous key.
    bytes: usize,
}

impl Runs {
    fn new(keyspace: KeyspaceId) -> Self {
        Self { keyspace, takes_heads: false, ranges: Vec::new(), start: None, visited: 0, bytes: 0 }
    }

    fn visit(&mut self, encoded: &Bytes, work: ScanWork) -> ScanAction {
        if self.visited > 0 && (self.visited + work.skipped >= STEP_ROWS_MAX || self.bytes >= STEP_BYTES_MAX) {
            return ScanAction::Pause(encoded.clone());
        }
        self.visited += 1;
        let row_bytes = work.bytes.saturating_sub(std::mem::replace(&mut self.bytes, work.bytes));
        let is_head = encoded.get(SLOT_PREFIX_BYTES..).is_some_and(|key| key < HEADS_END);
        if is_head && self.takes_heads {
            return ScanAction::Take;
        }
        if is_head && row_bytes < LARGE_ROW_BYTES {
            self.start.get_or_insert_with(|| encoded.clone());
            return ScanAction::Leave;
        }
        self.close(encoded.clone());
        if is_head {
            return ScanAction::Leave;
        }
        let next_slot = keys::slot_of(encoded).and_then(|slot| Slot::new(slot.get() + 1));
        next_slot.map_or(ScanAction::End, |slot| ScanAction::Skip(keys::encode_at(self.keyspace, Some(slot), b"")))
    }

    /// Ends the current run before this key. An empty key is the end of the replica.
    fn close(&mut self, end: Bytes) {
        self.ranges.extend(self.start.take().and_then(|start| KeyRange::new(start, end)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(is_leader: bool, commit: u64) -> ReplicaFacts {
        ReplicaFacts { is_leader, last_commit: Timestamp(commit), heads_version: commit }
    }

    #[test]
    fn writes_of_plain_strings_repeat_only_a_search_that_found_deadlines() {
        let began = Instant::now();
        for has_found in [false, true] {
            let mut search = Search { next: None, has_found, ..Search::new(facts(true, 1), began) };
            search.restart_if_outdated(ReplicaFacts { heads_version: 1, ..facts(true, 2) }, began + SEARCH_INTERVAL);
            assert_eq!(search.next.is_some(), has_found);
        }
    }

    #[test]
    fn a_replica_is_searched_again_only_after_a_change_an_election_or_an_overflow() {
        let began = Instant::now();
        let later = began + SEARCH_INTERVAL;
        for (current, now, has_overflowed, restarts) in [
            (facts(false, 1), later, false, false),
            (facts(false, 2), began, false, false),
            (facts(false, 2), later, false, true),
            (facts(false, 1), later, true, true),
            (facts(true, 1), began, false, true),
        ] {
            let mut search = Search { next: None, has_overflowed, ..Search::new(facts(false, 1), began) };
            search.restart_if_outdated(current, now);
            assert_eq!(search.next.is_some(), restarts, "{current:?}, {has_overflowed}");
        }
    }

    #[test]
    fn a_long_search_that_finds_nothing_is_repeated_rarely() {
        let interval = |seconds, has_found| {
            let duration = Duration::from_secs(seconds);
            Search { duration, has_found, ..Search::new(facts(true, 1), Instant::now()) }.interval().as_secs()
        };
        assert_eq!([interval(1, false), interval(60, false), interval(1000, false)], [15, 660, 4600]);
        assert_eq!(interval(60, true), 60);
    }

    #[test]
    fn a_scan_that_takes_the_heads_collects_no_runs() {
        let keyspace = KeyspaceId(7);
        let key = |slot, key: &[u8]| keys::encode_at(keyspace, Slot::new(slot), key);
        let mut runs = Runs { takes_heads: true, ..Runs::new(keyspace) };
        assert_eq!(runs.visit(&key(1, b"a"), ScanWork::default()), ScanAction::Take);
        assert_eq!(runs.visit(&key(1, b"\xffp"), ScanWork::default()), ScanAction::Skip(key(2, b"")));
        assert!(runs.ranges.is_empty());
    }

    #[test]
    fn runs_leave_out_large_values_and_pages() {
        let keyspace = KeyspaceId(7);
        let key = |slot, key: &[u8]| keys::encode_at(keyspace, Slot::new(slot), key);
        let mut runs = Runs::new(keyspace);
        let mut work = ScanWork::default();
        let mut visit = |name: &[u8], bytes| {
            work.bytes += bytes;
            runs.visit(&key(1, name), work)
        };
        for (name, bytes) in [(b"a", 9), (b"b", 9), (b"c", LARGE_ROW_BYTES), (b"d", 9)] {
            assert_eq!(visit(name, bytes), ScanAction::Leave);
        }
        assert_eq!(visit(b"\xffp", STEP_BYTES_MAX), ScanAction::Skip(key(2, b"")));
        assert_eq!(visit(b"\xffq", 9), ScanAction::Pause(key(1, b"\xffq")));
        let range = |start: &[u8], end: &[u8]| KeyRange::new(key(1, start), key(1, end)).unwrap();
        assert_eq!(runs.ranges, [range(b"a", b"c"), range(b"d", b"\xffp")]);
    }
}
