//! Forwards pub/sub messages to other nodes, and queries their subscriptions and cluster port addresses.
//!
//! Invariants:
//! - At most one batch of messages is in flight per node, so messages arrive in order.
//! - Delivery is at most once.
//!
//! Not here: local subscribers (`channels`).

pub(crate) mod slot_maps;
mod slot_history;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::future::join_all;
use kv_proto::pb::redis::v1::{Publication, RelayRequest, RelayResponse};
use parking_lot::{Mutex, RwLock};
use tokio::sync::oneshot;
use tokio_util::task::TaskTracker;

use crate::node::Node;

/// The size limit of one relay request, and therefore of one message.
pub(crate) const RELAY_BYTES_MAX: usize = 4 << 20;
/// The queue limit per node. Further messages are dropped, so that a slow node cannot delay writes that send
/// notifications.
const QUEUE_BYTES_MAX: usize = 32 << 20;
/// How long addresses are cached. A node can restart with a different one.
const CACHE_TTL: Duration = Duration::from_secs(5);

pub(crate) struct Relay {
    node: Arc<dyn Node>,
    tasks: TaskTracker,
    /// A node has an entry exactly while a task is sending to it.
    queues: Mutex<BTreeMap<u64, Queue>>,
    addresses: RwLock<BTreeMap<u64, String>>,
    own_address: OnceLock<String>,
    /// When the addresses were last refreshed.
    asked: Mutex<Option<Instant>>,
    /// The number of messages that were dropped or not acknowledged.
    pub(crate) lost: AtomicU64,
}

#[derive(Default)]
struct Queue {
    messages: VecDeque<(Publication, SharedReceiverCount)>,
    bytes: usize,
}

/// Set if a publisher waits for the count.
type SharedReceiverCount = Option<Arc<ReceiverCount>>;

/// Sums the receivers of a message, and sends the total when the last node's reference is dropped.
pub(crate) struct ReceiverCount(AtomicU64, Option<oneshot::Sender<u64>>);

impl ReceiverCount {
    pub(crate) fn new(here: u64) -> (Arc<Self>, oneshot::Receiver<u64>) {
        let (sender, sum) = oneshot::channel();
        (Arc::new(Self(here.into(), Some(sender))), sum)
    }
}

impl Drop for ReceiverCount {
    fn drop(&mut self) {
        let _ = self.1.take().map(|sender| sender.send(*self.0.get_mut()));
    }
}

pub(crate) fn weight(message: &Publication) -> usize {
    message.channel.len() + message.payload.len() + size_of::<Publication>()
}

impl Relay {
    pub(crate) fn new(node: Arc<dyn Node>, tasks: TaskTracker) -> Self {
        let (queues, addresses, own_address, asked, lost) = Default::default();
        Self { node, tasks, queues, addresses, own_address, asked, lost }
    }

    /// Queues a message for other nodes. The publisher does not wait for the receiver count of a node that is
    /// unreachable.
    pub(crate) fn send(self: &Arc<Self>, others: &[u64], message: &Publication, tally: Option<&Arc<ReceiverCount>>) {
        let counted = tally.map(|_| self.node.reachable_nodes()).unwrap_or_default();
        let mut queues = self.queues.lock();
        let bytes = weight(message);
        for &other in others {
            let queue = queues.entry(other).or_insert_with(|| {
                let relay = Arc::clone(self);
                // No other task is started while the queue exists, so this one continues after a panic.
                self.tasks.spawn(async move {
                    while !relay.node.contain(Box::pin(Arc::clone(&relay).empty(other))).await {}
                });
                Queue::default()
            });
            if bytes > RELAY_BYTES_MAX || queue.bytes + bytes > QUEUE_BYTES_MAX {
                self.lost.fetch_add(1, Ordering::Relaxed);
            } else {
                queue.bytes += bytes;
                queue.messages.push_back((message.clone(), tally.filter(|_| counted.contains(&other)).cloned()));
            }
        }
    }

    async fn empty(self: Arc<Self>, other: u64) {
        while let Some((publications, tallies)) = self.next(other) {
            let Some(response) = self.ask(other, RelayRequest { publications, ..RelayRequest::default() }).await else {
                self.lost.fetch_add(tallies.len() as u64, Ordering::Relaxed);
                continue;
            };
            for (tally, receivers) in tallies.iter().zip(response.receivers) {
                tally.iter().for_each(|tally| _ = tally.0.fetch_add(receivers, Ordering::Relaxed));
            }
        }
    }

    /// Takes the messages for one relay request. If there are none, removes the queue and returns `None`.
    fn next(&self, other: u64) -> Option<(Vec<Publication>, Vec<SharedReceiverCount>)> {
        let mut queues = self.queues.lock();
        let queue = queues.get_mut(&other)?;
        let mut bytes = 0;
        let fitting = queue.messages.iter().take_while(|(message, _)| {
            let fits = bytes + weight(message) <= RELAY_BYTES_MAX;
            bytes += if fits { weight(message) } else { 0 };
            fits
        });
        let count = fitting.count();
        if count == 0 {
            queues.remove(&other);
            return None;
        }
        queue.bytes -= bytes;
        Some(queue.messages.drain(..count).unzip())
    }

    async fn ask(&self, other: u64, request: RelayRequest) -> Option<RelayResponse> {
        let response = self.node.relay(other, request).await?;
        if self.addresses.read().get(&other) != Some(&response.cluster_address) {
            self.addresses.write().insert(other, response.cluster_address.clone());
        }
        Some(response)
    }

    /// Queries all reachable nodes, and returns the responses that arrive.
    pub(crate) async fn ask_all(&self, asks_subscriptions: bool) -> Vec<RelayResponse> {
        let ask = |other| self.ask(other, RelayRequest { asks_subscriptions, ..RelayRequest::default() });
        join_all(self.node.reachable_nodes().into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// Refreshes the addresses in the background if the cache is stale.
    pub(crate) fn refresh(self: &Arc<Self>) {
        let mut asked = self.asked.lock();
        if asked.is_none_or(|asked| asked.elapsed() >= CACHE_TTL) {
            *asked = Some(Instant::now());
            let relay = Arc::clone(self);
            self.tasks.spawn(self.node.contain(Box::pin(async move { drop(relay.ask_all(false).await) })));
        }
    }

    /// Refreshes the addresses, and waits for the nodes whose address is not known yet.
    pub(crate) async fn learn(self: &Arc<Self>) {
        self.refresh();
        let unknown =
            self.node.reachable_nodes().into_iter().filter(|other| !self.addresses.read().contains_key(other));
        join_all(unknown.map(|other| self.ask(other, RelayRequest::default()))).await;
    }

    /// Returns the last reported cluster port address of another node.
    pub(crate) fn address(&self, other: u64) -> Option<String> {
        self.addresses.read().get(&other).filter(|address| !address.is_empty()).cloned()
    }

    pub(crate) fn own_address(&self) -> String {
        self.own_address.get_or_init(|| self.node.node_info().cluster_address).clone()
    }
}
