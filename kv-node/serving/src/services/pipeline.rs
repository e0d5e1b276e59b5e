//! The `Pipeline` RPC: multiplexes many concurrent calls over one bidirectional gRPC stream, and batches their replies
//! in completion order.
//!
//! Invariants:
//! - calls (including unsent replies) and bytes in flight are bounded, apart from the message being read. At a limit
//!   the stream is not read, so a slow client slows only itself. The memory account bounds the size of the replies;
//! - a reply keeps its charge until the transport polls for the next message (the transport may coalesce small
//!   messages);
//! - a disconnect drops all of the client's calls in flight, and a cancellation drops a forwarded call and its reply;
//! - an invalid or panicking call fails alone; every call gets exactly one reply, unless the stream ends first.
//!
//! Not here: executing a call (`serve`); connected clients that stop reading (`listen::unsent`).

mod write_window;

use std::collections::{BTreeMap, VecDeque};
use std::future::{Future, poll_fn};
use std::ops::ControlFlow;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::future::{AbortHandle, Either, abortable};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, Stream, StreamExt as _};
use kv_node_base::panics;
use kv_node_state::errors;
use kv_node_state::observe::metrics::EdgeMetrics;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::limits::{ANSWER_BYTES_MAX, PIPELINE_CALLS_MAX};
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{PipelineCall, PipelineReply, PipelineRequest, PipelineResponse};
use kv_raft::panics::{Panicked, Scope, contain};
use kv_raft::replica::ProposeResult;
use prost::Message as _;
use slab::Slab;
use tokio::sync::mpsc::{self, error::TrySendError};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::write_window::WriteWindow;
use crate::requests;
use crate::serve::{PendingCall, Served};

/// Capacity of the queue to the transport: one message is sent while the next is assembled.
pub const MESSAGES_UNSENT: usize = 2;

/// Maximum size of a batch of replies. A larger reply is sent alone.
const GATHERED_BYTES: usize = 1 << 20;

/// More than the encoded size of the reply to a get or put, without its key and value.
const REPLY_OVERHEAD_BYTES: usize = 256;

/// The number of a call is its slot plus a multiple of this. The multiple changes when beginning a call panics: that
/// call may have been proposed, and its answer must not reach the next call in the same slot.
const SLOTS: usize = 1 << (usize::BITS / 2);

const _: () =
    assert!(2 * GATHERED_BYTES <= ANSWER_BYTES_MAX, "a batch must fit even with the framing of many small replies");

/// How much one stream may have in flight.
#[derive(Clone, Copy, Debug)]
pub struct StreamLimits {
    /// Maximum number of calls.
    pub calls: usize,
    /// Maximum total bytes of their requests.
    pub bytes: u64,
}

/// A message for the transport, with the charges of its replies.
type Outgoing<H> = (Result<PipelineResponse, Status>, Vec<H>);

/// Completed replies that wait to be sent, with their sizes and charges.
struct ReplyQueue<H> {
    replies: VecDeque<(PipelineReply, usize, Option<H>)>,
    window: WriteWindow,
    /// The running calls that their sender may cancel, by id.
    cancellable: BTreeMap<u64, AbortHandle>,
}

impl<H> ReplyQueue<H> {
    fn push(&mut self, (reply, held): (PipelineReply, Option<H>)) {
        let bytes = encoded_bytes_max(&reply);
        if !self.cancellable.is_empty() {
            self.cancellable.remove(&reply.id);
        }
        if held.is_some() {
            self.window.succeeded();
        }
        self.replies.push_back((reply, bytes, held));
    }

    /// Wraps a running call, so that [`Self::cancel`] can end it if it `is_cancellable`.
    fn register<F: Future<Output = Served<H>>>(
        &mut self,
        id: u64,
        is_cancellable: bool,
        call: F,
    ) -> impl Future<Output = Served<H>> + use<H, F> {
        if !is_cancellable {
            return Either::Left(call);
        }
        let (call, handle) = abortable(call);
        self.cancellable.insert(id, handle);
        Either::Right(call.map(|served| served.unwrap_or_else(|_| cancelled())))
    }

    /// Ends running calls, and replaces their unsent replies.
    #[cold]
    fn cancel(&mut self, mut ids: Vec<u64>) {
        ids.retain(|id| self.cancellable.remove(id).inspect(AbortHandle::abort).is_none());
        ids.sort_unstable();
        for queued in self.replies.iter_mut().filter(|(reply, ..)| ids.binary_search(&reply.id).is_ok()) {
            let (replacement, held) = reply(queued.0.id, cancelled());
            let bytes = encoded_bytes_max(&replacement);
            *queued = (replacement, bytes, held);
        }
    }

    /// Removes the next batch of replies as one message.
    fn take(&mut self, metrics: &EdgeMetrics) -> Outgoing<H> {
        let mut replies = Vec::with_capacity(self.replies.len());
        let mut holds = Vec::with_capacity(self.replies.len());
        let mut bytes = 0;
        while let Some((_, size, _)) = self.replies.front()
            && (replies.is_empty() || bytes + size <= GATHERED_BYTES)
            && let Some((reply, size, held)) = self.replies.pop_front()
        {
            bytes += size;
            replies.push(reply);
            holds.extend(held);
        }
        metrics.stream_messages.inc();
        metrics.stream_replies.inc_by(u64::try_from(replies.len()).unwrap_or(0));
        (Ok(PipelineResponse { replies, calls_max: self.window.calls_max(Instant::now) }), holds)
    }
}

/// Returns an upper bound on the encoded size of a reply. The exact size would add 2 % to a get.
fn encoded_bytes_max(reply: &PipelineReply) -> usize {
    match &reply.response {
        Some(response @ (Response::Get(_) | Response::Put(_))) => {
            requests::response_bytes(response) + REPLY_OVERHEAD_BYTES
        }
        _ => reply.encoded_len(),
    }
}

/// The response stream of a pipeline, which the transport polls.
pub struct ReplyStream<H> {
    messages: mpsc::Receiver<Outgoing<H>>,
    /// The charges of the message that the transport is sending.
    holds: Vec<H>,
}

impl<H> ReplyStream<H> {
    /// Wraps the receiving end of the channel that [`run`] sends to.
    #[must_use]
    pub fn new(messages: mpsc::Receiver<Outgoing<H>>) -> Self {
        Self { messages, holds: Vec::new() }
    }
}

impl<H: Unpin> Stream for ReplyStream<H> {
    type Item = Result<PipelineResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.holds.clear();
        let Some((message, holds)) = ready!(self.messages.poll_recv(context)) else { return Poll::Ready(None) };
        self.holds = holds;
        Poll::Ready(Some(message))
    }
}

/// The result of starting a call: either its final result or its pending state.
pub type StartResult<S> =
    ControlFlow<Served<<S as Serve>::Resources>, PendingCall<<S as Serve>::Proposed, <S as Serve>::RequestFuture>>;

/// Executes the calls of one stream.
pub trait Serve {
    /// The resources that a call keeps until its reply is sent.
    type Resources;
    /// A write that waits for the result of its Raft proposal.
    type Proposed;
    /// A call that runs as a future.
    type RequestFuture: Future<Output = Served<Self::Resources>>;

    /// Returns whether the sender may cancel a call.
    fn is_cancellable(&self, _request: &Request) -> bool {
        false
    }

    /// Starts a call. A proposal's result is delivered once, under `number`.
    fn begin(&self, request: Box<Request>, number: usize) -> StartResult<Self>;

    /// Polls for completed proposals, with their numbers.
    fn poll_answers(&mut self, context: &mut Context<'_>) -> Poll<Vec<(usize, ProposeResult)>>;

    /// Completes a write with its proposal's result, or continues it as a future.
    fn answered(
        &self,
        call: Self::Proposed,
        answer: ProposeResult,
    ) -> ControlFlow<Served<Self::Resources>, Self::RequestFuture>;
}

/// Serves a stream until the client has closed it and has all replies, the client disconnects, or `stop` is cancelled.
/// Must be polled within a panic scope.
pub async fn run<S: Serve>(
    inbound: impl Stream<Item = Result<PipelineRequest, Status>>,
    outbound: mpsc::Sender<Outgoing<S::Resources>>,
    mut serve: S,
    limits: StreamLimits,
    metrics: &EdgeMetrics,
    stop: CancellationToken,
) {
    let mut inbound = std::pin::pin!(inbound);
    // Most writes wait in this slab. A future per write would cost more than all other work for it.
    let mut proposed = Slab::<(usize, _, _, _, _)>::new();
    let mut first_number = 0_usize;
    let mut answers = VecDeque::new();
    let mut running = FuturesUnordered::new();
    let mut running_bytes = 0_u64;
    let mut ready =
        ReplyQueue { replies: VecDeque::new(), window: WriteWindow::default(), cancellable: BTreeMap::new() };
    let mut open = true;
    loop {
        // Batch all completed calls into one message. Running calls always advance, because they hold turns
        // and memory that other clients need.
        answers.extend(poll_fn(|context| serve.poll_answers(context)).now_or_never().into_iter().flatten());
        while let Some((number, answer)) = answers.pop_front() {
            if !matches!(proposed.get(number % SLOTS), Some((expected, ..)) if *expected == number) {
                continue;
            }
            let (_, id, bytes, is_cancellable, call) = proposed.remove(number % SLOTS);
            let next = contain(Scope::Request, || serve.answered(call, answer));
            match next.unwrap_or_else(|panicked| ControlFlow::Break(failed(panicked))) {
                ControlFlow::Continue(call) => {
                    running.push(to_reply(id, bytes, ready.register(id, is_cancellable, call)))
                }
                ControlFlow::Break(served) => {
                    running_bytes -= bytes;
                    ready.push(reply(id, served));
                }
            }
        }
        while let Some(Some((reply, bytes))) = running.next().now_or_never() {
            running_bytes -= bytes;
            ready.push(reply);
        }
        while !ready.replies.is_empty() {
            match outbound.try_reserve() {
                Ok(permit) => permit.send(ready.take(metrics)),
                Err(TrySendError::Full(())) => break,
                Err(TrySendError::Closed(())) => return,
            }
        }
        if !open && running.is_empty() && proposed.is_empty() && ready.replies.is_empty() {
            return;
        }
        let room = running.len() + proposed.len() + ready.replies.len() < limits.calls && running_bytes < limits.bytes;
        let unsent = !ready.replies.is_empty();
        tokio::select! {
            Some((reply, bytes)) = running.next() => {
                running_bytes -= bytes;
                ready.push(reply);
            }
            some = poll_fn(|context| serve.poll_answers(context)) => answers.extend(some),
            message = inbound.next(), if open && room => match message {
                Some(Ok(message)) => {
                    if !message.cancelled.is_empty() {
                        ready.cancel(message.cancelled);
                    }
                    for (position, PipelineCall { id, request }) in message.calls.into_iter().enumerate() {
                        match request {
                            Some(request) if position < PIPELINE_CALLS_MAX => {
                                let bytes = requests::cost(&request);
                                running_bytes += bytes;
                                let is_cancellable = serve.is_cancellable(&request);
                                let slot = proposed.vacant_entry();
                                let number = first_number + slot.key();
                                let begun = contain(Scope::Request, || serve.begin(Box::new(request), number));
                                let begun = begun.unwrap_or_else(|panicked| {
                                    first_number = first_number.wrapping_add(SLOTS);
                                    ControlFlow::Break(failed(panicked))
                                });
                                match begun {
                                    ControlFlow::Continue(PendingCall::Proposed(call)) => {
                                        slot.insert((number, id, bytes, is_cancellable, call));
                                    }
                                    ControlFlow::Continue(PendingCall::Runs(call)) => {
                                        running.push(to_reply(id, bytes, ready.register(id, is_cancellable, call)));
                                    }
                                    ControlFlow::Break(served) => {
                                        running_bytes -= bytes;
                                        if served.as_ref().is_err_and(|refusal| refusal.error.is_node_overload()) {
                                            ready.window.refused(running.len() + proposed.len(), Instant::now());
                                        }
                                        ready.push(reply(id, served));
                                    }
                                }
                            }
                            request => ready.push(reply(id, Err(refused(request.is_some()).into()))),
                        }
                    }
                }
                Some(Err(status)) => {
                    // Report the undecodable message, if the client is still connected.
                    let _ = outbound.try_send((Err(status), Vec::new()));
                    return;
                }
                None => open = false,
            },
            permit = outbound.reserve(), if unsent => match permit {
                Ok(permit) => permit.send(ready.take(metrics)),
                Err(_) => return,
            },
            () = outbound.closed() => return,
            () = stop.cancelled(), if open => open = false,
        }
    }
}

fn refused(has_request: bool) -> ServiceError {
    if has_request {
        ServiceError::invalid("calls", format!("one message carries at most {PIPELINE_CALLS_MAX}"))
    } else {
        ServiceError::invalid("request", "is required")
    }
}

/// Turns a running call into its reply. Uses `map`, because an async block would store the call's future twice.
fn to_reply<H>(
    id: u64,
    bytes: u64,
    call: impl Future<Output = Served<H>>,
) -> impl Future<Output = ((PipelineReply, Option<H>), u64)> {
    let served = AssertUnwindSafe(call).catch_unwind();
    served.map(move |served| (reply(id, served.unwrap_or_else(|payload| failed(payload.into()))), bytes))
}

fn cancelled<H>() -> Served<H> {
    Err(errors::deadline("forward (the sender cancelled the call)", Outcome::Unknown).into())
}

fn failed<H>(panicked: Panicked) -> Served<H> {
    Err(panics::error(panicked).into())
}

fn reply<H>(id: u64, served: Served<H>) -> (PipelineReply, Option<H>) {
    let (response, held) = match served {
        Ok((response, held)) => (response, Some(held)),
        Err(error) => (Response::Failure(error.to_failure()), None),
    };
    (PipelineReply { id, response: Some(response) }, held)
}

#[cfg(test)]
mod tests;
