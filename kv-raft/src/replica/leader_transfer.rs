//! Transfers Raft leadership to another voter.
//!
//! With openraft's own transfer, a leader accepts no more writes in its term even if the transfer fails. This module
//! instead pauses proposals, waits for those in flight, and asks only the successor to campaign. Voters grant that vote
//! despite the leader lease. If the transfer times out, proposals resume in the same term.
//!
//! Invariants: proposals pause for at most [`Replica::transfer_timeout`]; once a successor has been asked, this term's
//! lease serves no reads unless the successor refused, because it may be elected late.
//!
//! Not here: choosing leaders (kv-node, `cluster`); campaigning (`elections`).

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kv_proto::ids::{NodeId, ReplicaId};
use kv_proto::pb::admin::v1::UnfitCause;
use kv_proto::pb::raft::v1::FrameKind;
use openraft::raft::TransferLeaderRequest;
use tokio::time::timeout;

use super::membership::is_lagging;
use super::{MembershipError, Replica};
use crate::failpoint;
use crate::timing::sync_allowance;
use crate::transport::{self, CallError, Fitness};
use crate::types::Vote;

/// The maximum lag of a successor, in entries. Writes wait while it catches up.
const TRANSFER_LAG_MAX: u64 = 256;

/// The cap on the measured round trip. A longer one means that a node had stalled.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);

/// A leader's transfer state.
#[derive(Default)]
pub(super) struct LeaderTransfer {
    /// Whether a task is transferring leadership away.
    stepping_aside: AtomicBool,
    /// Whether a successor was asked to campaign in this term, which invalidates the leader lease.
    pub(super) lease_given_up: AtomicBool,
}

impl Replica {
    /// Transfers leadership to a voter and waits until it leads. If it does not take over, this replica keeps leading.
    pub async fn transfer_leader(&self, to: ReplicaId) -> Result<(), MembershipError> {
        let _alone = self.changing.try_lock().map_err(|_| MembershipError::Busy)?;
        let status =
            if self.is_leader() && self.waits_for_disk() { self.standing() } else { self.confirmed_status().await? };
        if to == self.replica {
            return Ok(());
        }
        let voter = status.voters.iter().find(|(voter, _)| *voter == to);
        let Some((_, node)) = voter.copied() else {
            return Err(MembershipError::Refused(format!("replica {to} is not a voter")));
        };
        self.check_target(&status, to, TRANSFER_LAG_MAX)?;
        let transport = &self.context.transport;
        if transport.has_room(transport.node()) && !transport.has_room(node) {
            return Err(MembershipError::Refused(format!("the disk of node {node} is nearly full")));
        }
        let fitness = transport.fitness(node);
        if fitness.prevents_leading() {
            let why = fitness.cause.map_or("only one of its two links with the leader works", UnfitCause::description);
            return Err(MembershipError::Refused(format!("node {node} cannot lead, because {why}")));
        }
        if transport.is_clock_off(node) {
            return Err(MembershipError::Refused(format!("the clock of node {node} is far from the leader's")));
        }
        tracing::info!(shard = %self.shard, %to, "transferring leadership");
        failpoint!("membership.transfer_leader", await);
        let handed_over = timeout(self.transfer_timeout(node), self.hand_over(to, node));
        let result = self.without_proposals(handed_over).await.unwrap_or(Err(MembershipError::OutcomeUnknown));
        if let Err(error) = &result {
            tracing::info!(shard = %self.shard, %to, %error, leads = self.is_leader(), "leader transfer failed");
        }
        result
    }

    /// Returns the timeout of a transfer to a replica on `node`. It covers the entries in flight and an election.
    fn transfer_timeout(&self, node: NodeId) -> Duration {
        let transport = &self.context.transport;
        let sync_time = transport.sync_time(node).max(transport.sync_time(transport.node())).unwrap_or_default();
        (self.context.timing.election_max + transport.farthest().min(ROUND_TRIP_MAX) + sync_allowance(sync_time)) * 2
    }

    async fn hand_over(&self, to: ReplicaId, node: NodeId) -> Result<(), MembershipError> {
        self.outbound.hurry(to);
        // An entry that waits for disk space is committed, so the successor applies it.
        if !self.waits_for_disk() {
            self.proposals.landed().await;
        }
        let mut leader = self.watch_leader();
        let Some(own) = self.leader().filter(|leader| leader.replica == self.replica) else {
            return Err(MembershipError::NotLeader { leader: self.leader() });
        };
        let vote = Vote::new_committed(own.term, self.replica.0);
        let request = TransferLeaderRequest::new(vote, to.0, self.log.bounds().last_log_id);
        self.outbound.hurry(to);
        let given_up_before = self.handover.lease_given_up.swap(true, Ordering::SeqCst);
        let body = transport::encode_transfer(&request);
        let answer = self.send(node, to.0, FrameKind::TransferLeader, body, self.transfer_timeout(node)).await;
        let refusal = match answer.map(|answer| transport::decode_transferred(&answer)) {
            Ok(Ok(Ok(()))) => None,
            Ok(Ok(Err(refusal))) => Some(refusal.to_string()),
            Err(refusal @ (CallError::Refused { .. } | CallError::QueueFull(_))) => Some(refusal.to_string()),
            // The successor may have received the request.
            Ok(Err(_)) | Err(CallError::Unreachable { .. } | CallError::Timeout { .. }) => {
                return Err(MembershipError::OutcomeUnknown);
            }
        };
        if let Some(refusal) = refusal {
            self.handover.lease_given_up.store(given_up_before, Ordering::SeqCst);
            return Err(MembershipError::Refused(format!("replica {to} refused the leader transfer: {refusal}")));
        }
        let passed = leader.wait_for(|leader| leader.is_some_and(|leader| leader != own));
        match passed.await {
            Ok(leader) if leader.is_some_and(|leader| leader.replica == to) => Ok(()),
            Ok(_) => Err(MembershipError::OutcomeUnknown),
            Err(_) => Err(MembershipError::Stopped),
        }
    }

    /// Returns the fittest and most up-to-date live voter that can lead, has disk space and has no clock skew. Returns
    /// `None` if there is none, or if this replica is not the leader.
    #[must_use]
    pub fn best_successor(&self) -> Option<ReplicaId> {
        self.best_successor_below(Fitness::PROHIBITIVE_HANDICAP)
    }

    /// Like [`Replica::best_successor`], among the voters whose node's handicap is below `limit`.
    pub(super) fn best_successor_below(&self, limit: u8) -> Option<ReplicaId> {
        let status = self.standing();
        let handicap = |node| self.context.transport.fitness(node).handicap();
        let is_voter = |replica: ReplicaId| status.voters.iter().any(|(voter, _)| *voter == replica);
        let fit = status.followers.iter().filter(|follower| {
            is_voter(follower.replica)
                && handicap(follower.node) < limit
                && !is_lagging(&status, follower, TRANSFER_LAG_MAX)
                && self.context.transport.has_room(follower.node)
                && !self.context.transport.is_clock_off(follower.node)
        });
        let best = fit.min_by_key(|follower| (handicap(follower.node), Reverse(follower.matched), follower.replica));
        best.map(|best| best.replica)
    }

    /// Keeps trying to transfer leadership while this replica leads although it may not, or needs a new term.
    pub(super) async fn step_aside(self: Arc<Self>) {
        let is_due = || self.is_leader() && (!self.leads_if_elected() || self.must_regain_lease());
        // Only one task runs. Check again after clearing the flag, because a task that found it set has exited.
        while is_due() && !self.handover.stepping_aside.swap(true, Ordering::AcqRel) {
            // Wait first. If no replica may lead, leadership would otherwise circulate without a pause.
            let pause = tokio::time::sleep(self.context.timing.election_max);
            let stopped = self.stopping.run_until_cancelled(pause).await.is_none();
            if !stopped
                && is_due()
                && let Some(to) = self.best_successor()
            {
                // The result is logged, and the loop checks it.
                let _ = self.transfer_leader(to).await;
            }
            self.handover.stepping_aside.store(false, Ordering::Release);
            if stopped {
                return;
            }
        }
    }
}
