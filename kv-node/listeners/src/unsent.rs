//! Protects the node's memory from slow clients: tracks gRPC responses until they are sent, and drops stalled ones when
//! the response budget runs low.
//!
//! Invariants:
//! - a response keeps its admission permit until the transport has taken all of it;
//! - the transport gets a response in independent chunks of [`CHUNK_BYTES`], and the next chunk only when flow control
//!   allows. It thus buffers one chunk of an unread response. If the client opened its window but does not read the
//!   socket, it buffers at most its send buffer (400 KiB) until keepalive closes the connection;
//! - while the budget is low, a response that makes no progress between two checks ([`STALL_POLL_INTERVAL`]) is dropped
//!   with all its resources. A stream that waits for its next message is never dropped.
//!
//! Not here: the budget (`admission`); disconnected clients, whose responses the transport drops.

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
use kv_node_base::{log, panics};
use kv_node_state::admission::Permit;
use kv_raft::panics::{Panicked, Scope, contain};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// Size of the chunks passed to the transport: one HTTP/2 frame.
const CHUNK_BYTES: usize = 16 << 10;

/// Interval between checks for stalled responses.
const STALL_POLL_INTERVAL: Duration = Duration::from_secs(30);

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
    state: State,
}

struct Content {
    body: Body,
    /// Data that the body has produced and the transport has not taken.
    rest: Bytes,
    /// Whether `rest` is the remainder of a larger buffer.
    is_remainder: bool,
    _permit: Option<Arc<Permit>>,
}

#[derive(Clone, Copy)]
enum State {
    /// The client has read everything, and the stream waits for its next message.
    AwaitsMessage,
    /// The client has read data since the last check.
    Read,
    /// The client has read nothing since the last check.
    Unread,
}

/// The error that aborts a stalled response.
#[derive(Debug, thiserror::Error)]
#[error("the response was not read for {STALL_POLL_INTERVAL:?}, and the node needed its memory")]
struct NotRead;

impl UnsentResponses {
    /// Registers a response and wraps its body to track progress.
    pub fn watch(&self, response: Response) -> Response {
        let (mut parts, body) = response.into_parts();
        let permit = parts.extensions.remove::<Arc<Permit>>();
        if body.is_end_stream() {
            return Response::from_parts(parts, body);
        }
        let content = Some(Content { body, rest: Bytes::new(), is_remainder: false, _permit: permit });
        let answer = Arc::new(Mutex::new(PendingResponse { content, state: State::Read }));
        let mut answers = self.0.lock();
        let number = answers.next;
        answers.next += 1;
        answers.pending.insert(number, Arc::clone(&answer));
        drop(answers);
        Response::from_parts(parts, Body::new(TrackedBody { unsent: self.clone(), number, answer }))
    }

    /// Drops stalled responses whenever the response budget is low, until `stop` is cancelled.
    pub async fn run(self, is_budget_low: impl Fn() -> bool, stop: CancellationToken) {
        while stop.run_until_cancelled(tokio::time::sleep(STALL_POLL_INTERVAL)).await.is_some() {
            let dropped = self.drop_stalled(is_budget_low());
            if dropped > 0 {
                log::warn!(answers = dropped, "dropped unread responses to free memory");
            }
        }
    }

    /// Checks every response. If the budget is low, drops those without progress since the last check. Returns how many
    /// were dropped.
    fn drop_stalled(&self, is_budget_low: bool) -> usize {
        let answers: Vec<_> = self.0.lock().pending.values().cloned().collect();
        answers.iter().filter_map(|answer| answer.lock().drop_stalled(is_budget_low)).count()
    }
}

impl PendingResponse {
    /// Checks this response, and returns its content if it must be dropped.
    fn drop_stalled(&mut self, is_budget_low: bool) -> Option<Content> {
        match self.state {
            State::AwaitsMessage => None,
            State::Read => {
                self.state = State::Unread;
                None
            }
            State::Unread if is_budget_low => self.content.take(),
            State::Unread => None,
        }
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
        answer.state = State::Read;
        if !content.rest.is_empty() {
            return Poll::Ready(Some(Ok(content.piece())));
        }
        // Streamed responses run their handler's code here, and all responses are encoded here.
        let polled = contain(Scope::Request, || Pin::new(&mut content.body).poll_frame(context));
        match polled.unwrap_or_else(|panicked| Poll::Ready(Some(Ok(content.fail(panicked))))) {
            Poll::Pending => {
                answer.state = State::AwaitsMessage;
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
    use kv_node_state::admission::Admission;

    use super::*;

    const LONG: usize = 3 * CHUNK_BYTES + 1;

    fn admission() -> Arc<Admission> {
        Arc::new(Admission::new(10, 10 << 20))
    }

    fn answer(admission: &Arc<Admission>, body: impl Into<Body>) -> Response {
        let mut response = Response::new(body.into());
        let mut permit = admission.admit(0).unwrap();
        permit.answered(LONG).unwrap();
        response.extensions_mut().insert(Arc::new(permit));
        response
    }

    fn next(body: &mut Body) -> Option<Option<Result<usize, String>>> {
        let frame = std::future::poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).now_or_never()?;
        Some(frame.map(|frame| frame.map(|frame| frame.into_data().unwrap().len()).map_err(|error| error.to_string())))
    }

    #[test]
    fn a_response_is_sent_in_chunks_and_holds_its_permit_until_the_last() {
        let (unsent, admission) = (UnsentResponses::default(), admission());
        let mut body = unsent.watch(answer(&admission, vec![7; LONG])).into_body();
        for bytes in [CHUNK_BYTES, CHUNK_BYTES, CHUNK_BYTES, 1] {
            assert_ne!(admission.held_answers(), 0);
            assert_eq!(next(&mut body), Some(Some(Ok(bytes))));
        }
        drop(body);
        assert_eq!((admission.held_answers(), unsent.0.lock().pending.len()), (0, 0));
    }

    #[tokio::test]
    async fn chunking_preserves_the_response_body() {
        let given: Vec<u8> = (0..LONG).map(|n| u8::try_from(n % 251).unwrap()).collect();
        let sent = UnsentResponses::default().watch(answer(&admission(), given.clone())).into_body();
        assert_eq!(to_bytes(sent, usize::MAX).await.unwrap(), given);
    }

    #[test]
    fn a_chunk_does_not_keep_the_rest_of_the_response_in_memory() {
        let whole = Bytes::from(vec![7; LONG]);
        let mut body = UnsentResponses::default().watch(answer(&admission(), whole.clone())).into_body();
        for _ in 0..4 {
            let frame = std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).now_or_never();
            let piece = frame.unwrap().unwrap().unwrap().into_data().unwrap();
            assert!(!whole.as_ptr_range().contains(&piece.as_ptr()));
        }
        drop(body);
        assert!(whole.is_unique());
    }

    #[test]
    fn an_unread_response_is_dropped_at_the_second_check_if_the_budget_is_low() {
        let (unsent, admission) = (UnsentResponses::default(), admission());
        let mut never = unsent.watch(answer(&admission, "small")).into_body();
        let mut begun = unsent.watch(answer(&admission, vec![7; LONG])).into_body();
        for is_budget_low in [true, false, false] {
            assert_eq!(unsent.drop_stalled(is_budget_low), 0);
        }
        assert_eq!(next(&mut begun), Some(Some(Ok(CHUNK_BYTES))));
        assert_eq!(unsent.drop_stalled(true), 1, "the one of which a piece was taken is left alone");
        assert_ne!(admission.held_answers(), 0);
        assert_eq!(unsent.drop_stalled(true), 1);
        assert_eq!((unsent.drop_stalled(true), admission.held_answers()), (0, 0));
        for body in [&mut never, &mut begun] {
            assert!(next(body).flatten().unwrap().unwrap_err().contains("was not read"));
        }
    }

    #[test]
    fn a_stream_between_two_messages_waits_for_no_reader() {
        let (unsent, admission) = (UnsentResponses::default(), admission());
        let messages = futures::stream::iter([Ok::<_, std::io::Error>("message")]).chain(futures::stream::pending());
        let mut body = unsent.watch(answer(&admission, Body::from_stream(messages))).into_body();
        assert_eq!(next(&mut body), Some(Some(Ok("message".len()))));
        assert_eq!(next(&mut body), None);
        for _ in 0..3 {
            assert_eq!(unsent.drop_stalled(true), 0);
        }
        assert_ne!(admission.held_answers(), 0);
    }

    #[test]
    fn an_answer_without_a_body_is_not_watched() {
        let (unsent, admission) = (UnsentResponses::default(), admission());
        let response = unsent.watch(answer(&admission, Body::empty()));
        assert_eq!((unsent.0.lock().pending.len(), admission.held_answers()), (0, 0));
        drop(response);
    }
}
