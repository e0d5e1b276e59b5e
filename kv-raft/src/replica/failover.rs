//! Early elections: replaces a leader whose process seems to have ended, without waiting for the election timeout.
//!
//! A follower that suspects its leader's node polls the other voters. A voter agrees if it shares the suspicion, and is
//! not the better candidate itself. One refusal vetoes, so only the best candidate campaigns, and a leader that any voter
//! still reaches is not replaced. A poll changes no state, and does not wake a hibernated shard.
//!
//! The suspicion may be false, so the candidate waits until the leader lease has ended, unless the leader has *waived*
//! it. A leader with fast failover does so in every append, and confirms lease reads with a quorum for the rest of its
//! term. The waiver thus authorizes a leader transfer in advance, and the candidate campaigns as a successor would.
//!
//! Invariants: only a leader's own waiver overrides its lease, so nodes may disagree about the setting; the election
//! timer keeps running, and replaces the leader if this module does not.
//!
//! Not here: the suspicion (`transport::suspicion`); elections by timeout (`elections`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use kv_proto::ids::{ReplicaId, ShardId};
use kv_proto::pb::raft::v1::FrameKind;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::Replica;
use super::quorum::{has_majority, node_of};
use crate::tasks::SpawnBoxed as _;
use crate::transport;
use crate::types::{LeaderId, LeaderInfo, LogId, Membership, ShardRaft, Vote};

/// The first pause between polls. Followers notice a closed connection, and see a lease end, a few milliseconds apart.
const POLL_BACKOFF_MIN: Duration = Duration::from_millis(2);

/// A follower's state for early elections.
#[derive(Default)]
pub(super) struct Failover {
    /// The latest leader that has waived its lease.
    waiver: Mutex<Option<LeaderId>>,
    is_polling: AtomicBool,
}

/// Orders the voters of a shard as candidates. The greatest one campaigns.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CandidateRank {
    last_entry: Option<LogId>,
    is_fit: bool,
    /// Differs between shards, which spreads the leaders of a failed node over the survivors.
    tiebreaker: u64,
}

impl CandidateRank {
    fn new(shard: ShardId, replica: ReplicaId, last_entry: Option<LogId>, is_fit: bool) -> Self {
        /// The multiplier of Fibonacci hashing. It is odd, so two replicas never tie.
        const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
        let tiebreaker = (shard.0.wrapping_mul(MULTIPLIER) ^ replica.0).wrapping_mul(MULTIPLIER);
        Self { last_entry, is_fit, tiebreaker }
    }
}

impl Replica {
    /// Sets whether this replica waives its lease when it leads. A waiver lasts for the term, so a leader ends it by
    /// transferring its leadership.
    pub fn set_fast_failover(&self, enabled: bool) {
        if self.outbound.waives_lease.swap(enabled, Ordering::SeqCst) == enabled || !self.is_leader() {
            return;
        }
        // Followers learn of a waiver from the next heartbeat.
        self.touch_and_wake();
        if let Some(replica) = self.arc().filter(|_| !enabled) {
            self.tasks.spawn_boxed(replica.step_aside());
        }
    }

    /// Returns whether this leader has waived the lease of its term.
    pub(super) fn has_waived_lease(&self) -> bool {
        self.leader().is_none_or(|leader| self.outbound.has_waived(leader.term))
    }

    /// Returns whether the shard needs a new term to serve reads from a lease again.
    pub(super) fn must_regain_lease(&self) -> bool {
        !self.outbound.waives_lease.load(Ordering::SeqCst)
            && self.has_waived_lease()
            && self.standing().voters.len() > 1
    }

    /// Records that an append of `leader` carried its waiver.
    pub(super) fn record_waiver(&self, leader: LeaderId) {
        let mut waiver = self.failover.waiver.lock();
        *waiver = Some(leader).max(*waiver);
    }

    /// Returns the leader if its node is suspected.
    pub(super) fn suspected_leader(&self) -> Option<LeaderInfo> {
        self.leader().filter(|leader| self.context.transport.is_suspected(leader.node))
    }

    /// Starts to replace the leader if its node is suspected.
    pub(super) fn consider_failover(self: Arc<Self>) {
        if self.suspected_leader().is_none() || self.failover.is_polling.swap(true, Ordering::AcqRel) {
            return;
        }
        self.tasks.clone().spawn_boxed(async move {
            // By then the election timer has expired.
            let replaced = timeout(self.context.timing.election_max * 2, self.replace_leader());
            self.stopping.run_until_cancelled(replaced).await;
            self.failover.is_polling.store(false, Ordering::Release);
        });
    }

    async fn replace_leader(&self) {
        let mut backoff = POLL_BACKOFF_MIN;
        let mut has_campaigned = false;
        while let Some(leader) = self.suspected_leader().filter(|_| self.is_fit_for_early_election()) {
            let vote = Vote::new_committed(leader.term, leader.replica.0);
            let is_waived = self.may_override_lease(vote.leader_id);
            let lease_left = self.context.timing.election_max.saturating_sub(self.leader_silence());
            if !is_waived && !lease_left.is_zero() {
                sleep(lease_left).await;
                continue;
            }
            if self.poll_voters(vote).await && self.suspected_leader() == Some(leader) {
                if !std::mem::replace(&mut has_campaigned, true) {
                    self.context.metrics.early_elections.inc();
                    tracing::info!(shard = %self.shard, leader = %leader.node, is_waived, "starting an early election");
                    #[cfg(feature = "sim")]
                    crate::simulated::count("early_elections");
                }
                self.campaign_against(vote, is_waived).await;
            }
            sleep(backoff).await;
            backoff = (backoff * 2).min(self.context.timing.heartbeat / 2);
        }
    }

    /// Returns whether `leader` has waived its lease. It must also have written the last entry, from which voters
    /// derive the leader that authorized a transfer.
    fn may_override_lease(&self, leader: LeaderId) -> bool {
        let has_waived = *self.failover.waiver.lock() == Some(leader);
        has_waived && self.log.bounds().last_log_id.is_some_and(|last| last.leader_id == leader)
    }

    /// A replica with a very slow disk leaves the election to the others, or to the timers.
    fn is_fit_for_early_election(&self) -> bool {
        let transport = &self.context.transport;
        self.leads_if_elected()
            && !self.would_resign()
            && transport.sync_time(transport.node()) < Some(self.context.timing.election_min)
    }

    /// Starts an election. Neither call affects a later leader, and both fail only if the replica is stopping.
    async fn campaign_against(&self, leader: Vote, is_waived: bool) {
        self.wake();
        if is_waived {
            let _ = self.raft.handle_transfer_leader(TransferLeaderRequest::new(leader, self.replica.0, None)).await;
        } else {
            let _ = self.raft.trigger().elect(true).await;
        }
    }

    /// Returns whether the voters agree that this replica replaces `leader`. The poll is a pre-vote with the flag of a
    /// leader transfer, which earlier releases treat as an ordinary pre-vote.
    async fn poll_voters(&self, leader: Vote) -> bool {
        let membership = self.raft.server_metrics().borrow_watched().membership_config.clone();
        let membership = membership.membership();
        let own = self.replica.0;
        if !membership.voter_ids().any(|voter| voter == own) {
            return false;
        }
        let body = transport::encode_vote_request(&VoteRequest {
            vote: Vote::new(leader.leader_id.term + 1, own),
            last_log_id: self.log.bounds().last_log_id,
            leadership_transfer_from: Some(leader),
        });
        let ask = |voter| {
            let node = node_of(membership, voter).filter(|node| voter != own && self.context.transport.alive(*node))?;
            let response = self.send(node, voter, FrameKind::PreVote, body.clone(), self.votes_within());
            Some(
                async move { Some((voter, transport::decode_vote_response(&response.await.ok()?).ok()?.vote_granted)) },
            )
        };
        let asked: Vec<_> = membership.voter_ids().filter_map(ask).collect();
        let responses: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
        is_agreed(membership, own, &responses)
    }

    /// Returns this voter's response to a poll.
    pub(super) fn agrees_to_early_election(&self, poll: &VoteRequest<ShardRaft>) -> bool {
        let candidate = poll.vote.leader_id;
        let last_entry = self.log.bounds().last_log_id;
        let own = CandidateRank::new(self.shard, self.replica, last_entry, self.is_fit_for_early_election());
        self.suspected_leader().is_some_and(|leader| leader.term < candidate.term)
            && CandidateRank::new(self.shard, ReplicaId(candidate.node_id), poll.last_log_id, true) > own
    }
}

/// Returns whether all voters that responded to a poll agree, and form a majority with `own`.
fn is_agreed(membership: &Membership, own: u64, responses: &[(u64, bool)]) -> bool {
    responses.iter().all(|(_, agrees)| *agrees)
        && has_majority(membership, |voter| voter == own || responses.contains(&(voter, true)))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::types::Member;

    #[test]
    fn a_poll_needs_a_majority_and_no_refusal() {
        let membership = Membership::from((1..=5).map(|id| (id, Member { node: id })).collect::<BTreeMap<_, _>>());
        assert!(is_agreed(&membership, 1, &[(2, true), (3, true)]));
        assert!(!is_agreed(&membership, 1, &[(2, true)]));
        assert!(!is_agreed(&membership, 1, &[(2, true), (3, true), (4, false)]));
    }

    #[test]
    fn the_longest_log_wins_then_fitness_and_ties_are_spread_over_the_replicas() {
        let rank = |shard, replica, index, is_fit| {
            let last = LogId::new(LeaderId { term: 1, node_id: 1 }, index);
            CandidateRank::new(ShardId(shard), ReplicaId(replica), Some(last), is_fit)
        };
        assert!((0..300).all(|shard| rank(shard, 2, 8, false) > rank(shard, 3, 7, true)));
        assert!((0..300).all(|shard| rank(shard, 2, 7, true) > rank(shard, 3, 7, false)));
        for (one, other) in [(1, 2), (1, 3), (2, 3)] {
            let won = (0..300).filter(|shard| rank(*shard, one, 7, true) > rank(*shard, other, 7, true)).count();
            assert!((120..=180).contains(&won), "replica {one} wins {won} of 300 ties with {other}");
        }
    }
}
