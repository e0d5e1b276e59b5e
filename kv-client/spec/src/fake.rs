//! A scriptable in-process cluster for client tests. Its nodes can serve, reject, redirect or ignore a request, drop
//! their streams, or crash. All nodes share one map of data, because replication is not under test.
//!
//! Panics if a client violates the protocol.
#![allow(missing_docs, unreachable_pub, clippy::unwrap_used, clippy::panic, clippy::indexing_slicing)]

mod admin;
mod node;
mod store;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_client::{Client, ClientBuilder, ServiceError};
use kv_proto::errors as wire;
use kv_proto::ids::KeyspaceId;
use kv_proto::key_range::KeyRange;
use kv_proto::keys;
use kv_proto::pb::v1 as pb;
use kv_tier::HANG_TIMEOUT;
use parking_lot::Mutex;
use tokio::net::TcpSocket;
use tokio::runtime::Runtime;
use tokio::sync::watch;

pub use store::Store;

pub const CLUSTER: &str = "fake-cluster";
pub const KEYSPACE: KeyspaceId = KeyspaceId(2);

/// A timeout that no test reaches, not even one that moves its clock ahead.
pub const NEVER: Duration = Duration::from_secs(3600);

/// A node's scripted reaction to its next call.
#[derive(Clone, Debug)]
pub enum Act {
    /// Serves the call normally.
    Serve,
    /// Returns this error.
    Fail(ServiceError),
    /// Returns this error with its cause.
    Explain(wire::Explained),
    /// Redirects to this leader; 0 if the leader is unknown.
    NotLeader(u64),
    /// Returns this error when the call's timeout expires.
    Late(wire::Explained),
    /// Never answers.
    Hold,
    /// Applies the call, but never answers.
    HoldAfter,
    /// Breaks the stream without having applied the call.
    DropBefore,
    /// Applies the call, then breaks the stream.
    DropAfter,
}

/// A call as a node received it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sent {
    pub node: u64,
    pub kind: &'static str,
    pub shard: u64,
    pub epoch: u64,
    pub session: Option<(Bytes, u64)>,
    pub lowest_unfinished: u64,
    pub began: u64,
    pub seen: u64,
    /// How long the node was given to answer.
    pub timeout: Duration,
    /// Whether the header had a cluster id.
    pub named: bool,
    /// Whether the client requested forwarding.
    pub onward: bool,
}

#[derive(Clone, Debug)]
pub struct Shard {
    pub id: u64,
    pub epoch: u64,
    pub range: KeyRange,
    /// The actual leader.
    pub leader: u64,
    /// The leader that the routes report.
    pub told: u64,
}

pub struct Inner {
    pub cluster: String,
    /// Created by administrative calls.
    pub keyspaces: Vec<String>,
    pub alive: BTreeSet<u64>,
    pub hashed: bool,
    pub shards: Vec<Shard>,
    pub addresses: BTreeMap<u64, String>,
    pub store: Store,
    pub scripts: BTreeMap<u64, VecDeque<Act>>,
    pub sent: Vec<Sent>,
    /// Pipelined messages and the calls they held.
    pub messages: Vec<usize>,
    /// Answers within a message go out in reverse order.
    pub reverse: bool,
    pub routes_asked: usize,
    /// The nodes that were asked for routes or for their cluster, which a client does only once it is connected.
    pub met: BTreeSet<u64>,
}

pub struct State {
    pub inner: Mutex<Inner>,
    changed: watch::Sender<u64>,
}

impl State {
    pub fn change<T>(&self, change: impl FnOnce(&mut Inner) -> T) -> T {
        let result = change(&mut self.inner.lock());
        self.changed.send_modify(|version| *version += 1);
        result
    }
}

impl Inner {
    pub fn shard(&self, id: u64) -> Option<&Shard> {
        self.shards.iter().find(|shard| shard.id == id)
    }

    pub fn route(&self, shard: &Shard, leader: u64) -> pb::ShardRoute {
        let replica = |(node_id, address): (&u64, &String)| pb::RouteReplica {
            node_id: *node_id,
            address: address.clone(),
            voter: true,
        };
        pb::ShardRoute {
            shard_id: shard.id,
            epoch: shard.epoch,
            start: shard.range.start().clone(),
            end: shard.range.end().clone(),
            leader_node_id: leader,
            replicas: self.addresses.iter().map(replica).collect(),
            keyspace_id: KEYSPACE.0,
        }
    }
}

pub struct Fake {
    pub state: Arc<State>,
    runtimes: BTreeMap<u64, Runtime>,
    /// Keep other processes from getting the port of a node that was killed.
    ports: Vec<ReservedPort>,
}

impl Fake {
    /// A hash keyspace whose shards are led by the nodes in turn.
    pub fn hashed(nodes: u64, shards: u16) -> Self {
        Self::start(nodes, true, keys::split_by_slots(KEYSPACE, shards))
    }

    /// A range keyspace split at these keys.
    pub fn ranged(nodes: u64, cuts: &[&'static str]) -> Self {
        let cuts: Vec<Bytes> = cuts.iter().map(|cut| Bytes::from(*cut)).collect();
        Self::start(nodes, false, keys::split_by_keys(KEYSPACE, &cuts).unwrap())
    }

    /// One node of another cluster, at the address of one that is gone.
    pub fn stranger(cluster: &str, address: &str) -> Self {
        let mut fake = Self::start(0, true, keys::split_by_slots(KEYSPACE, 1));
        fake.with(|inner| {
            cluster.clone_into(&mut inner.cluster);
            inner.addresses.insert(1, address.to_owned());
            for shard in &mut inner.shards {
                (shard.leader, shard.told) = (1, 1);
            }
        });
        fake.restart(1);
        fake
    }

    fn start(nodes: u64, hashed: bool, ranges: Vec<KeyRange>) -> Self {
        let shard = |(index, range)| {
            let index = index as u64;
            let leader = index % nodes.max(1) + 1;
            Shard { id: 10 + index, epoch: 1, range, leader, told: leader }
        };
        let inner = Inner {
            cluster: CLUSTER.to_owned(),
            keyspaces: vec![],
            alive: (1..=nodes).collect(),
            hashed,
            shards: ranges.into_iter().enumerate().map(shard).collect(),
            addresses: BTreeMap::new(),
            store: Store::default(),
            scripts: BTreeMap::new(),
            sent: vec![],
            messages: vec![],
            reverse: false,
            routes_asked: 0,
            met: BTreeSet::new(),
        };
        let state = Arc::new(State { inner: Mutex::new(inner), changed: watch::channel(0).0 });
        let mut fake = Self { state, runtimes: BTreeMap::new(), ports: Vec::new() };
        for node in 1..=nodes {
            let port = ReservedPort::bind();
            let (address, runtime) = node::start(node, &port.address, &fake.state);
            fake.ports.push(port);
            fake.state.inner.lock().addresses.insert(node, address);
            fake.runtimes.insert(node, runtime);
        }
        fake
    }

    pub fn address(&self, node: u64) -> String {
        self.state.inner.lock().addresses[&node].clone()
    }

    pub fn addresses(&self) -> Vec<String> {
        self.state.inner.lock().addresses.values().cloned().collect()
    }

    /// Scripts the node's reactions to its next calls.
    pub fn script(&self, node: u64, acts: impl IntoIterator<Item = Act>) {
        self.state.inner.lock().scripts.entry(node).or_default().extend(acts);
    }

    pub fn with<T>(&self, look: impl FnOnce(&mut Inner) -> T) -> T {
        look(&mut self.state.inner.lock())
    }

    pub fn sent(&self) -> Vec<Sent> {
        self.state.inner.lock().sent.clone()
    }

    /// Closes everything the node has open, as kill -9 does.
    pub fn kill(&mut self, node: u64) {
        let runtime = self.runtimes.remove(&node).unwrap();
        self.state.inner.lock().alive.remove(&node);
        // A runtime cannot be waited for inside of another one.
        std::thread::spawn(move || runtime.shutdown_timeout(HANG_TIMEOUT)).join().unwrap();
    }

    /// Makes the node reachable only by other nodes, as on a container network.
    pub fn hide(&mut self, node: u64) {
        self.kill(node);
        self.state.inner.lock().alive.insert(node);
    }

    /// Starts the node again where it was.
    pub fn restart(&mut self, node: u64) {
        let (_, runtime) = node::start(node, &self.address(node), &self.state);
        self.runtimes.insert(node, runtime);
        self.state.inner.lock().alive.insert(node);
    }

    /// Makes routes and hints give each node the other's address. The listeners keep their numbers and connections.
    pub fn swap_addresses(&self, one: u64, other: u64) {
        let swapped = [(one, self.address(other)), (other, self.address(one))];
        self.with(|inner| inner.addresses.extend(swapped));
    }

    /// Makes `node` the leader of all shards, while the routes report `told` as the leader.
    pub fn lead(&self, node: u64, told: u64) {
        for shard in &mut self.state.inner.lock().shards {
            (shard.leader, shard.told) = (node, told);
        }
    }

    /// Splits a shard at an encoded key; the right half is a new shard.
    pub fn split(&self, shard: u64, at: Bytes) {
        let mut inner = self.state.inner.lock();
        let next = inner.shards.iter().map(|shard| shard.id).max().unwrap() + 1;
        let position = inner.shards.iter().position(|known| known.id == shard).unwrap();
        let parent = inner.shards[position].clone();
        let left = KeyRange::new(parent.range.start().clone(), at.clone()).unwrap();
        let right = KeyRange::new(at, parent.range.end().clone()).unwrap();
        let epoch = parent.epoch + 1;
        inner.shards[position] = Shard { epoch, range: left, ..parent.clone() };
        inner.shards.insert(position + 1, Shard { id: next, epoch, range: right, ..parent });
    }

    /// Waits until what nodes have seen satisfies the condition.
    pub async fn until(&self, condition: impl Fn(&Inner) -> bool) {
        let mut changes = self.state.changed.subscribe();
        let satisfied = changes.wait_for(|_| condition(&self.state.inner.lock()));
        tokio::time::timeout(HANG_TIMEOUT, satisfied).await.expect("the condition comes true").unwrap();
    }

    /// A client that is connected to every running node.
    ///
    /// Once one endpoint has answered, a client waits only briefly for the others, and sends its calls around those
    /// that are late. Such a client is replaced.
    pub async fn client(&self) -> Client {
        let deadline = Instant::now() + HANG_TIMEOUT;
        loop {
            self.with(|inner| inner.met.clear());
            let client = patient_client(self.addresses()).build().await.unwrap();
            if self.with(|inner| self.runtimes.keys().all(|node| inner.met.contains(node))) {
                return client;
            }
            client.close().await;
            assert!(Instant::now() < deadline, "the client does not ask all of its endpoints when it connects");
        }
    }
}

/// Options with which a slow machine causes no second attempt and breaks no connection.
pub fn patient_client<E: Into<String>>(endpoints: impl IntoIterator<Item = E>) -> ClientBuilder {
    let builder = Client::builder().endpoints(endpoints).timeout(kv_tier::limit(Duration::from_secs(20)));
    builder.attempt_timeout(NEVER).connect_timeout(NEVER).keepalive(NEVER, NEVER)
}

/// A port that refuses connections unless a listener shares it. The kernel assigns it to no other socket.
pub struct ReservedPort {
    pub address: String,
    _socket: TcpSocket,
}

impl ReservedPort {
    pub fn bind() -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        Self { address: socket.local_addr().unwrap().to_string(), _socket: socket }
    }
}

impl Drop for Fake {
    fn drop(&mut self) {
        for (_, runtime) in std::mem::take(&mut self.runtimes) {
            runtime.shutdown_background();
        }
    }
}

pub fn not_leader(inner: &Inner, shard: u64, leader: u64) -> wire::ServiceError {
    let shard = inner.shard(shard).map(|shard| inner.route(shard, leader));
    wire::ServiceError::NotLeader { hint: Box::new(pb::RouteHint { shard, current: vec![] }) }
}

pub fn stale_route(inner: &Inner) -> wire::ServiceError {
    let current = inner.shards.iter().map(|shard| inner.route(shard, shard.leader)).collect();
    wire::ServiceError::StaleRoute { hint: Box::new(pb::RouteHint { shard: None, current }) }
}

/// A port that accepts connections but never responds, like a suspended node.
pub struct Silent {
    pub address: String,
    pub connections: Arc<std::sync::atomic::AtomicUsize>,
    runtime: Option<Runtime>,
}

impl Silent {
    pub fn start() -> Self {
        let runtime = node::runtime();
        let listener = node::bind("127.0.0.1:0");
        let address = listener.local_addr().unwrap().to_string();
        let connections = Arc::new(std::sync::atomic::AtomicUsize::new(0));
        let count = connections.clone();
        runtime.spawn(async move {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            let mut open = vec![];
            while let Ok((connection, _)) = listener.accept().await {
                count.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
                open.push(connection);
            }
        });
        Self { address, connections, runtime: Some(runtime) }
    }
}

impl Drop for Silent {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
