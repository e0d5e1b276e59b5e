//! Finds a shard's leader for a request, and holds the request while the shard elects one. Key-value requests, Redis jobs
//! and catalog edits all use it.
//!
//! A held request continues as soon as the local replica learns of a leader. A node without a replica forwards the request
//! to a node with one, which holds it.
//!
//! A node that is out of service still sends heartbeats, but its replicas fall behind. Requests **bypass** them wherever a
//! quorum of fit voters remains: other nodes wait for a new leader, and the node itself forwards as if it had no replica.
//!
//! Invariants:
//! - a request is held for at most [`LeaderLocator::hold_timeout`], and never beyond its deadline;
//! - held requests keep their memory charges, and fill at most half of a stream, so other shards' requests pass them;
//! - liveness only selects a route, and no guarantee depends on it.
//!
//! Not here: the decision to hold (`router`); sending the request, and whether it may be sent twice (the callers).

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use kv_node_base::config::Config;
use kv_node_catalog::{CatalogView, Leaders, ShardInfo};
use kv_proto::ids::{NodeId, ShardId};
use kv_proto::pb::admin::v1::UnfitCause;
use kv_proto::pb::v1::RequestHeader;
use kv_raft::data_engine::ReadView;
use kv_raft::replica::{ReadError, ReadMode, Replica};
use kv_raft::transport::{Alive, FitnessByNode};
use kv_raft::types::LeaderInfo;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::cluster::host::Host;
use crate::router::{Liveness, LocalLeadership, Observations, ReplicaRequirement, RoutePlan, RoutingState, has_quorum};

/// The hold timeout, in election timeouts: one for the leader's lease, one for the election timer, and one to spare.
const HELD_ELECTION_TIMEOUTS: u32 = 3;

/// How soon a request is routed again without an event. None occurs if only the connection to a live leader failed.
const RECHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Holding ends this long before the deadline. A later attempt would only turn a refusal into an unknown outcome.
const DEADLINE_MARGIN: Duration = Duration::from_millis(10);

/// How long a live node that has just lost its leadership gets to respond, before the request is sent to its successor.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(100);

/// A node's knowledge of the leaders of all shards and of their nodes' liveness.
pub struct LeaderLocator {
    host: Arc<Host>,
    leaders: Arc<Leaders>,
    view: Arc<ArcSwap<CatalogView>>,
    started: Instant,
    hold_timeout: Duration,
    /// The bytes of requests that may still be held.
    capacity: Semaphore,
    /// The size for which a smaller request counts, so that the capacity also limits the number of requests.
    request_bytes_min: u64,
}

/// The attempts of one request to reach a leader.
pub struct LeaderSearch {
    /// The nodes that have failed to serve the request since it was last held.
    pub tried: Vec<NodeId>,
    deadline: Instant,
    held_since: Option<Instant>,
    held_until: Option<Instant>,
}

impl LeaderSearch {
    /// Starts a search that avoids the nodes in `tried`.
    #[must_use]
    #[inline]
    pub fn new(deadline: Instant, tried: Vec<NodeId>) -> Self {
        Self { tried, deadline, held_since: None, held_until: None }
    }

    /// Records that the request was forwarded to `node` in vain. If that node has failed, the request has waited for its
    /// successor there.
    pub fn leave(&mut self, node: NodeId) {
        self.tried.push(node);
        self.held_until = Some(Instant::now());
    }

    /// Returns when the request last stopped waiting for a leader, if it ever waited.
    #[must_use]
    #[inline]
    pub fn held_until(&self) -> Option<Instant> {
        self.held_until
    }
}

/// Subscriptions to the events that can change a shard's route.
struct RouteEvents {
    leader: Option<watch::Receiver<Option<LeaderInfo>>>,
    suspects: watch::Receiver<()>,
    alive: watch::Receiver<Alive>,
    fitness: watch::Receiver<FitnessByNode>,
}

impl RouteEvents {
    async fn next(&mut self) {
        let leader = async { self.leader.as_mut()?.changed().await.ok() };
        tokio::select! {
            biased;
            Some(()) = leader => {}
            Ok(()) = self.suspects.changed() => {}
            Ok(()) = self.alive.changed() => {}
            Ok(()) = self.fitness.changed() => {}
            else => pending().await,
        }
    }
}

impl LeaderLocator {
    /// Creates the locator of a node.
    #[must_use]
    pub fn new(host: Arc<Host>, leaders: Arc<Leaders>, view: Arc<ArcSwap<CatalogView>>, config: &Config) -> Self {
        let stream_bytes = config.stream_bytes_max.min(u32::MAX.into());
        let calls = config.stream_calls_max.min(config.requests_max).max(1);
        Self {
            host,
            leaders,
            view,
            started: Instant::now(),
            hold_timeout: config.election_timeout_max * HELD_ELECTION_TIMEOUTS,
            capacity: Semaphore::new((stream_bytes / 2) as usize),
            request_bytes_min: stream_bytes / u64::from(calls),
        }
    }

    /// Returns the time within which a shard with a quorum replaces a failed leader.
    #[must_use]
    pub fn hold_timeout(&self) -> Duration {
        self.hold_timeout
    }

    /// Stops holding requests, so that they do not delay the node's shutdown.
    pub fn close(&self) {
        self.capacity.close();
    }

    /// Returns the shard's leader as far as this node knows. It may have failed.
    #[must_use]
    pub fn known_leader(&self, shard: ShardId) -> Option<NodeId> {
        match self.current_replica(shard) {
            Some(replica) => replica.leader().map(|leader| leader.node),
            None => self.leaders.leader(shard).map(|leader| leader.node),
        }
    }

    /// Returns whether a shard is known to have no leader or no quorum.
    #[must_use]
    pub fn lacks_leader(&self, shard: &ShardInfo) -> bool {
        let is_unled = match self.known_leader(shard.id()) {
            Some(leader) => self.liveness_in(shard.id(), leader) != Liveness::Up,
            // A node learns the leader of a shard that it does not host only when it uses that shard.
            None => self.current_replica(shard.id()).is_some(),
        };
        is_unled || !has_quorum(shard, |node| self.liveness(node) == Liveness::Up)
    }

    /// Returns this node's replica of a shard, unless requests bypass it.
    #[must_use]
    pub fn current_replica(&self, shard: ShardId) -> Option<Arc<Replica>> {
        self.host.replica(shard).filter(|_| !self.bypasses(shard, self.own()))
    }

    /// Completes once requests bypass this node's replica of a shard.
    pub async fn bypassed(&self, shard: ShardId) {
        let mut fitness = self.host.context().transport().watch_fitness();
        while !self.bypasses(shard, self.own()) {
            if self.is_out_of_service(self.own()) {
                sleep(RECHECK_INTERVAL).await;
            } else if fitness.changed().await.is_err() {
                pending::<()>().await;
            }
        }
    }

    /// Makes a read that may wait for a follower to apply entries, which a bypassed replica would never do.
    pub async fn read_unless_bypassed(&self, replica: &Replica, mode: ReadMode) -> Result<ReadView, ReadError> {
        tokio::select! {
            biased;
            read = replica.read(mode) => read,
            () = self.bypassed(replica.shard()) => Err(ReadError::NotLeader { leader: None }),
        }
    }

    /// Removes an unreachable leader from the cache.
    pub fn forget(&self, shard: ShardId, node: NodeId) {
        self.leaders.forget(shard, node);
    }

    /// Returns whether requests and clients may be sent to a node.
    #[must_use]
    pub fn is_up(&self, node: NodeId) -> bool {
        self.liveness(node) == Liveness::Up && !self.is_out_of_service(node)
    }

    /// Returns whether a node has not been heard for longer than an election takes.
    #[must_use]
    pub fn is_down(&self, node: NodeId) -> bool {
        self.heartbeat_liveness(node) == Liveness::Down
    }

    /// Returns whether this node cannot connect to a peer whose heartbeats it receives.
    #[must_use]
    pub fn is_unreachable(&self, node: NodeId) -> bool {
        let transport = self.host.context().transport();
        transport.fitness(node).is_one_way && !transport.peers().iter().any(|peer| peer.node == node && peer.connected)
    }

    /// Returns whether this node cannot connect to most peers, although they reach it. It cannot forward requests, so its
    /// clients must move.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        self.host.context().transport().fitness(self.own()).cause == Some(UnfitCause::NoOutboundLinks)
    }

    fn own(&self) -> NodeId {
        self.host.context().transport().node()
    }

    fn is_out_of_service(&self, node: NodeId) -> bool {
        self.host.context().transport().fitness(node).is_out_of_service()
    }

    fn bypasses(&self, shard: ShardId, node: NodeId) -> bool {
        self.is_out_of_service(node)
            && self.view.load().shard(shard).is_some_and(|shard| has_quorum(shard, |voter| self.is_up(voter)))
    }

    /// Returns the state of a node for the requests of one shard. A bypassed leader is about to be replaced.
    fn liveness_in(&self, shard: ShardId, node: NodeId) -> Liveness {
        if self.bypasses(shard, node) { Liveness::Suspected } else { self.liveness(node) }
    }

    fn liveness(&self, node: NodeId) -> Liveness {
        if self.is_unreachable(node) { Liveness::Down } else { self.heartbeat_liveness(node) }
    }

    fn heartbeat_liveness(&self, node: NodeId) -> Liveness {
        let transport = self.host.context().transport();
        let own = transport.node();
        // A removed node gets no heartbeats, but still forwards requests.
        let is_member = || self.view.load().members().any(|member| member.node_id == own.0);
        if node == own || (transport.has_streams(node) && transport.alive(node)) || !is_member() {
            Liveness::Up
        } else if transport.last_heard(node).unwrap_or_else(|| self.started.elapsed()) >= self.hold_timeout {
            Liveness::Down
        } else if transport.is_suspected(node) {
            Liveness::Suspected
        } else {
            Liveness::Silent
        }
    }

    /// Makes one routing decision from the current state of the local replica and of the peers.
    #[must_use]
    #[inline]
    pub fn plan(
        &self,
        routing: &RoutingState<'_>,
        header: &RequestHeader,
        shard: &ShardInfo,
        need: ReplicaRequirement,
        replica: Option<&Replica>,
        tried: &[NodeId],
    ) -> RoutePlan {
        let hosted = replica.map(|replica| {
            let leader = replica.leader();
            let leads = leader.is_some_and(|leader| leader.replica == replica.replica());
            LocalLeadership { leads, leader: leader.map(|leader| leader.node) }
        });
        // A leader that is out of service gives up its shard, so a leader's first attempt needs no check.
        let hosted =
            hosted.filter(|hosted| hosted.leads && tried.is_empty() || !self.bypasses(shard.id(), routing.node));
        let liveness = &|node| self.liveness_in(shard.id(), node);
        routing.plan(header, shard, need, Observations { hosted, tried, liveness })
    }

    fn plan_for_leader(&self, header: &RequestHeader, shard: &ShardInfo, tried: &[NodeId]) -> RoutePlan {
        let view = self.view.load();
        let node = self.host.context().transport().node();
        let routing = RoutingState { view: &view, leaders: &self.leaders, node };
        let replica = self.current_replica(shard.id());
        self.plan(&routing, header, shard, ReplicaRequirement::Leader, replica.as_deref(), tried)
    }

    /// Routes a request to the shard's leader, and holds it during an election. Returns [`RoutePlan::Hold`] only if the
    /// request can be held no longer.
    pub async fn route(
        &self,
        search: &mut LeaderSearch,
        header: &RequestHeader,
        shard: &ShardInfo,
        bytes: u64,
    ) -> RoutePlan {
        loop {
            let plan = self.plan_for_leader(header, shard, &search.tried);
            if !matches!(plan, RoutePlan::Hold(_)) || !Box::pin(self.hold(search, header, shard, bytes)).await {
                return plan;
            }
        }
    }

    /// Holds a request of `bytes` until its route may have changed. Returns false if it must be refused instead.
    pub async fn hold(&self, search: &mut LeaderSearch, header: &RequestHeader, shard: &ShardInfo, bytes: u64) -> bool {
        let now = Instant::now();
        let hold_left = self.hold_timeout.saturating_sub(now - *search.held_since.get_or_insert(now));
        // The refusal must reach a forwarding node before that node times out.
        let margin = DEADLINE_MARGIN + self.host.context().transport().farthest();
        let left = hold_left.min(search.deadline.saturating_duration_since(now + margin));
        if left.is_zero() {
            return false;
        }
        let bytes = u32::try_from(bytes.max(self.request_bytes_min)).unwrap_or(u32::MAX);
        let Ok(_held) = self.capacity.try_acquire_many(bytes) else { return false };
        let mut events = self.subscribe(shard.id());
        // The election may have ended before the subscription.
        if matches!(self.plan_for_leader(header, shard, &search.tried), RoutePlan::Hold(_)) {
            let _ = timeout_at(now + left.min(RECHECK_INTERVAL), events.next()).await;
            search.tried.clear();
            search.held_until = Some(Instant::now());
        }
        // A node that has stopped its replicas meanwhile would relay the request, and could not report the outcome.
        !self.capacity.is_closed()
    }

    /// Completes when a request that is being forwarded to `node` should stop waiting for it. `may_resend` returns whether
    /// the request can safely go to another node. If not, it waits until `node` has both failed and been replaced, because
    /// a live node reports the outcome.
    pub async fn superseded(&self, shard: ShardId, node: NodeId, may_resend: impl Fn() -> bool) {
        let mut events = self.subscribe(shard);
        // This is not `node` if that node only relays the request.
        let first_leader = self.known_leader(shard);
        loop {
            let leader = self.known_leader(shard);
            let is_led_elsewhere = leader.is_some_and(|leader| leader != node);
            let has_replica = || self.current_replica(shard).is_some();
            if self.liveness_in(shard, node) == Liveness::Up {
                if is_led_elsewhere && leader != first_leader && has_replica() && may_resend() {
                    sleep(HANDOVER_TIMEOUT).await;
                    if may_resend() {
                        return;
                    }
                }
                events.next().await;
            } else if is_led_elsewhere || ((!has_replica() || self.is_unreachable(node)) && may_resend()) {
                // A node without a replica learns of the successor soonest by sending the request to another replica.
                return;
            } else {
                let _ = timeout(RECHECK_INTERVAL, events.next()).await;
            }
        }
    }

    fn subscribe(&self, shard: ShardId) -> RouteEvents {
        let transport = self.host.context().transport();
        let leader = self.host.replica(shard).map(|replica| replica.watch_leader());
        RouteEvents {
            leader,
            suspects: transport.watch_suspects(),
            alive: transport.watch_alive(),
            fitness: transport.watch_fitness(),
        }
    }
}
