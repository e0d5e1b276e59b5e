//! Raft log compaction: decides how far each replica's log is purged.
//!
//! A log always keeps its most recent entries, so that a briefly absent follower can catch up from them. It retains
//! more for lagging followers, and for receivers of a snapshot, which would otherwise need another one immediately.
//! This extra retention has a node-wide budget. Above it, the follower that needs the most gets a snapshot, repeatedly
//! if necessary. For a log in memory, its memory budget limits each of the two kinds of retention.
//!
//! Invariants: a log is purged only up to the durably applied index, because only a flush reports that to openraft;
//! nothing extra is retained for a stalled follower. On a nearly full disk, a log keeps little beyond what its followers
//! need, and they get only the normal retention of one shard together.
//!
//! Not here: deleting entries (`log_store`); detecting that a follower needs a snapshot (openraft).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_proto::ids::ShardId;
use openraft::async_runtime::WatchReceiver as _;
use openraft::metrics::RaftMetrics;
use parking_lot::Mutex;

use super::Replica;
use super::context::Shared;
use crate::timing::Timing;
use crate::types::{LogId, ShardRaft};
use crate::{disk_space, ticks};

/// How often to examine the logs that exceed their normal size.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A purge must free this many entries, or [`PURGE_BYTES_MIN`], to be worth its cost.
const PURGE_ENTRIES_MIN: u64 = 256;
const PURGE_BYTES_MIN: u64 = 256 << 10;

/// A follower without progress for this long is stalled. Its disk may be full, or its replica stopped.
pub(super) const STUCK_AFTER: Duration = Duration::from_secs(10);

/// Extra retention is limited to 1/N of the disk. Small writes can occupy four times that, because records are padded.
const DISK_SHARE: u64 = 8;

/// Logs in memory normally retain 1/N of their budget. Unflushed entries and dead space in the segments need the rest.
const MEMORY_SHARE: u64 = 8;

/// The normal retention of a shard on a nearly full disk.
const LOW_DISK_BYTES_KEPT: u64 = 1 << 20;

/// The shards whose logs may exceed their normal size.
#[derive(Debug, Default)]
pub(super) struct PurgeCandidates(Mutex<BTreeMap<ShardId, FollowerProgress>>);

/// A shard's replication progress at the last poll.
#[derive(Debug, Default)]
struct FollowerProgress {
    /// The first index that each snapshot receiver needs. It counts for one more poll, until openraft learns that the
    /// snapshot arrived.
    sent: Vec<u64>,
    /// Each follower's next index, and when it last changed.
    followers: BTreeMap<u64, (u64, Instant)>,
}

/// A log that exceeds its normal size.
struct Log {
    replica: Arc<Replica>,
    first: u64,
    /// The first index within the normal retention.
    kept: u64,
}

/// A follower's need for a log from an index on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RetentionNeed {
    shard: ShardId,
    from: u64,
    /// The bytes beyond the normal retention.
    bytes: u64,
}

impl PurgeCandidates {
    /// Marks a shard for examination, as after its durable index has advanced.
    pub(super) fn add(&self, shard: ShardId) {
        self.0.lock().entry(shard).or_default();
    }
}

/// Purges logs periodically until shutdown.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut ticks = ticks::interval(POLL_INTERVAL.min(shared.timing.flush_interval));
    let disk_bytes = || disk_space::space(shared.log.dir()).map_or(u64::MAX, |space| space.total);
    let room = shared.log.memory_budget().unwrap_or_else(|| disk_bytes() / DISK_SHARE);
    let mut had_room = true;
    while shared.cancel.run_until_cancelled(ticks.tick()).await.is_some() {
        let has_room = shared.transport.has_room(shared.transport.node());
        if std::mem::replace(&mut had_room, has_room) && !has_room {
            // The normal size has just shrunk.
            shared.replicas().iter().for_each(|replica| shared.surplus.add(replica.shard));
        }
        let kept = shared.timing.log_bytes_kept;
        let (kept, room) = if has_room { (kept, room) } else { (kept.min(LOW_DISK_BYTES_KEPT), kept.min(room)) };
        poll(&shared, kept, room).await;
    }
}

/// Purges the logs down to `kept` bytes, except for needed entries that fit in the budget and in `room` bytes of storage.
async fn poll(shared: &Shared, kept: u64, room: u64) {
    let bytes_kept = bytes_kept(kept, shared.log.memory_budget(), shared.log.shard_count());
    let mut logs = Vec::new();
    let mut needs = Vec::new();
    shared.surplus.0.lock().retain(|shard, remembered| {
        let Some(replica) = shared.replica(*shard) else { return false };
        let metrics = replica.raft.metrics();
        let metrics = metrics.borrow_watched();
        let Some(log) = replica.surplus(metrics.snapshot, bytes_kept) else {
            // openraft may not know of the last flush yet.
            return !replica.raft_knows_flush(metrics.snapshot);
        };
        let needed = remembered.needed(&log, &metrics);
        needs.extend(needed.into_iter().filter(|from| (log.first..log.kept).contains(from)).map(|from| {
            RetentionNeed {
                shard: *shard,
                from,
                bytes: shared.log.bytes_after(*shard, from).saturating_sub(bytes_kept),
            }
        }));
        logs.push(log);
        true
    });
    let largest_shard = needs.iter().map(|need| shared.data.estimated_bytes(need.shard)).max().unwrap_or(0);
    let held = fitting(needs, room.min(budget(&shared.timing, largest_shard)));
    shared.metrics.log_bytes_held.set(held.values().map(|need| need.bytes).sum::<u64>().try_into().unwrap_or(i64::MAX));
    for Log { replica, first, kept } in logs {
        let end = held.get(&replica.shard).map_or(kept, |need| need.from);
        if replica.is_worth_purging(first, end) {
            replica.purge_below(end).await;
        }
    }
}

/// Returns the normal retention of each shard. Logs in memory get equal parts.
fn bytes_kept(configured: u64, memory_budget: Option<u64>, shards: usize) -> u64 {
    memory_budget.map_or(configured, |budget| configured.min(budget / MEMORY_SHARE / shards.max(1) as u64))
}

/// Returns the budget for extra retention. It may grow to the size of the largest shard that is catching up, because
/// the log must cover the writes during that shard's snapshot.
fn budget(timing: &Timing, largest_shard: u64) -> u64 {
    if timing.log_bytes_held_grows { timing.log_bytes_held.max(largest_shard) } else { timing.log_bytes_held }
}

/// Returns each shard's largest need that fits the budget, which also covers its smaller needs. The cheapest come
/// first, to serve the most followers.
fn fitting(mut needs: Vec<RetentionNeed>, mut room: u64) -> BTreeMap<ShardId, RetentionNeed> {
    let mut held = BTreeMap::<ShardId, RetentionNeed>::new();
    needs.sort_by_key(|need| (need.bytes, std::cmp::Reverse(need.from)));
    for need in needs {
        let more = need.bytes - held.get(&need.shard).map_or(0, |met| met.bytes);
        if more <= room {
            room -= more;
            held.insert(need.shard, need);
        } else {
            let mebibytes = need.bytes >> 20;
            tracing::info!(shard = %need.shard, from = need.from, mebibytes, "no longer retaining the log for a lagging follower");
        }
    }
    held
}

impl FollowerProgress {
    /// Returns the first index that each follower and snapshot receiver needs.
    fn needed(&mut self, log: &Log, metrics: &RaftMetrics<ShardRaft>) -> Vec<u64> {
        let replica = &log.replica;
        let now = Instant::now();
        let mut needed: Vec<u64> = replica.needed.keys().into_iter().map(|last| last + 1).collect();
        needed.extend(std::mem::replace(&mut self.sent, needed.clone()));
        for (follower, matched) in metrics.replication.iter().flatten() {
            needed.extend(self.needed_by(*follower, end(*matched), now));
        }
        needed
    }

    /// Records a follower's next index, and returns it unless the follower has stalled there.
    fn needed_by(&mut self, follower: u64, next: u64, now: Instant) -> Option<u64> {
        let reached = self.followers.entry(follower).or_insert((next, now));
        if reached.0 != next {
            *reached = (next, now);
        }
        (now.saturating_duration_since(reached.1) < STUCK_AFTER).then_some(next)
    }
}

/// The index after an entry; 0 without one.
fn end(last: Option<LogId>) -> u64 {
    last.map_or(0, |last| last.index + 1)
}

impl Replica {
    /// Returns the purgeable part of the log, or `None` if it is too small. `durable` is the durable log id that
    /// openraft knows.
    fn surplus(&self, durable: Option<LogId>, bytes_kept: u64) -> Option<Log> {
        let timing = &self.context.timing;
        let first = end(self.log.bounds().last_purged_log_id);
        let by_entries = end(durable).saturating_sub(timing.log_entries_kept);
        let by_bytes = self.context.log.excess(self.shard, bytes_kept).map_or(0, |last| last + 1);
        let kept = by_entries.max(by_bytes.min(end(durable)));
        let replica = self.arc().filter(|_| self.is_worth_purging(first, kept))?;
        Some(Log { replica, first, kept })
    }

    fn is_worth_purging(&self, first: u64, end: u64) -> bool {
        let bytes = || self.log_bytes_between(first.saturating_sub(1), end.saturating_sub(1));
        #[cfg(feature = "sim")]
        if crate::simulated::purges_eagerly() {
            return end > first;
        }
        end > first && (end - first >= PURGE_ENTRIES_MIN || bytes() >= PURGE_BYTES_MIN)
    }

    fn raft_knows_flush(&self, durable: Option<LogId>) -> bool {
        end(durable) > self.durable.load(std::sync::atomic::Ordering::Acquire)
    }

    async fn purge_below(&self, end: u64) {
        // Fails only if the replica is stopping.
        let _ = self.raft.trigger().purge_log(end - 1).await;
        // openraft postpones the purge while it sends older entries to a follower, so interrupt those streams.
        self.outbound.purge_below(end);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_is_retained_for_a_follower_until_it_stalls() {
        let (mut progress, start) = (FollowerProgress::default(), Instant::now());
        let mut needed =
            |follower, next, halves: u32| progress.needed_by(follower, next, start + STUCK_AFTER / 2 * halves);
        assert_eq!([needed(2, 5, 0), needed(3, 5, 0)], [Some(5), Some(5)]);
        assert_eq!([needed(2, 5, 1), needed(3, 6, 1)], [Some(5), Some(6)]);
        assert_eq!([needed(2, 5, 2), needed(3, 6, 2)], [None, Some(6)]);
        assert_eq!([needed(2, 6, 3), needed(3, 6, 3)], [Some(6), None]);
    }

    #[test]
    fn logs_in_memory_together_keep_a_share_of_their_budget() {
        assert_eq!(bytes_kept(64 << 20, None, 16), 64 << 20);
        assert_eq!(bytes_kept(64 << 20, Some(32 << 20), 16), 256 << 10);
        assert_eq!(bytes_kept(1 << 20, Some(32 << 20), 0), 1 << 20);
    }

    #[test]
    fn the_budget_grows_with_a_large_shard_unless_it_was_changed() {
        let strict = Timing { log_bytes_held: 8 << 30, log_bytes_held_grows: false, ..Timing::default() };
        assert_eq!(budget(&strict, 100 << 30), 8 << 30);
        let growing = Timing { log_bytes_held_grows: true, ..strict };
        assert_eq!(budget(&growing, 2 << 30), 8 << 30);
        assert_eq!(budget(&growing, 100 << 30), 100 << 30);
    }

    #[test]
    fn retained_entries_fit_the_budget_and_the_smallest_need_is_served_first() {
        let need = |shard, from, bytes| RetentionNeed { shard: ShardId(shard), from, bytes };
        let needs = [need(1, 10, 600), need(1, 50, 100), need(2, 20, 300), need(3, 30, 400)];
        let held = |room| fitting(needs.to_vec(), room).into_values().map(|need| need.from).collect::<Vec<_>>();
        assert!(held(0).is_empty());
        assert_eq!(held(400), [50, 20]);
        assert_eq!(held(1299), [50, 20, 30]);
        assert_eq!(held(1300), [10, 20, 30], "what is held for one counts for the other");
    }
}
