//! The path of a key-value request through a node: admission, routing, then local execution or forwarding to the
//! shard's leader.
//!
//! Invariants:
//! - a request is served only by the keyspace to which admission resolved its name (ADR 0121);
//! - a request ends by its deadline, and is not started if it arrives too late;
//! - a write is sent to another node only if it has a session, or after an error that proves it was not applied;
//! - once an attempt may have applied a write, any error of that write reports an unknown outcome;
//! - a request's resources are released when its future, its [`Write`] or its response's charge is dropped.
//!
//! Not here: validation (`requests::validate`); routing decisions (`router`); execution on a replica
//! (`requests::local`).

mod run;
mod admit;
mod attachments;
mod consumer_groups;
mod counters;
mod cursor_origin;
mod delete_range;
mod etcd;
mod forward;
mod lag;
mod lease_access;
mod leases;
mod memory;
mod pacing;
mod policy;
mod queries;
mod record;
mod redis_deadlines;
mod release_snapshot;
mod requester;
mod response_limit;
mod routes;
mod standby_leases;
mod txn;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use kv_memory::Charge;
use kv_node_base::refusals::not_ready;
use kv_node_catalog::{CatalogView, ShardInfo};
use kv_node_state::admission::Permit;
use kv_node_state::cluster::locator::LeaderSearch;
use kv_node_state::errors;
use kv_node_state::node::NodeShared;
use kv_node_state::observe::metrics::EdgeMetrics;
use kv_node_state::router::{RoutePlan, Space};
use kv_node_state::security::tenants::cipher::TenantCipher;
use kv_node_state::timeouts::GrpcTimeout;
use kv_proto::errors::{Explained, Outcome, ServiceError};
use kv_proto::ids::{NodeId, ShardId};
use kv_proto::pb::v1::RequestHeader;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_raft::panic_failpoint;
use kv_raft::replica::{ProposeResult, ProposeResults, Replica, ResultSlot};
use tokio::time::Instant;

use self::consumer_groups::RefusedCreations;
use self::counters::CounterQueues;
use self::forward::{ForwardFailure, RemoteTarget};
pub(crate) use self::memory::forwarded_client;
pub use self::policy::RequestUsage;
use self::queries::Sender;
use self::redis_deadlines::RedisDeadlines;
pub use self::requester::Requester;
use self::response_limit::{ResponseLimit, ResponseSizes};
pub use self::txn::protocol;
use self::txn::resolve::Coordinator;
use crate::contention::Contention;
use crate::requests::lease_access::LeaseCheck;
use crate::requests::{self, Encoding, Keys, Origin, Properties, local, proposal_response, propose, renewals};

/// Serves a node's key-value requests. Cheap to clone.
#[derive(Clone)]
pub struct Server {
    shared: Arc<NodeShared>,
    metrics: Arc<EdgeMetrics>,
    contention: Arc<Contention>,
    coordinator: Arc<Coordinator>,
    counters: Arc<CounterQueues>,
    refused_creations: Arc<RefusedCreations>,
    redis_deadlines: Arc<RedisDeadlines>,
    response_sizes: Arc<ResponseSizes>,
}

/// The local replica that serves a request, with the routing state that selected it and the request's properties.
#[derive(Clone)]
struct LocalTarget {
    view: Arc<CatalogView>,
    space: Space,
    shard: Arc<ShardInfo>,
    replica: Arc<Replica>,
    properties: Properties,
}

/// Where a call goes next.
enum RouteStep {
    /// To this node's own replica.
    Local(LocalTarget, Keys),
    /// To another node.
    Forward(RemoteTarget),
    /// Wait for the shard to elect a leader, then route again. Fail with `refusal` if it elects none.
    Hold { shard: Arc<ShardInfo>, refusal: ServiceError },
    /// To the leaders of several shards.
    MultiShard,
    /// Wait for a catalog newer than version `known`, then route again.
    CatchUp { known: u64 },
}

/// An admitted call.
struct AdmittedRequest {
    /// Boxed, because a write moves this struct about a dozen times.
    request: Box<Request>,
    arrived: Instant,
    /// When the request stopped waiting for its shard to have a leader.
    held_until: Option<Instant>,
    admission: Admission,
}

/// The resources and limits that a request gets on admission.
struct Admission {
    permit: Permit,
    /// The keyspace for which the request was authorized, audited and encrypted.
    space: Space,
    /// Decrypts the response's values, for an encrypted keyspace.
    cipher: Option<Arc<TenantCipher>>,
    /// The authorization checks that still need stored leases.
    lease_check: Option<Box<LeaseCheck>>,
    /// Whether the response shows that a client's leases exist.
    uses_leases: bool,
    sender: Sender,
    properties: Properties,
    deadline: Instant,
}

/// The state of one execution of a request, across the nodes that it tries.
struct Execution<'m> {
    search: LeaderSearch,
    properties: Properties,
    limit: ResponseLimit<'m>,
}

/// A request's result. A response comes with the resources to hold until it is sent.
pub type Served<H = Charge> = Result<(Response, H), Explained>;

/// A write that was proposed to the local replica. It keeps only the state needed to respond or to route the write
/// again.
pub struct Write {
    call: AdmittedRequest,
    target: LocalTarget,
}

/// A request that has started and not completed.
pub enum PendingCall<W, F> {
    /// A proposed write, whose result arrives in its numbered slot.
    Proposed(W),
    /// Any other request, driven by a future.
    Runs(F),
}

/// The future of a request that is not on the fast path for local writes.
pub type RequestFuture<'a> = BoxFuture<'a, Served>;

impl Server {
    /// Creates the request server of a node.
    #[must_use]
    pub fn new(shared: Arc<NodeShared>, metrics: Arc<EdgeMetrics>) -> Self {
        Self {
            redis_deadlines: Arc::new(RedisDeadlines::new(shared.config.memory_budget())),
            shared,
            metrics,
            contention: Arc::default(),
            coordinator: Arc::new(Coordinator::new()),
            counters: Arc::default(),
            refused_creations: Arc::default(),
            response_sizes: Arc::new(ResponseSizes::new()),
        }
    }

    /// Returns the state that the node's services share.
    #[must_use]
    pub fn shared(&self) -> &Arc<NodeShared> {
        &self.shared
    }

    /// Returns the request metrics.
    #[must_use]
    pub fn metrics(&self) -> &Arc<EdgeMetrics> {
        &self.metrics
    }

    pub(crate) fn contention(&self) -> &Contention {
        &self.contention
    }

    pub(crate) fn redis_deadlines(&self) -> &RedisDeadlines {
        &self.redis_deadlines
    }

    /// Serves one call.
    pub async fn call(&self, requester: &Requester, request: Request, grpc: GrpcTimeout) -> Served {
        let answers = ProposeResults::default();
        let next = match self.begin(requester, Box::new(request), grpc, answers.slot(0)) {
            ControlFlow::Continue(PendingCall::Proposed(write)) => self.answered(write, answers.only().await),
            ControlFlow::Continue(PendingCall::Runs(running)) => ControlFlow::Continue(running),
            ControlFlow::Break(served) => ControlFlow::Break(served),
        };
        match next {
            ControlFlow::Continue(running) => running.await,
            ControlFlow::Break(served) => served,
        }
    }

    /// Starts a request. If this node leads the shard, an unblocked write is proposed before this returns, and its
    /// result arrives in `slot`.
    pub fn begin(
        &self,
        requester: &Requester,
        mut request: Box<Request>,
        grpc: GrpcTimeout,
        slot: ResultSlot<'_>,
    ) -> ControlFlow<Served, PendingCall<Write, RequestFuture<'_>>> {
        let arrived = Instant::now();
        let call = match self.admit(requester, &mut request, grpc, arrived) {
            Ok(admission) => AdmittedRequest { request, arrived, held_until: None, admission },
            Err(error) => {
                return self.refuse_or_wait(requester, request, grpc, arrived, error).map_continue(PendingCall::Runs);
            }
        };
        panic_failpoint!("request.admitted", call.request);
        if let Request::BatchWrite(batch) = &*call.request {
            if call.admission.space.is_etcd && self.must_end_leases(&call.request) {
                return ControlFlow::Continue(PendingCall::Runs(self.end_leases_first(call)));
            }
            if let Some(condition) = consumer_groups::creation_condition(batch) {
                return ControlFlow::Continue(PendingCall::Runs(self.create_group(requester, call, condition)));
            }
        }
        let properties = call.admission.properties;
        if !properties.is_write || call.admission.lease_check.as_deref().is_some_and(LeaseCheck::reads_leases) {
            return ControlFlow::Continue(PendingCall::Runs(self.dispatch(call, Vec::new())));
        }
        let (target, keys) = match self.step(&call.request, properties, &call.admission.space, &[], true) {
            Ok(RouteStep::Local(target, keys)) if !self.is_blocked(&target, &call.request, &keys) => (target, keys),
            Ok(_) => return ControlFlow::Continue(PendingCall::Runs(self.dispatch(call, Vec::new()))),
            Err(error) => return ControlFlow::Break(self.failed(&call, error)),
        };
        renewals::hold(&self.local(&target, call.admission.deadline), &call.request, &keys);
        if properties.has_adds {
            return ControlFlow::Continue(PendingCall::Runs(self.add_locally(call, target, keys)));
        }
        match propose(&self.local(&target, call.admission.deadline), &call.request, &keys, Encoding::FIRST, slot) {
            Ok(()) => ControlFlow::Continue(PendingCall::Proposed(Write { call, target })),
            Err(error) => self.refused(call, error).map_continue(PendingCall::Runs),
        }
    }

    /// Completes a proposed write with its result, or routes it again.
    pub fn answered(
        &self,
        Write { call, target }: Write,
        answer: ProposeResult,
    ) -> ControlFlow<Served, RequestFuture<'_>> {
        let result = proposal_response(&self.local(&target, call.admission.deadline), &call.request, answer);
        self.complete(call, result)
    }

    /// Completes a write with the result of its first attempt on the local replica, or routes it again.
    #[inline]
    fn complete(
        &self,
        call: AdmittedRequest,
        result: Result<Response, ServiceError>,
    ) -> ControlFlow<Served, RequestFuture<'_>> {
        match result {
            Ok(mut response) => {
                let mut memory = self.response_memory(&call.admission.sender);
                match self.charge_response(&call, &mut response, &mut memory) {
                    Ok(()) => ControlFlow::Break(self.served(call, response, memory)),
                    Err(bytes) => ControlFlow::Continue(self.repeat(call, memory, bytes)),
                }
            }
            Err(error) => self.refused(call, error),
        }
    }

    /// Retries, forwards or fails a write that the local replica rejected.
    fn refused(&self, call: AdmittedRequest, error: ServiceError) -> ControlFlow<Served, RequestFuture<'_>> {
        if matches!(error, ServiceError::Locked { .. } | ServiceError::StaleRoute { .. }) {
            ControlFlow::Continue(self.dispatch(call, Vec::new()))
        } else if self.may_move(&error, requests::header(&call.request)) {
            ControlFlow::Continue(self.dispatch(call, vec![self.shared.node()]))
        } else {
            ControlFlow::Break(self.failed(&call, error))
        }
    }

    /// Completes a request with an error, adding the cause that this node can see.
    fn failed(&self, call: &AdmittedRequest, error: ServiceError) -> Served {
        if let (Some(check), ServiceError::PermissionDenied { .. }) = (&call.admission.lease_check, &error) {
            self.audit_user_refusal(&check.principal, call.admission.sender.address, &call.request, error.clone());
        }
        if matches!(error, ServiceError::Locked { .. }) {
            self.record_lock_conflict(&call.admission.sender, &call.request);
        }
        let is_late = matches!(error, ServiceError::DeadlineExceeded { .. });
        let asked = || {
            let view = self.shared.view.load();
            let routing = self.shared.routing(&view);
            requests::route(&routing, &call.request, &call.admission.space).ok().map(|(_, shard, _)| shard.id())
        };
        let explained = self.shared.explain(error, is_late.then(asked).flatten());
        let served = Err(explained);
        self.record_end(&call.request, call.admission.sender.origin, call.arrived, call.held_until, &served);
        served
    }

    fn served(
        &self,
        AdmittedRequest { request, arrived, held_until, admission }: AdmittedRequest,
        mut response: Response,
        memory: Charge,
    ) -> Served {
        panic_failpoint!("request.served", request);
        let is_forwarded = admission.sender.origin == Origin::Forwarded;
        if let (Request::BatchWrite(batch), Response::BatchWrite(written)) = (&*request, &response)
            && !is_forwarded
            && written.succeeded
        {
            self.redis_deadlines.add_published(batch, admission.cipher.as_deref(), written.commit_timestamp);
        }
        if let Some(cursor) = cursor_origin::of_response(&mut response) {
            self.add_cursor_origin(cursor, &admission);
        }
        if admission.uses_leases {
            self.note_leases(&admission.sender, &request, &response);
        }
        if let Response::Etcd(etcd) = &response {
            self.audit_lease_denial(&admission.sender, &request, etcd);
        }
        let decrypted = admission.cipher.map_or(Ok(()), |cipher| requests::encryption::decrypt(&mut response, &cipher));
        let mut served = decrypted.map(|()| (response, memory)).map_err(Explained::from);
        let is_sampled = self.record_end(&request, admission.sender.origin, arrived, held_until, &served);
        self.record_query(&admission.sender, &request, &mut served, is_sampled);
        if let (Request::Scan(scan), Ok((Response::Scan(page), _))) = (&*request, &served)
            && !is_forwarded
        {
            self.metrics.named_locks.scanned(scan, page);
        }
        served
    }

    /// Returns a future that routes an admitted request and completes it.
    fn dispatch(&self, mut call: AdmittedRequest, tried: Vec<NodeId>) -> RequestFuture<'_> {
        Box::pin(async move {
            let mut memory = self.response_memory(&call.admission.sender);
            let bytes = match self.attempt(&mut call, tried, &mut memory).await {
                Ok(mut response) => match self.charge_response(&call, &mut response, &mut memory) {
                    Ok(()) => return self.served(call, response, memory),
                    Err(bytes) => bytes,
                },
                Err(error) => return self.failed(&call, error),
            };
            self.repeat(call, memory, bytes).await
        })
    }

    /// Executes an admitted request once. `memory` is the reservation for a forwarded response.
    async fn attempt(
        &self,
        call: &mut AdmittedRequest,
        tried: Vec<NodeId>,
        memory: &mut Charge,
    ) -> Result<Response, ServiceError> {
        let deadline = call.admission.deadline;
        let space = &call.admission.space;
        let mut execution = Execution {
            search: LeaderSearch::new(deadline, tried),
            properties: call.admission.properties,
            limit: call.response_limit(memory),
        };
        let result = match &call.admission.lease_check {
            None => self.execute_in(&mut execution, &call.request, space, deadline).await,
            // Boxed to keep the future small for all other requests.
            Some(check) => {
                Box::pin(self.execute_with_check(check, &call.request, space, deadline, &mut execution)).await
            }
        };
        call.held_until = call.held_until.or(execution.search.held_until());
        result
    }

    /// Makes one routing decision, excluding the nodes in `tried`.
    fn step(
        &self,
        request: &Request,
        properties: Properties,
        space: &Space,
        tried: &[NodeId],
        is_first: bool,
    ) -> Result<RouteStep, ServiceError> {
        let view = self.shared.view.load_full();
        let routing = self.shared.routing(&view);
        let header = requests::header(request);
        let (space, shard, keys) = match requests::route(&routing, request, space) {
            Err(_) if is_first && knows_more(header, &view) => return Ok(RouteStep::CatchUp { known: view.version() }),
            Err(ServiceError::CrossShard { .. }) if self.may_span_shards(request) => return Ok(RouteStep::MultiShard),
            routed => routed?,
        };
        let shard = Arc::clone(shard);
        let replica = self.shared.host.replica(shard.id());
        let is_quiet = self.shared.disk_reads.work().record_request(space.tenant, keys.as_slice().len());
        let plan =
            self.shared.locator.plan(&routing, header, &shard, requests::need(request), replica.as_deref(), tried);
        match (plan, replica) {
            (RoutePlan::Hold(refusal), _) => Ok(RouteStep::Hold { shard, refusal }),
            (RoutePlan::Refuse(error), _) => Err(error),
            (RoutePlan::Forward { node, address }, _) => {
                Ok(RouteStep::Forward(RemoteTarget { shard, node, address, space, is_write: properties.is_write }))
            }
            (RoutePlan::Serve, Some(replica)) => {
                replica.set_quiet(is_quiet);
                Ok(RouteStep::Local(LocalTarget { view, space, shard, replica, properties }, keys))
            }
            // The replica went away between the plan and now.
            (RoutePlan::Serve, None) => Err(kv_node_state::router::no_leader(&shard)),
        }
    }

    fn local<'h>(&'h self, target: &'h LocalTarget, deadline: Instant) -> local::Call<'h> {
        let LocalTarget { view, space, shard, replica, properties } = target;
        local::Call {
            shared: &self.shared,
            contention: &self.contention,
            catalog: view,
            space: *space,
            shard,
            replica,
            properties: *properties,
            deadline,
        }
    }

    /// Like [`Server::execute`], for a node's own request to a shard. A shard never passes to another keyspace.
    async fn execute_by_shard(&self, request: &Request, deadline: Instant) -> Result<Response, ServiceError> {
        let space = self.shared.routing(&self.shared.view.load()).space(requests::header(request))?;
        self.execute(request, &space, deadline).await
    }

    /// Routes and executes a request until it has a result, or no node is left to try and it can be held no longer.
    async fn execute_in(
        &self,
        Execution { search, properties, limit }: &mut Execution<'_>,
        request: &Request,
        space: &Space,
        deadline: Instant,
    ) -> Result<Response, ServiceError> {
        let mut is_first = search.tried.is_empty();
        // The shard at which an earlier attempt may have applied the write.
        let mut in_doubt = None;
        let result = loop {
            let step = match self.step(request, *properties, space, &search.tried, std::mem::take(&mut is_first)) {
                Ok(step) => step,
                Err(error) => break Err(error),
            };
            match step {
                RouteStep::CatchUp { known } => self.catch_up(known, deadline).await,
                RouteStep::MultiShard => break self.span_shards(request, space, deadline).await,
                RouteStep::Local(target, keys) => match self.run(&target, request, &keys, deadline).await {
                    // A follower may not have applied a range change that the catalog already shows.
                    Err(ServiceError::StaleRoute { .. }) if !target.replica.is_leader() => {
                        search.tried.push(self.shared.node());
                    }
                    Err(ServiceError::StaleRoute { .. }) if Instant::now() < deadline => {
                        if !self.await_range(&target.shard, deadline).await && target.replica.is_frozen() {
                            let why = format!("shard {} is being merged with another one", target.shard.id());
                            break Err(not_ready(why, Duration::ZERO));
                        }
                    }
                    Err(error) if self.may_move(&error, requests::header(request)) => {
                        search.tried.push(self.shared.node());
                    }
                    answer => break answer,
                },
                // These calls are boxed to keep the future small for local requests.
                RouteStep::Forward(target) => match Box::pin(self.forward(&target, request, limit, deadline)).await {
                    Ok(response) => break Ok(response),
                    Err(ForwardFailure::Final(error)) => break Err(error),
                    Err(ForwardFailure::Reroute(outcome)) => {
                        search.leave(target.node);
                        in_doubt = in_doubt.or((outcome == Outcome::Unknown).then(|| target.shard.id()));
                    }
                },
                RouteStep::Hold { shard, refusal } => {
                    let header = requests::header(request);
                    if !Box::pin(self.shared.locator.hold(search, header, &shard, properties.cost)).await {
                        break Err(refusal);
                    }
                }
            }
        };
        result.map_err(|error| in_doubt.map_or(error, errors::outcome_unknown))
    }
}

/// Returns whether the client routed with a newer catalog than this node has.
fn knows_more(header: &RequestHeader, view: &CatalogView) -> bool {
    let known = view.shard(ShardId(header.shard_id)).map_or(0, |info| info.descriptor.epoch);
    header.shard_id != 0 && header.epoch > known
}

#[cfg(test)]
mod tests;
