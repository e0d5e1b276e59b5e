//! One call from its arrival to its response: admit, route, then serve here or send on.
//!
//! Invariants:
//! - a call ends by its deadline; one that is late when it arrives is not begun;
//! - a write is sent elsewhere only after an error that says that it was not applied here;
//! - whatever a call holds is given back when its future or its [`Write`] is dropped, or else the permit that came with its
//!   response;
//! - a read whose response has no room is refused; what a write did is told in any case.
//!
//! Not here: what is wrong with it by itself (validate); where it goes (router); what a replica does with it (local).

mod forward;
mod lag;
mod lease_access;
mod leases;
mod policy;
mod record;
mod routes;
mod txn;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use kv_proto::errors::{Explained, Outcome, ServiceError};
use kv_proto::ids::{NodeId, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{ParticipateRequest, RequestHeader, TransactionState};
use kv_raft::panic_failpoint;
use kv_raft::replica::{ProposeResult, ProposeResults, Replica};
use tokio::time::Instant;

pub use self::policy::Use;
use self::txn::resolve::Coordinator;
use self::txn::wait::Waiter;
use crate::admission::Permit;
use crate::catalog::{CatalogView, LeaderRecord, ShardInfo};
use crate::errors;
use crate::node::NodeShared;
use crate::observe::metrics::EdgeMetrics;
use crate::requests::lease_access::LeaseCheck;
use crate::requests::validate::GrpcTimeout;
use crate::requests::{self, Keys, local};
use crate::router::{RoutePlan, Space};
use crate::security::access::caller::{Caller, Standing};
use crate::security::tenants::sealer::Sealer;

/// How often one node tries to place a request: its leader may have moved once, its own hint may be wrong once.
const ATTEMPTS: usize = 3;

/// Serves calls; cheap to clone.
#[derive(Clone)]
pub struct Server {
    shared: Arc<NodeShared>,
    metrics: Arc<EdgeMetrics>,
    coordinator: Arc<Coordinator>,
}

/// Who serves a call on this node.
struct Here {
    view: Arc<CatalogView>,
    space: Space,
    shard: Arc<ShardInfo>,
    replica: Arc<Replica>,
}

/// Where a call goes next.
enum RouteStep {
    /// To this node's own replica.
    Here(Here, Keys),
    /// To another node.
    Onward { shard: Arc<ShardInfo>, node: NodeId, address: String },
    /// To the leaders of several shards.
    Several,
    /// Nowhere before this node has a catalog later than this version.
    CatchUp { known: u64 },
}

/// An admitted call.
struct Admitted {
    /// On the heap: what holds it is moved a dozen times on the way of a write.
    request: Box<Request>,
    arrived: Instant,
    admission: Admission,
}

/// What a call is given when it is admitted.
struct Admission {
    permit: Permit,
    /// Opens the values of its answer, if they are sealed.
    sealer: Option<Arc<Sealer>>,
    /// What remains of its authorization.
    lease_check: Option<Box<LeaseCheck>>,
    deadline: Instant,
}

/// What a call came to, with what it holds until its response is sent.
pub type Served<H = Permit> = Result<(Response, H), Explained>;

/// A write in the queue or the log of this node's own replica. No more is held for it than its answer takes, or finding
/// another node.
pub struct Write {
    call: Admitted,
    here: Here,
}

/// What a call that was begun and has not ended waits for.
pub enum Begun<W, F> {
    /// Its answer, which comes under its number.
    Proposed(W),
    /// Anything else.
    Runs(F),
}

/// A call on its way through whatever it takes.
pub type Running<'a> = BoxFuture<'a, Served>;

impl Server {
    /// Serves for a node.
    #[must_use]
    pub fn new(shared: Arc<NodeShared>, metrics: Arc<EdgeMetrics>) -> Self {
        Self { shared, metrics, coordinator: Arc::new(Coordinator::new()) }
    }

    /// What the node's services share.
    #[must_use]
    pub fn shared(&self) -> &Arc<NodeShared> {
        &self.shared
    }

    /// What is counted here.
    #[must_use]
    pub fn metrics(&self) -> &Arc<EdgeMetrics> {
        &self.metrics
    }

    /// Serves one call.
    pub async fn call(&self, caller: &Caller, request: Request, grpc: GrpcTimeout) -> Served {
        let answers = ProposeResults::default();
        let next = match self.begin(caller, Box::new(request), grpc, (&answers, 0)) {
            ControlFlow::Continue(Begun::Proposed(write)) => self.answered(write, answers.only().await),
            ControlFlow::Continue(Begun::Runs(running)) => ControlFlow::Continue(running),
            ControlFlow::Break(served) => ControlFlow::Break(served),
        };
        match next {
            ControlFlow::Continue(running) => running.await,
            ControlFlow::Break(served) => served,
        }
    }

    /// Begins to serve a call: a write is proposed when this returns, if this node leads its shard, and its answer comes under
    /// this number.
    pub fn begin(
        &self,
        caller: &Caller,
        mut request: Box<Request>,
        grpc: GrpcTimeout,
        (answers, number): (&ProposeResults, usize),
    ) -> ControlFlow<Served, Begun<Write, Running<'_>>> {
        let arrived = Instant::now();
        let call = match self.admit(caller, &mut request, grpc, arrived) {
            Ok(admission) => Admitted { request, arrived, admission },
            Err(error) => return ControlFlow::Break(self.ended(&request, arrived, Err(error.into()))),
        };
        panic_failpoint!("request.admitted", call.request);
        if !requests::is_write(&call.request)
            || call.admission.lease_check.as_deref().is_some_and(LeaseCheck::needs_owners)
        {
            return ControlFlow::Continue(Begun::Runs(self.place(call, Vec::new())));
        }
        let (here, keys) = match self.step(&call.request, &[], true) {
            Ok(RouteStep::Here(here, keys)) if !self.is_blocked(&here, &call.request, &keys) => (here, keys),
            Ok(RouteStep::Here(..) | RouteStep::Onward { .. } | RouteStep::CatchUp { .. } | RouteStep::Several) => {
                return ControlFlow::Continue(Begun::Runs(self.place(call, Vec::new())));
            }
            Err(error) if self.newborn(&error).is_some() => {
                return ControlFlow::Continue(Begun::Runs(self.place(call, Vec::new())));
            }
            Err(error) => return ControlFlow::Break(self.failed(&call, error)),
        };
        match propose(&self.local(&here, call.admission.deadline), &call.request, &keys, (answers, number)) {
            Ok(()) => ControlFlow::Continue(Begun::Proposed(Write { call, here })),
            Err(error) => self.refused(call, error).map_continue(Begun::Runs),
        }
    }

    /// Ends a write that was answered, or looks for another node.
    pub fn answered(&self, Write { call, here }: Write, answer: ProposeResult) -> ControlFlow<Served, Running<'_>> {
        match response(&self.local(&here, call.admission.deadline), &call.request, answer) {
            Ok(response) => ControlFlow::Break(self.served(call, response)),
            Err(error) => self.refused(call, error),
        }
    }

    /// What becomes of a write that this node's replica refused.
    fn refused(&self, call: Admitted, error: ServiceError) -> ControlFlow<Served, Running<'_>> {
        if matches!(error, ServiceError::Locked { .. } | ServiceError::StaleRoute { .. }) {
            ControlFlow::Continue(self.place(call, Vec::new()))
        } else if self.may_move(&error, requests::header(&call.request)) {
            ControlFlow::Continue(self.place(call, vec![self.shared.node()]))
        } else {
            ControlFlow::Break(self.failed(&call, error))
        }
    }

    /// Ends a call by an error, told with its cause.
    fn failed(&self, call: &Admitted, error: ServiceError) -> Served {
        if let (Some(check), ServiceError::PermissionDenied { .. }) = (&call.admission.lease_check, &error) {
            let user = &check.principal;
            let who = self.shared.view.load().access().audit_name(&user.user.name, user.is_external());
            self.audit_refusal(who, &call.request, &error);
        }
        let is_late = matches!(error, ServiceError::DeadlineExceeded { .. });
        let asked = || {
            let view = self.shared.view.load();
            requests::route(&self.shared.situation(&view), &call.request).ok().map(|(_, shard, _)| shard.id())
        };
        let explained = self.shared.explain(error, is_late.then(asked).flatten());
        self.ended(&call.request, call.arrived, Err(explained))
    }

    fn served(&self, Admitted { request, arrived, admission }: Admitted, response: Response) -> Served {
        panic_failpoint!("request.served", request);
        self.ended(&request, arrived, held(&request, admission.permit, admission.sealer, response))
    }

    fn ended(&self, request: &Request, arrived: Instant, served: Served) -> Served {
        self.record_end(request, arrived, &served);
        served
    }

    /// Validates and authorizes a call, and reserves what it holds.
    fn admit(
        &self,
        caller: &Caller,
        request: &mut Request,
        grpc: GrpcTimeout,
        arrived: Instant,
    ) -> Result<Admission, ServiceError> {
        let timeout = requests::check(request, self.shared.cluster_id(), grpc)?;
        let view = self.shared.view.load();
        if *caller != Caller::Node && view.access().is_required() {
            // Only nodes send on what was judged before.
            requests::header_mut(request).hops = 0;
        }
        let (standing, lease_check) = self.permit(caller, &view, request)?;
        if let Standing::Bound(principal) = standing {
            requests::mix_session(request, &principal.mask);
        }
        let sealer = self.apply_policy(caller, &view, request)?;
        if sealer.is_some() {
            // Sealed values are longer, and other nodes check them.
            requests::check(request, self.shared.cluster_id(), grpc)?;
        }
        let permit = self.shared.admission.admit(requests::cost(request))?;
        if requests::asks_for_values(request) {
            self.shared.admission.admit_answer()?;
        }
        // What is left after the way back may be nothing.
        if timeout.is_zero() {
            return Err(errors::deadline("queue", Outcome::NotApplied));
        }
        Ok(Admission { permit, sealer, lease_check, deadline: arrived + timeout })
    }

    /// Looks for whoever serves a call, until it is answered.
    fn place(&self, call: Admitted, tried: Vec<NodeId>) -> Running<'_> {
        Box::pin(async move {
            let deadline = call.admission.deadline;
            let answer = match &call.admission.lease_check {
                None => self.placed(&call.request, deadline, tried).await,
                // Boxed: every other call would carry its space.
                Some(check) => Box::pin(self.placed_with_check(check, &call.request, deadline, tried)).await,
            };
            match answer {
                Ok(response) => self.served(call, response),
                Err(error) => self.failed(&call, error),
            }
        })
    }

    /// Where a call goes that `tried` these nodes.
    fn step(&self, request: &Request, tried: &[NodeId], is_first: bool) -> Result<RouteStep, ServiceError> {
        let view = self.shared.view.load_full();
        let situation = self.shared.situation(&view);
        let header = requests::header(request);
        let (space, shard, keys) = match requests::route(&situation, request) {
            Err(_) if is_first && knows_more(header, &view) => return Ok(RouteStep::CatchUp { known: view.version() }),
            Err(ServiceError::CrossShard { .. }) if self.may_span_shards(request) => return Ok(RouteStep::Several),
            routed => routed?,
        };
        let shard = Arc::clone(shard);
        let replica = self.shared.host.replica(shard.id());
        let hosted = replica.as_deref().map(forward::hosted);
        match (situation.plan(header, &shard, requests::need(request), hosted, tried), replica) {
            (RoutePlan::Refuse(error), _) => Err(error),
            (RoutePlan::Forward { node, address }, _) => Ok(RouteStep::Onward { shard, node, address }),
            (RoutePlan::Serve, Some(replica)) => Ok(RouteStep::Here(Here { view, space, shard, replica }, keys)),
            // The replica went away between the plan and now.
            (RoutePlan::Serve, None) => Err(crate::router::no_leader(&shard)),
        }
    }

    fn local<'h>(&'h self, here: &'h Here, deadline: Instant) -> local::Call<'h> {
        let Here { view, space, shard, replica } = here;
        local::Call { shared: &self.shared, catalog: view, space: *space, shard, replica, deadline }
    }

    /// Routes until the call is answered or nothing is left to try.
    async fn placed(
        &self,
        request: &Request,
        deadline: Instant,
        mut tried: Vec<NodeId>,
    ) -> Result<Response, ServiceError> {
        for attempt in tried.len() + 1.. {
            let last = attempt >= ATTEMPTS;
            let step = match self.step(request, &tried, attempt == 1) {
                Err(error) if !last && self.await_newborn(&error, deadline).await => continue,
                step => step?,
            };
            match step {
                RouteStep::CatchUp { known } => {
                    self.catch_up(known, deadline).await;
                    // What the keyspace asks of a call was not known when it was admitted.
                    if requests::header(request).hops == 0 && self.shared.view.load().policies().is_any() {
                        let why = "it has just heard of the keyspace".to_owned();
                        return Err(ServiceError::NotReady { why, retry_after: Duration::ZERO });
                    }
                }
                RouteStep::Several => return self.span_shards(request, deadline).await,
                RouteStep::Here(here, keys) => match self.run(&here, request, &keys, deadline).await {
                    // A follower may have to apply what the catalog shows already.
                    Err(ServiceError::StaleRoute { .. }) if !last && !here.replica.is_leader() => {
                        tried.push(self.shared.node());
                    }
                    Err(ServiceError::StaleRoute { .. }) if Instant::now() < deadline => {
                        if !self.await_range(&here.shard, deadline).await && here.replica.is_frozen() {
                            let why = format!("shard {} is being merged with another one", here.shard.id());
                            return Err(ServiceError::NotReady { why, retry_after: Duration::ZERO });
                        }
                    }
                    Err(error) if !last && self.may_move(&error, requests::header(request)) => {
                        tried.push(self.shared.node());
                    }
                    answer => return answer,
                },
                RouteStep::Onward { shard, node, address } => {
                    let began = Instant::now();
                    let connection = self.shared.pool.get(&address);
                    // Boxed: every call would carry the space of this rare way.
                    let onward = |cluster| forward::onward(request.clone(), cluster, deadline);
                    let forwarded = connection.call_latest(self.shared.cluster_id(), onward, deadline);
                    let answer = Box::pin(forwarded).await;
                    self.metrics.forward.observe(began.elapsed().as_secs_f64());
                    let error = match answer {
                        Ok(response) => return Ok(response),
                        Err(error) => errors::forward(error, &shard, requests::is_write(request)),
                    };
                    tried.push(node);
                    self.learn(&shard, node, &error);
                    if last || !moved(&error) {
                        return Err(error);
                    }
                }
            }
        }
        Err(ServiceError::Internal { why: "a request was never placed".to_owned(), outcome: Outcome::NotApplied })
    }

    /// Serves a call by this node's own replica, once no transaction keeps it out.
    async fn run(
        &self,
        here: &Here,
        request: &Request,
        keys: &Keys,
        deadline: Instant,
    ) -> Result<Response, ServiceError> {
        let call = self.local(here, deadline);
        if !requests::is_write(request) {
            return requests::read(request, keys, &call).await;
        }
        let mut waiter = Waiter::default();
        loop {
            self.wait(here, request, keys, deadline, &mut waiter).await?;
            let answers = ProposeResults::default();
            propose(&call, request, keys, (&answers, 0))?;
            match response(&call, request, answers.only().await) {
                // One came meanwhile.
                Err(ServiceError::Locked { .. }) if Instant::now() < deadline => tokio::task::yield_now().await,
                answer => {
                    self.end_turn(request, keys);
                    return answer;
                }
            }
        }
    }

    /// Whether another node is to be asked after this node's own replica refused.
    fn may_move(&self, error: &ServiceError, header: &RequestHeader) -> bool {
        let redirects = header.wrong_node == i32::from(kv_proto::pb::v1::WrongNode::Redirect);
        !redirects && moved(error)
    }

    /// Takes in what a refusal says about the shard's leader.
    pub fn learn(&self, shard: &ShardInfo, asked: NodeId, error: &ServiceError) {
        let (ServiceError::NotLeader { .. } | ServiceError::NoLeader { .. }) = error else { return };
        self.shared.leaders.forget(shard.id(), asked);
        let hinted = error.route_hint().and_then(|hint| hint.shard.as_ref()).map(|route| NodeId(route.leader_node_id));
        if let Some(node) = hinted.filter(|node| node.0 != 0 && *node != asked) {
            self.shared.leaders.learn(shard.id(), LeaderRecord { term: 0, node });
        }
    }
}

/// Whether the caller was routed by a newer catalog than this node has.
fn knows_more(header: &RequestHeader, view: &CatalogView) -> bool {
    let known = view.shard(ShardId(header.shard_id)).map_or(0, |info| info.descriptor.epoch);
    header.shard_id != 0 && header.epoch > known
}

/// Whether the error says that nothing happened here and another node may serve.
fn moved(error: &ServiceError) -> bool {
    error.outcome() == Outcome::NotApplied
        && matches!(error, ServiceError::NotLeader { .. } | ServiceError::NoLeader { .. })
}

fn propose(
    call: &local::Call<'_>,
    request: &Request,
    keys: &Keys,
    place: (&ProposeResults, usize),
) -> Result<(), ServiceError> {
    if requests::needs_room(request) {
        call.check_room()?;
    }
    call.check_level(requests::level(request))?;
    call.check_link(request)?;
    call.follow(requests::header(request));
    call.propose(requests::command(request, keys, call.space.layout)?, place, requests::patience(request))
}

fn response(call: &local::Call<'_>, request: &Request, answer: ProposeResult) -> Result<Response, ServiceError> {
    let (header, reply) = call.reply(answer)?;
    let mut response = requests::response(request, header, reply, &call.shared.clock)?;
    // A moment is kept of all keys that the shard was thought to hold, or another one is.
    if matches!(request, Request::TakeSnapshot(_)) && !call.holds(&call.shard.range) {
        return Err(errors::range_changed());
    }
    if let (Request::Participate(ParticipateRequest { kept: Some(kept), .. }), Response::Participate(answer)) =
        (request, &mut response)
        && answer.state() == TransactionState::Prepared
    {
        let range = KeyRange::new(kept.start.clone(), kept.end.clone());
        if !range.is_some_and(|range| call.holds(&range)) {
            answer.set_state(TransactionState::Aborted);
        }
    }
    Ok(response)
}

/// The response with the permit, which holds it now in place of the request.
fn held(request: &Request, mut permit: Permit, sealer: Option<Arc<Sealer>>, mut response: Response) -> Served {
    if let Some(sealer) = sealer {
        requests::encryption::decrypt(&mut response, &sealer)?;
    }
    match permit.answered(requests::response_bytes(&response)) {
        Err(no_room) if !requests::is_write(request) => Err(no_room.into()),
        Ok(()) | Err(_) => Ok((response, permit)),
    }
}

#[cfg(test)]
mod tests;
