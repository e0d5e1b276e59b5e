//! The client's request loop: finds the shard, chooses a node, sends an attempt, and retries until the deadline.
//!
//! Invariants:
//! - all attempts of a write carry the same client id and sequence number, unless its transaction was aborted;
//! - a request ends by its deadline;
//! - once an attempt of a write has an unknown outcome, its sequence number is sent only within a [`ResendWindow`];
//! - once an attempt has an unknown outcome, a request that fails reports an unknown outcome, unless a later attempt
//!   shows that its transaction was aborted.
//!
//! Not here: the retry decisions (`retry`), and grouping keys into requests (`requests`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::{NodeId, ShardId};
use kv_proto::keys::keyspace_range;
use kv_proto::pb::v1::{self as pb, pipeline_call, pipeline_reply};
use tokio::time::{Instant, sleep_until};

pub(crate) use crate::choice::Kind;
use crate::choice::PreviousAttempts;
use crate::connection::timeouts::next_timeout;
use crate::connection::{
    CallDeadline, CallFailure, FAST_CONNECT_TIMEOUT, LeaderCheck, REAUTHENTICATIONS_MAX, Reachability, Token,
    user_changed,
};
use crate::core::{Core, header};
use crate::error::Error;
use crate::maintenance::{is_maintenance, report_disk_wait};
use crate::membership::reject_foreign_node;
use crate::resend::{RESEND_TIMEOUT, ResendWindow};
use crate::retry::{Attempt, Decision, RetryStep, decide};
use crate::root_cause::FailureHistory;
use crate::routes::{Routes, ShardRoute};
use crate::scope::{Identity, Scope};
use crate::session::{Write, WriteSequencer};

/// The longest first attempt of a maintenance request. It covers a snapshot on disks that take two seconds to sync.
const MAINTENANCE_ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(15);

/// The keys by which a request is routed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target<'a> {
    /// A user's key.
    Key(&'a Bytes),
    /// Users' keys that must lie in one shard; not empty.
    Keys(&'a [&'a Bytes]),
    /// User keys in any shards; not empty. The request goes to the leader of the first key's shard.
    Spread(&'a [&'a Bytes]),
    /// An encoded key.
    Position(&'a Bytes),
    /// No shard: the node routes or coordinates the request. The user key only chooses a node that is likely to help.
    Near(&'a Bytes),
}

impl Target<'_> {
    /// Returns the target of the next attempt. If a split divides the keys of a write that may have been applied, the
    /// caller cannot regroup them. The write then spans both shards, which have inherited its session.
    fn after(self, outcome: Outcome) -> Self {
        if let (Self::Keys(keys), Outcome::Unknown) = (self, outcome) { Self::Spread(keys) } else { self }
    }

    fn names_shard(self) -> bool {
        !matches!(self, Self::Near(_))
    }
}

/// One request.
pub(crate) struct Operation<'a> {
    pub(crate) target: Target<'a>,
    pub(crate) kind: Kind,
    pub(crate) deadline: Deadline,
    /// Builds the message of one attempt.
    pub(crate) message: &'a (dyn Fn(pb::RequestHeader) -> pipeline_call::Request + Send + Sync),
}

impl Operation<'_> {
    /// Returns whether the request is a batch that only has conditions, which is as safe to repeat as a read.
    fn only_checks(&self) -> bool {
        let request = (self.message)(pb::RequestHeader::default());
        matches!(request, pipeline_call::Request::BatchWrite(batch) if batch.operations.is_empty())
    }
}

/// A request's deadline, with the timeout from which it was computed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadline {
    pub(crate) at: Instant,
    pub(crate) timeout: Duration,
}

impl Deadline {
    pub(crate) fn after(timeout: Duration) -> Self {
        Self { at: Instant::now() + timeout, timeout }
    }

    pub(crate) fn remaining(self) -> Duration {
        self.at.saturating_duration_since(Instant::now())
    }

    /// Returns this deadline, or the end of the window if that is sooner.
    pub(crate) fn within(self, window: Option<ResendWindow>) -> Self {
        let end = window.map(|window| Self { at: window.end(), timeout: window.timeout });
        end.filter(|end| end.at < self.at).unwrap_or(self)
    }
}

/// A response and the route it came by.
pub(crate) struct RoutedResponse {
    pub(crate) response: pipeline_reply::Response,
    pub(crate) route: Arc<ShardRoute>,
    pub(crate) attempts: u32,
}

/// The state that a request keeps between attempts.
struct RetryState {
    /// Attempts made.
    number: u32,
    /// Attempts whose token was refused and then replaced.
    reauthentications: u32,
    attempt_timeout: Duration,
    outcome: Outcome,
    /// The rotating token of the attempt that made the outcome unknown; until then, that of the last attempt.
    token: Option<Arc<Token>>,
    /// The node at which the last attempt failed.
    avoid: Option<Arc<str>>,
    /// The start of the round robin over replicas; random, to spread the load of many clients.
    turn: usize,
    write: Option<Write>,
    /// The window of the attempt that made the outcome unknown; until then, that of the last attempt.
    resend: Option<ResendWindow>,
    /// The start timestamp of an aborted transaction, with which its retry keeps its priority.
    began: u64,
    history: FailureHistory,
}

/// Why one attempt failed.
enum AttemptError {
    Failed {
        error: CallFailure,
        asked: Option<AttemptTarget>,
    },
    CrossShard(ServiceError),
    /// The write may have been applied, and a repeat would carry the token of another user.
    UserChanged(ShardId),
}

/// The node that an attempt went to.
struct AttemptTarget {
    shard: ShardId,
    address: Arc<str>,
    /// `None` if the node only forwarded the request.
    node: Option<NodeId>,
}

impl Scope {
    /// A request's own timeout, or the client's.
    pub(crate) fn deadline(&self, timeout: Option<Duration>) -> Deadline {
        Deadline::after(timeout.unwrap_or(self.core.timeouts.request))
    }

    /// Executes a write of one key.
    pub(crate) fn write_key<'a>(
        &'a self,
        key: &'a Bytes,
        timeout: Option<Duration>,
        message: &'a (dyn Fn(pb::RequestHeader) -> pipeline_call::Request + Send + Sync),
    ) -> impl Future<Output = Result<RoutedResponse, Error>> + 'a {
        let target = Target::Key(key);
        let deadline = self.deadline(timeout);
        self.execute(Operation { target, kind: Kind::Write, deadline, message })
    }

    pub(crate) async fn execute(&self, operation: Operation<'_>) -> Result<RoutedResponse, Error> {
        let turn = usize::from(rand::random::<u16>());
        let mut state = RetryState {
            number: 0,
            reauthentications: 0,
            attempt_timeout: self.first_attempt_timeout(operation.deadline),
            outcome: Outcome::NotApplied,
            token: None,
            avoid: None,
            turn,
            write: None,
            resend: None,
            began: 0,
            history: FailureHistory::default(),
        };
        loop {
            state.number += 1;
            let started = Instant::now();
            let (error, asked) = match self.attempt(&operation, &mut state, started).await {
                Ok(answer) => {
                    self.core.budget.earn();
                    return Ok(answer);
                }
                Err(AttemptError::CrossShard(error)) => {
                    let attempts = state.number - 1;
                    return Err(Error::Service { error: error.into(), outcome: state.outcome, attempts });
                }
                Err(AttemptError::UserChanged(shard)) => {
                    return Err(Error::from_call(user_changed(shard).into(), state.outcome, state.number - 1));
                }
                Err(AttemptError::Failed { error, asked }) => (error, asked),
            };
            if let CallFailure::Connection(error) = &error
                && let Some(refusal) = error.refusal()
            {
                if state.reauthentications == REAUTHENTICATIONS_MAX {
                    return Err(Error::from_call(refusal.into(), state.outcome, state.number));
                }
                // The node and the route are fine, so the repeat needs neither a pause nor another replica.
                state.reauthentications += 1;
                continue;
            }
            // Without a target node the attempt failed during routing, so the write was not sent.
            if operation.kind == Kind::Write && asked.is_some() && error.outcome() == Outcome::Unknown {
                state.outcome = Outcome::Unknown;
            }
            if state.outcome == Outcome::Unknown && operation.only_checks() {
                state.resend = None;
            }
            state.attempt_timeout = next_timeout(state.attempt_timeout, started.elapsed());
            state.note(operation.target, &error, asked.as_ref(), &self.core);
            if let CallFailure::Service(received) = &error
                && let ServiceError::Yielded { began, .. } = received.error
            {
                // The transaction was aborted for good under this sequence number, so it restarts under a new one.
                (state.write, state.outcome, state.began) = (None, Outcome::NotApplied, began);
            }
            let deadline = state.limit(operation.deadline);
            let remaining = deadline.remaining();
            if remaining.is_zero() {
                return Err(state.out_of_time(deadline, error));
            }
            let budget = state.number == 1 || self.core.budget.spend();
            let attempt = Attempt { number: state.number, repeatable: true, remaining, budget };
            match decide(&error, attempt) {
                Decision::Fail => return Err(Error::from_call(error, state.outcome, state.number)),
                Decision::TooLate => {
                    return Err(Error::from_call(state.history.root_cause(error), state.outcome, state.number));
                }
                Decision::Retry { step, least, window } => {
                    tracing::debug!(attempt = state.number, ?step, %error, "retrying the request");
                    self.learn(&operation, &error, asked.as_ref());
                    if matches!(error.service(), Some(ServiceError::ReadOnly { .. })) {
                        // The tool learns of the refusal only when the retries end, which may be after minutes.
                        report_disk_wait(&Error::from_call(error.clone(), state.outcome, state.number));
                    }
                    let goes_elsewhere = step == RetryStep::Elsewhere || step == RetryStep::Refresh;
                    state.avoid = asked.filter(|_| goes_elsewhere).map(|asked| asked.address);
                    state.turn = state.turn.wrapping_add(1);
                    let pause = least + window.mul_f64(rand::random());
                    if !pause.is_zero() {
                        sleep_until((Instant::now() + pause).min(deadline.at)).await;
                    }
                    if step == RetryStep::Refresh {
                        // If the refresh fails, keep using the cached routes, unless the keyspace was deleted.
                        if let Err(failure) = self.routes.refresh(self.attempt_deadline(deadline)).await
                            && matches!(error.service(), Some(ServiceError::ShardNotFound { .. }))
                            && matches!(failure.service(), Some(ServiceError::KeyspaceNotFound { .. }))
                        {
                            return Err(Error::from_call(failure, state.outcome, state.number));
                        }
                    }
                    let deadline = state.limit(operation.deadline);
                    if deadline.remaining().is_zero() {
                        return Err(state.out_of_time(deadline, error));
                    }
                }
            }
        }
    }

    /// Returns the cached routes for planning a multi-shard request. Fetches them, with retries, if there are none.
    pub(crate) async fn known_routes(&self, deadline: Deadline) -> Result<Arc<Routes>, Error> {
        let mut number = 0;
        loop {
            number += 1;
            let attempt_deadline = self.attempt_deadline(deadline);
            let error = match self.routes.get(attempt_deadline).await {
                Ok(routes) => return Ok(routes),
                Err(error) => error,
            };
            let attempt = Attempt { number, repeatable: true, remaining: deadline.remaining(), budget: true };
            match decide(&error, attempt) {
                Decision::Retry { least, window, .. } if !attempt.remaining.is_zero() => {
                    let pause = least + window.mul_f64(rand::random());
                    sleep_until((Instant::now() + pause).min(deadline.at)).await;
                }
                Decision::Retry { .. } | Decision::Fail | Decision::TooLate => {
                    return Err(Error::from_call(error, Outcome::NotApplied, number));
                }
            }
        }
    }

    async fn attempt(
        &self,
        operation: &Operation<'_>,
        state: &mut RetryState,
        started: Instant,
    ) -> Result<RoutedResponse, AttemptError> {
        let deadline = state.limit(operation.deadline).at.min(started + state.attempt_timeout);
        let route = self.find(operation.target.after(state.outcome), deadline).await?;
        let before = PreviousAttempts { avoid: state.avoid.as_ref(), turn: state.turn };
        let choice = self.choose(&route, operation.kind, before).ok_or_else(|| AttemptError::no_replica(&route))?;
        let session = (operation.kind == Kind::Write)
            .then(|| state.write.get_or_insert_with(|| self.sequencer(operation.target, &route).begin()).session());
        let began = state.began;
        let seen_timestamp = if operation.kind == Kind::Write { self.core.seen() } else { 0 };
        let names_shard = operation.target.names_shard();
        let message = |cluster| {
            let shard_id = if names_shard { route.shard().0 } else { 0 };
            let epoch = if names_shard { route.epoch().0 } else { 0 };
            let keyspace = self.wire_name();
            let wrong_node = i32::from(if names_shard { choice.wrong_node() } else { pb::WrongNode::Forward });
            let place = pb::RequestHeader {
                keyspace,
                shard_id,
                epoch,
                session,
                wrong_node,
                began,
                seen_timestamp,
                link: self.link,
                keyspace_identity: self.identity.and_then(Identity::to_pb),
                trace: crate::trace::current(),
                ..header(cluster, deadline)
            };
            (operation.message)(place)
        };
        let node = &choice.connection;
        let cluster = self.core.cluster_name();
        let failed = |error: CallFailure| {
            let asked =
                Some(AttemptTarget { shard: route.shard(), address: node.address().clone(), node: choice.node });
            AttemptError::Failed { error: reject_foreign_node(error, node), asked }
        };
        // A slow connection is not waited for if a connected node can be asked.
        let connect_deadline =
            if choice.is_only { deadline } else { deadline.min(Instant::now() + FAST_CONNECT_TIMEOUT) };
        let link = node.link(connect_deadline).await.map_err(|error| failed(error.into()))?;
        if state.outcome == Outcome::Unknown
            && let (Some(first), Some(next)) = (&state.token, link.rotating_token())
            && !first.has_same_user(next)
        {
            return Err(AttemptError::UserChanged(route.shard()));
        }
        // The machine may have been suspended while it connected. The link sends no call after its limit.
        let limit = state.limit(operation.deadline).at;
        let until = CallDeadline { at: deadline.min(limit), extension: state.attempt_timeout, limit };
        if operation.kind == Kind::Write && (state.outcome != Outcome::Unknown || state.resend.is_none()) {
            state.resend = Some(ResendWindow::start(RESEND_TIMEOUT));
        }
        let check = choice.node.and_then(|asked| self.routes.leader_check(&route, asked, state.number));
        match link.call(cluster, message, until, check.as_ref().map(|check| check as LeaderCheck<'_>)).await {
            Ok(response) => {
                if let Some(header) = response.header() {
                    self.core.note_seen(header.timestamp);
                    if names_shard && choice.node.is_none() && operation.kind != Kind::ReadAnywhere {
                        route.learn_leader(NodeId(header.node_id));
                    }
                }
                Ok(RoutedResponse { response, route, attempts: state.number })
            }
            Err(error) => {
                if state.outcome != Outcome::Unknown {
                    state.token = link.rotating_token().cloned();
                }
                Err(failed(error))
            }
        }
    }

    /// Returns the sequencer for a write. Cross-shard writes share one, or every shard would store a session for each
    /// other shard.
    fn sequencer(&self, target: Target<'_>, route: &ShardRoute) -> Arc<WriteSequencer> {
        let routes = self.routes.known();
        let is_elsewhere = |key: &&Bytes| {
            routes.as_ref().and_then(|routes| routes.shard_of(key)).is_none_or(|of| of.shard() != route.shard())
        };
        match target {
            Target::Spread(keys) if keys.iter().any(is_elsewhere) => Arc::clone(&self.core.sequencer),
            Target::Near(_) => Arc::clone(&self.core.sequencer),
            Target::Key(_) | Target::Keys(_) | Target::Spread(_) | Target::Position(_) => Arc::clone(route.sequencer()),
        }
    }

    /// Maintenance waits longer before it sends a request again: its requests are large, and flow control delays them.
    fn first_attempt_timeout(&self, deadline: Deadline) -> Duration {
        let usual = self.core.timeouts.attempt;
        if is_maintenance() { usual.max((deadline.timeout / 2).min(MAINTENANCE_ATTEMPT_TIMEOUT_MAX)) } else { usual }
    }

    fn attempt_deadline(&self, deadline: Deadline) -> Instant {
        deadline.at.min(Instant::now() + self.core.timeouts.attempt)
    }

    /// Returns the route to the target, and fetches routes if none covers it.
    async fn find(&self, target: Target<'_>, deadline: Instant) -> Result<Arc<ShardRoute>, AttemptError> {
        let routes = self.routes.get(deadline).await.map_err(AttemptError::from)?;
        if let Some(bound) = self.identity {
            self.check_not_replaced(bound, &routes).map_err(CallFailure::from)?;
        }
        if let Some(route) = locate(&routes, target)? {
            return Ok(route);
        }
        let routes = self.routes.refresh(deadline).await.map_err(AttemptError::from)?;
        // Keyspace IDs only grow, so no later routes will cover a position that precedes the keyspace.
        if matches!(target, Target::Position(position) if position < keyspace_range(routes.keyspace()).start()) {
            let why = format!("keyspace {:?} was deleted and created again during the scan", self.name);
            return Err(CallFailure::from(ServiceError::Refused { why, force: String::new() }).into());
        }
        locate(&routes, target)?.ok_or_else(|| {
            let why = format!("keyspace {:?} has no shard for the key yet", self.name);
            AttemptError::from(CallFailure::from(ServiceError::NotReady {
                why,
                retry_after: Duration::from_millis(20),
            }))
        })
    }

    /// Updates the cached routes from a failed attempt.
    fn learn(&self, operation: &Operation<'_>, error: &CallFailure, asked: Option<&AttemptTarget>) {
        match error {
            CallFailure::Service(received) => {
                if let Some(hint) = received.error.route_hint() {
                    self.routes.merge(hint);
                }
            }
            CallFailure::Connection(_) => {
                let (Some(routes), Some(asked)) = (self.routes.known(), asked) else { return };
                // A leader that this client cannot reach may still be the leader.
                let may_lead = self.core.pool.get(&asked.address).reachability() == Reachability::Unreachable;
                let target = operation.target.after(Outcome::Unknown);
                if let (Ok(Some(route)), Some(node)) = (locate(&routes, target), asked.node)
                    && !may_lead
                {
                    route.forget_leader(node);
                }
            }
        }
    }
}

/// Returns the shard that holds the target, or `None` if no route covers it.
fn locate(routes: &Routes, target: Target<'_>) -> Result<Option<Arc<ShardRoute>>, AttemptError> {
    match target {
        Target::Key(key) | Target::Near(key) => Ok(routes.shard_of(key).cloned()),
        Target::Position(encoded) => Ok(routes.at(encoded).cloned()),
        Target::Spread(keys) => Ok(keys.first().and_then(|key| routes.shard_of(key)).cloned()),
        Target::Keys(keys) => {
            let Some(first) = keys.first().and_then(|key| routes.shard_of(key)) else { return Ok(None) };
            for key in keys.iter().skip(1) {
                let Some(second) = routes.shard_of(key) else { return Ok(None) };
                if second.shard() != first.shard() {
                    let error = ServiceError::CrossShard { first: first.shard(), second: second.shard() };
                    return Err(AttemptError::CrossShard(error));
                }
            }
            Ok(Some(first.clone()))
        }
    }
}

impl AttemptError {
    fn no_replica(route: &ShardRoute) -> Self {
        let why = format!("no replica of shard {} is known yet", route.shard());
        CallFailure::from(ServiceError::NotReady { why, retry_after: Duration::from_millis(20) }).into()
    }
}

impl From<CallFailure> for AttemptError {
    fn from(error: CallFailure) -> Self {
        Self::Failed { error, asked: None }
    }
}

impl RetryState {
    /// Returns the request's deadline, or the end of the resend window if the write may have been applied.
    fn limit(&self, deadline: Deadline) -> Deadline {
        deadline.within(self.resend.filter(|_| self.outcome == Outcome::Unknown))
    }

    fn note(&mut self, target: Target<'_>, error: &CallFailure, asked: Option<&AttemptTarget>, core: &Core) {
        match asked {
            Some(AttemptTarget { shard, address, .. }) => {
                self.history.shard = target.names_shard().then_some(*shard);
                self.history.note(address, error, core.pool.get(address).last_error());
            }
            None => self.history.note(&Arc::from("routes"), error, None),
        }
    }

    fn out_of_time(&self, deadline: Deadline, last: CallFailure) -> Error {
        let last = Some(Box::new(self.history.root_cause(last).into()));
        Error::DeadlineExceeded { timeout: deadline.timeout, attempts: self.number, outcome: self.outcome, last }
    }
}
