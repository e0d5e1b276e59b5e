//! Applies admin requests to the catalog in an optimistic loop: read, decide, write conditionally, and retry on a
//! conflict. A node that does not lead shard 1, which stores the catalog, forwards the request to the leader.
//!
//! Invariants: only the leader of shard 1 decides, and a decision is applied to exactly the records it was made from.
//!
//! Not here: the decisions (kv-node-planner), the controller's own changes (`controller`).

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use kv_node_catalog::store::{self, StoreError};
use kv_node_catalog::{CatalogView, Change, Records, references};
use kv_proto::errors::ServiceError;
use kv_proto::ids::{NodeId, SYSTEM_SHARD};
use kv_proto::limits::HOPS_MAX;
use kv_proto::pb::v1::RequestHeader;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::cluster::host::Host;
use crate::cluster::locator::{LeaderLocator, LeaderSearch};
use crate::cluster::peers::Peers;
use crate::errors::{cause, outcome_unknown};
use crate::router::{RoutePlan, has_quorum};

/// Maximum attempts per edit. More conflicts than this indicate a bug rather than a busy catalog.
const ATTEMPTS_MAX: usize = 16;

/// Delay between attempts while no election is expected.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// How long a node that is cut off from the catalog holds a request. The client needs the rest of its timeout to try
/// another node.
const CUT_OFF_WAIT: Duration = Duration::from_secs(2);

/// Why a change was not made here.
#[derive(Debug)]
enum EditError {
    /// This node does not lead shard 1.
    NotLeader,
    /// An error to return to the client.
    Service(ServiceError),
}

/// Options of a catalog edit.
#[derive(Clone, Copy, Debug)]
pub struct EditOptions {
    /// Whether the request may be forwarded once more.
    pub may_forward: bool,
    /// The request's deadline.
    pub until: Instant,
    /// Whether this is a dry run, which writes nothing and returns version 0.
    pub is_dry: bool,
}

/// Why a forwarded edit failed.
#[derive(Debug)]
pub enum ForwardError {
    /// There was no reachable leader. The edit was not applied and is retried.
    NotApplied(ServiceError),
    /// An error to return to the client.
    Failed(ServiceError),
}

/// Changes the catalog; clones share everything.
#[derive(Clone)]
pub struct Editor {
    host: Arc<Host>,
    locator: Arc<LeaderLocator>,
    peers: Peers,
    changed: Arc<Notify>,
}

impl Editor {
    /// Creates an editor that notifies `changed` of each of its changes, so that the node's view is updated at once.
    #[must_use]
    pub fn new(host: Arc<Host>, locator: Arc<LeaderLocator>, peers: Peers, changed: Arc<Notify>) -> Self {
        Self { host, locator, peers, changed }
    }

    /// Applies an edit if this node leads shard 1, and forwards it otherwise. Returns the result and a catalog version
    /// that includes the change.
    pub async fn run_at_leader<'a, T>(
        &self,
        view: &ArcSwap<CatalogView>,
        EditOptions { may_forward, until, is_dry }: EditOptions,
        decide: impl Fn(&Records) -> Result<(Change, T), ServiceError>,
        forward: impl Fn(NodeId) -> BoxFuture<'a, Result<(T, u64), ForwardError>>,
    ) -> Result<(T, u64), ServiceError> {
        let began = Instant::now();
        let hops = if may_forward { 0 } else { HOPS_MAX };
        let header = RequestHeader { hops, ..RequestHeader::default() };
        let new_search = || LeaderSearch::new(until.min(Instant::now() + CUT_OFF_WAIT), Vec::new());
        let mut search = new_search();
        let mut error = no_leader();
        loop {
            let shard = view.load().shard(SYSTEM_SHARD).cloned();
            let plan = match shard {
                Some(shard) => self.locator.route(&mut search, &header, &shard, 0).await,
                // The node that creates the cluster leads before it has loaded a catalog.
                None if search.tried.is_empty() => RoutePlan::Serve,
                None => RoutePlan::Refuse(no_leader()),
            };
            match plan {
                RoutePlan::Serve => match self.edit(&decide, is_dry).await {
                    Ok(made) => return Ok(made),
                    Err(EditError::Service(error)) => return Err(error),
                    Err(EditError::NotLeader) => search.tried.push(self.host.context().transport().node()),
                },
                RoutePlan::Forward { node, address } => match self.send(node, &address, until, forward(node)).await {
                    Ok(made) => return Ok(made),
                    Err(ForwardError::Failed(error)) => return Err(error),
                    Err(ForwardError::NotApplied(refusal)) => {
                        search.tried.push(node);
                        error = refusal;
                    }
                },
                // The forwarding node retries, possibly at another node.
                RoutePlan::Hold(_) | RoutePlan::Refuse(_) if !may_forward => return Err(no_leader()),
                RoutePlan::Hold(_) | RoutePlan::Refuse(_) => {
                    tokio::time::sleep_until(until.min(Instant::now() + RETRY_BACKOFF)).await;
                    search = new_search();
                }
            }
            // The sender of the edit can try another node, but only once it knows that the edit was not applied.
            if self.cannot_forward(&view.load()) {
                return Err(no_leader());
            }
            if self.is_cut_off(&view.load()) {
                error = no_leader();
                if began.elapsed() >= CUT_OFF_WAIT {
                    return Err(error);
                }
            }
            if Instant::now() + RETRY_BACKOFF > until {
                return Err(error);
            }
        }
    }

    /// Forwards an edit, unless `node` is replaced first. Edits have no session, so the connection is opened separately:
    /// until it is open, the edit is certainly unsent.
    async fn send<T>(
        &self,
        node: NodeId,
        address: &str,
        until: Instant,
        forwarded: BoxFuture<'_, Result<T, ForwardError>>,
    ) -> Result<T, ForwardError> {
        let connected = tokio::select! {
            biased;
            channel = self.peers.channel(address, until.saturating_duration_since(Instant::now())) => channel.map(drop),
            () = self.locator.superseded(SYSTEM_SHARD, node, || true) => Err(no_leader()),
        };
        connected.inspect_err(|_| self.forget(node)).map_err(ForwardError::NotApplied)?;
        tokio::select! {
            biased;
            result = forwarded => result,
            () = self.locator.superseded(SYSTEM_SHARD, node, || false) => {
                Err(ForwardError::Failed(outcome_unknown(SYSTEM_SHARD)))
            }
        }
    }

    /// Returns whether this node cannot connect to most voters of shard 1, although it hears them.
    fn cannot_forward(&self, view: &CatalogView) -> bool {
        view.shard(SYSTEM_SHARD)
            .is_some_and(|catalog| !has_quorum(catalog, |voter| !self.locator.is_unreachable(voter)))
    }

    /// Returns whether this node hears neither a remote leader nor a majority of shard 1.
    fn is_cut_off(&self, view: &CatalogView) -> bool {
        let transport = self.host.context().transport();
        let leader = self.locator.known_leader(SYSTEM_SHARD);
        let hears_leader = leader.is_some_and(|node| node != transport.node() && transport.alive(node));
        !hears_leader && self.lacks_quorum(view)
    }

    /// Returns whether this node cannot reach a majority of the voters of shard 1.
    #[must_use]
    pub fn lacks_quorum(&self, view: &CatalogView) -> bool {
        let transport = self.host.context().transport();
        let is_alive = |node| transport.alive(node);
        view.shard(SYSTEM_SHARD).is_some_and(|catalog| cause::no_quorum(catalog, transport.node(), is_alive).is_some())
    }

    /// Removes an unreachable leader from the cache.
    pub fn forget(&self, node: NodeId) {
        self.locator.forget(SYSTEM_SHARD, node);
    }

    /// Decides and applies an edit, retrying on conflicts.
    async fn edit<T>(
        &self,
        decide: impl Fn(&Records) -> Result<(Change, T), ServiceError>,
        is_dry: bool,
    ) -> Result<(T, u64), EditError> {
        let service = |error: StoreError| EditError::Service(error.into_service());
        for _ in 0..ATTEMPTS_MAX {
            let replica = self.host.replica(SYSTEM_SHARD).filter(|replica| replica.is_leader());
            let replica = replica.ok_or(EditError::NotLeader)?;
            // A read that hangs would keep the edit from the log, and so hide the fault.
            self.host.context().transport().request_disk_probe();
            let records = match store::read(&replica).await {
                Ok(records) => records,
                Err(StoreError::NotLeader(_)) => return Err(EditError::NotLeader),
                Err(error) => return Err(service(error)),
            };
            let (change, answer) = decide(&records).map_err(EditError::Service)?;
            if is_dry {
                references::enforce(&records, &change).map_err(|error| service(error.into()))?;
                return Ok((answer, 0));
            }
            match store::apply(&replica, &records, &change).await {
                Ok(version) => {
                    self.changed.notify_one();
                    return Ok((answer, version));
                }
                Err(StoreError::Changed) => {}
                Err(StoreError::NotLeader(_)) => return Err(EditError::NotLeader),
                Err(error) => return Err(service(error)),
            }
        }
        Err(service(StoreError::Changed))
    }
}

fn no_leader() -> ServiceError {
    ServiceError::NoLeader { shard: SYSTEM_SHARD, retry_after: RETRY_BACKOFF }
}
