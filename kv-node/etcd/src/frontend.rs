//! The entry point: decodes a call, passes it to its handler, and returns the body of the response.
//!
//! Invariants: a call has no task of its own. A stream advances only while the transport polls its body, and dropping
//! the body releases everything that the call holds.

use std::iter;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use kv_memory::{Charge, Class};
use kv_proto::encoded::decode;
use kv_proto::errors::ServiceError;
use kv_proto::pb::etcd::etcdserverpb::request_op::Request::{RequestDeleteRange, RequestPut};
use kv_proto::pb::etcd::etcdserverpb::{RangeRequest, TxnRequest};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::access::Permission;
use crate::error::Error;
use crate::framing::{Body, MessageReader, charged, frame, until, until_stopped};
use crate::health::{self, HealthCheck};
use crate::leader::LeaderMonitor;
use crate::method::Method;
use crate::node::{Caller, Leadership, Node};
use crate::recipes::{self, RecipeClient};
use crate::shard::{Memory, RetryLimits, Shard};
use crate::watch::{WatchService, pause_if_closed};
use crate::{lease, maintenance, range, snapshot, txn};

/// The most calls of Lock and Campaign that wait in one frontend.
const WAITERS_MAX: usize = 16_384;

/// The settings that all frontends of a node share.
#[derive(Clone)]
pub struct Settings {
    /// The memory for requests, responses and watches.
    pub memory: Memory,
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
    /// Identifies the client's connection in the memory account.
    pub client: u32,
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
    leader: LeaderMonitor,
    watches: Arc<WatchService>,
    waiters: Arc<Semaphore>,
}

impl Frontend {
    /// Creates a frontend. Its keyspace need not exist yet.
    #[must_use]
    pub fn new(node: Arc<dyn Node>, settings: Settings) -> Self {
        let leader = LeaderMonitor::default();
        let watches = WatchService::new(settings.progress_interval, leader.clone());
        Self { node, settings, leader, watches, waiters: Arc::new(Semaphore::new(WAITERS_MAX)) }
    }

    /// Serves a call of a method that is not public.
    pub async fn serve(&self, request: Request) -> Result<Body, Error> {
        let Request { method, caller, client, timeout, requires_leader, uses_tls, body } = request;
        let deadline = timeout.filter(|_| !method.may_block()).and_then(|time| Instant::now().checked_add(time));
        let shard = Shard::open(
            Arc::clone(&self.node),
            self.settings.memory.clone(),
            client,
            RetryLimits { deadline, requires_leader },
        )
        .await;
        let shard = match shard {
            Err(error) if method == Method::Watch => return Err(pause_if_closed(error).await),
            shard => shard?,
        };
        if requires_leader
            && self.node.leadership() != Leadership::Present
            && !Box::pin(self.leader.has_leader_within(&shard, timeout.unwrap_or(Duration::MAX))).await
        {
            return Err(Error::NoLeader);
        }
        let stop = &self.settings.stop;
        let requests = MessageReader::new(body);
        if method == Method::Watch {
            let body = self.watches.serve(shard.clone(), caller, requests);
            return Ok(until_stopped(self.while_led(body, shard), stop));
        }
        if method == Method::LeaseKeepAlive {
            let body = lease::keep_alive(shard.clone(), Arc::clone(&caller), requests);
            return Ok(until_stopped(self.while_permitted(body, shard, caller, Permission::renew()), stop));
        }
        let message = requests.single().await?;
        // Admission control does not see a request while it waits for its next attempt.
        let mut request_charge = charge_request(&shard, request_class(method), message.len())?;
        if method.is_recipe() {
            return Box::pin(self.serve_recipe(shard, caller, method, message, timeout)).await;
        }
        let mut charge = shard.charge(Class::Responses);
        if method == Method::RangeStream {
            let request: RangeRequest = decode(message)?;
            let permission = Permission::read(request.key.clone(), request.range_end.clone());
            let body = range::streamed(shard.clone(), &*caller, request, charge).await?;
            return Ok(self.while_permitted(body, shard, caller, permission));
        }
        if method == Method::Snapshot {
            decode::<()>(message)?;
            let body = Box::pin(snapshot::serve(shard.clone(), Arc::clone(&caller), charge)).await?;
            return Ok(until_stopped(self.while_permitted(body, shard, caller, Permission::snapshot()), stop));
        }
        let caller = &*caller;
        if matches!(method, Method::LeaseLeases | Method::Status | Method::Defragment) {
            // These requests have no fields, but must be well-formed.
            decode::<()>(message.clone())?;
        }
        #[expect(clippy::wildcard_enum_match_arm, reason = "the other methods do not get here")]
        let response = match method {
            Method::Range => return range::unary(&shard, caller, decode(message)?, charge).await,
            Method::Put => {
                txn::single(&shard, caller, RequestPut(decode(message)?), &mut request_charge, &mut charge).await?
            }
            Method::DeleteRange => {
                txn::single(&shard, caller, RequestDeleteRange(decode(message)?), &mut request_charge, &mut charge)
                    .await?
            }
            Method::Txn => {
                let bytes = message.len();
                let txn: TxnRequest = decode(message)?;
                if !txn.is_write() {
                    request_charge = charge_request(&shard, Class::Queries, bytes)?;
                }
                frame(&txn::run(&shard, caller, txn, Some(&mut request_charge), &mut charge).await?)
            }
            Method::Compact => frame(&maintenance::compact(&shard, caller, decode(message)?).await?),
            Method::LeaseGrant => frame(&lease::grant(&shard, caller, decode(message)?).await?),
            Method::LeaseRevoke => frame(&lease::revoke(&shard, caller, decode(message)?).await?),
            Method::LeaseTimeToLive => {
                frame(&lease::time_to_live(&shard, caller, decode(message)?, &mut charge).await?)
            }
            Method::LeaseLeases => frame(&lease::list(&shard, caller, &mut charge).await?),
            Method::MemberList => frame(&maintenance::member_list(&shard, caller, decode(message)?, uses_tls).await?),
            Method::Alarm => frame(&maintenance::alarm(&shard, caller, decode(message)?).await?),
            Method::Status => frame(&maintenance::status(&shard, caller, &self.leader).await?),
            Method::Defragment => frame(&maintenance::defragment(&shard, caller).await?),
            _ => unreachable!("{method:?} is public, a stream or a recipe"),
        };
        drop(request_charge);
        Ok(charged(iter::once(response), charge))
    }

    /// Runs a health check. A keyspace that its first client would create passes.
    pub async fn check(&self, check: HealthCheck) -> Result<(), Error> {
        let identity = match self.node.identity() {
            Err(ServiceError::KeyspaceNotFound { .. }) => return Ok(()),
            identity => identity?,
        };
        let limits = RetryLimits { deadline: None, requires_leader: true };
        let memory = self.settings.memory.clone();
        let shard = Shard { node: Arc::clone(&self.node), memory, client: 0, identity, limits };
        health::check(&shard, &self.leader, check).await
    }

    /// Ends a stream with the metadata `hasleader` when the store has lost its leader.
    fn while_led(&self, body: Body, shard: Shard) -> Body {
        if shard.limits.requires_leader { until(body, self.leader.clone().lost(shard).boxed()) } else { body }
    }

    /// Like [`Self::while_led`], and also ends the stream when its caller has lost a permission.
    fn while_permitted(&self, body: Body, shard: Shard, caller: Arc<dyn Caller>, permission: Permission) -> Body {
        until(self.while_led(body, shard), permission.lost(caller).boxed())
    }

    /// Serves a call of the Lock or Election service.
    async fn serve_recipe(
        &self,
        shard: Shard,
        caller: Arc<dyn Caller>,
        method: Method,
        message: Bytes,
        timeout: Option<Duration>,
    ) -> Result<Body, Error> {
        let stop = &self.settings.stop;
        let mut charge = shard.charge(Class::Responses);
        let watches = Arc::clone(&self.watches);
        let waiters = Arc::clone(&self.waiters);
        let client = Arc::new(RecipeClient { shard: shard.clone(), caller, watches, waiters });
        if method == Method::Observe {
            return Ok(until_stopped(self.while_led(recipes::observe(client, &decode(message)?)?, shard), stop));
        }
        let served = tokio::time::timeout(
            timeout.unwrap_or(Duration::MAX),
            recipes::serve(client, method, message, &mut charge),
        );
        let response = tokio::select! {
            biased;
            served = served => served.map_err(|_| Error::DeadlineExceeded)??,
            () = stop.cancelled(), if method.may_block() => return Err(Error::Stopped),
        };
        charge.set(response.len());
        Ok(charged(iter::once(response), charge))
    }
}

/// Returns the class that holds the request of a method.
fn request_class(method: Method) -> Class {
    if method.may_block() {
        Class::Watches
    } else if matches!(method, Method::Range | Method::RangeStream | Method::Snapshot | Method::Leader) {
        Class::Queries
    } else {
        Class::Requests
    }
}

fn charge_request(shard: &Shard, class: Class, bytes: usize) -> Result<Charge, Error> {
    let mut charge = shard.charge(class);
    // A waiter for a lock would keep the overdraft for days.
    let fits = if class == Class::Watches { charge.try_resize(bytes) } else { charge.try_overdraw(bytes) };
    if fits { Ok(charge) } else { Err(Error::TooManyRequests) }
}
