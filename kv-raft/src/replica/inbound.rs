//! Handles the messages that a replica receives from the other replicas of its shard.
//!
//! Invariants: any Raft message wakes a hibernated replica, but a leadership confirmation for a read and the poll
//! before an early election do not; with a full disk, a replica persists nothing but votes.
//!
//! Not here: decoding (`transport::messages`); the Raft protocol (openraft).

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use kv_proto::ids::{NodeId, ReplicaId, SYSTEM_SHARD};
use kv_proto::pb::raft::v1::FrameKind;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::{AppendEntriesRequest, VoteRequest, VoteResponse};
use openraft::storage::Snapshot;
use tokio_util::sync::CancellationToken;

use super::Replica;
use crate::failpoint;
use crate::state_machine::{SnapshotData, SnapshotSink};
use crate::transport::{self, Inbound, Origin};
use crate::types::{LogId, ShardRaft, SnapshotMeta, Vote};

impl Inbound for Replica {
    fn replica(&self) -> ReplicaId {
        self.replica
    }

    fn handle(
        self: Arc<Self>,
        from: Origin,
        kind: FrameKind,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, String>> {
        match kind {
            FrameKind::Append => async move { self.append(from, body).await }.boxed(),
            FrameKind::Vote => async move { self.vote(&body).await }.boxed(),
            FrameKind::PreVote => async move { self.pre_vote(from.node, &body).await }.boxed(),
            FrameKind::TransferLeader => async move { self.transferred(&body).await }.boxed(),
            FrameKind::Hibernate => async move { self.handle_hibernate(from.node, &body) }.boxed(),
            FrameKind::Wake => async move {
                self.touch_and_wake();
                Ok(Bytes::new())
            }
            .boxed(),
            FrameKind::Checked => async move { self.checked(from.replica, &body) }.boxed(),
            FrameKind::ReadIndex => async move { self.serve_read_index(from.replica).await }.boxed(),
            FrameKind::Confirm => futures::future::ready(self.confirm(&body)).boxed(),
            FrameKind::ReserveDisk => async move { self.handle_disk_request(&body).await }.boxed(),
            FrameKind::Unspecified => async { Err("unknown frame kind".to_owned()) }.boxed(),
        }
    }

    fn stopping(&self) -> CancellationToken {
        self.stopping.clone()
    }

    fn prepare_for_snapshot(
        self: Arc<Self>,
        vote: Vote,
        covered: Vec<LogId>,
    ) -> BoxFuture<'static, Result<(), String>> {
        async move {
            self.check_applies()?;
            self.apply_committed_splits(vote, &covered).await
        }
        .boxed()
    }

    fn begin_snapshot(&self, meta: SnapshotMeta) -> Result<SnapshotSink, String> {
        self.context.check_room(|| self.shard == SYSTEM_SHARD)?;
        self.check_applies()?;
        self.context.data.receive_snapshot(self.shard, meta).map_err(|e| e.to_string())
    }

    fn install_snapshot(
        self: Arc<Self>,
        vote: Vote,
        meta: SnapshotMeta,
        data: SnapshotData,
    ) -> BoxFuture<'static, Result<Vote, String>> {
        async move {
            self.wake();
            let snapshot = Snapshot { meta, snapshot: data };
            let installed = self.raft.install_full_snapshot(vote, snapshot).await.map_err(|e| e.to_string())?;
            Ok(installed.vote)
        }
        .boxed()
    }
}

impl Replica {
    async fn append(&self, from: Origin, body: Bytes) -> Result<Bytes, String> {
        let leader = from.node;
        let bytes = body.len();
        let request: AppendEntriesRequest<ShardRaft> = transport::decode_append(body).map_err(|e| e.to_string())?;
        if from.waives_lease {
            self.record_waiver(request.vote.leader_id);
        }
        self.heard_leader();
        if !request.entries.is_empty() {
            self.context.check_room(|| self.shard == SYSTEM_SHARD || !self.context.transport.has_room(leader))?;
            if self.shard != SYSTEM_SHARD {
                self.context.check_backlog(&request.entries, bytes)?;
                self.check_unapplied_entries()?;
            }
            self.context.count_log_bytes(bytes);
            self.count_followed(&request.entries, bytes);
            self.touch();
        }
        failpoint!("replica.append");
        self.wake();
        if self.log.vote() < Some(request.vote) {
            // Saving a new leader's vote blocks the Raft core, whose election timer keeps running meanwhile.
            self.delay_campaign(self.context.timing.election_min);
        }
        let response = self.raft.append_entries(request).await.map_err(|e| e.to_string())?;
        failpoint!("replica.appended", await);
        Ok(transport::encode_appended(&response))
    }

    async fn vote(self: Arc<Self>, body: &[u8]) -> Result<Bytes, String> {
        let request: VoteRequest<ShardRaft> = transport::decode_vote_request(body).map_err(|e| e.to_string())?;
        if self.wake() {
            Arc::clone(&self).wake_leader();
        }
        let response = self.raft.vote(request).await.map_err(|e| e.to_string())?;
        if response.vote_granted {
            // Wait for the winner's first heartbeat as long as for any later one. openraft waits only half as long.
            self.delay_campaign(self.context.timing.election_max * 2);
        }
        failpoint!("replica.voted", await);
        Ok(transport::encode_vote_response(&response))
    }

    async fn pre_vote(self: Arc<Self>, candidate: NodeId, body: &[u8]) -> Result<Bytes, String> {
        let request: VoteRequest<ShardRaft> = transport::decode_vote_request(body).map_err(|e| e.to_string())?;
        let own_response = |granted| VoteResponse::new(self.raft.server_metrics().borrow_watched().vote, None, granted);
        if request.leadership_transfer_from.is_some() {
            return Ok(transport::encode_vote_response(&own_response(self.agrees_to_early_election(&request))));
        }
        // A hibernated leader sends no heartbeats, but needs no replacement while its node is alive. Neither does a
        // leader that has just woken and has not yet renewed its lease.
        let asks_again = self.is_leader() && self.asks_for() < self.context.timing.election_max;
        let leader_lives = self.sleeps_under_living_leader() || asks_again || self.are_heartbeats_delayed(candidate);
        if self.wake() {
            Arc::clone(&self).wake_leader();
        }
        let mut response = if leader_lives && self.suspected_leader().is_none() {
            own_response(false)
        } else {
            self.raft.pre_vote(request).await.map_err(|e| e.to_string())?
        };
        // Check this last, because openraft responds only after it has saved a vote that was in progress.
        response.vote_granted &= !self.is_election_pending();
        Ok(transport::encode_vote_response(&response))
    }

    async fn transferred(&self, body: &[u8]) -> Result<Bytes, String> {
        let request = transport::decode_transfer(body).map_err(|e| e.to_string())?;
        // Replicas that all wait for disk space would pass the leadership around for ever.
        self.check_applies()?;
        // Even an unfit replica accepts, and then transfers leadership again. A leader that has left the group uses
        // openraft's own transfer, which does not recover from a refusal.
        self.wake();
        let response = self.raft.handle_transfer_leader(request).await.map_err(|e| e.to_string())?;
        Ok(transport::encode_transferred(&response))
    }
}
