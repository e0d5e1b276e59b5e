//! The messages of a watch stream on their way to the client, and the memory that they take.
//!
//! The watches of a stream take [turns](Turn). A watch reads changes and builds messages only in its turn, which ends
//! when the transport has sent them. A client that stops reading thus holds a few messages, however many watches it has.
//!
//! Invariants: only the holder of a turn waits for memory, and never while it excludes other parts from sending.
//! Otherwise it could wait for memory whose holder waits for it.
//!
//! Not here: dropping a client that has stalled (kv-node-listeners, `unsent`).

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use futures::Stream;
use kv_memory::Charge;
use kv_proto::pb::v1::WatchResponse;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// Capacity of the queue to the client, and the number of live turns: one message is sent while the next is built.
pub(super) const UNSENT: usize = 2;

/// Maximum size of the changes that feeds queue for the watches of a stream. A single batch may be larger.
const QUEUED_BYTES_MAX: usize = 1 << 20;

/// A part may queue this much whatever the other parts have queued, so that busy watches do not detach quiet ones.
const PART_QUEUED_BYTES_MIN: usize = 1 << 10;

/// The kinds of turns. Each has its own queue, so that live changes do not wait for replays.
#[derive(Clone, Copy)]
pub(super) enum Lane {
    /// For changes that are in memory.
    Live,
    /// For changes that must be fetched from disk, or again from another node.
    Replay,
}

/// The right to build messages for a stream, with the memory for them.
pub(super) struct Turn {
    pub(super) charge: Charge,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Turn {
    /// For messages that another node has built, which need only memory.
    pub(super) fn relayed(charge: Charge) -> Self {
        Self { charge, _permit: None }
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
    queued_bytes: AtomicUsize,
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
        let outbox = Self {
            client,
            messages: sender,
            live_turns: Arc::new(Semaphore::new(UNSENT)),
            replay_turns: Arc::new(Semaphore::new(replays_max + 1)),
            queued_bytes: AtomicUsize::new(0),
        };
        (Arc::new(outbox), Messages { messages, sending: None })
    }

    /// Waits for a turn, first come, first served. `charge` is empty.
    pub(super) async fn turn(&self, lane: Lane, charge: Charge) -> Turn {
        let turns = match lane {
            Lane::Live => &self.live_turns,
            Lane::Replay => &self.replay_turns,
        };
        Turn { _permit: Arc::clone(turns).acquire_owned().await.ok(), charge }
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
