//! Receipts: empty `Pipeline` responses that tell a client that its large request is still arriving.
//!
//! A client cannot see how far its bytes have travelled, and its pings wait behind them. Without receipts it could not
//! tell a slow link from a frozen node.
//!
//! Invariants: only a stream that asked for receipts gets them; a receipt never waits for room.
//!
//! Not here: counting received bytes (`kv_net::watchdog`).

use std::time::Duration;

use kv_memory::Charge;
use kv_proto::pb::v1::PipelineResponse;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Status;

/// The request metadata with which a `Pipeline` stream asks for receipts.
pub const METADATA: &str = "kv-receipts";

/// The shortest time between two receipts.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

type Outgoing = (Result<PipelineResponse, Status>, Vec<Charge>);

/// The receipts of one connection. They go to the newest stream that asked for them.
#[derive(Default)]
pub struct Receipts(Mutex<Option<Subscriber>>);

struct Subscriber {
    /// Weak, so that the stream can end.
    outbound: mpsc::WeakSender<Outgoing>,
    next: Instant,
}

impl Receipts {
    /// Sends further receipts to this stream.
    pub fn subscribe(&self, outbound: &mpsc::Sender<Outgoing>) {
        *self.0.lock() = Some(Subscriber { outbound: outbound.downgrade(), next: Instant::now() });
    }

    /// Sends a receipt, unless one was just sent.
    pub fn send(&self) {
        let mut subscriber = self.0.lock();
        let Some(Subscriber { outbound, next }) = &mut *subscriber else { return };
        let now = Instant::now();
        if now >= *next
            && let Some(outbound) = outbound.upgrade()
        {
            *next = now + INTERVAL_MIN;
            // If the queue is full, the client is about to receive other responses.
            let _ = outbound.try_send((Ok(PipelineResponse::default()), Vec::new()));
        }
    }
}
