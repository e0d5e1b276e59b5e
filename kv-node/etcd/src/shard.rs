//! Calls to the keyspace's shard, with the retries that turn a leader election into a delay.
//!
//! Invariants:
//! - a write is repeated only if it was certainly not applied. A lease renewal is idempotent, and counts as a read;
//! - all reads of one [`Shard`] come from one keyspace, even if another has taken its name meanwhile.

use std::sync::Arc;
use std::time::Duration;

use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::pb::etcd::etcdserverpb::ResponseHeader;
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{Call, Refusal, Reply};
use tokio::time::{Instant, sleep, timeout_at};

use crate::error::Error;
use crate::node::{Caller, Identity, Node};
use crate::turns::Turns;

/// The limit of one attempt, and of all attempts at a call if the client sets no deadline. It is etcd's default.
const CALL_TIMEOUT: Duration = Duration::from_secs(7);

/// How long a client that requires a leader waits for one. etcd ends such streams after the same time.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// The pause between attempts doubles from the minimum to the maximum.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
pub(crate) const BACKOFF_MAX: Duration = Duration::from_millis(100);

/// How long a client waits for an unavailable shard.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RetryLimits {
    pub(crate) deadline: Option<Instant>,
    /// Whether the request has the metadata `hasleader`.
    pub(crate) requires_leader: bool,
}

/// The attempts at one call.
struct Attempts {
    deadline: Instant,
    requires_leader: bool,
    first_failure: Option<Instant>,
    backoff: Duration,
}

impl Attempts {
    fn new(limits: RetryLimits) -> Self {
        Self {
            deadline: limits.deadline.unwrap_or_else(|| Instant::now() + CALL_TIMEOUT),
            requires_leader: limits.requires_leader,
            first_failure: None,
            backoff: BACKOFF_MIN,
        }
    }

    /// Returns the timeout of the next attempt.
    fn timeout(&self) -> Result<Duration, Error> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.as_millis() == 0 { Err(Error::TimedOut) } else { Ok(left.min(CALL_TIMEOUT)) }
    }

    /// Returns the pause after an attempt that may be repeated safely, or the error that ends the call.
    fn pause_after(&mut self, error: ServiceError) -> Result<Duration, Error> {
        if !error.retry().helps() || matches!(error, ServiceError::ReadOnly { .. } | ServiceError::Internal { .. }) {
            return Err(error.into());
        }
        let pause = self.backoff;
        self.backoff = (pause * 2).min(BACKOFF_MAX);
        // The next attempt needs some time too.
        let needed = Instant::now() + pause + BACKOFF_MIN;
        let leader_deadline = *self.first_failure.get_or_insert_with(Instant::now) + NO_LEADER_TIMEOUT;
        let lacks_leader = self.requires_leader && !matches!(error, ServiceError::Overloaded { .. });
        if lacks_leader && needed >= leader_deadline.min(self.deadline) {
            return Err(Error::NoLeader);
        }
        if needed >= self.deadline { Err(error.into()) } else { Ok(pause) }
    }
}

/// The shard of a keyspace, as one request or stream uses it.
#[derive(Clone)]
pub(crate) struct Shard {
    pub(crate) node: Arc<dyn Node>,
    pub(crate) turns: Arc<Turns>,
    pub(crate) identity: Identity,
    pub(crate) limits: RetryLimits,
}

impl Shard {
    /// Finds the keyspace, or creates it.
    pub(crate) async fn open(node: Arc<dyn Node>, turns: Arc<Turns>, limits: RetryLimits) -> Result<Self, Error> {
        let mut attempts = Attempts::new(limits);
        loop {
            let mut found = node.identity();
            if matches!(found, Err(ServiceError::KeyspaceNotFound { .. })) {
                found = timeout_at(attempts.deadline, node.create_keyspace()).await.map_err(|_| Error::TimedOut)?;
            }
            match found {
                Ok(identity) => return Ok(Self { node, turns, identity, limits }),
                Err(error) => sleep(attempts.pause_after(error)?).await,
            }
        }
    }

    /// Makes a call for a client. The reply may be a refusal.
    pub(crate) async fn call(&self, caller: &dyn Caller, call: &Call) -> Result<Reply, Error> {
        let reply = self.retry(Some(caller), call).await?;
        if call.serializable && reply.refusal() == Refusal::FutureRevision {
            // Go's STM reads locally at the revision of its first read, which came from the leader.
            return Box::pin(self.retry(None, &Call { serializable: false, ..call.clone() })).await;
        }
        Ok(reply)
    }

    /// Makes a read that needs no authorization. The reply may be a refusal.
    pub(crate) async fn follow_up(&self, call: &Call) -> Result<Reply, Error> {
        // A local replica may reply at once, so a long series of reads would never yield.
        tokio::task::yield_now().await;
        self.retry(None, call).await
    }

    async fn retry(&self, caller: Option<&dyn Caller>, call: &Call) -> Result<Reply, Error> {
        let is_idempotent = !call.is_write() || matches!(call.kind, Some(Kind::Renew(_)));
        let mut attempts = Attempts::new(self.limits);
        loop {
            let turn = self.turns.take(call, attempts.deadline).await?;
            let timeout = attempts.timeout()?;
            let result = match caller {
                Some(caller) => caller.call(call.clone(), timeout).await,
                None => self.node.follow_up(call.clone(), timeout).await,
            };
            drop(turn);
            let mut error = match result {
                Ok(reply) if is_idempotent => return self.check_identity().map(|()| reply),
                Ok(reply) => return Ok(reply),
                Err(error) if !is_idempotent && error.outcome() == Outcome::Unknown => return Err(Error::TimedOut),
                Err(error) => error,
            };
            self.check_identity()?;
            // New work is shed at once, whereas streams and work that has begun wait.
            let is_new = caller.is_some() && !matches!(call.kind, Some(Kind::Events(_) | Kind::Renew(_)));
            if is_new && matches!(error, ServiceError::Overloaded { .. }) {
                let is_full = !error.is_node_overload() && call.adds_data() && self.node.quota().is_exceeded;
                return Err(if is_full { Error::NoSpace } else { Error::TooManyRequests });
            }
            if matches!(error, ServiceError::KeyspaceNotFound { .. }) {
                let why = "its catalog and the leader's differ about the keyspace".to_owned();
                error = ServiceError::NotReady { why, retry_after: BACKOFF_MAX };
            }
            sleep(attempts.pause_after(error)?).await;
        }
    }

    fn check_identity(&self) -> Result<(), Error> {
        if self.node.identity()?.keyspace_id == self.identity.keyspace_id {
            Ok(())
        } else {
            Err(Error::KeyspaceDeleted)
        }
    }

    /// Returns the header of a response that describes the state of `reply`.
    pub(crate) fn header(&self, reply: &Reply) -> ResponseHeader {
        let Identity { cluster_id, member_id, .. } = self.identity;
        ResponseHeader { cluster_id, member_id, revision: reply.revision, raft_term: reply.term }
    }
}

/// Turns a refusal into an error.
pub(crate) fn accepted(reply: Reply) -> Result<Reply, Error> {
    Error::of_refusal(reply.refusal()).map_or(Ok(reply), Err)
}
