//! Leader heartbeats, and the detection and handling of a lost quorum.
//!
//! A node sends the heartbeats of all its shards together. openraft's own timers are disabled, because
//! each shard's would send a message of its own.
//!
//! A partitioned leader does not step down until it hears of a newer term, so its role does not show whether the shard
//! is available. Followers that still hear it also refuse to vote for a replacement, which may need their votes. A
//! leader without a quorum therefore suspends its heartbeats in periods that are long enough for its lease to expire
//! and for an election. openraft's `quorum_loss_probe_interval` does the same, but counts hibernation as time without a
//! response, so half of all woken shards would start suspended.
//!
//! Invariants: quorum loss is never reported while a majority responds, and is reported within
//! [`Replica::quorum_timeout`], even during hibernation; a leader never suspends heartbeats right after waking or being
//! elected, or because responses are merely slow.
//!
//! Not here: failing writes without a quorum (`proposals`); tracking the leader (`replica`); a leader on an unfit node
//! (`resignation`).

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use kv_proto::ids::NodeId;
use openraft::Instant as _;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use openraft::metrics::RaftMetrics;
use parking_lot::Mutex;
use tokio::task::unconstrained;

use super::Replica;
use crate::types::{Membership, ShardRaft};

/// A leader's record of its quorum's responses.
#[derive(Default)]
pub(super) struct QuorumMonitor {
    /// The time from which missing responses count, in milliseconds since the context started.
    asking_since: AtomicU64,
    /// The number of consecutive polls without a quorum response.
    unanswered: AtomicU32,
    /// The send time of the newest request that a quorum had acknowledged at the last poll.
    answered: Mutex<Option<openraft::alias::InstantOf<ShardRaft>>>,
}

impl Replica {
    /// Sends the heartbeats that are due, if this replica leads and is not about to hibernate. Called once per heartbeat
    /// interval.
    pub(super) fn beat(&self) {
        self.end_campaign_delay();
        self.review_resignation();
        let gap = self.context.timing.heartbeat_gap();
        if self.is_leader() && !self.sleep.is_dozing() && self.outbound.is_heartbeat_due(gap) {
            // Never wait: a Raft core with a full queue is stalled anyway. Unconstrained, or tokio's task budget would
            // skip some shards.
            let _ = unconstrained(self.raft.trigger().heartbeat()).now_or_never();
        }
    }

    /// Returns the time without responses after which the quorum counts as lost. A majority could have elected a new
    /// leader by then.
    pub(super) fn quorum_timeout(&self) -> Duration {
        self.context.timing.election_max * 3
    }

    /// Restarts the quorum timer after an election, a wake-up or an abandoned hibernation, when no request has been
    /// sent yet.
    pub(super) fn begins_to_ask(&self) {
        self.silence.asking_since.store(self.context.now_ms(), Ordering::Release);
        self.silence.unanswered.store(0, Ordering::Release);
        self.outbound.set_silent(false);
    }

    pub(super) fn asks_for(&self) -> Duration {
        Duration::from_millis(self.context.now_ms().saturating_sub(self.silence.asking_since.load(Ordering::Acquire)))
    }

    /// Suspends or resumes the heartbeats of a leader without a quorum. Called once per election timeout.
    pub(super) fn consider_silence(&self) {
        if self.is_hibernated() || self.sleep.is_dozing() {
            return;
        }
        let since = self.silence.asking_since.load(Ordering::Acquire);
        // The followers of a new leader respond only after they have saved its vote.
        let unanswered = !self.was_answered() && self.is_unanswered() && !self.is_election_pending();
        let polls = if unanswered { self.silence.unanswered.load(Ordering::Acquire).saturating_add(1) } else { 0 };
        self.silence.unanswered.store(polls, Ordering::Release);
        self.outbound.set_silent(is_silent_at(polls));
        // The replica was elected or woken concurrently.
        if self.silence.asking_since.load(Ordering::Acquire) != since {
            self.outbound.set_silent(false);
        }
    }

    /// Returns whether a quorum has responded since the last poll. Its age is no guide, because it refers to the send
    /// time and distant responses arrive late.
    fn was_answered(&self) -> bool {
        let answered = self.raft.metrics().borrow_watched().last_quorum_acked.map(|acked| acked.into_inner());
        std::mem::replace(&mut *self.silence.answered.lock(), answered) < answered
    }

    /// Resumes heartbeats immediately if a quorum has responded, for a caller that needs the next heartbeat.
    pub(super) fn end_silence(&self) {
        if self.outbound.is_silent() && !self.is_unanswered() {
            self.outbound.set_silent(false);
        }
    }

    /// Returns whether this replica leads and has had no quorum response for a whole leader lease.
    fn is_unanswered(&self) -> bool {
        let metrics = self.raft.metrics();
        let unanswered = self.since_answer(&metrics.borrow_watched());
        unanswered.is_some_and(|since| since.min(self.asks_for()) >= self.context.timing.election_max)
    }

    /// Returns the time since a quorum responded, or `None` if this replica is not the leader or is the only voter.
    pub(super) fn since_answer(&self, metrics: &RaftMetrics<ShardRaft>) -> Option<Duration> {
        let leads = metrics.state == ServerState::Leader && self.is_leader();
        if !leads || metrics.membership_config.membership().voter_ids().eq([self.replica.0]) {
            return None;
        }
        Some(metrics.last_quorum_acked.map_or(Duration::MAX, |acked| acked.into_inner().elapsed()))
    }

    /// Returns whether this replica is a leader that cannot reach a quorum.
    pub(super) fn lacks_quorum(&self, metrics: &RaftMetrics<ShardRaft>) -> bool {
        let quorum_timeout = self.quorum_timeout();
        if self.since_answer(metrics).is_none_or(|since| since < quorum_timeout) {
            return false;
        }
        // Read in the reverse order of `wake`, which resets the timer before it clears the flag.
        let is_awake = !self.is_hibernated();
        let has_asked = is_awake && self.asks_for() >= quorum_timeout;
        // While the shard sends no heartbeats, node liveness substitutes for the voters' responses.
        let membership = metrics.membership_config.membership();
        let is_heard = |voter| node_of(membership, voter).is_some_and(|node| self.is_heard(node, quorum_timeout));
        has_asked || !has_majority(membership, is_heard)
    }

    /// Returns whether the nodes of a majority of the voters are alive. Unlike [`Replica::lacks_quorum`], this may be
    /// wrong either way, but it notices an outage sooner.
    pub(super) fn reaches_majority(&self) -> bool {
        let membership = self.raft.server_metrics().borrow_watched().membership_config.clone();
        let membership = membership.membership();
        has_majority(membership, |voter| {
            node_of(membership, voter).is_some_and(|node| self.context.transport.alive(node))
        })
    }

    fn is_heard(&self, node: NodeId, within: Duration) -> bool {
        let transport = &self.context.transport;
        node == transport.node() || transport.last_heard(node).is_some_and(|heard| heard < within)
    }
}

/// Returns whether to suspend heartbeats after this many consecutive unanswered polls, one election timeout apart.
/// Periods are counted in polls, because a timed period would always lose the part before its first poll.
fn is_silent_at(polls: u32) -> bool {
    /// One poll is not enough: a stalled process gets no response because it sent no request.
    const CERTAIN: u32 = 2;
    /// One poll for the leader lease to expire, and two for an election.
    const PERIOD_POLLS: u32 = 3;
    polls.checked_sub(CERTAIN).is_some_and(|polls| (polls / PERIOD_POLLS).is_multiple_of(2))
}

/// Returns the node that hosts a member.
pub(super) fn node_of(membership: &Membership, member: u64) -> Option<NodeId> {
    membership.get_node(&member).map(|member| NodeId(member.node))
}

/// Returns whether `counts` selects a majority of the voters, in both sets during joint consensus.
pub(super) fn has_majority(membership: &Membership, counts: impl Fn(u64) -> bool) -> bool {
    let mut sets = membership.get_joint_config().iter();
    sets.all(|voters| voters.iter().filter(|voter| counts(**voter)).count() * 2 > voters.len())
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::types::Member;

    #[test]
    fn a_leader_without_a_quorum_alternates_between_silent_and_active_periods() {
        let turns: String = (0..12).map(|polls| if is_silent_at(polls) { 's' } else { '-' }).collect();
        assert_eq!(turns, "--sss---sss-");
    }

    #[test]
    fn a_joint_membership_needs_a_majority_of_both_sets() {
        let members: BTreeMap<u64, Member> = (1..=5).map(|id| (id, Member { node: id + 10 })).collect();
        let sets = vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4, 5])];
        let membership = Membership::new(sets, members).unwrap();
        let there = |voters: &[u64]| has_majority(&membership, |voter| voters.contains(&voter));
        assert!(there(&[1, 3, 4]));
        assert!(!there(&[1, 2, 3]), "a majority of the first set only");
        assert!(!there(&[3, 4, 5]), "a majority of the second set only");
    }
}
