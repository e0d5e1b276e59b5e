//! Implements openraft's network traits on top of the shared links between nodes.
//!
//! Invariants: every call has a timeout, which is longer than openraft suggests because openraft accepts late
//! responses; a pre-vote is always sent, never assumed to be granted.
//!
//! Not here: sending frames (`link`); pipelining appends (`appends`); snapshot transfer (`snapshot`).

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::Stream;
use kv_proto::ids::{NodeId, ReplicaId, ShardId};
use kv_proto::pb::admin::v1::EventKind;
use kv_proto::pb::raft::v1::{Frame, FrameKind};
use openraft::base::{BoxFuture as RaftFuture, BoxStream};
use openraft::errors::{
    NetworkError, RPCError, RPCError as Error, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{RPCOption, RPCTypes};
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::appends::{Append, Appended, Appends, DelayLimits, Request};
use super::contact::Contact;
use super::link::{CallError, Link};
use super::messages::{self, MessageError};
use super::{Inner, snapshot};
use crate::metrics::Stage;
use crate::state_machine::SnapshotData;
use crate::timing::SYNC_TIME_MAX;
use crate::types::{Member, ShardRaft, SnapshotMeta, Vote};

/// The shard and replica that send a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaAddress {
    pub(crate) shard: ShardId,
    pub(crate) replica: ReplicaId,
}

/// The state that a replica shares with its outgoing connections.
#[derive(Debug, Default)]
pub(crate) struct Outbound {
    silent: AtomicBool,
    /// The term in which the leader has resigned, and sends no appends (`replica::resignation`). No leader has term 0.
    suspended_term: AtomicU64,
    first: AtomicU64,
    /// Whether appends waive the leader lease (`replica::failover`).
    pub(crate) waives_lease: AtomicBool,
    /// The latest term in which an append has done so. No leader has term 0.
    waived_term: AtomicU64,
    /// Whether the shard spends messages to avoid batching delays.
    pub(crate) favours_latency: Arc<AtomicBool>,
    followers: Mutex<BTreeMap<ReplicaId, Arc<Follower>>>,
}

/// The state that the connections to one follower share.
#[derive(Debug, Default)]
struct Follower {
    /// The signal to send delayed requests immediately.
    hurry: Arc<Notify>,
    contact: Mutex<Contact>,
}

impl Outbound {
    /// Suspends or resumes heartbeats, which are appends without entries.
    pub(crate) fn set_silent(&self, silent: bool) {
        self.silent.store(silent, Ordering::Release);
    }

    pub(crate) fn is_silent(&self) -> bool {
        self.silent.load(Ordering::Acquire)
    }

    /// Suspends all appends of a term, or resumes them.
    pub(crate) fn suspend_appends(&self, term: Option<u64>) {
        self.suspended_term.store(term.unwrap_or(0), Ordering::Release);
    }

    /// Returns why a request must not be sent.
    fn suspension(&self, request: &Request) -> Option<&'static str> {
        if request.vote.leader_id.term == self.suspended_term.load(Ordering::Acquire) {
            return Some("appends are suspended: the leader has resigned");
        }
        (request.entries.is_empty() && self.is_silent()).then_some("heartbeats are suspended: no quorum")
    }

    /// Returns whether an append of `term` carries a waiver. Lease reads see the waiver before any follower does.
    fn waive(&self, term: u64) -> bool {
        let waives = self.waives_lease.load(Ordering::SeqCst);
        if waives {
            self.waived_term.fetch_max(term, Ordering::SeqCst);
        }
        waives
    }

    /// Returns whether this replica has waived its lease in `term` or later.
    pub(crate) fn has_waived(&self, term: u64) -> bool {
        self.waived_term.load(Ordering::SeqCst) >= term
    }

    /// Stops sending entries below `first`. A follower that still needs them gets a snapshot.
    pub(crate) fn purge_below(&self, first: u64) {
        self.first.fetch_max(first, Ordering::AcqRel);
    }

    /// Returns whether a request contains entries that are about to be purged.
    fn is_too_late(&self, request: &Request) -> bool {
        let first = request.entries.first().map(|entry| entry.log_id.index);
        first.is_some_and(|first| first < self.first.load(Ordering::Acquire))
    }

    /// Sends the follower's delayed request immediately, or its next one if none is delayed, because the follower is
    /// waiting for it.
    pub(crate) fn hurry(&self, to: ReplicaId) {
        if let Some(follower) = self.followers.lock().get(&to) {
            follower.hurry.notify_one();
        }
    }

    /// Returns the signal that [`Outbound::hurry`] raises for a follower.
    #[cfg(test)]
    pub(crate) fn hurry_of(&self, to: ReplicaId) -> Arc<Notify> {
        Arc::clone(&self.follower(to).hurry)
    }

    /// Returns whether any follower needs a heartbeat, because no append has been sent to it within `gap`.
    pub(crate) fn is_heartbeat_due(&self, gap: Duration) -> bool {
        let now = Instant::now();
        let followers = self.followers.lock();
        // A replica that has left the group has no connection.
        let connected = followers.values().filter(|follower| Arc::strong_count(follower) > 1);
        // One heartbeat round serves all followers, so take the refusals of each.
        connected.filter(|follower| follower.contact.lock().take_due(gap, now)).count() > 0
    }

    fn follower(&self, to: ReplicaId) -> Arc<Follower> {
        Arc::clone(self.followers.lock().entry(to).or_default())
    }
}

/// Creates a replica's connections to the other replicas of its shard.
pub(crate) struct Network {
    inner: Arc<Inner>,
    from: ReplicaAddress,
    outbound: Arc<Outbound>,
}

impl Network {
    pub(crate) fn new(inner: Arc<Inner>, from: ReplicaAddress, outbound: Arc<Outbound>) -> Self {
        Self { inner, from, outbound }
    }
}

impl RaftNetworkFactory<ShardRaft> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, member: &Member) -> Connection {
        let to = ReplicaId(target);
        let link = self.inner.link(NodeId(member.node));
        let inner = Arc::clone(&self.inner);
        let outbound = Arc::clone(&self.outbound);
        let follower = outbound.follower(to);
        Connection { inner, link, from: self.from, to, outbound, follower, permit: None }
    }
}

/// A logical connection from one replica to another.
pub(crate) struct Connection {
    inner: Arc<Inner>,
    link: Arc<Link>,
    from: ReplicaAddress,
    to: ReplicaId,
    outbound: Arc<Outbound>,
    follower: Arc<Follower>,
    /// The permit for the next snapshot transfer.
    permit: Option<snapshot::SendPermit>,
}

impl Connection {
    /// Returns the link, or a new one if the node was removed and added again.
    fn link(&self) -> Arc<Link> {
        let node = self.link.node();
        if self.link.is_closed() && self.inner.directory.address(node).is_some() {
            return self.inner.link(node);
        }
        Arc::clone(&self.link)
    }

    fn call(
        &self,
        kind: FrameKind,
        body: Bytes,
        within: Duration,
    ) -> impl Future<Output = Result<Bytes, CallError>> + use<> {
        self.link().call(self.frame(kind, body), within)
    }

    fn frame(&self, kind: FrameKind, body: Bytes) -> Frame {
        Frame {
            shard_id: self.from.shard.0,
            from_replica_id: self.from.replica.0,
            to_replica_id: self.to.0,
            kind: kind.into(),
            body,
            ..Frame::default()
        }
    }

    /// Returns a converter from call errors to openraft's errors.
    fn error(&self, action: RPCTypes) -> impl Fn(CallError) -> RPCError<ShardRaft> + use<> {
        let id = self.from.replica.0;
        let target = self.to.0;
        move |error| match error {
            CallError::Unreachable { .. } | CallError::Refused { .. } => {
                Error::Unreachable(Unreachable::from_string(error))
            }
            CallError::QueueFull(_) => Error::Network(NetworkError::from_string(error)),
            CallError::Timeout { after, .. } => Error::Timeout(Timeout { action, id, target, timeout: after }),
        }
    }

    /// The call is queued now; the future waits for the response.
    fn append(&self, request: &Request) -> Append {
        let error = self.error(RPCTypes::AppendEntries);
        if self.outbound.is_too_late(request) {
            // openraft does not purge while it replicates to a responsive follower. An error makes it reconsider.
            let late = Error::Network(NetworkError::from_string("the follower is too far behind for the log"));
            return Append { answer: Box::pin(std::future::ready(Err(late))), bytes: 0 };
        }
        if let Some(reason) = self.outbound.suspension(request) {
            let silent = CallError::Unreachable { node: self.link.node(), reason: reason.to_owned() };
            return Append { answer: Box::pin(std::future::ready(Err(error(silent)))), bytes: 0 };
        }
        let body = messages::encode_append(request);
        let bytes = body.len();
        let observed = (!request.entries.is_empty()).then(|| Arc::clone(&self.inner.metrics));
        let sent = Instant::now();
        let node = self.link.node();
        let prev = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(prev);
        let sync_time = self.inner.peers.sync_time(node).unwrap_or_default();
        let waives_lease = self.outbound.waive(request.vote.leader_id.term);
        let frame = Frame { waives_lease, ..self.frame(FrameKind::Append, body) };
        let answer = self.link().call(frame, self.inner.config.timing.call_timeout(sync_time));
        let follower = Arc::clone(&self.follower);
        follower.contact.lock().record_sent(sent);
        let answer = async move {
            let answer = answer.await;
            if matches!(answer, Err(CallError::Refused { .. })) {
                follower.contact.lock().record_refusal();
            }
            let answer = answer.map_err(error)?;
            if let Some(metrics) = observed {
                let taken = sent.elapsed();
                metrics.observe_duration(Stage::Replicate, taken);
                metrics.timeline.took(EventKind::SlowFollower, node.0, taken);
            }
            decoded(messages::decode_appended(&answer, prev, last))
        };
        Append { answer: Box::pin(answer), bytes }
    }

    /// Waits for a snapshot permit. The returned error makes openraft retry immediately with a new view.
    async fn wait_for_permit(&mut self, cancel: impl Future<Output = ReplicationClosed>) -> StreamingError<ShardRaft> {
        let id = self.from.replica.0;
        let target = self.to.0;
        let began = Instant::now();
        tokio::select! {
            permit = self.inner.snapshots.permit() => self.permit = permit,
            closed = cancel => return StreamingError::Closed(closed),
        }
        StreamingError::Timeout(Timeout { action: RPCTypes::InstallSnapshot, id, target, timeout: began.elapsed() })
    }
}

impl RaftNetworkV2<ShardRaft> for Connection {
    type SnapshotData = SnapshotData;

    async fn append_entries(&mut self, request: AppendEntriesRequest<ShardRaft>, _option: RPCOption) -> Appended {
        self.append(&request).answer.await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> RaftFuture<'s, Result<BoxStream<'s, Appended>, RPCError<ShardRaft>>>
    where
        S: Stream<Item = AppendEntriesRequest<ShardRaft>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let this = &*self;
            let send = move |request: &Request| this.append(request);
            let appends = Appends::new(
                input,
                send,
                DelayLimits::until(
                    Arc::clone(&this.follower.hurry),
                    Arc::clone(&this.outbound.favours_latency),
                    Arc::clone(&this.inner.commit_groups),
                ),
            );
            Ok(Box::pin(futures::stream::unfold(appends, Appends::next)) as BoxStream<'s, Appended>)
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<ShardRaft>,
        _option: RPCOption,
    ) -> Result<VoteResponse<ShardRaft>, RPCError<ShardRaft>> {
        let body = messages::encode_vote_request(&request);
        // An idle voter has not yet noticed that its disk has become slow.
        let answer = self.call(FrameKind::Vote, body, self.inner.config.timing.call_timeout(SYNC_TIME_MAX)).await;
        decoded(messages::decode_vote_response(&answer.map_err(self.error(RPCTypes::Vote))?))
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<ShardRaft>,
        _option: RPCOption,
    ) -> Result<VoteResponse<ShardRaft>, RPCError<ShardRaft>> {
        let body = messages::encode_vote_request(&request);
        let answer = self.call(FrameKind::PreVote, body, self.inner.config.timing.call_timeout(Duration::ZERO)).await;
        decoded(messages::decode_vote_response(&answer.map_err(self.error(RPCTypes::PreVote))?))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<ShardRaft, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<ShardRaft>, StreamingError<ShardRaft>> {
        let Some(permit) = self.permit.take().or_else(|| self.inner.snapshots.try_send_permit()) else {
            // Holding the view while waiting would pin disk space and then send outdated data.
            drop(snapshot);
            return Err(self.wait_for_permit(cancel).await);
        };
        let meta: SnapshotMeta = snapshot.meta;
        let sending = snapshot::TransferSpec { from: self.from, to: self.to, node: self.link.node(), vote, meta };
        tokio::select! {
            sent = snapshot::send(&self.inner, permit, sending, snapshot.snapshot) => {
                sent.map(SnapshotResponse::new).map_err(|error| {
                    tracing::info!(shard = %self.from.shard, to = %self.to, %error, "cannot send snapshot");
                    StreamingError::Unreachable(Unreachable::from_string(error))
                })
            }
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    /// Only a leader that was removed from its group sends this. `replica::leader_transfer` makes all other transfers.
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<ShardRaft>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<ShardRaft>, RPCError<ShardRaft>> {
        let body = messages::encode_transfer(&request);
        let answer = self.call(FrameKind::TransferLeader, body, option.soft_ttl()).await;
        decoded(messages::decode_transferred(&answer.map_err(self.error(RPCTypes::TransferLeader))?))
    }
}

fn decoded<T>(message: Result<T, MessageError>) -> Result<T, RPCError<ShardRaft>> {
    message.map_err(|error| Error::Network(NetworkError::from_string(error)))
}
