//! Calls to the keyspace's shard, with the retries that turn a leader election into a delay.
//!
//! Invariants:
//! - a write that may have been applied is repeated only in its session, and only while the shard must remember that
//!   session. A lease renewal is idempotent, and counts as a read;
//! - all reads of one [`Shard`] come from one keyspace, even if another has taken its name meanwhile;
//! - a read that waits for memory holds no reply.

use std::sync::Arc;
use std::time::Duration;

use kv_memory::{Account, Charge, Class, Owner};
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::limits::TIMEOUT_MS_MAX;
use kv_proto::pb::etcd::etcdserverpb::ResponseHeader;
use kv_proto::pb::etcd::mvccpb::KeyValue;
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{Call, Refusal, Reply};
use kv_proto::pb::v1::Session;
use prost::Message as _;
use tokio::time::{Instant, sleep, timeout_at};

use crate::error::Error;
use crate::node::{Caller, Identity, Node};

/// The limit of one attempt, and of all attempts at a call if the client sets no deadline. It is etcd's default.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(7);

/// The same for a large deletion, which takes seconds for each gibibyte.
const LARGE_DELETION_TIMEOUT: Duration = Duration::from_millis(TIMEOUT_MS_MAX as u64);

/// The last attempt at a write starts within this time of the first. A shard keeps a session for twice as long.
const RESEND_WINDOW: Duration = Duration::from_millis(TIMEOUT_MS_MAX as u64);

/// The election timeouts for which a client that requires a leader waits for one, as etcd's streams do.
pub(crate) const LEADERLESS_ELECTIONS: u32 = 3;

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
    timeout_max: Duration,
    requires_leader: bool,
    first_failure: Option<Instant>,
    /// The start of the first attempt that may have applied a write.
    in_doubt_since: Option<Instant>,
    backoff: Duration,
}

impl Attempts {
    fn new(limits: RetryLimits, timeout_max: Duration) -> Self {
        Self {
            deadline: limits.deadline.unwrap_or_else(|| Instant::now() + timeout_max),
            timeout_max,
            requires_leader: limits.requires_leader,
            first_failure: None,
            in_doubt_since: None,
            backoff: BACKOFF_MIN,
        }
    }

    /// Returns the timeout of the next attempt.
    fn timeout(&self) -> Result<Duration, Error> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.as_millis() == 0 { Err(Error::TimedOut) } else { Ok(left.min(self.timeout_max)) }
    }

    /// Returns the pause after an attempt that may be repeated safely, or the error that ends the call.
    fn pause_after(&mut self, error: ServiceError, node: &dyn Node) -> Result<Duration, Error> {
        if !error.retry().helps() || matches!(error, ServiceError::ReadOnly { .. } | ServiceError::Internal { .. }) {
            return Err(error.into());
        }
        let pause = self.backoff;
        self.backoff = (pause * 2).min(BACKOFF_MAX);
        // The next attempt needs some time too.
        let needed = Instant::now() + pause + BACKOFF_MIN;
        let leader_deadline =
            *self.first_failure.get_or_insert_with(Instant::now) + node.election_timeout() * LEADERLESS_ELECTIONS;
        let lacks_leader = self.requires_leader && !matches!(error, ServiceError::Overloaded { .. });
        if lacks_leader && needed >= leader_deadline.min(self.deadline) {
            return Err(Error::NoLeader);
        }
        if needed >= self.deadline { Err(error.into()) } else { Ok(pause) }
    }
}

/// The memory that a request or stream may use.
#[derive(Clone)]
pub struct Memory {
    /// The node's account.
    pub account: Account,
    /// The largest response that must be assembled as a whole, such as a sorted range.
    pub whole_bytes_max: usize,
}

/// Returns the memory of a key and its value, which exceeds their encoded size.
pub(crate) fn key_value_bytes(kv: &KeyValue) -> usize {
    size_of::<KeyValue>() + kv.key.len() + kv.value.len()
}

/// Returns the memory of a reply's keys, values and events.
pub(crate) fn reply_bytes(reply: &Reply) -> usize {
    let found = reply.results.iter().filter_map(|result| result.found.as_ref());
    let keys = reply.lease.iter().flat_map(|lease| &lease.keys);
    found.chain(reply.page.iter().flat_map(|page| &page.kvs)).map(key_value_bytes).sum::<usize>()
        + keys.map(|key| size_of_val(key) + key.len()).sum::<usize>()
        // A list sorts pairs of deadline and id, and then keeps the ids.
        + reply.leases.as_ref().map_or(0, |leases| 3 * size_of_val(&*leases.ids))
        + reply.events.as_ref().map_or(0, |events| events.encoded_len())
}

/// The shard of a keyspace, as one request or stream uses it.
#[derive(Clone)]
pub(crate) struct Shard {
    pub(crate) node: Arc<dyn Node>,
    pub(crate) memory: Memory,
    /// The client's connection, or 0 for work that several clients share.
    pub(crate) client: u32,
    pub(crate) identity: Identity,
    pub(crate) limits: RetryLimits,
}

impl Shard {
    /// Finds the keyspace, or creates it.
    pub(crate) async fn open(
        node: Arc<dyn Node>,
        memory: Memory,
        client: u32,
        limits: RetryLimits,
    ) -> Result<Self, Error> {
        let mut attempts = Attempts::new(limits, CALL_TIMEOUT);
        loop {
            let mut found = node.identity();
            if matches!(found, Err(ServiceError::KeyspaceNotFound { .. })) {
                found = timeout_at(attempts.deadline, node.create_keyspace()).await.map_err(|_| Error::TimedOut)?;
            }
            match found {
                Ok(identity) => return Ok(Self { node, memory, client, identity, limits }),
                Err(error) => sleep(attempts.pause_after(error, &*node)?).await,
            }
        }
    }

    /// Returns an empty charge of the keyspace's tenant and the client.
    pub(crate) fn charge(&self, class: Class) -> Charge {
        // A write ends however slowly its client reads.
        let client = if class == Class::Requests { 0 } else { self.client };
        self.memory.account.charge(class, Owner { tenant: self.identity.tenant, client })
    }

    /// Waits in order until a charge has this size, or until the client's deadline.
    pub(crate) async fn reserve(&self, charge: &mut Charge, bytes: usize) -> Result<(), Error> {
        let Some(deadline) = self.limits.deadline else {
            charge.resize(bytes).await;
            return Ok(());
        };
        timeout_at(deadline, charge.resize(bytes)).await.map_err(|_| Error::TooManyRequests)
    }

    /// Makes a read, and adds its reply to `charge`. If that does not fit, waits for the memory and reads again.
    pub(crate) async fn read(
        &self,
        mut caller: Option<&dyn Caller>,
        call: &Call,
        charge: &mut Charge,
    ) -> Result<Reply, Error> {
        let held = charge.bytes();
        loop {
            let bytes = {
                let reply = self.call_as(caller, call).await?;
                let bytes = held + reply_bytes(&reply);
                if bytes > self.memory.whole_bytes_max {
                    return Err(Error::ResponseTooLarge);
                }
                if charge.try_overdraw(bytes) {
                    return Ok(reply);
                }
                bytes
            };
            Box::pin(self.reserve(charge, bytes)).await?;
            // The read has been authorized and counted. Only the shard knows who may see a lease.
            caller = caller.filter(|_| matches!(call.kind, Some(Kind::Lease(_) | Kind::Leases(_))));
        }
    }

    /// Makes a call for a client. The reply may be a refusal.
    pub(crate) async fn call(&self, caller: &dyn Caller, call: &Call) -> Result<Reply, Error> {
        self.call_as(Some(caller), call).await
    }

    /// Makes a call that needs no authorization. The reply may be a refusal.
    pub(crate) async fn follow_up(&self, call: &Call) -> Result<Reply, Error> {
        self.call_as(None, call).await
    }

    async fn call_as(&self, caller: Option<&dyn Caller>, call: &Call) -> Result<Reply, Error> {
        if caller.is_none() {
            // A local replica may reply at once, so a long series of reads would never yield.
            tokio::task::yield_now().await;
        }
        let reply = self.retry(caller, call).await?;
        // The nearest replica may not have reached the revision of an earlier page, or of the first read of Go's STM.
        let is_continuation = matches!(&call.kind, Some(Kind::Page(page)) if page.is_continuation);
        let may_lag =
            reply.refusal() == Refusal::FutureRevision || (is_continuation && reply.refusal() != Refusal::None);
        if call.serializable && may_lag {
            return Box::pin(self.retry(None, &Call { serializable: false, ..call.clone() })).await;
        }
        Ok(reply)
    }

    async fn retry(&self, caller: Option<&dyn Caller>, call: &Call) -> Result<Reply, Error> {
        let timeout_max = if call.is_large_deletion { LARGE_DELETION_TIMEOUT } else { CALL_TIMEOUT };
        let mut attempts = Attempts::new(self.limits, timeout_max);
        let write = caller.filter(|_| !is_idempotent(call)).and_then(|_| self.node.number_write());
        let result = self.attempt(caller, call, write.as_ref().map(|write| &write.session), &mut attempts).await;
        // Any other error would say that the write was not applied.
        result.map_err(|error| if attempts.in_doubt_since.is_some() { Error::TimedOut } else { error })
    }

    /// Makes attempts until one has a reply, or no other can help.
    async fn attempt(
        &self,
        caller: Option<&dyn Caller>,
        call: &Call,
        session: Option<&Session>,
        attempts: &mut Attempts,
    ) -> Result<Reply, Error> {
        let is_poll = matches!(call.kind, Some(Kind::Events(_)));
        loop {
            let timeout = attempts.timeout()?;
            if attempts.in_doubt_since.is_some_and(|since| session.is_none() || !self.remembers_session(since)) {
                return Err(Error::TimedOut);
            }
            let began = session.map(|_| Instant::now());
            let result = match caller {
                Some(caller) => caller.call(call.clone(), session.cloned(), timeout).await,
                None => self.node.follow_up(self.identity, call.clone(), timeout).await,
            };
            let mut error = match result {
                Ok(reply) if is_idempotent(call) => return self.check_identity().map(|()| reply),
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            if !is_idempotent(call) && error.outcome() == Outcome::Unknown {
                attempts.in_doubt_since.get_or_insert_with(|| began.unwrap_or_else(Instant::now));
            }
            self.check_identity()?;
            // New work is shed at once, whereas streams and work that has begun wait.
            let is_new = caller.is_some()
                && !is_poll
                && !matches!(call.kind, Some(Kind::Renew(_)))
                && attempts.in_doubt_since.is_none();
            if is_new && matches!(error, ServiceError::Overloaded { .. }) {
                let is_full = !error.is_node_overload() && call.adds_data() && self.node.quota().is_exceeded;
                return Err(if is_full { Error::NoSpace } else { Error::TooManyRequests });
            }
            if (caller.is_some() || is_poll) && matches!(error, ServiceError::NoLeader { .. }) && self.node.is_cut_off()
            {
                return Err(Error::CutOff);
            }
            if matches!(error, ServiceError::KeyspaceNotFound { .. }) {
                let why = "its catalog and the leader's differ about the keyspace".to_owned();
                error = ServiceError::NotReady { why, retry_after: BACKOFF_MAX };
            }
            sleep(attempts.pause_after(error, &*self.node)?).await;
        }
    }

    /// Returns whether the shard still has the reply to an attempt that began at `since`. A restore or a recovery loses
    /// sessions, and changes the cluster id.
    fn remembers_session(&self, since: Instant) -> bool {
        since.elapsed() < RESEND_WINDOW
            && self.node.identity().is_ok_and(|now| now.cluster_id == self.identity.cluster_id)
    }

    /// Fails if the keyspace has been deleted, even if it was created again.
    pub(crate) fn check_identity(&self) -> Result<(), Error> {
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

fn is_idempotent(call: &Call) -> bool {
    !call.is_write() || matches!(call.kind, Some(Kind::Renew(_)))
}

/// Turns a refusal into an error.
pub(crate) fn accepted(reply: Reply) -> Result<Reply, Error> {
    Error::of_refusal(reply.refusal()).map_or(Ok(reply), Err)
}
