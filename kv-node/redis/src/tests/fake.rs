//! Nodes 1 and 2 over one memory. Slots below 8192 are shard 1, which node 1 leads; the others are shard 2.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use kv_memory::Account;
use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::pb::redis::v1::{Job, RelayRequest, RelayResponse, Rights};
use kv_proto::pb::v1::{KeyspaceIdentity, UserRange};
use kv_proto::slot::Slot;
use kv_values::commands::find;
use kv_values::memory::Memory;
use kv_values::round::{Context, read_keys};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::Frontend;
use crate::node::{
    Availability, Caller, Identity, Node, NodeInfo, PendingJobs, QueueShard, Responses, ShardQueueId, ShardSlots,
    UserPermissions,
};

type Asked = (ShardQueueId, Job, Answer);

/// The channel for the response to one job, and the receiver of the next job that was submitted with it.
pub(crate) struct Answer {
    sender: oneshot::Sender<Result<Responses, ServiceError>>,
    rest: Option<PendingJobs>,
}

impl Answer {
    pub(crate) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }
}

#[derive(Default)]
pub(crate) struct World {
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
    pub(crate) state: Mutex<State>,
    pub(crate) is_secure: AtomicBool,
    /// Nobody's login holds.
    pub(crate) is_revoked: AtomicBool,
    /// Every job exceeds a rate limit. Otherwise only those with a key that ends in `limited` do.
    pub(crate) is_rate_limited: AtomicBool,
    /// This many of the next admissions are refused for a tenth of a second.
    pub(crate) short_refusals: AtomicU64,
    /// The generation of the keyspace for which jobs are authorized.
    pub(crate) generation: AtomicU64,
    /// The nodes report database 0 as a standby.
    pub(crate) is_standby: AtomicBool,
    pub(crate) lacks_leader: AtomicBool,
    /// Neither node has heard of the other for a moment.
    pub(crate) is_silent: AtomicBool,
    /// The ID of a node that has just become unreachable, or 0.
    pub(crate) dead_node: AtomicU64,
    /// The ID of a node that drains, or 0.
    pub(crate) draining_node: AtomicU64,
    /// The number of times that a node has computed its availability.
    pub(crate) availability_checks: AtomicU64,
    /// Each node leads the other node's shard in the slot map.
    pub(crate) has_swapped_leaders: AtomicBool,
    /// New frontends belong to a node that has restarted.
    pub(crate) has_restarted: AtomicBool,
    /// Relay requests lose the fields that release 0.1.1 lacks.
    pub(crate) is_older_release: AtomicBool,
    /// The number of relay requests that ask for assigned slots.
    pub(crate) slot_queries: AtomicU64,
    /// The number of relay requests.
    pub(crate) relayed: AtomicU64,
    /// Ample, unless a test sets it first.
    pub(crate) memory: OnceLock<Account>,
    /// Unlimited, unless a test sets it.
    pub(crate) request_bytes_max: OnceLock<usize>,
    frontends: Mutex<BTreeMap<u64, Weak<Frontend>>>,
}

#[derive(Default)]
pub(crate) struct State {
    memories: BTreeMap<u32, Memory>,
    /// While set, jobs stay here.
    pub(crate) paused: Option<VecDeque<Asked>>,
    /// While set, jobs are evaluated and their answers stay here.
    pub(crate) withheld: Option<Vec<Box<dyn FnOnce() + Send>>>,
    /// What the next job fails with.
    pub(crate) failure: Option<ServiceError>,
    pub(crate) evaluated: usize,
    /// The number of jobs in each submission.
    pub(crate) submitted: Vec<usize>,
    pub(crate) streams: Vec<(Bytes, mpsc::Sender<()>)>,
    /// The watches of whole databases.
    pub(crate) watches: Vec<(u32, mpsc::Sender<Vec<Bytes>>)>,
    /// While set, new watches of databases fail.
    pub(crate) refuses_watches: bool,
    pub(crate) slow: Duration,
    notifications: String,
}

impl State {
    pub(crate) fn resume(&mut self) {
        self.paused.take().into_iter().flatten().for_each(|asked| self.evaluate(asked));
    }

    pub(crate) fn evaluate(&mut self, (ShardQueueId { database, .. }, job, Answer { sender, rest }): Asked) {
        if let Some(failure) = self.failure.take() {
            return drop(sender.send(Err(failure)));
        }
        let now = SystemTime::UNIX_EPOCH.elapsed().expect("it is after 1970").as_millis() as u64;
        let context = Context { database, now, notifications: self.notifications.clone(), ..Context::default() };
        let answer = self.memories.entry(database).or_default().execute(job.clone(), &context);
        self.evaluated += 1;
        let has_failed = |reply: &kv_resp::Reply| matches!(reply, kv_resp::Reply::Error(_));
        let is_failed_transaction =
            matches!(&answer.reply, kv_resp::Reply::Array(all) if all.last().is_some_and(has_failed));
        let changed =
            self.streams.iter().filter(|(key, _)| answer.wait.is_none() && read_keys(&job).any(|one| one == key));
        if !has_failed(&answer.reply) && !is_failed_transaction {
            changed.for_each(|(_, stream)| _ = stream.try_send(()));
            let written = job.commands.iter().flat_map(|command| {
                let spec = find(&command.words).ok().filter(|spec| spec.effect.writes());
                spec.map(|spec| spec.keys.of(&command.words)).unwrap_or_default()
            });
            let written: Vec<Bytes> = written.cloned().collect();
            self.watches.retain(|(own, watch)| {
                *own != database || written.is_empty() || watch.try_send(written.clone()).is_ok()
            });
        }
        let send = move || _ = sender.send(Ok(Responses { first: vec![answer], rest }));
        if let Some(withheld) = &mut self.withheld { withheld.push(Box::new(send)) } else { send() }
    }
}

impl World {
    pub(crate) fn memory(&self) -> &Account {
        self.memory.get_or_init(|| Account::new(3 << 30))
    }

    pub(crate) fn node(self: &Arc<Self>, node: u64) -> Arc<dyn Node> {
        Arc::new(Fake(node, Arc::clone(self)))
    }

    pub(crate) fn frontend(self: &Arc<Self>, node: u64) -> Arc<Frontend> {
        let frontend = Frontend::new(self.node(node), self.tasks.clone(), self.stop.clone());
        self.frontends.lock().insert(node, Arc::downgrade(&frontend));
        frontend
    }

    pub(crate) fn initial_caller(self: &Arc<Self>) -> Arc<dyn Caller> {
        Arc::new(User(None, Arc::clone(self)))
    }
}

/// Joins the responses that are ready into one message, as a node does for the jobs of one batch.
fn joined(mut pending: PendingJobs) -> PendingJobs {
    let Ok(mut result) = pending.try_recv() else { return pending };
    while let Ok(Responses { first, rest }) = &mut result
        && let Some(Ok(Ok(next))) = rest.as_mut().map(PendingJobs::try_recv)
    {
        first.extend(next.first);
        *rest = next.rest;
    }
    let (sender, pending) = oneshot::channel();
    sender.send(result).expect("the receiver exists");
    pending
}

struct Fake(u64, Arc<World>);

#[tonic::async_trait]
impl Node for Fake {
    fn queue_id(&self, database: u32, slot: Slot) -> ShardQueueId {
        let shard = self.leader(slot).map_or(QueueShard::Unqueued, |leader| QueueShard::Shard(ShardId(leader)));
        ShardQueueId::new(database, shard)
    }

    fn slots_of(&self, shard: ShardId) -> Range<u16> {
        if shard.0 == 1 { 0..8192 } else { 8192..16384 }
    }

    fn is_leaderless(&self, shard: ShardId) -> bool {
        self.1.dead_node.load(SeqCst) == shard.0
    }

    fn cross_shard_queue(&self, database: u32) -> Option<ShardQueueId> {
        Some(ShardQueueId::new(database, QueueShard::CrossShard))
    }

    fn submit(&self, queue_id: ShardQueueId, jobs: Vec<Job>) -> PendingJobs {
        let mut state = self.1.state.lock();
        state.submitted.push(jobs.len());
        let mut asked = VecDeque::new();
        let mut rest = None;
        for job in jobs.into_iter().rev() {
            let (sender, pending) = oneshot::channel();
            asked.push_front((queue_id, job, Answer { sender, rest: rest.replace(pending) }));
        }
        if let Some(paused) = &mut state.paused {
            paused.append(&mut asked);
        }
        asked.into_iter().for_each(|asked| state.evaluate(asked));
        joined(rest.expect("there is a job"))
    }

    fn changes(&self, _: u32, key: &Bytes) -> BoxStream<'static, ()> {
        let (sender, mut receiver) = mpsc::channel(1);
        let _ = sender.try_send(());
        self.1.state.lock().streams.push((key.clone(), sender));
        stream::poll_fn(move |context| receiver.poll_recv(context)).boxed()
    }

    fn changed_keys(&self, database: u32, _: bool) -> BoxStream<'static, Vec<Bytes>> {
        let (sender, mut receiver) = mpsc::channel(64);
        let mut state = self.1.state.lock();
        if !state.refuses_watches {
            let _ = sender.try_send(Vec::new());
            state.watches.push((database, sender));
        }
        stream::poll_fn(move |context| receiver.poll_recv(context)).boxed()
    }

    fn reachable_nodes(&self) -> Vec<u64> {
        let is_silent = self.1.is_silent.load(SeqCst) || self.1.dead_node.load(SeqCst) == 3 - self.0;
        if is_silent { Vec::new() } else { self.recently_reachable() }
    }

    fn recently_reachable(&self) -> Vec<u64> {
        vec![3 - self.0]
    }

    async fn relay(&self, node: u64, request: RelayRequest) -> Option<RelayResponse> {
        self.1.relayed.fetch_add(1, SeqCst);
        tokio::task::yield_now().await;
        let frontend = self.1.frontends.lock().get(&node)?.upgrade()?;
        self.1.slot_queries.fetch_add(request.slot_query.is_some().into(), SeqCst);
        let slot_query = request.slot_query.filter(|_| !self.1.is_older_release.load(SeqCst));
        Some(frontend.handle_relay(RelayRequest { slot_query, ..request }).await)
    }

    async fn slots(&self) -> Result<Vec<ShardSlots>, ServiceError> {
        Ok(self.known_slots())
    }

    fn known_slots(&self) -> Vec<ShardSlots> {
        let first = 1 + u64::from(self.1.has_swapped_leaders.load(SeqCst));
        let shards = [(0..=99, first), (100..=8191, first), (8192..=16383, 3 - first)];
        shards.map(|(slots, leader)| ShardSlots { slots, nodes: vec![leader, 3 - leader] }).into()
    }

    fn has_lost_slot_maps(&self) -> bool {
        self.1.has_restarted.load(SeqCst)
    }

    fn leader(&self, slot: Slot) -> Option<u64> {
        Some(1 + u64::from(slot.get() / 8192))
    }

    fn databases(&self) -> Vec<u32> {
        self.1.state.lock().memories.keys().copied().collect()
    }

    fn lacks_leader(&self, _: u32) -> bool {
        self.1.lacks_leader.load(SeqCst)
    }

    fn is_standby(&self, database: u32) -> bool {
        database == 0 && self.1.is_standby.load(SeqCst)
    }

    fn node_info(&self) -> NodeInfo {
        let state = self.1.state.lock();
        NodeInfo {
            node: self.0,
            listen: Some(([127, 0, 0, 1], self.0 as u16).into()),
            host: "127.0.0.1".to_owned(),
            cluster_address: format!("127.0.0.1:{}", 21_042 + self.0),
            is_secure: self.1.is_secure.load(SeqCst),
            replicas: 3,
            sentinel_names: vec!["mymaster".to_owned()],
            is_ready: !self.1.is_silent.load(SeqCst),
            slow: state.slow,
            notifications: state.notifications.clone(),
            ..NodeInfo::default()
        }
    }

    fn availability(&self) -> Availability {
        self.1.availability_checks.fetch_add(1, SeqCst);
        if self.1.is_silent.load(SeqCst) {
            Availability::Unavailable
        } else if self.1.draining_node.load(SeqCst) == self.0 {
            Availability::Fallback
        } else {
            Availability::Available
        }
    }

    fn memory(&self) -> &Account {
        self.1.memory()
    }

    fn request_bytes_max(&self) -> usize {
        self.1.request_bytes_max.get().copied().unwrap_or(usize::MAX)
    }
}

/// `root` may do all, `guest` nothing, `reader` read all, and `a` read and write the keys that begin so. The password is
/// `secret`.
struct User(Option<String>, Arc<World>);

fn unauthenticated() -> ServiceError {
    ServiceError::Unauthenticated { why: "log in".into() }
}

#[tonic::async_trait]
impl Caller for User {
    async fn log_in(&self, user: &str, secret: &str) -> Result<Arc<dyn Caller>, ServiceError> {
        if secret == "secret" {
            Ok(Arc::new(Self(Some(user.to_owned()), Arc::clone(&self.1))))
        } else {
            Err(unauthenticated())
        }
    }

    fn identity(&self) -> Result<Identity, ServiceError> {
        let user = self.0.clone().or((!self.1.is_secure.load(SeqCst)).then(|| "default".to_owned()));
        let user = user.filter(|_| !self.1.is_revoked.load(SeqCst)).ok_or_else(unauthenticated)?;
        let may = matches!(user.as_str(), "root" | "default");
        let user_id = user.bytes().map(u64::from).sum();
        Ok(Identity { user, user_id, roles: Vec::new(), may_observe: may, may_operate: may })
    }

    fn permissions(&self, _: u32) -> Result<Option<Rights>, ServiceError> {
        let own = || vec![UserRange { start: "a".into(), end: "b".into() }];
        Ok(match self.identity()?.user.as_str() {
            "reader" => Some(Rights { read: vec![UserRange::default()], write: Vec::new(), ..Rights::default() }),
            "guest" => Some(Rights::default()),
            "a" => Some(Rights { read: own(), write: own(), ..Rights::default() }),
            _ => None,
        })
    }

    fn authorize(&self, database: u32, job: &mut Job) -> Result<(), ServiceError> {
        job.rights = self.permissions(database)?;
        job.keyspace = Some(KeyspaceIdentity { id: 3, generation: self.1.generation.load(SeqCst) });
        Ok(())
    }

    fn admit(&self, _: u32, job: &mut Job) -> Result<(), ServiceError> {
        if self.1.is_rate_limited.load(SeqCst) || read_keys(job).any(|key| key.ends_with(b"limited")) {
            return Err(ServiceError::quota_exceeded("a rate limit", Duration::from_secs(2)));
        }
        if self.1.short_refusals.try_update(SeqCst, SeqCst, |left| left.checked_sub(1)).is_ok() {
            return Err(ServiceError::quota_exceeded("a rate limit", Duration::from_millis(100)));
        }
        Ok(())
    }

    fn users(&self, _: u32) -> Result<Vec<UserPermissions>, ServiceError> {
        let read = ["a".into(), "b *".into()].into();
        Ok(vec![UserPermissions { name: "a".into(), read, write: ["a".into(), "c".into()].into(), is_admin: false }])
    }

    async fn set_notifications(&self, flags: &str) -> Result<(), ServiceError> {
        self.1.state.lock().notifications = flags.to_owned();
        Ok(())
    }
}
