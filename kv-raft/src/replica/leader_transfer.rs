//! Handing leadership to another voter.
//!
//! A leader that is told by openraft to transfer takes no more writes in its term, whether or not the other one takes over. So
//! openraft is not told: proposals wait, those in flight are finished, and the successor alone is asked to stand for election,
//! which voters grant whatever lease they gave. If nothing came of it in time, proposals go on in the same term.
//!
//! Invariants: proposals wait no longer than [`Replica::handover_within`]; from when a successor is asked on, the lease of this
//! term serves no read, unless the successor refused: it may be elected late.
//!
//! Not here: who should lead (kv-node, host and controller); standing for election (elections).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kv_proto::ids::{NodeId, ReplicaId};
use kv_proto::pb::raft::v1::FrameKind;
use openraft::raft::TransferLeaderRequest;
use tokio::time::timeout;

use super::{MembershipError, Replica};
use crate::failpoint;
use crate::transport::{self, CallError};
use crate::types::Vote;

/// A replica this far behind may become leader: the handover waits for it, and writes wait for the handover.
const HANDOVER_LAG_MAX: u64 = 256;

/// A way that was measured to be longer was a node that stood still.
const FARTHEST: Duration = Duration::from_secs(1);

/// What a leader remembers of handing over.
#[derive(Default)]
pub(super) struct Handover {
    /// A task hands leadership over.
    stepping_aside: AtomicBool,
    /// Another replica was asked to take over in this term: it may be elected whatever lease this leader has.
    pub(super) lease_given_up: AtomicBool,
}

impl Replica {
    /// Hands leadership to a voter and waits until it leads. If it does not take over this leader goes on.
    pub async fn transfer_leader(&self, to: ReplicaId) -> Result<(), MembershipError> {
        let _alone = self.changing.try_lock().map_err(|_| MembershipError::Busy)?;
        let status = self.confirmed_status().await?;
        if to == self.replica {
            return Ok(());
        }
        let voter = status.voters.iter().find(|(voter, _)| *voter == to);
        let Some((_, node)) = voter.copied() else {
            return Err(MembershipError::Refused(format!("replica {to} is no voter")));
        };
        self.check_target(&status, to, HANDOVER_LAG_MAX)?;
        let transport = &self.context.transport;
        if transport.has_room(transport.node()) && !transport.has_room(node) {
            return Err(MembershipError::Refused(format!("the disk of node {node} is nearly full")));
        }
        if transport.is_clock_off(node) {
            return Err(MembershipError::Refused(format!("the clock of node {node} is far from the leader's")));
        }
        tracing::info!(shard = %self.shard, %to, "handing leadership over");
        failpoint!("membership.transfer_leader");
        let handed_over = timeout(self.handover_within(), self.hand_over(to, node));
        let result = self.without_proposals(handed_over).await.unwrap_or(Err(MembershipError::OutcomeUnknown));
        if let Err(error) = &result {
            tracing::info!(shard = %self.shard, %to, %error, leads = self.is_leader(), "leadership was not handed over");
        }
        result
    }

    /// How long writes wait for a handover: time for entries in flight, for the successor's disk and for an election.
    fn handover_within(&self) -> Duration {
        (self.context.timing.election_max + self.context.transport.farthest().min(FARTHEST)) * 2
    }

    async fn hand_over(&self, to: ReplicaId, node: NodeId) -> Result<(), MembershipError> {
        self.outbound.hurry(to);
        self.proposals.landed().await;
        let mut leader = self.watch_leader();
        let Some(own) = self.leader().filter(|leader| leader.replica == self.replica) else {
            return Err(MembershipError::NotLeader { leader: self.leader() });
        };
        let vote = Vote::new_committed(own.term, self.replica.0);
        let request = TransferLeaderRequest::new(vote, to.0, self.log.bounds().last_log_id);
        self.outbound.hurry(to);
        let given_up_before = self.handover.lease_given_up.swap(true, Ordering::SeqCst);
        let body = transport::encode_transfer(&request);
        let answer = self.send(node, to.0, FrameKind::TransferLeader, body, self.handover_within()).await;
        let refusal = match answer.map(|answer| transport::decode_transferred(&answer)) {
            Ok(Ok(Ok(()))) => None,
            Ok(Ok(Err(refusal))) => Some(refusal.to_string()),
            Err(refusal @ (CallError::Refused { .. } | CallError::QueueFull(_))) => Some(refusal.to_string()),
            // It may have been asked.
            Ok(Err(_)) | Err(CallError::Unreachable { .. } | CallError::Timeout { .. }) => {
                return Err(MembershipError::OutcomeUnknown);
            }
        };
        if let Some(refusal) = refusal {
            self.handover.lease_given_up.store(given_up_before, Ordering::SeqCst);
            return Err(MembershipError::Refused(format!("replica {to} does not take over: {refusal}")));
        }
        let passed = leader.wait_for(|leader| leader.is_some_and(|leader| leader != own));
        match passed.await {
            Ok(leader) if leader.is_some_and(|leader| leader.replica == to) => Ok(()),
            Ok(_) => Err(MembershipError::OutcomeUnknown),
            Err(_) => Err(MembershipError::Stopped),
        }
    }

    /// The voter best placed to lead next: alive, with room on its disk and a clock that is not off, and furthest; None if
    /// there is none, or this replica does not lead.
    #[must_use]
    pub fn best_successor(&self) -> Option<ReplicaId> {
        let status = self.standing();
        let is_voter = |replica: ReplicaId| status.voters.iter().any(|(voter, _)| *voter == replica);
        let fit = status.followers.iter().filter(|follower| {
            is_voter(follower.replica)
                && follower.lag <= HANDOVER_LAG_MAX
                && self.context.transport.has_room(follower.node)
                && !self.context.transport.is_clock_off(follower.node)
        });
        fit.max_by_key(|follower| (follower.matched, std::cmp::Reverse(follower.replica))).map(|best| best.replica)
    }

    /// Hands leadership to whoever may have it, until this replica does not lead or may lead again.
    pub(super) async fn step_aside(self: Arc<Self>) {
        let is_due = || self.is_leader() && !self.leads_if_elected();
        // One task at a time; looks again after the flag is down, since what came before found it up.
        while is_due() && !self.handover.stepping_aside.swap(true, Ordering::AcqRel) {
            // Pauses first: among replicas of which none may lead, leadership would go round without a rest.
            let pause = tokio::time::sleep(self.context.timing.election_max);
            let stopped = self.stopping.run_until_cancelled(pause).await.is_none();
            if !stopped
                && is_due()
                && let Some(to) = self.best_successor()
            {
                // What became of it is logged, and looked at next.
                let _ = self.transfer_leader(to).await;
            }
            self.handover.stepping_aside.store(false, Ordering::Release);
            if stopped {
                return;
            }
        }
    }
}
