//! The state shared by all Redis connections of a node, and the per-connection handle that admits and submits jobs.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use kv_proto::errors::ServiceError;
use kv_proto::pb::redis::v1::{Command, Job, Publication};
use kv_proto::slot::Slot;
use kv_values::commands::find;
use kv_values::round::{JobResponse, first_key, may_write, slots};
use kv_values::spec::Effect;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{self, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::arrivals::Arrivals;
use crate::awaited::AwaitedKeys;
use crate::channels::{Channels, is_reserved, notified_database};
use crate::client::{Addresses, Client, Port};
use crate::failover::Failover;
use crate::failure::{Failure, Result, UNANSWERED, error, refusal};
use crate::limit_queues::LimitQueues;
use crate::monitors::Monitors;
use crate::node::{Caller, Identity, Node, QueueShard, ShardQueueId};
use crate::relay::slot_maps::SlotMaps;
use crate::relay::{ReceiverCount, Relay};
use crate::sizes::DatabaseSizes;
use crate::stats::Statistics;
use crate::tracking::Tracking;
use crate::waits::BlockedClients;

/// Each node has its own range of client IDs. Behind a load balancer, an ID from another node then fails instead of
/// naming an unrelated connection.
const CLIENT_IDS_PER_NODE: u64 = 1_000_000_000_000;
/// Keeps client IDs below 2^53, which JavaScript represents exactly.
const CLIENT_ID_RANGES: u64 = 9000;

/// A scan of more clients than this leaves the async threads, where it would delay heartbeats.
const INLINE_SCAN_CLIENTS_MAX: usize = 500;

/// How long INFO reuses a scan of many clients. Some libraries send INFO on every new connection.
const CLIENT_COUNTS_TTL: Duration = Duration::from_secs(1);

/// How long the requests of one burst wait for rate limits in all. The node retries in place of the library, which cannot
/// do that safely (`retries`). A library that times out repeats its whole pipeline, and the shortest default is 2 s.
const RATE_LIMIT_TIMEOUT: Duration = Duration::from_secs(1);

const CLOSING: Failure = error("NOTAPPLIED the connection began to close while the command waited for a rate limit");

/// The result of one attempt to admit a job.
pub(crate) type Admission = std::result::Result<(), ServiceError>;

pub(crate) struct FrontendState {
    pub(crate) node: Arc<dyn Node>,
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
    clients: Mutex<BTreeMap<u64, Arc<Client>>>,
    /// The result and start time of the last scan for INFO.
    client_counts: Mutex<(ClientCounts, Instant)>,
    pub(crate) channels: Channels,
    pub(crate) failover: Failover,
    pub(crate) relay: Arc<Relay>,
    pub(crate) slot_maps: SlotMaps,
    pub(crate) waits: Arc<BlockedClients>,
    pub(crate) awaited: Arc<AwaitedKeys>,
    pub(crate) arrivals: Arrivals,
    limit_queues: LimitQueues,
    pub(crate) tracking: Arc<Tracking>,
    pub(crate) monitors: Monitors,
    pub(crate) stats: Statistics,
    pub(crate) sizes: DatabaseSizes,
    /// The size of the part of database 0 that this node leads.
    pub(crate) local_sizes: DatabaseSizes,
    /// A random ID of this process, reported as `run_id`.
    pub(crate) run: u128,
    last_id: OnceLock<AtomicU64>,
}

/// The numbers of clients that INFO reports.
#[derive(Clone, Copy, Default)]
pub(crate) struct ClientCounts {
    pub(crate) connected: usize,
    pub(crate) blocked: usize,
    pub(crate) subscribed: usize,
    pub(crate) tracking: usize,
}

/// A handle to one connection and the shared state.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) shared: Arc<FrontendState>,
    pub(crate) client: Arc<Client>,
}

impl FrontendState {
    /// Creates the state. `commands` is the size of the command table.
    pub(crate) fn new(node: Arc<dyn Node>, tasks: TaskTracker, stop: CancellationToken, commands: usize) -> Self {
        let relay = Arc::new(Relay::new(Arc::clone(&node), tasks.clone()));
        let awaited = Arc::default();
        let waits = Arc::new(BlockedClients::new(Arc::clone(&node), Arc::clone(&awaited), tasks.clone(), stop.clone()));
        let tracking = Arc::new(Tracking::new(Arc::clone(&node), tasks.clone(), stop.clone()));
        let (clients, channels, monitors, sizes, local_sizes, last_id) = Default::default();
        let stats = Statistics::new(commands);
        Self {
            failover: Failover::new(Arc::clone(&node)),
            slot_maps: SlotMaps::new(Arc::clone(&node), Arc::clone(&relay)),
            node,
            tasks,
            stop,
            clients,
            client_counts: Mutex::new((ClientCounts::default(), Instant::now())),
            channels,
            relay,
            waits,
            awaited,
            arrivals: Arrivals::default(),
            limit_queues: LimitQueues::default(),
            tracking,
            monitors,
            stats,
            sizes,
            local_sizes,
            run: rand::random(),
            last_id,
        }
    }

    pub(crate) fn enter(self: &Arc<Self>, port: Port, addresses: Addresses, caller: Arc<dyn Caller>) -> Session {
        let range_start = || self.node.node_info().node.saturating_sub(1) % CLIENT_ID_RANGES * CLIENT_IDS_PER_NODE;
        let id = self.last_id.get_or_init(|| range_start().into()).fetch_add(1, Ordering::Relaxed) + 1;
        let client = Arc::new(Client::new(id, port, addresses, caller, self.stop.child_token()));
        self.clients.lock().insert(id, Arc::clone(&client));
        self.stats.connections.add(id, 1);
        if port == Port::Cluster {
            // The client may have learnt the slots from another node, and MOVED needs addresses.
            self.relay.refresh();
        }
        Session { shared: Arc::clone(self), client }
    }

    pub(crate) fn leave(&self, client: &Client) {
        self.stop_pushes(client);
        self.clients.lock().remove(&client.id);
    }

    /// Ends a client's subscriptions, tracking and monitoring.
    pub(crate) fn stop_pushes(&self, client: &Client) {
        self.channels.forget(client);
        self.tracking.disable(client);
        self.monitors.remove(client);
    }

    pub(crate) fn client(&self, id: i64) -> Option<Arc<Client>> {
        self.clients.lock().get(&u64::try_from(id).ok()?).cloned()
    }

    /// Returns all clients, sorted by ID.
    pub(crate) fn clients(&self) -> Vec<Arc<Client>> {
        self.clients.lock().values().cloned().collect()
    }

    /// Counts the clients. If there are many, only `connected` is always current.
    pub(crate) fn client_counts(&self) -> ClientCounts {
        let connected = self.clients.lock().len();
        {
            let (counts, scanned_at) = &mut *self.client_counts.lock();
            if connected > INLINE_SCAN_CLIENTS_MAX && scanned_at.elapsed() < CLIENT_COUNTS_TTL {
                return ClientCounts { connected, ..*counts };
            }
            *scanned_at = Instant::now();
        }
        let mut counts = ClientCounts { connected, ..ClientCounts::default() };
        self.scanning_clients(|| {
            for client in self.clients() {
                let state = client.state.lock();
                counts.blocked += usize::from(state.unblock.is_some() && !state.is_announcing);
                counts.subscribed += usize::from(state.settings.is_subscribed);
                counts.tracking += usize::from(state.settings.tracking.is_some());
            }
        });
        self.client_counts.lock().0 = counts;
        counts
    }

    /// Runs work that visits every client.
    pub(crate) fn scanning_clients<T>(&self, work: impl FnOnce() -> T) -> T {
        let count = self.clients.lock().len();
        if count > INLINE_SCAN_CLIENTS_MAX { self.run_blocking(work) } else { work() }
    }

    /// Runs slow work without delaying the other tasks of this thread.
    pub(crate) fn run_blocking<T>(&self, work: impl FnOnce() -> T) -> T {
        let mut work = Some(work);
        let mut result = None;
        self.node.run_blocking(&mut || result = work.take().map(|work| work()));
        result.expect("the node calls the work once")
    }

    /// Delivers a message to local subscribers, and returns the number of deliveries. Their permissions apply to the
    /// keyspace that this node knows, so they get no notifications from another keyspace of its name.
    pub(crate) fn deliver(&self, message: &Publication) -> u64 {
        let is_replaced = |database| ![0, message.keyspace_id].contains(&self.node.keyspace_id(database));
        if message.keyspace_id != 0 && notified_database(&message.channel).is_some_and(is_replaced) {
            return 0;
        }
        self.channels.deliver(message)
    }

    pub(crate) fn publish(&self, messages: Vec<Publication>) {
        if !messages.is_empty() {
            let others = self.node.recently_reachable();
            for message in messages.iter().filter(|message| !is_reserved(message)) {
                self.deliver(message);
                self.relay.send(&others, message, None);
            }
        }
    }

    /// Returns the queue for a job with this first key.
    pub(crate) fn queue_id(&self, database: u32, key: Option<&Bytes>) -> ShardQueueId {
        // The empty key has slot 0.
        self.node.queue_id(database, Slot::of(key.map_or(&[], |key| key)))
    }
}

/// Creates a job of one command.
pub(crate) fn job(words: Vec<Bytes>) -> Job {
    Job { commands: vec![Command { words }], ..Job::default() }
}

/// Returns when to ask again for a refused job, or its error if that is too late.
fn retry_time(refused: &ServiceError, deadline: time::Instant) -> Result<time::Instant> {
    let retry_at = refused.retry_after().map(|pause| time::Instant::now() + pause);
    retry_at.filter(|retry_at| *retry_at < deadline).ok_or_else(|| refusal(refused))
}

impl Session {
    pub(crate) fn identity(&self) -> Result<Identity> {
        self.client.caller().identity().map_err(|failed| refusal(&failed))
    }

    /// Publishes immediately. The returned channel later yields the number of receivers.
    pub(crate) fn publish_counted(&self, message: &Publication) -> Result<oneshot::Receiver<u64>> {
        if is_reserved(message) && !self.identity()?.may_operate {
            return Err(error(
                "NOPERM this channel redirects Sentinel clients, so publishing needs the operate permission",
            ));
        }
        let FrontendState { node, relay, .. } = &*self.shared;
        let (tally, sum) = ReceiverCount::new(self.shared.deliver(message));
        relay.send(&node.recently_reachable(), message, Some(&tally));
        Ok(sum)
    }

    /// Attaches the connection's ID and the caller's current permissions to a job.
    fn authorize(&self, caller: &dyn Caller, database: u32, job: &mut Job) -> Admission {
        job.connection = self.client.id;
        caller.authorize(database, job)
    }

    /// Attaches the caller's permissions to a job, charges it to the quotas and rate limits, and audits it.
    pub(crate) fn try_admit(&self, database: u32, job: &mut Job) -> Admission {
        let mut state = self.client.state.lock();
        self.authorize(&*state.caller, database, job)?;
        let last = state.admitted_keyspace.replace((database, job.keyspace));
        if last.is_some_and(|last| last.0 == database && last.1 != job.keyspace) {
            state.keyspace_changed = Some(Instant::now());
        }
        state.caller.admit(database, job)
    }

    /// Like [`Self::try_admit`], but takes the permissions of a job that was just admitted.
    pub(crate) fn try_admit_after(&self, earlier: &Job, database: u32, job: &mut Job) -> Admission {
        job.connection = earlier.connection;
        job.keyspace = earlier.keyspace;
        job.rights.clone_from(&earlier.rights);
        self.client.state.lock().caller.admit(database, job)
    }

    /// Like [`Self::try_admit`], but waits for a rate limit.
    pub(crate) async fn admit(&self, database: u32, mut job: Job) -> Result<Job> {
        match self.try_admit(database, &mut job) {
            Ok(()) => Ok(job),
            Err(refused) => self.admit_later(database, job, &refused)?.await,
        }
    }

    /// Returns a future that admits a refused job once its rate limit allows that, unless waiting cannot help.
    pub(crate) fn admit_later(
        &self,
        database: u32,
        mut job: Job,
        refused: &ServiceError,
    ) -> Result<BoxFuture<'static, Result<Job>>> {
        let ServiceError::Overloaded { queue: limit, .. } = refused else { return Err(refusal(refused)) };
        let deadline = self.limit_deadline();
        let mut retry_at = retry_time(refused, deadline)?;
        let queue = self.shared.limit_queues.of(limit);
        let session = self.clone();
        Ok(Box::pin(async move {
            let admit = async {
                // A job that does not get its turn in time still asks once.
                let _turn = timeout_at(deadline, queue.lock()).await;
                loop {
                    sleep_until(retry_at).await;
                    let Err(refused) = session.try_admit(database, &mut job) else { return Ok(job) };
                    retry_at = retry_time(&refused, deadline)?;
                }
            };
            // The job of a client that has left could take an element from a queue.
            tokio::select! {
                biased;
                () = session.client.gone.cancelled() => Err(CLOSING),
                admitted = admit => admitted,
            }
        }))
    }

    /// Returns the time until which the current burst of requests may wait for rate limits.
    fn limit_deadline(&self) -> time::Instant {
        let is_new_burst = self.client.is_new_burst.swap(false, Ordering::Relaxed);
        let deadline = &mut self.client.state.lock().limit_deadline;
        deadline.take_if(|_| is_new_burst);
        *deadline.get_or_insert_with(|| time::Instant::now() + RATE_LIMIT_TIMEOUT)
    }

    /// Evaluates an admitted job. No other job of this connection may be in flight, and the caller must publish the
    /// job's messages.
    pub(crate) async fn evaluate(&self, database: u32, job: Job) -> Result<JobResponse> {
        let scans = job.commands.iter().any(|one| find(&one.words).is_ok_and(|spec| spec.effect == Effect::Scans));
        let queue_id = if scans {
            ShardQueueId::new(database, QueueShard::Unqueued)
        } else {
            let may_span_shards = slots(&job).nth(1).is_some() && may_write(&job);
            let contended = may_span_shards.then(|| self.shared.node.contended_queue(database, &mut slots(&job)));
            contended.flatten().unwrap_or_else(|| self.shared.queue_id(database, first_key(&job)))
        };
        Ok(self.shared.node.submit(queue_id, vec![job]).await.map_err(|_| UNANSWERED)??.into_single())
    }

    /// Admits and evaluates a command, publishes its messages, and counts its lookups.
    pub(crate) async fn ask(&self, database: u32, words: Vec<Bytes>) -> Result<JobResponse> {
        let answer = self.evaluate_and_publish(database, self.admit(database, job(words)).await?).await?;
        // A blocked command is evaluated many times, and counts when it completes.
        if answer.wait.is_none() {
            self.shared.stats.count_lookups(self.client.id, answer.lookups);
        }
        Ok(answer)
    }

    /// Evaluates a command that was admitted before. Its permissions are checked again, but it is not charged or audited
    /// again, unless the database has become another keyspace since the command `began`.
    pub(crate) async fn repeat(&self, database: u32, words: Vec<Bytes>, began: Instant) -> Result<JobResponse> {
        let mut job = job(words);
        self.authorize(&*self.client.caller(), database, &mut job).map_err(|failed| refusal(&failed))?;
        let is_admitted = {
            let state = self.client.state.lock();
            state.admitted_keyspace == Some((database, job.keyspace)) && state.keyspace_changed < Some(began)
        };
        if !is_admitted {
            job = self.admit(database, job).await?;
        }
        self.evaluate_and_publish(database, job).await
    }

    async fn evaluate_and_publish(&self, database: u32, job: Job) -> Result<JobResponse> {
        let mut answer = self.evaluate(database, job).await?;
        self.shared.publish(std::mem::take(&mut answer.publications));
        Ok(answer)
    }
}
