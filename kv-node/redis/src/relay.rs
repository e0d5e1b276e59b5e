//! What goes to the doors of other nodes: messages, and questions about subscriptions and addresses.
//!
//! Invariants: for each node one relay of messages is under way at most, so they come in order; a message comes once or not at all.
//!
//! Not here: subscribers (channels).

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

/// Of one relay, and so of one message.
pub(crate) const RELAY_BYTES_MAX: usize = 4 << 20;
/// What waits for one node. Beyond it messages are dropped: a node that is slow must not hold up writes that notify.
const QUEUE_BYTES_MAX: usize = 32 << 20;
/// An address is asked for again after so long: a node can come back with another.
const REMEMBERED: Duration = Duration::from_secs(5);

pub(crate) struct Relay {
    node: Arc<dyn Node>,
    tasks: TaskTracker,
    /// A node has one while a task sends to it.
    queues: Mutex<BTreeMap<u64, Queue>>,
    addresses: RwLock<BTreeMap<u64, String>>,
    own_address: OnceLock<String>,
    /// When all were asked for their addresses last.
    asked: Mutex<Option<Instant>>,
    /// Messages that a node was not sent, or has not confirmed.
    pub(crate) lost: AtomicU64,
}

#[derive(Default)]
struct Queue {
    messages: VecDeque<(Publication, Counted)>,
    bytes: usize,
}

/// Set if a publisher waits for the count.
type Counted = Option<Arc<Tally>>;

/// Adds up who got a message, and tells that when the last node is done with it.
pub(crate) struct Tally(AtomicU64, Option<oneshot::Sender<u64>>);

impl Tally {
    pub(crate) fn new(here: u64) -> (Arc<Self>, oneshot::Receiver<u64>) {
        let (sender, sum) = oneshot::channel();
        (Arc::new(Self(here.into(), Some(sender))), sum)
    }
}

impl Drop for Tally {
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

    /// A node that is silent gets the message too, but the publisher does not wait for its count.
    pub(crate) fn send(self: &Arc<Self>, others: &[u64], message: &Publication, tally: Option<&Arc<Tally>>) {
        let counted = tally.map(|_| self.node.others()).unwrap_or_default();
        let (mut queues, bytes) = (self.queues.lock(), weight(message));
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
            let Some(response) = self.ask(other, RelayRequest { publications, asks_subscriptions: false }).await else {
                self.lost.fetch_add(tallies.len() as u64, Ordering::Relaxed);
                continue;
            };
            for (tally, receivers) in tallies.iter().zip(response.receivers) {
                tally.iter().for_each(|tally| _ = tally.0.fetch_add(receivers, Ordering::Relaxed));
            }
        }
    }

    /// What one relay takes. None ends the queue.
    fn next(&self, other: u64) -> Option<(Vec<Publication>, Vec<Counted>)> {
        let mut queues = self.queues.lock();
        let (queue, mut bytes) = (queues.get_mut(&other)?, 0);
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

    /// What those of the other nodes say that answer.
    pub(crate) async fn ask_all(&self, asks_subscriptions: bool) -> Vec<RelayResponse> {
        let ask = |other| self.ask(other, RelayRequest { publications: Vec::new(), asks_subscriptions });
        join_all(self.node.others().into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// Has the addresses asked for, if that was not done lately.
    pub(crate) fn refresh(self: &Arc<Self>) {
        let mut asked = self.asked.lock();
        if asked.is_none_or(|asked| asked.elapsed() >= REMEMBERED) {
            *asked = Some(Instant::now());
            let relay = Arc::clone(self);
            self.tasks.spawn(self.node.contain(Box::pin(async move { drop(relay.ask_all(false).await) })));
        }
    }

    /// The same, and waits for those nodes that have never told theirs.
    pub(crate) async fn learn(self: &Arc<Self>) {
        self.refresh();
        let unknown = self.node.others().into_iter().filter(|other| !self.addresses.read().contains_key(other));
        join_all(unknown.map(|other| self.ask(other, RelayRequest::default()))).await;
    }

    /// Where cluster clients reach another node, as it said last.
    pub(crate) fn address(&self, other: u64) -> Option<String> {
        self.addresses.read().get(&other).filter(|address| !address.is_empty()).cloned()
    }

    pub(crate) fn own_address(&self) -> String {
        self.own_address.get_or_init(|| self.node.facts().cluster_address).clone()
    }
}
