//! Bounds the memory of gRPC messages between their first byte and their decoding, before admission control sees them.
//!
//! A message over budget is refused instead of delayed, because HTTP/2 would buffer a stream's window of it anyway.
//!
//! Invariants:
//! - a message is refused only if other messages alone exhaust the budget, so some message always completes;
//! - small messages and the methods that only nodes call are never refused. A forwarded request is exempt on a
//!   connection with a node's certificate. In a cluster without certificates, it uses a budget apart from the clients'.
//!
//! Not here: the budget of decoded requests (`admission`); expanding compressed messages (`decompress`).

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::extract::Request;
use axum::http::Uri;
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use kv_net::compression::grpc::{COMPRESSED, PREFIX_BYTES};
use kv_node_state::errors::overloaded;
use kv_node_state::security::access::methods::{AccessRule, access_rule};
use kv_proto::errors::ServiceError;
use kv_proto::limits::MESSAGE_BYTES_MAX;
use tokio::time::{Sleep, sleep};
use tonic::Status;

use super::elements::{ElementCounter, UNCOUNTED_BYTES_MAX};

/// The part of a message that is not charged. A client must also send this much per [`STALL_TIMEOUT`].
const FREE_BYTES: u64 = 64 << 10;

/// How long a message may stall while more than half of the budget is in use.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A node's budget for messages that are still arriving.
pub(super) struct PartialMessages {
    bytes: AtomicU64,
    bytes_max: u64,
}

impl PartialMessages {
    /// Creates the budget of a node with this `request_bytes_max`.
    pub(super) fn new(request_bytes: u64) -> Arc<Self> {
        let bytes_max = request_bytes.max(MESSAGE_BYTES_MAX as u64).saturating_mul(2);
        Arc::new(Self { bytes: AtomicU64::new(0), bytes_max })
    }

    /// Wraps the body of a call.
    pub(super) fn meter<B>(self: &Arc<Self>, uri: Uri, body: B) -> MeteredBody<B> {
        MeteredBody { body, uri, budget: Arc::clone(self), prefix: 0, prefix_bytes: 0, missing_bytes: 0, large: None }
    }

    /// Meters a call whose messages are read although its caller has no valid credentials, and no other call.
    pub(super) fn meter_unauthenticated(
        self: &Arc<Self>,
        request: Request,
        is_authenticated: impl FnOnce(&Request) -> bool,
    ) -> Request {
        let is_open = matches!(access_rule(request.uri().path()), Some(AccessRule::Public | AccessRule::PerMessage));
        if !is_open || is_authenticated(&request) {
            return request;
        }
        let uri = request.uri().clone();
        request.map(|body| axum::body::Body::new(self.meter(uri, body)))
    }
}

fn budget_full() -> ServiceError {
    overloaded("the node's budget of partly received requests")
}

/// A large message that is arriving. Dropping it releases its charge.
struct LargeMessage {
    budget: Arc<PartialMessages>,
    counter: Option<ElementCounter>,
    received_bytes: u64,
    charged_bytes: u64,
    /// Started when `charged_bytes` had the given value.
    stall_timer: Option<(Pin<Box<Sleep>>, u64)>,
}

impl Drop for LargeMessage {
    fn drop(&mut self) {
        self.budget.bytes.fetch_sub(self.charged_bytes, Ordering::Relaxed);
    }
}

impl LargeMessage {
    /// Charges the bytes that have arrived.
    fn charge(&mut self) -> Result<(), ServiceError> {
        let more = self.received_bytes.saturating_sub(FREE_BYTES) - self.charged_bytes;
        let others = self.budget.bytes.fetch_add(more, Ordering::Relaxed) - self.charged_bytes;
        self.charged_bytes += more;
        if more > 0 && others > self.budget.bytes_max { Err(budget_full()) } else { Ok(()) }
    }

    /// Returns whether the message must make room for others.
    fn poll_stalled(&mut self, context: &mut Context<'_>) -> bool {
        let charged_bytes = self.charged_bytes;
        if charged_bytes == 0 {
            return false;
        }
        loop {
            let start = || (Box::pin(sleep(STALL_TIMEOUT)), charged_bytes);
            let (timer, charged_before) = self.stall_timer.get_or_insert_with(start);
            if timer.as_mut().poll(context).is_pending() {
                return false;
            }
            let is_needed = self.budget.bytes.load(Ordering::Relaxed) > self.budget.bytes_max / 2;
            if is_needed && charged_bytes - *charged_before < FREE_BYTES {
                return true;
            }
            self.stall_timer = None;
        }
    }
}

/// A request body that follows the framing of its messages, without copying them.
pub(super) struct MeteredBody<B> {
    body: B,
    uri: Uri,
    budget: Arc<PartialMessages>,
    /// The first `prefix_bytes` bytes of the next message's prefix, as a big-endian number.
    prefix: u64,
    prefix_bytes: usize,
    /// The rest of the current message.
    missing_bytes: usize,
    large: Option<Box<LargeMessage>>,
}

impl<B> MeteredBody<B> {
    fn take(&mut self, mut data: &[u8]) -> Result<(), ServiceError> {
        while let Some((first, rest)) = data.split_first() {
            if self.missing_bytes == 0 {
                self.take_prefix_byte(*first);
                data = rest;
                continue;
            }
            let (piece, rest) = data.split_at(data.len().min(self.missing_bytes));
            if let Some(large) = &mut self.large {
                large.received_bytes += piece.len() as u64;
                large.counter.as_mut().map_or(Ok(()), |counter| counter.feed(piece))?;
            }
            self.missing_bytes -= piece.len();
            if self.missing_bytes == 0 {
                self.large = None;
            }
            data = rest;
        }
        self.large.as_mut().map_or(Ok(()), |large| large.charge())
    }

    fn take_prefix_byte(&mut self, byte: u8) {
        self.prefix = self.prefix << 8 | u64::from(byte);
        self.prefix_bytes += 1;
        if self.prefix_bytes < PREFIX_BYTES {
            return;
        }
        let is_compressed = self.prefix >> u32::BITS == u64::from(COMPRESSED);
        self.missing_bytes = self.prefix as u32 as usize;
        (self.prefix, self.prefix_bytes) = (0, 0);
        if self.missing_bytes > UNCOUNTED_BYTES_MAX && is_of_client(self.uri.path()) {
            self.large = Some(Box::new(LargeMessage {
                budget: Arc::clone(&self.budget),
                counter: if is_compressed { None } else { ElementCounter::new(self.uri.path(), self.missing_bytes) },
                received_bytes: 0,
                charged_bytes: 0,
                stall_timer: None,
            }));
        }
    }
}

/// Returns whether clients may call the method with this path.
pub(super) fn is_of_client(path: &str) -> bool {
    access_rule(path) != Some(AccessRule::Node)
}

impl<B: Body<Data = Bytes, Error: Into<axum::BoxError>> + Unpin> Body for MeteredBody<B> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let refusal = match Pin::new(&mut this.body).poll_frame(context) {
            Poll::Ready(Some(Ok(frame))) => match frame.data_ref().map_or(Ok(()), |data| this.take(data)) {
                Ok(()) => return Poll::Ready(Some(Ok(frame))),
                Err(refusal) => refusal,
            },
            Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(Status::from_error(error.into())))),
            Poll::Ready(None) => return Poll::Ready(None),
            Poll::Pending => {
                if !this.large.as_mut().is_some_and(|large| large.poll_stalled(context)) {
                    return Poll::Pending;
                }
                budget_full()
            }
        };
        this.large = None;
        Poll::Ready(Some(Err(refusal.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::future::poll_fn;

    use futures::{StreamExt as _, stream};

    use super::*;

    /// A call that sends this much of a compressed message of 8 MiB, and then stalls.
    fn call(budget: &Arc<PartialMessages>, path: &'static str, bytes: usize) -> MeteredBody<axum::body::Body> {
        let data = [&[COMPRESSED, 0, 0x80, 0, 0][..], &vec![0; bytes]].concat();
        let frames = stream::iter([Ok::<_, Infallible>(data)]).chain(stream::pending());
        budget.meter(Uri::from_static(path), axum::body::Body::from_stream(frames))
    }

    async fn is_accepted(call: &mut MeteredBody<axum::body::Body>) -> bool {
        let frame = poll_fn(|context| Pin::new(&mut *call).poll_frame(context)).await.unwrap();
        frame.inspect_err(|status| assert_eq!(ServiceError::from_status(status).reason(), "OVERLOADED")).is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn partial_messages_share_a_budget_and_a_stalled_one_makes_room() {
        const PUT: &str = "/kv.v1.KvService/Put";
        let budget = PartialMessages::new(0);
        let mut calls = [(); 4].map(|()| call(&budget, PUT, 7 << 20));
        for (index, call) in calls.iter_mut().enumerate() {
            assert_eq!(is_accepted(call).await, index < 3);
        }
        assert!(is_accepted(&mut call(&budget, PUT, 1000)).await);
        assert!(is_accepted(&mut call(&budget, "/kv.raft.v1.TransportService/Exchange", 7 << 20)).await);
        assert!(!is_accepted(&mut calls[0]).await);
        assert!(is_accepted(&mut call(&budget, PUT, 7 << 20)).await);
        drop(calls);
        assert_eq!(budget.bytes.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn unauthenticated_callers_cannot_exhaust_the_budget_of_the_node() {
        const PIPELINE: &str = "/kv.v1.KvService/Pipeline";
        let [node, unauthenticated] = [32 << 20, 0].map(PartialMessages::new);
        // Returns the call if its message was accepted.
        let start = async |path: &'static str, is_authenticated: bool| {
            let body = axum::body::Body::new(call(&node, path, 7 << 20));
            let request = axum::http::Request::post(path).body(body).unwrap();
            let mut body = unauthenticated.meter_unauthenticated(request, |_| is_authenticated).into_body();
            let frame = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await.unwrap();
            frame.is_ok().then_some(body)
        };
        let mut accepted = Vec::new();
        for path in [PIPELINE, "/grpc.health.v1.Health/Check"].repeat(6) {
            accepted.extend(start(path, false).await);
        }
        assert_eq!(accepted.len(), 3);
        assert!(start(PIPELINE, true).await.is_some());
        accepted.clear();
        assert!(start(PIPELINE, false).await.is_some());
    }
}
