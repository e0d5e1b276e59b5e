//! The entry point: decodes a call, passes it to its handler, and returns the body of the response.
//!
//! Invariants: a call has no task of its own. A stream advances only while the transport polls its body, and dropping
//! the body releases everything that the call holds.

use std::iter;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_proto::encoded::decode;
use kv_proto::errors::ServiceError;
use kv_proto::pb::etcd::etcdserverpb::request_op::Request::{RequestDeleteRange, RequestPut};
use kv_proto::pb::etcd::shard::call::Kind;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::budget::Budget;
use crate::error::Error;
use crate::framing::{Body, MessageReader, charged, frame};
use crate::method::Method;
use crate::node::{Caller, Node};
use crate::shard::{RetryLimits, Shard};
use crate::watch::{WatchService, pause_if_closed};
use crate::{lease, maintenance, range, txn};

/// The settings that all frontends of a node share.
#[derive(Clone)]
pub struct Settings {
    /// The memory for requests, responses and queued events.
    pub budget: Budget,
    /// The memory for the watches themselves. It is separate, because idle watches hold it for days.
    pub watch_budget: Budget,
    /// The interval of periodic progress notifications.
    pub progress_interval: Duration,
    /// Ends long-lived streams, so that their clients resume at another node.
    pub stop: CancellationToken,
}

/// A gRPC call whose headers have arrived.
pub struct Request {
    /// The called method.
    pub method: Method,
    /// The client.
    pub caller: Arc<dyn Caller>,
    /// The time that the client's `grpc-timeout` leaves.
    pub timeout: Option<Duration>,
    /// Whether the call has the metadata `hasleader`.
    pub requires_leader: bool,
    /// Whether the connection has TLS.
    pub uses_tls: bool,
    /// The uncompressed messages.
    pub body: Body,
}

/// The etcd API of one keyspace on one node.
pub struct Frontend {
    node: Arc<dyn Node>,
    settings: Settings,
    watches: Arc<WatchService>,
}

impl Frontend {
    /// Creates a frontend. Its keyspace need not exist yet.
    #[must_use]
    pub fn new(node: Arc<dyn Node>, settings: Settings) -> Self {
        let watches =
            WatchService::new(settings.budget.clone(), settings.watch_budget.clone(), settings.progress_interval);
        Self { node, settings, watches }
    }

    /// Serves a call.
    pub async fn serve(&self, request: Request) -> Result<Body, Error> {
        let Request { method, caller, timeout, requires_leader, uses_tls, body } = request;
        let deadline = timeout.filter(|_| !method.is_long_lived()).and_then(|time| Instant::now().checked_add(time));
        let shard = Shard::open(Arc::clone(&self.node), RetryLimits { deadline, requires_leader }).await;
        let shard = match shard {
            Err(error) if method == Method::Watch => return Err(pause_if_closed(error).await),
            shard => shard?,
        };
        let requests = MessageReader::new(body);
        if method == Method::Watch {
            return Ok(self.until_stopped(self.watches.serve(shard, caller, requests)));
        }
        if method == Method::LeaseKeepAlive {
            return Ok(self.until_stopped(lease::keep_alive(shard, caller, requests)));
        }
        let message = requests.single().await?;
        // Admission control does not see a request while it waits for its next attempt.
        let mut request_charge = self.settings.budget.charge();
        request_charge.grow(message.len())?;
        let mut charge = self.settings.budget.charge();
        let caller = &*caller;
        if matches!(method, Method::LeaseLeases | Method::Status | Method::Defragment) {
            // These requests have no fields, but must be well-formed.
            decode::<()>(message.clone())?;
        }
        let response = match method {
            Method::Range => return range::unary(&shard, caller, decode(message)?, charge).await,
            Method::RangeStream => return range::streamed(shard, caller, decode(message)?, charge).await,
            Method::Put => txn::single(&shard, caller, RequestPut(decode(message)?), &mut charge).await?,
            Method::DeleteRange => {
                txn::single(&shard, caller, RequestDeleteRange(decode(message)?), &mut charge).await?
            }
            Method::Txn => frame(&txn::run(&shard, caller, decode(message)?, &mut charge).await?),
            Method::Compact => frame(&maintenance::compact(&shard, caller, decode(message)?).await?),
            Method::LeaseGrant => frame(&lease::grant(&shard, caller, decode(message)?).await?),
            Method::LeaseRevoke => frame(&lease::revoke(&shard, caller, decode(message)?).await?),
            Method::LeaseTimeToLive => {
                frame(&lease::time_to_live(&shard, caller, decode(message)?, &mut charge).await?)
            }
            Method::LeaseLeases => frame(&lease::list(&shard, caller, &mut charge).await?),
            Method::MemberList => frame(&maintenance::member_list(&shard, caller, decode(message)?, uses_tls).await?),
            Method::Alarm => frame(&maintenance::alarm(&shard, caller, decode(message)?).await?),
            Method::Status => frame(&maintenance::status(&shard, caller).await?),
            Method::Defragment => frame(&maintenance::defragment(&shard, caller).await?),
            Method::Watch | Method::LeaseKeepAlive => unreachable!("streams have returned above"),
        };
        Ok(charged(iter::once(response), charge))
    }

    /// Returns whether the keyspace serves linearizable reads, or would be created by its first client.
    pub async fn is_healthy(&self) -> bool {
        let identity = match self.node.identity() {
            Ok(identity) => identity,
            Err(error) => return matches!(error, ServiceError::KeyspaceNotFound { .. }),
        };
        let limits = RetryLimits { deadline: None, requires_leader: true };
        Shard { node: Arc::clone(&self.node), identity, limits }.follow_up(&Kind::Status(false).into()).await.is_ok()
    }

    /// Ends a body with an error when the node stops. Each piece of the body must be a whole message.
    fn until_stopped(&self, body: Body) -> Body {
        // A token of its own, because every poll locks the token.
        let stop = self.settings.stop.child_token();
        let body = body.map_err(Error::for_stream).take_until(stop.clone().cancelled_owned());
        let end = iter::once_with(move || stop.is_cancelled().then_some(Err(Error::Stopped))).flatten();
        body.chain(stream::iter(end)).boxed()
    }
}
