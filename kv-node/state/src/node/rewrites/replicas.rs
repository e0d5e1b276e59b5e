//! Which replicas to compact as a whole, and when. The samples of a file are too coarse for the garbage of one small
//! tenant, and for the last megabytes of a full disk. Pure.
//!
//! A tenant's usage is the size of its rows on disk, which falls only when RocksDB compacts them. A replica of a tenant
//! with a space quota, or of a read-only node, is due once keys were deleted from it. While the tenant is at its quota,
//! any commit makes the replica due, because overwrites and the end of a retention period leave garbage too.
//!
//! Invariants: an unchanged replica is not compacted twice; the pause after a pass grows with the duration of the pass,
//! so these compactions take a bounded share of one thread.
//!
//! Not here: running the compactions (`job`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_proto::ids::ShardId;
use kv_raft::data_engine::Churn;
use tokio::time::Instant;

/// While writes wait for the space: a fifth of the time at most.
const URGENT: Pace = Pace { pause_factor: 4, pause_min: Duration::from_secs(3) };

/// For tenants that can still write: a hundredth of the time at most.
const ROUTINE: Pace = Pace { pause_factor: 99, pause_min: Duration::from_secs(30) };

/// A pass for tenants that can still write takes this many replicas, because a full tenant waits for its end.
const ROUTINE_REPLICAS_MAX: usize = 4;

/// How long to pause after a pass.
struct Pace {
    /// A multiple of the duration of the pass.
    pause_factor: u32,
    pause_min: Duration,
}

/// A replica on this node whose tenant has a space quota, or any replica of a read-only node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) shard: ShardId,
    pub(super) churn: Churn,
    /// Whether its tenant has used up the quota.
    pub(super) is_at_quota: bool,
    /// Whether writes wait for its space, because of the quota or a full disk.
    pub(super) is_urgent: bool,
}

/// The compactions that this node has run since it started.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    compacted: BTreeMap<ShardId, (Churn, Instant)>,
    /// When the pause after the last pass ends, for urgent and for other replicas.
    rests_until: Option<(Instant, Instant)>,
}

impl Schedule {
    /// Returns the replicas of the next pass: the urgent ones, or else those that have waited longest.
    pub(super) fn due(&mut self, candidates: &[Candidate], now: Instant) -> Vec<Candidate> {
        let present: BTreeSet<ShardId> = candidates.iter().map(|candidate| candidate.shard).collect();
        self.compacted.retain(|shard, _| present.contains(shard));
        let is_due = |Candidate { shard, churn, is_at_quota, is_urgent }: &Candidate| {
            let before = self.compacted.get(shard).map(|(before, _)| *before).unwrap_or_default();
            let has_changed = if *is_at_quota { *churn != before } else { churn.deletions != before.deletions };
            has_changed
                && self.rests_until.is_none_or(|(urgent, routine)| now >= if *is_urgent { urgent } else { routine })
        };
        let (urgent, mut routine): (Vec<_>, Vec<_>) =
            candidates.iter().copied().filter(is_due).partition(|due| due.is_urgent);
        routine.sort_by_key(|due| self.compacted.get(&due.shard).map(|(_, at)| *at));
        routine.truncate(ROUTINE_REPLICAS_MAX);
        if urgent.is_empty() { routine } else { urgent }
    }

    /// Records a pass. Unless it was finished, its replicas stay due, behind the others.
    pub(super) fn note_pass(&mut self, replicas: &[Candidate], is_finished: bool, start: Instant, end: Instant) {
        for replica in replicas {
            let before = self.compacted.get(&replica.shard).map(|(before, _)| *before).unwrap_or_default();
            self.compacted.insert(replica.shard, (if is_finished { replica.churn } else { before }, end));
        }
        let after = |pace: Pace| end + end.duration_since(start).saturating_mul(pace.pause_factor).max(pace.pause_min);
        let was_urgent = replicas.iter().any(|replica| replica.is_urgent);
        self.rests_until = Some((if was_urgent { after(URGENT) } else { end }, after(ROUTINE)));
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::timestamp::Timestamp;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn candidate(shard: u64, last_commit: u64, deletions: u64, is_full: bool) -> Candidate {
        let churn = Churn { last_commit: Timestamp(last_commit), safepoint: Timestamp(last_commit), deletions };
        Candidate { shard: ShardId(shard), churn, is_at_quota: is_full, is_urgent: is_full }
    }

    #[test]
    fn full_tenants_go_first_and_writes_below_the_quota_cause_no_compaction() {
        let candidates = [
            candidate(1, 5, 0, false),
            candidate(2, 5, 1, false),
            candidate(3, 5, 0, true),
            candidate(4, 5, 1, true),
            candidate(5, 0, 0, true),
        ];
        assert_eq!(Schedule::default().due(&candidates, Instant::now()), candidates[2..4]);
        assert_eq!(Schedule::default().due(&candidates[..2], Instant::now()), candidates[1..2]);
    }

    #[test]
    fn a_full_tenant_with_only_live_data_is_compacted_once() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        let (full, written) = (candidate(1, 5, 2, true), candidate(1, 6, 2, true));
        schedule.note_pass(&[full], false, now, now);
        assert_eq!(schedule.due(&[full], now + HOUR), [full], "the pass lacked space");
        schedule.note_pass(&[full], true, now, now);
        assert!(schedule.due(&[full], now + HOUR).is_empty());
        assert_eq!(schedule.due(&[written], now + HOUR), [written]);
    }

    #[test]
    fn constant_deletions_take_a_bounded_share_of_the_time_and_starve_no_shard() {
        for (is_full, passes_expected) in [(true, 72), (false, 2)] {
            let (mut schedule, start) = (Schedule::default(), Instant::now());
            let (mut now, mut round, mut passes) = (start, 0, [0; 2 * ROUTINE_REPLICAS_MAX]);
            while now < start + HOUR {
                round += 1;
                let candidates: Vec<_> =
                    (0..passes.len() as u64).map(|shard| candidate(shard, round, round, is_full)).collect();
                let due = schedule.due(&candidates, now);
                if due.is_empty() {
                    now += Duration::from_secs(1);
                    continue;
                }
                let end = now + Duration::from_secs(10);
                schedule.note_pass(&due, true, now, end);
                due.iter().for_each(|replica| passes[usize::try_from(replica.shard.0).unwrap()] += 1);
                now = end;
            }
            assert_eq!(passes, [passes_expected; 2 * ROUTINE_REPLICAS_MAX]);
        }
    }
}
