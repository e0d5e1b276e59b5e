//! The messages of a watch stream on their way to the client, and the memory that they take.
//!
//! The watches of a stream take [turns](Turn). A watch reads changes and builds messages only in its turn, which ends
//! when the transport has sent them. A client that stops reading thus holds a few messages, however many watches it has.
//!
//! Invariants: only the holder of a turn waits for memory, and never while it excludes other parts from sending.
//! Otherwise it could wait for memory whose holder waits for it.
//!
//! Not here: dropping a client that has stalled (kv-node-listeners, `unsent`).

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures::Stream;
use kv_memory::Charge;
use kv_proto::pb::v1::WatchResponse;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::serve::forwarded_client;

/// Capacity of the queue to the client, and the number of live turns: one message is sent while the next is built.
pub(super) const UNSENT: usize = 2;

/// Maximum size of the changes that feeds queue for the watches of a stream. A single batch may be larger.
const QUEUED_BYTES_MAX: usize = 1 << 20;

/// A part may queue this much whatever the other parts have queued, so that busy watches do not detach quiet ones.
const PART_QUEUED_BYTES_MIN: usize = 1 << 10;

/// The most of a stream's changes that are in transit between two nodes: reserved at the relay, or waiting for a
/// reservation at their source. A single message may be larger.
const TRANSIT_BYTES_MAX: usize = 4 << 20;

/// The kinds of turns. Each has its own queue, so that live changes do not wait for replays.
#[derive(Clone, Copy)]
pub(super) enum Lane {
    /// For changes that are in memory.
    Live,
    /// For changes that must be fetched from disk.
    Replay,
}

/// The right to build messages for a stream, with the memory for them.
pub(super) struct Turn {
    pub(super) charge: Charge,
    permit: Option<OwnedSemaphorePermit>,
}

impl Turn {
    /// For messages that another node has built. See [`Outbox::enter_transit`].
    pub(super) fn relayed(charge: Charge) -> Self {
        Self { charge, permit: None }
    }

    /// Moves the memory and the place in the stream to a new turn.
    pub(super) fn take(&mut self) -> Self {
        Self { charge: self.charge.take(), permit: self.permit.take() }
    }

    /// Waits for memory. The caller first drops what it has read and could not charge, and reads it again afterwards.
    pub(super) async fn reserve(&mut self, bytes: usize) {
        // The client's queued changes wait for this turn.
        self.charge.allow_overdraft();
        self.charge.resize(bytes).await;
    }
}

struct Unsent {
    message: WatchResponse,
    /// Travels with the last message of a turn, and so covers the earlier ones too.
    turn: Option<Turn>,
}

/// The sending end of a watch stream, which all its watches share.
pub struct Outbox {
    /// Identifies the connection in the memory account.
    pub(super) client: u32,
    messages: mpsc::Sender<Unsent>,
    live_turns: Arc<Semaphore>,
    replay_turns: Arc<Semaphore>,
    replays_max: usize,
    /// A permit for each byte of [`TRANSIT_BYTES_MAX`].
    transit: Arc<Semaphore>,
    queued_bytes: AtomicUsize,
    /// The outboxes of the tenants whose watches another node relays on this stream.
    tenants: Mutex<BTreeMap<u32, Weak<Outbox>>>,
}

/// The receiving end of a watch stream. A message stays charged until the next one is requested.
pub(crate) struct Messages {
    messages: mpsc::Receiver<Unsent>,
    sending: Option<Turn>,
}

impl Outbox {
    /// Creates both ends of a stream that runs up to `replays_max` replays at once, beside sending one.
    pub(super) fn new(client: u32, replays_max: usize) -> (Arc<Self>, Messages) {
        let (sender, messages) = mpsc::channel(UNSENT);
        (Self::sending_to(sender, client, replays_max), Messages { messages, sending: None })
    }

    fn sending_to(messages: mpsc::Sender<Unsent>, client: u32, replays_max: usize) -> Arc<Self> {
        Arc::new(Self {
            client,
            messages,
            live_turns: Arc::new(Semaphore::new(UNSENT)),
            replay_turns: Arc::new(Semaphore::new(replays_max + 1)),
            replays_max,
            transit: Arc::new(Semaphore::new(TRANSIT_BYTES_MAX)),
            queued_bytes: AtomicUsize::new(0),
            tenants: Mutex::default(),
        })
    }

    /// Returns the outbox for one tenant's watches on another node's stream. It has its own turns and limits, so that a
    /// tenant that waits for memory delays no other.
    pub(super) fn for_tenant(&self, tenant: u32) -> Arc<Self> {
        let mut tenants = self.tenants.lock();
        if let Some(outbox) = tenants.get(&tenant).and_then(Weak::upgrade) {
            return outbox;
        }
        tenants.retain(|_, outbox| outbox.strong_count() > 0);
        let outbox = Self::sending_to(self.messages.clone(), forwarded_client(self.client, tenant), self.replays_max);
        tenants.insert(tenant, Arc::downgrade(&outbox));
        outbox
    }

    /// Waits until changes of this size may be on their way from another node. `turn` keeps that place until they are sent.
    pub(super) async fn enter_transit(&self, turn: &mut Turn, bytes: usize) {
        turn.permit = None;
        turn.permit = Arc::clone(&self.transit).acquire_many_owned(transit_permits(bytes)).await.ok();
    }

    /// Lets other watches have their turns while `turn` waits for credit. Returns whether its changes may stay in memory
    /// meanwhile.
    pub(super) fn park(&self, turn: &mut Turn) -> bool {
        turn.permit = None;
        turn.permit = Arc::clone(&self.transit).try_acquire_many_owned(transit_permits(turn.charge.bytes())).ok();
        turn.permit.is_some()
    }

    /// Waits for a turn, first come, first served. `charge` is empty.
    pub(super) async fn turn(&self, lane: Lane, charge: Charge) -> Turn {
        let turns = match lane {
            Lane::Live => &self.live_turns,
            Lane::Replay => &self.replay_turns,
        };
        Turn { permit: Arc::clone(turns).acquire_owned().await.ok(), charge }
    }

    /// Waits until the client has read the messages that are waiting now.
    pub(super) async fn room(&self) {
        drop(self.messages.reserve().await);
    }

    /// Queues a message, and ends `turn` once it is sent. Returns false if the stream has ended.
    pub(super) async fn send(&self, message: WatchResponse, turn: Option<Turn>) -> bool {
        self.messages.send(Unsent { message, turn }).await.is_ok()
    }

    pub(super) async fn closed(&self) {
        self.messages.closed().await;
    }

    /// Adds `bytes` to the charge of a part's queue, if both the stream and the account have room.
    pub(super) fn try_queue(&self, queue: &mut Charge, bytes: usize) -> bool {
        let own = queue.bytes() + bytes;
        let before = self.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        let has_room = before == 0 || before + bytes <= QUEUED_BYTES_MAX || own <= PART_QUEUED_BYTES_MIN;
        let fits = has_room && queue.try_resize(own);
        if !fits {
            self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
        fits
    }

    /// Reverses [`Self::try_queue`].
    pub(super) fn dequeue(&self, queue: &mut Charge, bytes: usize) {
        self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
        queue.set(queue.bytes() - bytes);
    }
}

fn transit_permits(bytes: usize) -> u32 {
    u32::try_from(bytes.min(TRANSIT_BYTES_MAX)).unwrap_or(u32::MAX)
}

impl Stream for Messages {
    type Item = WatchResponse;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<WatchResponse>> {
        self.sending = None;
        let Some(Unsent { message, turn }) = std::task::ready!(self.messages.poll_recv(context)) else {
            return Poll::Ready(None);
        };
        self.sending = turn;
        Poll::Ready(Some(message))
    }
}
