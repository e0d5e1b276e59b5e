//! Nodes of a cluster in one process, with real directories and real gRPC on loopback.
#![allow(dead_code, missing_docs, unreachable_pub, clippy::unwrap_used, clippy::panic, clippy::indexing_slicing)]

mod far;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_net::tls::connector::Connector;
use kv_proto::ids::{ClientId, NodeId, ReplicaId, Sequence, ShardId};
use kv_proto::key_range::KeyRange;
use kv_raft::clock::Clock;
use kv_raft::command::{Command, EncodedCommand, Operation, Reply, SessionTag};
use kv_raft::data_engine::{DataEngine, DataOptions};
use kv_raft::log_store::{LogEngine, LogMetrics, LogOptions};
use kv_raft::metrics::RaftMetrics;
use kv_raft::replica::{
    ContextParts, InitialGroup, ProposeError, ProposeResult, ProposeResults, RaftContext, ReadMode, Replica,
    ReplicaSpec,
};
use kv_raft::timing::Timing;
use kv_raft::transport::{Directory, KnownStarts, Registry, Transport, TransportConfig};
use kv_tier::HANG_TIMEOUT;
use parking_lot::RwLock;
use tempfile::TempDir;
use tokio::net::TcpSocket;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::far::Far;

pub const SHARD: ShardId = ShardId(7);
/// How many times longer the timeouts of [`stable`] are in the gate than in production.
const GATE_SLOWDOWN: u32 = 5;

static INCARNATION: AtomicU64 = AtomicU64::new(1);

#[derive(Clone, Default)]
pub struct Addresses(Arc<RwLock<BTreeMap<NodeId, SocketAddr>>>);

/// One node's view of the other nodes' addresses. It omits the nodes from which that node is partitioned.
struct Reach {
    from: NodeId,
    addresses: Addresses,
    far: Addresses,
    relays: Relays,
    cut: Cut,
}

/// The proxies through which the first node of a pair reaches the second.
type Relays = Arc<RwLock<BTreeMap<[NodeId; 2], Far>>>;

/// Pairs of nodes of which the first cannot connect to the second.
type Cut = Arc<RwLock<BTreeSet<[NodeId; 2]>>>;

impl Directory for Reach {
    fn address(&self, node: NodeId) -> Option<String> {
        let cut = self.cut.read().contains(&[self.from, node]);
        let address = self.far.0.read().get(&node).or(self.addresses.0.read().get(&node)).map(ToString::to_string);
        let relay = self.relays.read().get(&[self.from, node]).map(|relay| relay.address.to_string());
        relay.or(address).filter(|_| !cut)
    }
}

pub struct TestNode {
    pub id: NodeId,
    pub context: RaftContext,
    pub transport: Transport,
    pub metrics: Arc<RaftMetrics>,
    pub replicas: BTreeMap<ShardId, Arc<Replica>>,
    server: CancellationToken,
    tasks: TaskTracker,
}

impl TestNode {
    pub fn replica(&self) -> &Arc<Replica> {
        &self.replicas[&SHARD]
    }

    pub async fn end(mut self) {
        self.server.cancel();
        for replica in std::mem::take(&mut self.replicas).into_values() {
            replica.stop().await;
        }
        self.context.shutdown().await;
        self.transport.shutdown().await;
        self.context.log().close().await;
        self.tasks.close();
        self.tasks.wait().await;
    }
}

pub struct Cluster {
    directory: TempDir,
    addresses: Addresses,
    /// The addresses of the proxies in front of distant nodes.
    far: Addresses,
    proxies: Vec<Far>,
    relays: Relays,
    /// Keep other processes from getting the port of a node that is down.
    reserved_ports: Vec<TcpSocket>,
    cut: Cut,
    pub timing: Timing,
    pub nodes: BTreeMap<NodeId, TestNode>,
    sequence: AtomicU64,
}

impl Cluster {
    /// Starts nodes 1 to `count`, each with a voter of the shard. A voter's replica id equals its node id.
    pub async fn start(count: u64, timing: Timing) -> Self {
        let mut cluster = Self::empty(timing);
        for node in 1..=count {
            cluster.start_node(NodeId(node)).await;
        }
        cluster.with_voters(count).await
    }

    /// Like [`Cluster::start`], but each link passes through a proxy of its own, for [`Cluster::reset`].
    pub async fn start_with_relays(count: u64, timing: Timing) -> Self {
        let mut cluster = Self::empty(timing);
        let nodes = || (1..=count).map(NodeId);
        for to in nodes() {
            let address = cluster.reserve_port();
            cluster.addresses.0.write().insert(to, address);
            for from in nodes().filter(|from| *from != to) {
                let relay = Far::start(address, Duration::ZERO).await;
                cluster.relays.write().insert([from, to], relay);
            }
            cluster.start_node(to).await;
        }
        let is_linked = |node: &TestNode| node.metrics.links_opened.get() >= count - 1;
        eventually("all links are up", || cluster.nodes.values().all(is_linked).then_some(())).await;
        cluster.with_voters(count).await
    }

    /// Closes the connections between a node and `others` from outside, and lets new ones fail.
    pub fn reset(&self, id: NodeId, others: &[NodeId]) {
        for pair in others.iter().flat_map(|other| [[id, *other], [*other, id]]) {
            self.cut.write().insert(pair);
            self.relays.write().remove(&pair).unwrap();
        }
    }

    async fn with_voters(mut self, count: u64) -> Self {
        let voters: BTreeMap<_, _> = (1..=count).map(|id| (ReplicaId(id), NodeId(id))).collect();
        for node in (1..=count).rev() {
            let initialize = (node == 1).then(|| voters.clone());
            self.start_replica(NodeId(node), ReplicaId(node), initialize).await;
        }
        self
    }

    pub fn empty(timing: Timing) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let sequence = AtomicU64::new(0);
        let (addresses, far, cut) = (Addresses::default(), Addresses::default(), Cut::default());
        Self {
            directory,
            addresses,
            far,
            proxies: Vec::new(),
            relays: Relays::default(),
            reserved_ports: Vec::new(),
            cut,
            timing,
            nodes: BTreeMap::new(),
            sequence,
        }
    }

    pub fn path(&self, node: NodeId) -> PathBuf {
        self.directory.path().join(format!("node-{node}"))
    }

    /// Binds a socket that never listens. A listener can share its port, but the kernel assigns that port to no other
    /// socket.
    fn reserve_port(&mut self) -> SocketAddr {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let address = socket.local_addr().unwrap();
        self.reserved_ports.push(socket);
        address
    }

    pub async fn start_node(&mut self, id: NodeId) {
        self.start_node_of("test", id).await;
    }

    pub async fn start_node_of(&mut self, cluster_id: &str, id: NodeId) {
        let path = self.path(id);
        let known = self.addresses.0.read().get(&id).copied();
        let listener = listen(known.unwrap_or_else(|| self.reserve_port())).await;
        self.addresses.0.write().insert(id, listener.local_addr().unwrap());
        let metrics = Arc::new(RaftMetrics::new(&mut prometheus_client::registry::Registry::default()));
        let options = LogOptions { memory_bytes: 16 << 20, metrics: LogMetrics::unregistered() };
        let log = eventually("the log opens", || LogEngine::open(&path.join("log"), options.clone()).ok()).await;
        let options = DataOptions { cache_bytes: 24 << 20, write_buffer_bytes: 8 << 20, ..DataOptions::default() };
        let data = eventually("the data opens", || DataEngine::open(&path.join("data"), &options).ok()).await;
        let clock = Clock::new(Duration::from_millis(500));
        let transport = Transport::new(
            TransportConfig {
                compression: kv_net::compression::Compression::Auto,
                known_level: kv_proto::levels::NEWEST,
                cluster_id: cluster_id.to_owned(),
                node: id,
                address: String::new(),
                incarnation: INCARNATION.fetch_add(1, Ordering::SeqCst),
                past: KnownStarts::default(),
                timing: self.timing.clone(),
                tls: Connector::default(),
            },
            Arc::new(Reach {
                from: id,
                addresses: self.addresses.clone(),
                far: self.far.clone(),
                relays: Arc::clone(&self.relays),
                cut: Arc::clone(&self.cut),
            }),
            Registry::new(),
            clock.clone(),
            Arc::clone(&metrics),
        );
        let server = CancellationToken::new();
        let tasks = TaskTracker::new();
        let serving = tonic::transport::Server::builder()
            .tcp_nodelay(true)
            .add_service(transport.service())
            .serve_with_incoming_shutdown(TcpListenerStream::new(listener), server.clone().cancelled_owned());
        tasks.spawn(serving);
        let parts = ContextParts {
            log,
            data,
            transport: transport.clone(),
            clock,
            metrics: Arc::clone(&metrics),
            timing: self.timing.clone(),
        };
        let context = RaftContext::new(parts).unwrap();
        let node = TestNode { id, context, transport, metrics, replicas: BTreeMap::new(), server, tasks };
        self.nodes.insert(id, node);
        for node in self.nodes.values() {
            node.transport.set_members(self.nodes.keys().copied());
        }
    }

    pub async fn start_replica(
        &mut self,
        node: NodeId,
        replica: ReplicaId,
        initialize: Option<BTreeMap<ReplicaId, NodeId>>,
    ) -> Arc<Replica> {
        self.start_replica_of(SHARD, node, replica, initialize).await
    }

    pub async fn start_replica_of(
        &mut self,
        shard: ShardId,
        node: NodeId,
        replica: ReplicaId,
        initialize: Option<BTreeMap<ReplicaId, NodeId>>,
    ) -> Arc<Replica> {
        let group = initialize.map(|voters| InitialGroup { voters, first_leader: replica });
        self.start_member(shard, node, replica, group).await
    }

    pub async fn start_member(
        &mut self,
        shard: ShardId,
        node: NodeId,
        replica: ReplicaId,
        initialize: Option<InitialGroup>,
    ) -> Arc<Replica> {
        let node = self.nodes.get_mut(&node).unwrap();
        let range = KeyRange::all();
        let spec = ReplicaSpec {
            shard,
            replica,
            range,
            range_epoch: 0,
            retention: Duration::from_secs(3600),
            counts_revisions: false,
            initialize,
        };
        let started = Replica::start(&node.context, spec).await.unwrap();
        node.replicas.insert(shard, Arc::clone(&started));
        started
    }

    /// Stops a node without flushing its data, which is as close to a crash as one process allows.
    pub async fn kill(&mut self, id: NodeId) {
        self.nodes.remove(&id).unwrap().end().await;
    }

    pub async fn restart(&mut self, id: NodeId, replica: ReplicaId) -> Arc<Replica> {
        self.start_node(id).await;
        self.start_replica(id, replica, None).await
    }

    /// Partitions a node from all others, in both directions, until [`Cluster::heal`].
    pub fn isolate(&self, id: NodeId) {
        self.cut(id, &self.nodes.keys().copied().filter(|other| *other != id).collect::<Vec<_>>());
    }

    /// Partitions a node from `others`, in both directions, until [`Cluster::heal`].
    pub fn cut(&self, id: NodeId, others: &[NodeId]) {
        self.cut.write().extend(others.iter().flat_map(|other| [[id, *other], [*other, id]]));
        let cut = self.cut.read();
        for (node, running) in &self.nodes {
            let reached = self.nodes.keys().copied().filter(|other| !cut.contains(&[*node, *other]));
            running.transport.set_members(reached);
        }
    }

    /// Lets a node connect to the others, which still cannot connect to it.
    pub fn heal_from(&self, id: NodeId) {
        self.cut.write().retain(|[from, _]| *from != id);
        self.nodes[&id].transport.set_members(self.nodes.keys().copied());
    }

    pub fn heal(&self) {
        self.cut.write().clear();
        for node in self.nodes.values() {
            node.transport.set_members(self.nodes.keys().copied());
        }
    }

    /// From now on, delays the other nodes' requests to this node, and its responses, by `one_way` each.
    pub async fn move_away(&mut self, id: NodeId, one_way: Duration) {
        let address = self.addresses.0.read()[&id];
        let proxy = Far::start(address, one_way).await;
        self.far.0.write().insert(id, proxy.address);
        self.proxies.push(proxy);
        // Closes the existing links, so that new ones go through the proxy.
        self.isolate(id);
        self.heal();
    }

    /// Binds the address of a killed node with a listener that never reads from its connections.
    pub async fn replace_by_a_hole(&self, id: NodeId) -> tokio::net::TcpListener {
        let address = self.addresses.0.read()[&id];
        listen(address).await
    }

    pub async fn stop_all(mut self) {
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.kill(id).await;
        }
    }

    /// Waits until a replica leads and all others know its term, and returns that replica.
    pub async fn leader(&self) -> Arc<Replica> {
        self.leader_of(SHARD).await
    }

    pub async fn leader_of(&self, shard: ShardId) -> Arc<Replica> {
        let replicas: Vec<_> = self.nodes.values().filter_map(|node| node.replicas.get(&shard)).collect();
        let found = eventually("a leader", || {
            let leader = replicas.iter().find(|replica| replica.is_leader())?;
            let term = leader.leader()?.term;
            let known = replicas.iter().all(|replica| replica.leader().is_some_and(|info| info.term == term));
            known.then(|| Arc::clone(leader))
        });
        found.await
    }

    /// Waits for a leader of a term after `term`, and returns it.
    pub async fn leader_after(&self, term: u64) -> Arc<Replica> {
        let found = eventually("a leader of a later term", || {
            let mut replicas = self.nodes.values().map(TestNode::replica);
            // The term in a replica's status rises with its vote, while the old leader may still report that it leads.
            let is_successor = |replica: &&Arc<Replica>| {
                replica.leader().is_some_and(|leader| leader.replica == replica.replica() && leader.term > term)
            };
            replicas.find(is_successor).map(Arc::clone)
        });
        found.await
    }

    /// Retries a write at the current leader until it is acknowledged. All attempts use the same sequence.
    pub async fn put(&self, key: &str, value: &str) {
        let sequence = self.sequence.fetch_add(1, Ordering::SeqCst) + 1;
        let tag = SessionTag { client: ClientId(1), sequence: Sequence(sequence), lowest_unfinished: Sequence(1) };
        let command = put_tagged(Some(tag), key, value);
        let deadline = Instant::now() + HANG_TIMEOUT;
        loop {
            let leader = self.leader().await;
            match tokio::time::timeout(Duration::from_secs(5), leader.propose(command.clone())).await {
                Ok(Ok(Reply::Written { .. })) => return,
                Ok(Ok(reply)) => panic!("{reply:?}"),
                Ok(Err(ProposeError::Fatal(reason))) => panic!("{reason}"),
                Ok(Err(_)) | Err(_) => assert!(Instant::now() < deadline, "no write succeeded in time"),
            }
            tokio::task::yield_now().await;
        }
    }

    /// Reads linearizably from the current leader.
    pub async fn get(&self, key: &str) -> Option<Bytes> {
        let deadline = Instant::now() + HANG_TIMEOUT;
        loop {
            match self.leader().await.read(ReadMode::Linearizable).await {
                Ok(view) => return view.get(key.as_bytes()).unwrap().map(|found| found.value),
                Err(error) => assert!(Instant::now() < deadline, "no read succeeded in time: {error}"),
            }
            tokio::task::yield_now().await;
        }
    }

    /// Waits until all replicas of the shard have the same checksum.
    pub async fn converged(&self) {
        eventually("all replicas have the same state", || {
            let sums: Vec<_> = self.nodes.values().map(|node| node.context.data().checksum(SHARD).unwrap()).collect();
            sums.windows(2).all(|pair| pair[0] == pair[1]).then_some(())
        })
        .await;
    }
}

async fn listen(address: SocketAddr) -> tokio::net::TcpListener {
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        match tokio::net::TcpListener::bind(address).await {
            Ok(listener) => return listener,
            Err(error) => assert!(Instant::now() < deadline, "{address}: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Polls a condition until it returns a value.
pub async fn eventually<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        if let Some(value) = condition() {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting for: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub fn put_tagged(session: Option<SessionTag>, key: &str, value: &str) -> EncodedCommand {
    let operations = vec![Operation::Put { key: key.as_bytes(), value: value.as_bytes() }];
    EncodedCommand::new(&Command { session, conditions: Vec::new(), operations })
}

pub fn put(key: &str, value: &str) -> EncodedCommand {
    put_tagged(None, key, value)
}

/// Stops both followers at once. Returns the cluster, the leader, whose lease is still valid, and the stopped nodes.
pub async fn leader_alone() -> (Cluster, Arc<Replica>, Vec<NodeId>) {
    let mut cluster = Cluster::start(3, stable()).await;
    cluster.put("a", "1").await;
    let leader = cluster.leader().await;
    let others: Vec<_> = [1, 2, 3].map(NodeId).into_iter().filter(|node| node.0 != leader.replica().0).collect();
    let [one, two] = [others[0], others[1]].map(|node| cluster.nodes.remove(&node).expect("the node is running"));
    tokio::join!(one.end(), two.end());
    (cluster, leader, others)
}

/// Proposes a command until a deadline.
pub async fn propose_by(replica: &Replica, command: EncodedCommand, deadline: tokio::time::Instant) -> ProposeResult {
    let answers = ProposeResults::default();
    replica.propose_into(command, Some(deadline), answers.slot(0))?;
    answers.only().await
}

/// Production timeouts without hibernation, for tests that tolerate an election at any time.
pub fn awake() -> Timing {
    Timing { hibernate_after: None, ..Timing::default() }
}

/// A duration that keeps its proportion to the timeouts of [`stable`].
pub fn scaled(duration: Duration) -> Duration {
    duration * kv_tier::choose(GATE_SLOWDOWN, 1)
}

/// Like [`awake`], for tests that need a stable leader: in the gate, a stall of a second causes no election and ends no
/// lease.
pub fn stable() -> Timing {
    let timing = awake();
    Timing {
        heartbeat: scaled(timing.heartbeat),
        election_min: scaled(timing.election_min),
        election_max: scaled(timing.election_max),
        ..timing
    }
}

/// Like [`stable`], with hibernation: after `idle` in the long tier, and soon after the longest election timeout in the
/// gate.
pub fn hibernating(idle: Duration) -> Timing {
    let idle = kv_tier::choose(scaled(Duration::from_millis(500)), idle);
    Timing { hibernate_after: Some(idle), ..stable() }
}
