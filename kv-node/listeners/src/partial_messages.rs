//! Bounds the memory of gRPC messages between their first byte and their decoding, before admission control sees them.
//!
//! A message that does not fit is refused instead of delayed, because HTTP/2 would buffer a stream's window of it anyway.
//!
//! Invariants:
//! - one message at a time can take the overdraft of its class, so some message always completes;
//! - small messages and the methods that only nodes call are never refused. A forwarded request is exempt on a
//!   connection with a node's certificate. In a cluster without certificates, it has a class apart from the clients'.
//!
//! Not here: the memory of decoded requests (`admission`); expanding compressed messages (`decompress`).

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::extract::Request;
use axum::http::Uri;
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use kv_memory::{Account, Charge, Class, Owner, StallTimer};
use kv_net::compression::grpc::{COMPRESSED, PREFIX_BYTES};
use kv_node_state::errors::overloaded;
use kv_node_state::security::access::methods::{AccessRule, access_rule};
use kv_proto::errors::ServiceError;
use tonic::Status;

use super::elements::{ElementCounter, UNCOUNTED_BYTES_MAX};

/// The part of a message that is not charged.
const FREE_BYTES: usize = 64 << 10;

/// Wraps the body of a call, whose large messages use `charge`.
pub(super) fn meter<B>(charge: Charge, uri: Uri, body: B) -> MeteredBody<B> {
    MeteredBody { body, uri, charge, prefix: 0, prefix_bytes: 0, missing_bytes: 0, large: None }
}

/// Meters a call whose messages are read although its caller has no valid credentials, and no other call.
pub(super) fn meter_unauthenticated(
    memory: &Account,
    request: Request,
    is_authenticated: impl FnOnce(&Request) -> bool,
) -> Request {
    let is_open = matches!(access_rule(request.uri().path()), Some(AccessRule::Public | AccessRule::PerMessage));
    if !is_open || is_authenticated(&request) {
        return request;
    }
    let uri = request.uri().clone();
    request.map(|body| axum::body::Body::new(meter(memory.charge(Class::Anonymous, Owner::default()), uri, body)))
}

fn budget_full() -> ServiceError {
    overloaded("the node's budget of partly received requests")
}

/// A large message that is arriving.
struct LargeMessage {
    counter: Option<ElementCounter>,
    received_bytes: usize,
    stall: StallTimer,
}

/// A request body that follows the framing of its messages, without copying them.
pub(super) struct MeteredBody<B> {
    body: B,
    uri: Uri,
    /// The memory of `large`.
    charge: Charge,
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
                large.received_bytes += piece.len();
                large.stall.moved(piece.len(), large.received_bytes);
                large.counter.as_mut().map_or(Ok(()), |counter| counter.feed(piece))?;
            }
            self.missing_bytes -= piece.len();
            if self.missing_bytes == 0 {
                self.large = None;
            }
            data = rest;
        }
        if self.charge.try_overdraw(self.charged_bytes()) { Ok(()) } else { Err(budget_full()) }
    }

    fn charged_bytes(&self) -> usize {
        self.large.as_ref().map_or(0, |large| large.received_bytes.saturating_sub(FREE_BYTES))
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
                counter: if is_compressed { None } else { ElementCounter::new(self.uri.path(), self.missing_bytes) },
                received_bytes: 0,
                stall: StallTimer::default(),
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
                let holder = this.large.as_mut().filter(|large| large.received_bytes > FREE_BYTES);
                if !holder.is_some_and(|large| large.stall.poll_stalled(this.charge.account(), context)) {
                    return Poll::Pending;
                }
                budget_full()
            }
        };
        this.large = None;
        this.charge.set(0);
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
    fn call(memory: &Account, path: &'static str, bytes: usize) -> MeteredBody<axum::body::Body> {
        let data = [&[COMPRESSED, 0, 0x80, 0, 0][..], &vec![0; bytes]].concat();
        let frames = stream::iter([Ok::<_, Infallible>(data)]).chain(stream::pending());
        meter(
            memory.charge(Class::Uploads, Owner::default()),
            Uri::from_static(path),
            axum::body::Body::from_stream(frames),
        )
    }

    async fn is_accepted(call: &mut MeteredBody<axum::body::Body>) -> bool {
        let frame = poll_fn(|context| Pin::new(&mut *call).poll_frame(context)).await.unwrap();
        frame.inspect_err(|status| assert_eq!(ServiceError::from_status(status).reason(), "OVERLOADED")).is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn partial_messages_share_a_budget_and_a_stalled_one_makes_room() {
        const PUT: &str = "/kv.v1.KvService/Put";
        // Two messages fit, and a third has the overdraft.
        let memory = Account::new(40 << 20);
        let mut calls = [(); 4].map(|()| call(&memory, PUT, 7 << 20));
        for (index, call) in calls.iter_mut().enumerate() {
            assert_eq!(is_accepted(call).await, index < 3);
        }
        assert!(is_accepted(&mut call(&memory, PUT, 1000)).await);
        assert!(is_accepted(&mut call(&memory, "/kv.raft.v1.TransportService/Exchange", 7 << 20)).await);
        let keep_refusing = async {
            while !is_accepted(&mut call(&memory, PUT, 7 << 20)).await {
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            }
        };
        assert!(!tokio::join!(is_accepted(&mut calls[0]), keep_refusing).0);
        assert!(is_accepted(&mut call(&memory, PUT, 7 << 20)).await);
        drop(calls);
        assert_eq!(memory.used(Class::Uploads), 0);
    }

    #[tokio::test]
    async fn unauthenticated_callers_cannot_exhaust_the_budget_of_the_node() {
        const PIPELINE: &str = "/kv.v1.KvService/Pipeline";
        let node = Account::new(96 << 20);
        // Returns the call if its message was accepted.
        let start = async |path: &'static str, is_authenticated: bool| {
            let body = axum::body::Body::new(call(&node, path, 7 << 20));
            let request = axum::http::Request::post(path).body(body).unwrap();
            let mut body = meter_unauthenticated(&node, request, |_| is_authenticated).into_body();
            let frame = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await.unwrap();
            frame.is_ok().then_some(body)
        };
        let mut accepted = Vec::new();
        for path in [PIPELINE, "/grpc.health.v1.Health/Check"].repeat(6) {
            accepted.extend(start(path, false).await);
        }
        assert_eq!(accepted.len(), 1);
        assert!(start(PIPELINE, true).await.is_some());
        accepted.clear();
        assert!(start(PIPELINE, false).await.is_some());
    }
}
