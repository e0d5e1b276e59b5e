//! Which replicas to compact, and when, so that tenants get the space of deleted keys back. Pure.
//!
//! A tenant's usage is the size of its rows on disk, which falls only when RocksDB compacts them. A replica of a tenant
//! with a space quota is due once keys were deleted from it. While the tenant is at its quota, any commit makes the
//! replica due, because overwrites and the end of a retention period leave garbage too.
//!
//! Invariants: an unchanged replica is not compacted twice; the pause after a pass grows with the duration of the pass,
//! so these compactions take a bounded share of one thread. A read-only node may postpone a bounded amount of these
//! pauses to free deleted data and old versions.
//!
//! Not here: running the compactions (node, reclaim).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_proto::ids::ShardId;
use kv_raft::data_engine::Churn;
use tokio::time::Instant;

/// For tenants at their quota: a fifth of the time at most.
const URGENT: Pace = Pace { pause_factor: 4, pause_min: Duration::from_secs(3) };

/// For tenants that can still write: a hundredth of the time at most.
const ROUTINE: Pace = Pace { pause_factor: 99, pause_min: Duration::from_secs(30) };

/// An aborted compaction of an unchanged replica is repeated after this time, in case other space was freed. Each
/// attempt nearly fills the disk.
const ABORT_BACKOFF: Duration = Duration::from_secs(60);

/// The pauses that a read-only node may postpone, which pay for a minute of compactions. It compacts all replicas when it
/// becomes read-only, and the deletions that make it writable again would otherwise wait four times as long as that took.
const POSTPONED_PAUSE_MAX: Duration = Duration::from_secs(240);

/// How long to pause after a pass.
struct Pace {
    /// A multiple of the duration of the pass.
    pause_factor: u32,
    pause_min: Duration,
}

/// A replica on this node whose tenant has a space quota, or any replica of a memory node or a read-only node.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    /// Its shard.
    pub shard: ShardId,
    /// Its current counters.
    pub churn: Churn,
    /// Whether its tenant has used up the quota, or its node is read-only.
    pub is_full: bool,
}

/// The compactions that this node has run since it started.
#[derive(Debug, Default)]
pub struct Schedule {
    compacted: BTreeMap<ShardId, (Churn, Instant)>,
    /// The replicas whose last compaction ran out of disk space, and when.
    aborted: BTreeMap<ShardId, (Churn, Instant)>,
    /// The start and the end of the last pass.
    last_pass: Option<(Instant, Instant)>,
    /// When the last pause would end if none had been postponed.
    rested_at: Option<Instant>,
    is_read_only: bool,
}

impl Schedule {
    /// Records whether the node refuses writes for lack of space.
    pub fn set_read_only(&mut self, is_read_only: bool) {
        self.is_read_only = is_read_only;
    }

    /// The shards to compact now, in order: those of full tenants first, then those with deletions, then by longest
    /// wait. Replicas whose compaction was aborted come last, because the others may free the space for them.
    pub fn due(&mut self, candidates: &[Candidate], now: Instant) -> Vec<ShardId> {
        let present: BTreeSet<ShardId> = candidates.iter().map(|candidate| candidate.shard).collect();
        self.compacted.retain(|shard, _| present.contains(shard));
        self.aborted.retain(|shard, _| present.contains(shard));
        let mut due = Vec::new();
        for &Candidate { shard, churn, is_full } in candidates {
            let last = self.compacted.get(&shard);
            let before = last.map(|(before, _)| *before).unwrap_or_default();
            let has_deletions = churn.deletions != before.deletions;
            let (has_changed, pace) = if is_full { (churn != before, URGENT) } else { (has_deletions, ROUTINE) };
            let aborted = self.aborted.get(&shard);
            let backs_off = aborted.is_some_and(|(tried, at)| *tried == churn && now < *at + ABORT_BACKOFF);
            let has_released = aborted.or(last).is_some_and(|(tried, _)| churn.releases_versions_of(tried));
            let frees_space = has_released || (has_deletions && aborted.is_none());
            let postpones_pause = frees_space && self.may_postpone_pause(now);
            if has_changed && !backs_off && (postpones_pause || self.has_paused(&pace, now)) {
                due.push((aborted.map(|(_, at)| *at), !is_full, !has_deletions, last.map(|(_, at)| *at), shard));
            }
        }
        due.sort_unstable();
        due.into_iter().map(|(.., shard)| shard).collect()
    }

    /// Records that a replica was compacted up to these counters.
    pub fn note_compacted(&mut self, shard: ShardId, churn: Churn, now: Instant) {
        self.compacted.insert(shard, (churn, now));
        self.aborted.remove(&shard);
    }

    /// Records that a compaction ran out of disk space. Returns false if the replica's previous one did too.
    pub fn note_aborted(&mut self, shard: ShardId, churn: Churn, now: Instant) -> bool {
        self.aborted.insert(shard, (churn, now)).is_none()
    }

    /// Returns whether the pause after the last pass is long enough to compact the rows of deleted replicas.
    #[must_use]
    pub fn may_start_urgent(&self, now: Instant) -> bool {
        self.may_postpone_pause(now) || self.has_paused(&URGENT, now)
    }

    /// Records a pass over one or more replicas.
    pub fn note_pass(&mut self, start: Instant, end: Instant) {
        self.last_pass = Some((start, end));
        let with_pause = end.duration_since(start).saturating_mul(URGENT.pause_factor + 1);
        self.rested_at = Some(self.rested_at.map_or(start, |rested_at| rested_at.max(start)) + with_pause);
    }

    fn may_postpone_pause(&self, now: Instant) -> bool {
        self.is_read_only
            && self.has_paused(&Pace { pause_factor: 0, ..URGENT }, now)
            && self.rested_at.is_none_or(|rested_at| rested_at <= now + POSTPONED_PAUSE_MAX)
    }

    fn has_paused(&self, pace: &Pace, now: Instant) -> bool {
        self.last_pass.is_none_or(|(start, end)| {
            let pause = end.duration_since(start).saturating_mul(pace.pause_factor).max(pace.pause_min);
            now.duration_since(end) >= pause
        })
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::timestamp::Timestamp;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn candidate(shard: u64, last_commit: u64, deletions: u64, is_full: bool) -> Candidate {
        let churn = Churn { last_commit: Timestamp(last_commit), safepoint: Timestamp(last_commit), deletions };
        Candidate { shard: ShardId(shard), churn, is_full }
    }

    #[test]
    fn full_tenants_and_deletions_go_first_and_writes_below_the_quota_cause_no_compaction() {
        let candidates = [
            candidate(1, 5, 0, false),
            candidate(2, 5, 1, false),
            candidate(3, 5, 0, true),
            candidate(4, 5, 1, true),
            candidate(5, 0, 0, true),
        ];
        assert_eq!(Schedule::default().due(&candidates, Instant::now()), [4, 3, 2].map(ShardId));
    }

    #[test]
    fn an_aborted_compaction_is_repeated_after_the_others() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        let (large, other) = (candidate(1, 5, 1, true), candidate(2, 5, 0, true));
        assert!(schedule.note_aborted(large.shard, large.churn, now));
        assert!(!schedule.note_aborted(large.shard, large.churn, now));
        assert_eq!(schedule.due(&[large, other], now), [other.shard]);
        assert_eq!(schedule.due(&[large, other], now + ABORT_BACKOFF), [other.shard, large.shard]);
        assert_eq!(schedule.due(&[candidate(1, 6, 2, true), other], now), [other.shard, large.shard]);
    }

    #[test]
    fn a_full_tenant_with_only_live_data_is_compacted_once() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        let full = candidate(1, 5, 2, true);
        schedule.note_compacted(full.shard, full.churn, now);
        assert!(schedule.due(&[full], now + HOUR).is_empty());
        assert_eq!(schedule.due(&[candidate(1, 6, 2, true)], now + HOUR), [full.shard]);
    }

    #[test]
    fn a_read_only_node_frees_deleted_data_without_the_pause_for_its_first_pass() {
        let (mut schedule, start) = (Schedule::default(), Instant::now());
        let end = start + Duration::from_secs(10);
        let (before, written, deleted) = (candidate(1, 5, 0, true), candidate(1, 6, 0, true), candidate(1, 6, 9, true));
        schedule.note_compacted(before.shard, before.churn, end);
        schedule.note_pass(start, end);
        let soon = end + URGENT.pause_min;
        assert!(schedule.due(&[deleted], soon).is_empty(), "a tenant at its quota waits");
        schedule.set_read_only(true);
        assert!(schedule.due(&[written], soon).is_empty() && schedule.due(&[deleted], end).is_empty());
        assert_eq!(schedule.due(&[deleted], soon), [deleted.shard]);
        assert!(schedule.may_start_urgent(soon));
    }

    #[test]
    fn a_read_only_node_frees_released_versions_without_the_pause_for_the_pass_that_kept_them() {
        let keeping = |last_commit, safepoint| {
            let replica = candidate(1, last_commit, 9, true);
            Candidate { churn: Churn { safepoint: Timestamp(safepoint), ..replica.churn }, ..replica }
        };
        for was_aborted in [false, true] {
            let (mut schedule, start, before) = (Schedule::default(), Instant::now(), keeping(5, 1));
            let end = start + Duration::from_secs(20);
            schedule.set_read_only(true);
            if was_aborted {
                schedule.note_aborted(before.shard, before.churn, end);
            } else {
                schedule.note_compacted(before.shard, before.churn, end);
            }
            schedule.note_pass(start, end);
            assert!(schedule.due(&[keeping(6, 2)], end + URGENT.pause_min).is_empty());
            assert_eq!(schedule.due(&[keeping(6, 5)], end + URGENT.pause_min), [before.shard]);
        }
    }

    #[test]
    fn constant_deletions_take_a_bounded_share_of_the_time_and_starve_no_shard() {
        for (is_full, is_read_only, passes_expected) in [(true, false, 72), (true, true, 77), (false, false, 4)] {
            let (mut schedule, start) = (Schedule::default(), Instant::now());
            schedule.set_read_only(is_read_only);
            let (mut now, mut passes) = (start, [0, 0]);
            for round in 1.. {
                if now >= start + HOUR {
                    break;
                }
                let candidates = [0, 1].map(|shard| candidate(shard, round, round, is_full));
                let Some(shard) = schedule.due(&candidates, now).first().copied() else {
                    now += Duration::from_secs(1);
                    continue;
                };
                let end = now + Duration::from_secs(10);
                schedule.note_compacted(shard, candidates[0].churn, end);
                schedule.note_pass(now, end);
                passes[usize::try_from(shard.0).unwrap()] += 1;
                now = end;
            }
            assert_eq!(passes, [passes_expected - passes_expected / 2, passes_expected / 2]);
        }
    }
}
