//! Protects the node's memory from slow clients: tracks gRPC responses until they are sent, and drops stalled ones when
//! the memory account is contended.
//!
//! Invariants:
//! - a response keeps its charge until the transport has taken all of it;
//! - the transport gets a response in independent chunks of [`CHUNK_BYTES`], and the next chunk only when flow control
//!   allows. It thus buffers one chunk of an unread response. If the client opened its window but does not read the
//!   socket, it buffers at most its send buffer (400 KiB) until keepalive closes the connection;
//! - while the account is contended, a response whose client has [stalled](Stall) is dropped with all its resources. A
//!   stream that waits for its next message is never dropped.
//!
//! Not here: disconnected clients, whose responses the transport drops.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use http_body::Frame;
use kv_memory::{Account, Charge, Class, Stall};
use kv_node_base::{log, panics};
use kv_raft::panics::{Panicked, Scope, contain};
use kv_raft::ticks;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// Size of the chunks passed to the transport: one HTTP/2 frame.
const CHUNK_BYTES: usize = 16 << 10;

/// Interval between checks for stalled responses.
const STALL_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Registry of all responses that are being sent. Cheap to clone.
#[derive(Clone, Default)]
pub struct UnsentResponses(Arc<Mutex<ResponseRegistry>>);

#[derive(Default)]
struct ResponseRegistry {
    next: u64,
    pending: BTreeMap<u64, Arc<Mutex<PendingResponse>>>,
}

/// One response, shared between the transport and the check for stalled clients.
struct PendingResponse {
    /// `None` once the response has ended or was dropped.
    content: Option<Content>,
    /// `None` while the client has read everything, and the stream waits for its next message.
    stall: Option<Stall>,
    client: u32,
    /// What the client held by the overdraft at the last check. An etcd response keeps its charge in its body.
    overdrawn_bytes: usize,
}

struct Content {
    body: Body,
    /// Data that the body has produced and the transport has not taken.
    rest: Bytes,
    /// Whether `rest` is the remainder of a larger buffer.
    is_remainder: bool,
    _charge: Option<Arc<Charge>>,
}

/// The error that aborts a stalled response.
#[derive(Debug, thiserror::Error)]
#[error("the response was not read in time, and the node needed its memory")]
struct NotRead;

impl UnsentResponses {
    /// Registers a response and wraps its body to track progress.
    pub fn watch(&self, response: Response, client: u32) -> Response {
        let (mut parts, body) = response.into_parts();
        let charge = parts.extensions.remove::<Arc<Charge>>();
        if body.is_end_stream() {
            return Response::from_parts(parts, body);
        }
        let content = Some(Content { body, rest: Bytes::new(), is_remainder: false, _charge: charge });
        let answer = Arc::new(Mutex::new(PendingResponse {
            content,
            stall: Some(Stall::default()),
            client,
            overdrawn_bytes: 0,
        }));
        let mut answers = self.0.lock();
        let number = answers.next;
        answers.next += 1;
        answers.pending.insert(number, Arc::clone(&answer));
        drop(answers);
        Response::from_parts(parts, Body::new(TrackedBody { unsent: self.clone(), number, answer }))
    }

    /// Drops stalled responses whenever the account is contended, until `stop` is cancelled.
    pub async fn run(self, memory: Account, stop: CancellationToken) {
        while stop.run_until_cancelled(ticks::sleep(STALL_POLL_INTERVAL)).await.is_some() {
            let dropped = self.drop_stalled(&memory, memory.is_contended());
            if dropped > 0 {
                log::warn!(answers = dropped, "dropped unread responses to free memory");
            }
        }
    }

    /// Checks every response, and drops the stalled ones if the account is contended. Returns how many were dropped.
    fn drop_stalled(&self, memory: &Account, is_contended: bool) -> usize {
        let answers: Vec<_> = self.0.lock().pending.values().cloned().collect();
        let now = Instant::now();
        let take_stalled = |answer: &Arc<Mutex<PendingResponse>>| {
            let mut answer = answer.lock();
            // A wait counts from the first check that sees it, so that sending needs no clock.
            let is_stalled = answer.stall.as_mut()?.wait() <= now;
            answer.overdrawn_bytes = memory.overdrawn_by(Class::Responses, answer.client);
            answer.content.take_if(|_| is_stalled && is_contended)
        };
        answers.iter().filter_map(take_stalled).count()
    }
}

impl Content {
    /// Drops a body that panicked, and returns the trailers that end the call with an error.
    fn fail(&mut self, panicked: Panicked) -> Frame<Bytes> {
        self.body = Body::empty();
        let mut trailers = HeaderMap::new();
        // Trailers without a status are an error for the client too.
        let _ = Status::from(panics::error(panicked)).add_header(&mut trailers);
        Frame::trailers(trailers)
    }

    /// Returns the next chunk. A part of a larger buffer is copied, because a slice would keep the whole buffer alive.
    fn piece(&mut self) -> Frame<Bytes> {
        let piece = self.rest.split_to(self.rest.len().min(CHUNK_BYTES));
        let is_slice = !self.rest.is_empty() || self.is_remainder;
        self.is_remainder = !self.rest.is_empty();
        Frame::data(if is_slice { Bytes::copy_from_slice(&piece) } else { piece })
    }
}

/// The response body that the transport polls for chunks.
struct TrackedBody {
    unsent: UnsentResponses,
    number: u64,
    answer: Arc<Mutex<PendingResponse>>,
}

impl HttpBody for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        let mut answer = self.answer.lock();
        let answer = &mut *answer;
        let Some(content) = &mut answer.content else { return Poll::Ready(Some(Err(axum::Error::new(NotRead)))) };
        answer.stall.get_or_insert_default().moved(CHUNK_BYTES, content.rest.len().max(answer.overdrawn_bytes));
        if !content.rest.is_empty() {
            return Poll::Ready(Some(Ok(content.piece())));
        }
        // Streamed responses run their handler's code here, and all responses are encoded here.
        let polled = contain(Scope::Request, || Pin::new(&mut content.body).poll_frame(context));
        match polled.unwrap_or_else(|panicked| Poll::Ready(Some(Ok(content.fail(panicked))))) {
            Poll::Pending => {
                answer.stall = None;
                Poll::Pending
            }
            Poll::Ready(Some(Ok(frame))) => Poll::Ready(Some(Ok(match frame.into_data() {
                Ok(data) => {
                    content.rest = data;
                    content.piece()
                }
                Err(trailers) => trailers,
            }))),
            ended => ended,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.answer
            .lock()
            .content
            .as_ref()
            .is_some_and(|content| content.rest.is_empty() && content.body.is_end_stream())
    }
}

impl Drop for TrackedBody {
    fn drop(&mut self) {
        self.unsent.0.lock().pending.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;
    use futures::{FutureExt as _, StreamExt as _};
    use kv_memory::Owner;

    use super::*;

    const LONG: usize = 3 * CHUNK_BYTES + 1;

    const STALL_TIMEOUT: Duration = Duration::from_secs(10);

    fn account() -> Account {
        Account::new(10 << 20)
    }

    fn answer(account: &Account, body: impl Into<Body>) -> Response {
        let mut response = Response::new(body.into());
        let mut charge = account.charge(Class::Responses, Owner::default());
        charge.set(LONG);
        response.extensions_mut().insert(Arc::new(charge));
        response
    }

    fn next(body: &mut Body) -> Option<Option<Result<usize, String>>> {
        let frame = std::future::poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).now_or_never()?;
        Some(frame.map(|frame| frame.map(|frame| frame.into_data().unwrap().len()).map_err(|error| error.to_string())))
    }

    #[test]
    fn a_response_is_sent_in_chunks_and_holds_its_charge_until_the_last() {
        let (unsent, account) = (UnsentResponses::default(), account());
        let mut body = unsent.watch(answer(&account, vec![7; LONG]), 1).into_body();
        for bytes in [CHUNK_BYTES, CHUNK_BYTES, CHUNK_BYTES, 1] {
            assert_ne!(account.used(Class::Responses), 0);
            assert_eq!(next(&mut body), Some(Some(Ok(bytes))));
        }
        drop(body);
        assert_eq!((account.used(Class::Responses), unsent.0.lock().pending.len()), (0, 0));
    }

    #[tokio::test]
    async fn chunking_preserves_the_response_body() {
        let given: Vec<u8> = (0..LONG).map(|n| u8::try_from(n % 251).unwrap()).collect();
        let sent = UnsentResponses::default().watch(answer(&account(), given.clone()), 1).into_body();
        assert_eq!(to_bytes(sent, usize::MAX).await.unwrap(), given);
    }

    #[test]
    fn a_chunk_does_not_keep_the_rest_of_the_response_in_memory() {
        let whole = Bytes::from(vec![7; LONG]);
        let mut body = UnsentResponses::default().watch(answer(&account(), whole.clone()), 1).into_body();
        for _ in 0..4 {
            let frame = std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).now_or_never();
            let piece = frame.unwrap().unwrap().unwrap().into_data().unwrap();
            assert!(!whole.as_ptr_range().contains(&piece.as_ptr()));
        }
        drop(body);
        assert!(whole.is_unique());
    }

    #[tokio::test(start_paused = true)]
    async fn an_unread_response_is_dropped_only_if_the_account_is_contended() {
        let (unsent, account) = (UnsentResponses::default(), account());
        let mut never = unsent.watch(answer(&account, "small"), 1).into_body();
        let mut begun = unsent.watch(answer(&account, vec![7; 2 * LONG]), 1).into_body();
        for is_contended in [true, false, false] {
            assert_eq!(unsent.drop_stalled(&account, is_contended), 0);
            tokio::time::sleep(STALL_TIMEOUT).await;
        }
        (0..4).for_each(|_| assert_eq!(next(&mut begun), Some(Some(Ok(CHUNK_BYTES)))));
        assert_eq!(unsent.drop_stalled(&account, true), 1, "the one that is being read is left alone");
        assert_ne!(account.used(Class::Responses), 0);
        tokio::time::sleep(STALL_TIMEOUT).await;
        assert_eq!(unsent.drop_stalled(&account, true), 1);
        assert_eq!((unsent.drop_stalled(&account, true), account.used(Class::Responses)), (0, 0));
        for body in [&mut never, &mut begun] {
            assert!(next(body).flatten().unwrap().unwrap_err().contains("was not read"));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_between_two_messages_waits_for_no_reader() {
        let (unsent, account) = (UnsentResponses::default(), account());
        let messages = futures::stream::iter([Ok::<_, std::io::Error>("message")]).chain(futures::stream::pending());
        let mut body = unsent.watch(answer(&account, Body::from_stream(messages)), 1).into_body();
        assert_eq!(next(&mut body), Some(Some(Ok("message".len()))));
        assert_eq!(next(&mut body), None);
        for _ in 0..3 {
            assert_eq!(unsent.drop_stalled(&account, true), 0);
            tokio::time::sleep(STALL_TIMEOUT).await;
        }
        assert_ne!(account.used(Class::Responses), 0);
    }

    #[test]
    fn an_answer_without_a_body_is_not_watched() {
        let (unsent, account) = (UnsentResponses::default(), account());
        let response = unsent.watch(answer(&account, Body::empty()), 1);
        assert_eq!((unsent.0.lock().pending.len(), account.used(Class::Responses)), (0, 0));
        drop(response);
    }
}
