//! Implements the `Node` trait, through which the Redis frontend submits jobs, watches keys and reads the slot map.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt as _};
use futures::{FutureExt as _, future};
use kv_memory::Account;
use kv_node_base::config::live;
use kv_node_base::version;
use kv_node_catalog::ShardInfo;
use kv_node_state::cluster::peers::STATUS_TIMEOUT;
use kv_node_state::node::status::{Process, resident_bytes};
use kv_proto::errors::ServiceError;
use kv_proto::ids::{KeyspaceId, NodeId, ShardId};
use kv_proto::keys::SLOT_PREFIX_BYTES;
use kv_proto::pb::redis::v1::redis_peer_service_client::RedisPeerServiceClient;
use kv_proto::pb::redis::v1::{Job, RelayRequest, RelayResponse};
use kv_proto::pb::v1::watch_response::Response as WatchMessage;
use kv_proto::pb::v1::{RequestHeader, StartWatch, UserRange, WatchRequest, start_watch, watch_request};
use kv_proto::redis_rows::HEADS_END;
use kv_proto::slot::{SLOTS, Slot};
use kv_raft::clock::TimeBasis;
use kv_raft::panic_failpoint;
use kv_raft::panics::{Scope, contain_future};
use kv_redis::Frontend;
use kv_redis::node::{
    Availability, CpuTime, FlushStep, Node, NodeInfo, PendingJobs, QueueShard, ShardQueueId, ShardSlots,
};
use kv_values::limits::LARGE_REQUEST_BYTES;
use kv_values::rows::{DATABASES, head_key, keyspace, user_key};
use kv_values::version::RedisVersion;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::slots::{first_slot, slots_of};
use super::{COMMAND_TIMEOUT, LARGE_REQUESTS_FACTOR, Redis, announced_version, availability};
use crate::serve::Requester;
use crate::watch::stream::run;

struct NodeAdapter {
    redis: Arc<Redis>,
    /// The keyspace of each database.
    names: Vec<String>,
}

impl Redis {
    /// Creates this node's Redis frontend. Its connections close once `stop` is cancelled.
    #[must_use]
    pub fn frontend(self: &Arc<Self>, tasks: TaskTracker, stop: CancellationToken) -> Arc<Frontend> {
        Frontend::new(
            Arc::new(NodeAdapter { redis: Arc::clone(self), names: (0..DATABASES).map(keyspace).collect() }),
            tasks,
            stop,
        )
    }

    /// Watches head rows. The stream yields an empty list once the watch has started, then the Redis keys that change.
    fn watch_keys(&self, database: u32, heads: start_watch::Keys) -> BoxStream<'static, Vec<Bytes>> {
        let Some(feeds) = self.feeds.get().cloned() else { return stream::empty().boxed() };
        let start = StartWatch {
            header: Some(RequestHeader { keyspace: keyspace(database), ..RequestHeader::default() }),
            keys: Some(heads),
            keys_only: true,
            ..StartWatch::default()
        };
        let request = WatchRequest { watch_id: 1, request: Some(watch_request::Request::Start(start)) };
        let (out, messages) = feeds.outbox(0);
        let runs = run(feeds, Requester::NODE, stream::iter([Ok(request)]).chain(stream::pending()), out);
        stream::select(messages.map(|message| message.response), runs.map(|()| None).into_stream())
            .take_while(|message| {
                future::ready(matches!(message, Some(WatchMessage::Started(_) | WatchMessage::Changes(_))))
            })
            .filter(|message| {
                future::ready(!matches!(message, Some(WatchMessage::Changes(message)) if message.changes.is_empty()))
            })
            .map(|message| {
                let Some(WatchMessage::Changes(message)) = message else { return Vec::new() };
                message.changes.into_iter().filter_map(|change| user_key(&change.entry?.key)).collect()
            })
            .boxed()
    }

    /// Returns the slots of each shard of a keyspace.
    fn slots(&self, keyspace: KeyspaceId) -> Vec<ShardSlots> {
        let shards = self.shared().view.load().shards_of(keyspace);
        let ends = shards.iter().skip(1).map(|next| first_slot(next)).chain([SLOTS]);
        let locator = &self.shared().locator;
        let slots = |(shard, end): (&Arc<ShardInfo>, u16)| {
            let leader = locator.known_leader(shard.id());
            let mut nodes: Vec<_> = shard.nodes().collect();
            // List live replicas first: during an election they accept commands and hold them until there is a leader.
            nodes.sort_by_cached_key(|node| (!locator.is_up(*node), Some(*node) != leader));
            let nodes = nodes.into_iter().map(|node| node.0).collect();
            (first_slot(shard) < end).then(|| ShardSlots { slots: first_slot(shard)..=end - 1, nodes })
        };
        shards.iter().zip(ends).filter_map(slots).collect()
    }

    /// Returns the shard that contains the start of a slot.
    pub(super) fn shard(&self, database: u32, slot: Slot) -> Option<ShardId> {
        self.shard_in(&keyspace(database), slot)
    }

    fn shard_in(&self, keyspace: &str, slot: Slot) -> Option<ShardId> {
        let view = self.shared().view.load();
        let mut start = [0; SLOT_PREFIX_BYTES];
        let (id, own) = start.split_at_mut(size_of::<u32>());
        id.copy_from_slice(&view.keyspace(keyspace)?.keyspace_id.to_be_bytes());
        own.copy_from_slice(&slot.get().to_be_bytes());
        view.shard_of_key(&start).map(|shard| shard.id())
    }
}

#[tonic::async_trait]
impl Node for NodeAdapter {
    fn queue_id(&self, database: u32, slot: Slot) -> ShardQueueId {
        let shard = self.names.get(database as usize).and_then(|name| self.redis.shard_in(name, slot));
        ShardQueueId::new(database, shard.map_or(QueueShard::NewDatabase, QueueShard::Shard))
    }

    fn slots_of(&self, shard: ShardId) -> Range<u16> {
        let view = self.redis.shared().view.load();
        view.shard(shard).map_or(0..0, |shard| slots_of(shard))
    }

    /// The cross-shard queue has no shard, so its rounds run on this node.
    ///
    /// Those rounds count TTLs from this node's time. Unless the wall clock is confirmed and no shard is known to be
    /// ahead of it, the jobs go to the leaders instead.
    fn cross_shard_queue(&self, database: u32) -> Option<ShardQueueId> {
        let shared = self.redis.shared();
        if !matches!(shared.clock.basis(), TimeBasis::Wall(_) | TimeBasis::SingleNode(_))
            || shared.host.has_shard_ahead()
        {
            return None;
        }
        shared.view.load().keyspace(self.names.get(database as usize)?)?;
        Some(ShardQueueId::new(database, QueueShard::CrossShard))
    }

    fn reads_all_shards(&self, database: u32) -> bool {
        self.redis.executor.reads_all_shards(database)
    }

    fn contended_queue(&self, database: u32, slots: &mut dyn Iterator<Item = Slot>) -> Option<ShardQueueId> {
        self.redis.submitter.contended_queue(database, slots)
    }

    fn submit(&self, queue_id: ShardQueueId, jobs: Vec<Job>) -> PendingJobs {
        panic_failpoint!("redis.submit", jobs);
        self.redis.submitter.submit(queue_id, jobs)
    }

    fn flush_steps(&self, database: u32, admitted: &Job) -> BoxStream<'static, Result<FlushStep, ServiceError>> {
        Arc::clone(&self.redis).flush_steps(database, admitted.clone())
    }

    fn changes(&self, database: u32, key: &Bytes) -> BoxStream<'static, ()> {
        self.redis.watch_keys(database, start_watch::Keys::Key(head_key(key))).map(drop).boxed()
    }

    fn changed_keys(&self, database: u32, creates: bool) -> BoxStream<'static, Vec<Bytes>> {
        let redis = Arc::clone(&self.redis);
        let start = async move {
            if creates && redis.databases.open(database, &[], Instant::now() + COMMAND_TIMEOUT).await.is_err() {
                return stream::empty().boxed();
            }
            // Every change of a value rewrites its head, so pages need not be watched.
            let heads = UserRange { start: Bytes::new(), end: Bytes::from_static(HEADS_END) };
            redis.watch_keys(database, start_watch::Keys::Range(heads))
        };
        start.flatten_stream().boxed()
    }

    fn reachable_nodes(&self) -> Vec<u64> {
        let shared = self.redis.shared();
        let view = self.redis.shared().view.load();
        let is_heard = |node: &u64| *node != shared.node().0 && shared.host.context().transport().alive(NodeId(*node));
        view.members().map(|node| node.node_id).filter(is_heard).collect()
    }

    fn is_in_service(&self, node: u64) -> bool {
        self.redis.shared().locator.is_up(NodeId(node))
    }

    fn is_cut_off(&self) -> bool {
        self.redis.shared().locator.is_cut_off()
    }

    fn recently_reachable(&self) -> Vec<u64> {
        let shared = self.redis.shared();
        let view = self.redis.shared().view.load();
        view.members()
            .map(|node| node.node_id)
            .filter(|node| *node != shared.node().0 && availability::was_heard(shared, NodeId(*node)))
            .collect()
    }

    async fn relay(&self, node: u64, request: RelayRequest) -> Option<RelayResponse> {
        // Every PUBLISH would otherwise wait for the timeout, for as long as the node sends heartbeats.
        if self.redis.shared().locator.is_unreachable(NodeId(node)) {
            return None;
        }
        let peers = &self.redis.shared().peers;
        let asked = async {
            let address = peers.address(NodeId(node)).ok()?;
            let channel = if request.publications.is_empty() {
                peers.channel(&address, STATUS_TIMEOUT).await.ok()?
            } else {
                peers.stream_channel(&address, STATUS_TIMEOUT).await.ok()?.0
            };
            RedisPeerServiceClient::new(channel).max_decoding_message_size(usize::MAX).relay(request).await.ok()
        };
        Some(timeout(STATUS_TIMEOUT, asked).await.ok()??.into_inner())
    }

    async fn slots(&self) -> Result<Vec<ShardSlots>, ServiceError> {
        let space = self.redis.databases.open(0, &[], Instant::now() + COMMAND_TIMEOUT).await?.space;
        Ok(self.redis.slots(space.id))
    }

    fn known_slots(&self) -> Vec<ShardSlots> {
        self.redis.databases.space(keyspace(0)).map(|space| self.redis.slots(space.id)).unwrap_or_default()
    }

    fn has_lost_slot_maps(&self) -> bool {
        let shared = self.redis.shared();
        let view = shared.view.load();
        // A slot map needs database 0. Version 0 means that the cached catalog was not readable.
        shared.is_restart && (view.version() == 0 || view.keyspace(&keyspace(0)).is_some())
    }

    fn other_nodes(&self) -> Vec<u64> {
        let shared = self.redis.shared();
        let view = shared.view.load();
        view.catalog().nodes.iter().map(|node| node.node_id).filter(|node| *node != shared.node().0).collect()
    }

    fn leader(&self, slot: Slot) -> Option<u64> {
        let locator = &self.redis.shared().locator;
        let leader = locator.known_leader(self.queue_id(0, slot).shard.id()?)?;
        locator.is_up(leader).then_some(leader.0)
    }

    fn lacks_leader(&self, database: u32) -> bool {
        let shared = self.redis.shared();
        let (view, locator) = (shared.view.load(), &shared.locator);
        // A database that is still being created has no leader yet.
        let Ok(space) = self.redis.databases.space(keyspace(database)) else { return true };
        view.shards_of(space.id).iter().any(|shard| match locator.known_leader(shard.id()) {
            Some(leader) => !locator.is_up(leader),
            // A node learns the leader of a shard that it does not host only when it uses that shard.
            None => shard.nodes().any(|node| node == shared.node() || !locator.is_up(node)),
        })
    }

    fn is_leaderless(&self, shard: ShardId) -> bool {
        let shared = self.redis.shared();
        shared.view.load().shard(shard).is_some_and(|shard| shared.locator.lacks_leader(shard))
    }

    fn databases(&self) -> Vec<u32> {
        (0..DATABASES).filter(|database| self.redis.databases.space(keyspace(*database)).is_ok()).collect()
    }

    fn keyspace_id(&self, database: u32) -> u32 {
        self.redis.shared().view.load().redis_keyspace(database).id
    }

    fn is_standby(&self, database: u32) -> bool {
        let view = self.redis.shared().view.load();
        let keyspace = self.names.get(database as usize).and_then(|name| view.keyspace(name));
        keyspace.is_some_and(|keyspace| view.links().refusal(keyspace.keyspace_id, 0).is_some())
    }

    fn node_info(&self) -> NodeInfo {
        let shared = self.redis.shared();
        let view = self.redis.shared().view.load();
        let config = live::apply(&shared.config, &view.catalog().settings);
        let host = config.advertise.rsplit_once(':').map_or("", |(host, _)| host);
        NodeInfo {
            node: shared.node().0,
            cluster: shared.cluster_id().to_owned(),
            version: version::current().to_owned(),
            uptime: shared.started.elapsed(),
            listen: config.redis_listen,
            cluster_address: config.redis_cluster_listen.map(|at| format!("{host}:{}", at.port())).unwrap_or_default(),
            host: host.to_owned(),
            sentinel_names: config.redis_sentinel_names,
            is_ready: shared.readiness.is_ready(),
            is_secure: view.access().is_required(),
            replicas: view
                .keyspace(&keyspace(0))
                .map(|keyspace| keyspace.replicas)
                .or(shared.first_use_replicas())
                .unwrap_or(1),
            memory_budget: shared.config.memory_budget(),
            system_memory: shared.config.memory_limit.as_ref().map(|limit| limit.bytes),
            connections_max: shared.connection_limit(),
            slow: config.slow_request,
            notifications: config.redis_notifications,
        }
    }

    fn resident_bytes(&self) -> u64 {
        resident_bytes()
    }

    fn cpu_time(&self) -> CpuTime {
        let Process { user_seconds, system_seconds, .. } = Process::read();
        CpuTime { user_seconds, system_seconds }
    }

    fn redis_version(&self) -> RedisVersion {
        announced_version(self.redis.shared())
    }

    fn availability(&self) -> Availability {
        availability::of(self.redis.shared())
    }

    fn memory(&self) -> &Account {
        self.redis.memory()
    }

    fn request_bytes_max(&self) -> usize {
        (self.redis.request_bytes.saturating_mul(LARGE_REQUESTS_FACTOR) as usize).saturating_add(LARGE_REQUEST_BYTES)
    }

    fn is_congested(&self) -> bool {
        self.redis.submitter.is_congested()
    }

    fn run_blocking(&self, work: &mut dyn FnMut()) {
        kv_raft::blocking::off_async_threads(work);
    }

    fn contain(&self, task: BoxFuture<'static, ()>) -> BoxFuture<'static, bool> {
        contain_future(Scope::Redis, task).map(|ended| ended.is_ok()).boxed()
    }
}
