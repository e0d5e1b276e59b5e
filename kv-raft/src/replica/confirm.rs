//! A fast ReadIndex: the leader confirms its leadership for linearizable reads without involving the Raft core.
//!
//! The read index is the index that the leader has applied in its own term. Followers apply no further than the leader
//! has, so it covers everything acknowledged or applied anywhere, unless a newer leader exists. None exists if a
//! majority of voters afterwards still have this leader as their durable vote, because a vote is persisted before it is
//! granted (Raft dissertation, section 6.4). Each voter therefore only reads its vote from memory.
//!
//! A round contacts just enough voters for a majority, and adds the others if one is slow or unreachable. A group of
//! three thus sends one request. It goes to the nearest node, so the rounds of all shards share a message.
//!
//! Invariants: an index is returned only after a majority confirms the vote of the last applied entry's term; unusual
//! cases (no applied entry in the leader's term, a follower that does not know the leader, timeouts) fall back to
//! openraft.
//!
//! Not here: batching reads into rounds (`reads`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kv_proto::pb::raft::v1::FrameKind;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::{Instant, timeout_at};

use super::Replica;
use super::quorum::{has_majority, node_of};
use crate::transport;
use crate::types::Membership;

/// A voter that failed to confirm a round is contacted last for at most this many rounds.
const SLOW_ROUNDS_MAX: u32 = 256;

/// The voters that recently failed to confirm a round in time.
#[derive(Clone, Debug, Default)]
pub(super) struct SlowVoters {
    voters: BTreeSet<u64>,
    rounds: u32,
}

impl SlowVoters {
    /// Starts a round. Returns the voters to contact last.
    fn next_round(&mut self) -> BTreeSet<u64> {
        self.rounds = (self.rounds + 1) % SLOW_ROUNDS_MAX;
        if self.rounds == 0 {
            self.voters.clear();
        }
        self.voters.clone()
    }

    /// Records the outcome of a confirmed round.
    fn record(&mut self, round: &QuorumRound<'_>) {
        self.voters.extend(round.hoped.difference(&round.follow).chain(&round.lost));
        self.voters.retain(|voter| !round.follow.contains(voter));
    }
}

/// The voters that one round has contacted, and their responses.
struct QuorumRound<'m> {
    membership: &'m Membership,
    /// The voters not yet contacted, with the next one last.
    spare: Vec<u64>,
    /// This replica and the contacted voters that have not failed.
    hoped: BTreeSet<u64>,
    /// The voters that have confirmed the leader, including this replica.
    follow: BTreeSet<u64>,
    /// The voters that have failed.
    lost: BTreeSet<u64>,
}

impl<'m> QuorumRound<'m> {
    /// Prefers the voters with the lowest `cost`.
    fn new<C: Ord>(membership: &'m Membership, own: u64, cost: impl Fn(u64) -> C) -> Self {
        let mut spare: Vec<_> = membership.voter_ids().filter(|voter| *voter != own).collect();
        spare.sort_by_cached_key(|voter| std::cmp::Reverse(cost(*voter)));
        Self { membership, spare, hoped: BTreeSet::from([own]), follow: BTreeSet::from([own]), lost: BTreeSet::new() }
    }

    fn is_confirmed(&self) -> bool {
        has_majority(self.membership, |voter| self.follow.contains(&voter))
    }

    /// Returns the additional voters to contact so that a majority is possible.
    fn next_asked(&mut self) -> Vec<u64> {
        let mut next = Vec::new();
        while !has_majority(self.membership, |voter| self.hoped.contains(&voter))
            && let Some(voter) = self.spare.pop()
        {
            self.hoped.insert(voter);
            next.push(voter);
        }
        next
    }

    /// Returns all voters not yet contacted.
    fn rest(&mut self) -> Vec<u64> {
        self.hoped.extend(&self.spare);
        std::mem::take(&mut self.spare)
    }

    /// Returns whether the contacted voters can no longer form a majority.
    fn is_hopeless(&self) -> bool {
        !has_majority(self.membership, |voter| self.hoped.contains(&voter))
    }

    fn follows(&mut self, voter: u64) {
        self.follow.insert(voter);
    }

    /// Records that a voter failed to respond or has a different vote. A majority without it still suffices.
    fn is_lost(&mut self, voter: u64) {
        self.hoped.remove(&voter);
        self.lost.insert(voter);
    }
}

impl Replica {
    /// Returns an index that covers everything acknowledged or applied anywhere before the call, or `None` to fall back
    /// to openraft.
    pub(super) async fn confirmed_index(&self) -> Option<u64> {
        let applied = self.view().ok()?.applied()?;
        let vote = self.log.vote().filter(|vote| vote.leader_id == applied.leader_id)?;
        let membership = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            // A restarted process finds its old vote for itself, but may not have applied all that it acknowledged.
            let leads = metrics.state == ServerState::Leader && metrics.vote.leader_id == vote.leader_id;
            leads.then(|| Arc::clone(&metrics.membership_config))?
        };
        let membership = membership.membership();
        let node_of = |voter| node_of(membership, voter);
        let slow = self.reads.slow_voters().next_round();
        let mut round = QuorumRound::new(membership, self.replica.0, |voter| {
            let round_trip = node_of(voter).and_then(|node| self.context.transport.round_trip(node));
            (slow.contains(&voter), round_trip.unwrap_or(Duration::MAX), node_of(voter))
        });
        let body = transport::encode_vote_alone(&vote);
        let within = self.votes_within();
        let ask = |voter| {
            let answer = self.send(node_of(voter)?, voter, FrameKind::Confirm, body.clone(), within);
            Some(async move { (voter, answer.await) })
        };
        let mut asked = FuturesUnordered::new();
        let began = Instant::now();
        let mut others_at = Some(began + self.witnesses_within());
        while !round.is_confirmed() {
            asked.extend(round.next_asked().into_iter().filter_map(ask));
            if round.is_hopeless() {
                return None;
            }
            let Ok(answer) = timeout_at(others_at.unwrap_or(began + within), asked.next()).await else {
                // Contact the other voters, so that a slow one does not delay the round.
                others_at.take()?;
                asked.extend(round.rest().into_iter().filter_map(ask));
                continue;
            };
            let (voter, answer) = answer?;
            match answer.map(|answer| transport::decode_agreement(&answer).unwrap_or(false)) {
                Ok(true) => round.follows(voter),
                Ok(false) | Err(_) => round.is_lost(voter),
            }
        }
        self.reads.slow_voters().record(&round);
        Some(applied.index)
    }

    /// Returns how long to wait for the preferred voters before contacting the others.
    fn witnesses_within(&self) -> Duration {
        self.context.timing.heartbeat / 5
    }

    /// Returns a round's timeout: the longest round trip, plus two heartbeat intervals for a busy machine.
    pub(super) fn votes_within(&self) -> Duration {
        self.context.timing.heartbeat * 2 + self.context.transport.farthest()
    }

    /// Handles a confirmation request: responds whether this voter's vote is still for the requesting leader.
    pub(super) fn confirm(&self, body: &[u8]) -> Result<Bytes, String> {
        let leader = transport::decode_vote_alone(body).map_err(|e| e.to_string())?;
        let follows = self.log.vote().is_some_and(|vote| vote.leader_id == leader.leader_id);
        Ok(transport::encode_agreement(follows))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::types::Member;

    fn membership(sets: &[&[u64]]) -> Membership {
        let members: BTreeMap<u64, Member> = (1..=5).map(|id| (id, Member { node: id + 10 })).collect();
        Membership::new(sets.iter().map(|set| set.iter().copied().collect()).collect(), members).unwrap()
    }

    #[test]
    fn a_round_contacts_just_a_majority_and_replaces_voters_that_fail() {
        let membership = membership(&[&[1, 2, 3]]);
        let mut round = QuorumRound::new(&membership, 2, std::cmp::Reverse);
        assert_eq!(round.next_asked(), [3], "with itself one other is enough");
        assert!(round.next_asked().is_empty() && !round.is_confirmed(), "nothing is decided before it answers");
        round.is_lost(3);
        assert_eq!(round.next_asked(), [1]);
        round.follows(1);
        assert!(round.is_confirmed());
    }

    #[test]
    fn the_nearest_voters_are_contacted_first() {
        let membership = membership(&[&[1, 2, 3, 4, 5]]);
        let round_trip = |voter| [0, 30, 1, 20, 2][usize::try_from(voter).unwrap() - 1];
        assert_eq!(QuorumRound::new(&membership, 1, round_trip).next_asked(), [3, 5]);
    }

    #[test]
    fn a_joint_membership_contacts_both_sets_of_voters() {
        let membership = membership(&[&[1, 2, 3], &[3, 4, 5]]);
        let mut round = QuorumRound::new(&membership, 1, |voter| voter);
        let asked = round.next_asked();
        assert_eq!(asked, [2, 3, 4], "as they come, until both have their majority");
        round.follows(3);
        assert!(!round.is_confirmed(), "a majority of the first alone");
        round.follows(4);
        assert!(round.is_confirmed());
    }

    #[test]
    fn a_slow_voter_makes_the_round_contact_all_voters() {
        let membership = membership(&[&[1, 2, 3]]);
        let mut round = QuorumRound::new(&membership, 1, |voter| voter);
        assert_eq!(round.next_asked(), [2]);
        assert_eq!(round.rest(), [3]);
        assert!(round.rest().is_empty() && round.next_asked().is_empty());
        round.is_lost(3);
        assert!(!round.is_hopeless());
        round.follows(2);
        assert!(round.is_confirmed());
    }

    #[test]
    fn a_round_ends_when_no_majority_is_left() {
        let membership = membership(&[&[1, 2, 3, 4, 5]]);
        let mut round = QuorumRound::new(&membership, 1, |voter| voter);
        assert_eq!(round.next_asked(), [2, 3]);
        for (lost, hopeless) in [(2, false), (3, false), (4, true)] {
            round.is_lost(lost);
            round.next_asked();
            assert_eq!(round.is_hopeless(), hopeless, "{lost}");
        }
    }

    #[test]
    fn a_voter_that_was_slow_or_failed_is_contacted_last_for_a_limited_number_of_rounds() {
        let membership = membership(&[&[1, 2, 3, 4, 5]]);
        let mut round = QuorumRound::new(&membership, 1, |voter| voter);
        round.rest();
        round.is_lost(2);
        [4, 5].into_iter().for_each(|voter| round.follows(voter));
        let mut slow = SlowVoters { voters: BTreeSet::from([4]), rounds: 0 };
        slow.record(&round);
        assert!((1..SLOW_ROUNDS_MAX).all(|_| slow.next_round() == BTreeSet::from([2, 3])));
        assert!(slow.next_round().is_empty());
    }
}
