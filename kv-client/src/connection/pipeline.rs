//! Multiplexes concurrent calls over one bidirectional gRPC stream to a node, and batches them into messages.
//!
//! Callers queue their calls. Whenever the transport can write, it pulls all queued calls from [`CallBatcher`] as one
//! message. There is no batching delay: a lone call is sent at once, and calls share messages only under load.
//!
//! Invariants:
//! - a call is registered in `calls` from before it is queued until it completes, fails or is cancelled;
//! - closing the stream fails all its calls, and no call enters afterwards;
//! - a call that is cancelled before the transport pulls it is never sent;
//! - a call that is cancelled later is reported to the node, if the connection's options ask for that;
//! - each call ends by its deadline, which the reader enforces with one timer for all calls;
//! - calls carry the cluster id until one of them succeeds, which suffices because a stream never changes its node;
//! - a stream carries one token. When the token is superseded, the pool opens another stream, and calls in flight
//!   finish on the old one.
//!
//! Not here: when to connect (`pool`); deadlines (`pending`).

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::Stream;
use kv_proto::errors::{Explained, ServiceError};
use kv_proto::limits::{MESSAGE_BYTES_MAX, PIPELINE_CALLS_MAX, TIMEOUT_MS_MAX};
use kv_proto::pb::v1::{PipelineCall, PipelineRequest, PipelineResponse, pipeline_call};
use prost::Message as _;
use tokio::sync::mpsc::{self, error::TrySendError};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use super::calls::header_mut;
use super::cancellations::Cancellations;
use super::compression::stream_client;
use super::credentials::Credentials;
use super::error::{CallFailure, ConnectionError};
use super::options::ConnectionOptions;
use super::pending::{CallDeadline, CallResult, Calls, Closed, LeaderCheck, Notice};
use super::timeouts::size_allowance;
use super::token::Token;
use super::write_window;

/// The queue holds two messages: one being written and one being filled. Further callers wait in their own tasks.
const CALLS_QUEUED_MAX: usize = 2 * PIPELINE_CALLS_MAX;

/// The target size of a message with several calls. A larger message would only delay its first call.
const GATHERED_BYTES_MAX: usize = 1 << 20;

/// The pause before the client logs in again after a failed login.
const LOGIN_BACKOFF: Duration = Duration::from_secs(1);

/// An upper bound on the protobuf tags and lengths around one call.
const CALL_OVERHEAD_BYTES: usize = 32;

/// The request metadata that asks the node for empty responses while a large request arrives.
const RECEIPTS: &str = "kv-receipts";

const _: () = assert!(GATHERED_BYTES_MAX < MESSAGE_BYTES_MAX, "gathered calls fit into a message");

struct Queued {
    call: PipelineCall,
    bytes: usize,
}

/// A registered call, as its caller holds it.
struct StartedCall<'a> {
    give_up: CancelGuard<'a>,
    answer: oneshot::Receiver<Notice>,
    /// The call itself if the queue was full.
    unsent: Option<Box<Queued>>,
    /// Whether the call carries the cluster id.
    names: bool,
}

/// The request half: pulled by the transport whenever it can write.
struct CallBatcher {
    queue: mpsc::Receiver<Queued>,
    /// A dequeued call that did not fit into the previous message.
    carried: Option<Queued>,
    calls: Arc<Calls>,
    cancellations: Option<Arc<Cancellations>>,
}

impl CallBatcher {
    /// Takes the queued calls for one message. Pending while the queue is empty, and `None` once it is closed.
    fn poll_gather(&mut self, cx: &mut Context<'_>) -> Poll<Option<Vec<PipelineCall>>> {
        let mut gathered: Vec<PipelineCall> = vec![];
        let mut bytes = 0;
        while gathered.len() < PIPELINE_CALLS_MAX {
            let next = match self.carried.take() {
                Some(queued) => Poll::Ready(Some(queued)),
                None => self.queue.poll_recv(cx),
            };
            match next {
                Poll::Ready(Some(queued)) if !gathered.is_empty() && bytes + queued.bytes > GATHERED_BYTES_MAX => {
                    self.carried = Some(queued);
                    break;
                }
                Poll::Ready(Some(queued)) => {
                    bytes += queued.bytes;
                    gathered.push(queued.call);
                }
                Poll::Ready(None) if gathered.is_empty() => return Poll::Ready(None),
                Poll::Pending if gathered.is_empty() => return Poll::Pending,
                Poll::Ready(None) | Poll::Pending => break,
            }
        }
        Poll::Ready(Some(gathered))
    }
}

impl Stream for CallBatcher {
    type Item = PipelineRequest;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<PipelineRequest>> {
        loop {
            let cancelled = self.cancellations.as_ref().map(|cancellations| cancellations.take(cx)).unwrap_or_default();
            let mut calls = match self.poll_gather(cx) {
                Poll::Ready(Some(calls)) => calls,
                Poll::Ready(None) if cancelled.is_empty() => return Poll::Ready(None),
                Poll::Pending if cancelled.is_empty() => return Poll::Pending,
                Poll::Ready(None) | Poll::Pending => Vec::new(),
            };
            self.calls.send(&mut calls, Instant::now());
            if !calls.is_empty() || !cancelled.is_empty() {
                return Poll::Ready(Some(PipelineRequest { calls, cancelled }));
            }
        }
    }
}

/// The handle of an open stream. The request half ends once the last handle is dropped.
pub(crate) struct Link {
    channel: Channel,
    queue: mpsc::Sender<Queued>,
    calls: Arc<Calls>,
    cancellations: Option<Arc<Cancellations>>,
    next_id: AtomicU64,
    /// The node served a call that named the cluster, or said that it belongs to it.
    is_confirmed: AtomicBool,
    /// The error and time of a failed login.
    denied: Option<(Explained, Instant)>,
    credentials: Credentials,
    /// The token that the stream was opened with.
    token: Option<Arc<Token>>,
}

impl Link {
    /// Opens the stream; the node has answered once this returns. The reader must be driven for replies to arrive.
    pub(crate) async fn open(
        address: Arc<str>,
        channel: Channel,
        options: &ConnectionOptions,
        progress: Arc<AtomicU64>,
    ) -> Result<(Self, Reader), Status> {
        let (queue, receiver) = mpsc::channel(CALLS_QUEUED_MAX);
        let calls = Arc::new(Calls::new(address, progress));
        let credentials = &options.credentials;
        let cancellations = options.sends_cancellations.then(Arc::default);
        let gather =
            CallBatcher { queue: receiver, carried: None, calls: calls.clone(), cancellations: cancellations.clone() };
        let mut client = stream_client(channel.clone(), options.compression);
        let mut request = Request::new(gather);
        request.metadata_mut().insert(RECEIPTS, MetadataValue::from_static("1"));
        let (token, denied) = match credentials.current_token(&channel).await {
            // The node is healthy, so open the stream and fail each call with this error.
            Err(status) if status.code() == Code::Unauthenticated => {
                (None, Some((Explained::from_status(&status), Instant::now())))
            }
            token => (token?, None),
        };
        if let Some(token) = &token {
            token.add_to(&mut request);
        }
        let response = client.pipeline(request).await?;
        if let Some(token) = &token {
            token.learn_user(response.metadata());
        }
        let reader = Reader { replies: response.into_inner(), calls: calls.clone() };
        let next_id = AtomicU64::new(1);
        let is_confirmed = AtomicBool::new(false);
        let credentials = credentials.clone();
        Ok((Self { channel, queue, calls, cancellations, next_id, is_confirmed, denied, credentials, token }, reader))
    }

    pub(crate) fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// Returns whether the node is known to belong to the client's cluster.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.is_confirmed.load(Ordering::Relaxed)
    }

    pub(crate) fn confirm(&self) {
        self.is_confirmed.store(true, Ordering::Relaxed);
    }

    pub(crate) fn closed(&self) -> Option<Closed> {
        if let Some((why, at)) = self.denied.as_ref().filter(|(_, at)| at.elapsed() > LOGIN_BACKOFF) {
            return Some(Closed { failed: false, why: why.to_string(), at: *at });
        }
        self.calls.closed()
    }

    /// Whether new calls need a stream with another token.
    pub(crate) fn is_superseded(&self) -> bool {
        self.token.as_ref().is_some_and(|token| token.is_superseded())
    }

    /// The stream's token, if it is from a file or a provider.
    pub(crate) fn rotating_token(&self) -> Option<&Arc<Token>> {
        self.token.as_ref().filter(|_| self.credentials.rotates())
    }

    /// Returns the number of calls in flight.
    pub(crate) fn pending(&self) -> usize {
        self.calls.count()
    }

    /// Sends one call and waits for its response. Dropping the future cancels the call. `request` receives the cluster
    /// id for its header: `cluster`, or an empty string once the node has confirmed it.
    pub(crate) async fn call(
        &self,
        cluster: &str,
        request: impl FnOnce(String) -> pipeline_call::Request,
        deadline: CallDeadline,
        check: Option<LeaderCheck<'_>>,
    ) -> CallResult {
        if let Some((why, _)) = &self.denied {
            return Err(why.clone().into());
        }
        // A block, so that the future keeps no space for the answer while it waits for a token.
        let refused = {
            let StartedCall { give_up, mut answer, unsent, names } =
                self.begin(cluster, request, deadline, check.is_some())?;
            let ended = match unsent {
                // Boxed, so that this rare path does not enlarge the future of every call.
                Some(unsent) => Box::pin(self.send(*unsent, self.calls.result(give_up.id, &mut answer, check))).await,
                None => None,
            };
            let ended = match ended {
                Some(ended) => ended,
                None => self.calls.result(give_up.id, &mut answer, check).await,
            };
            let Ok(answer) = ended else { return Err(self.lost_answer(&give_up).into()) };
            give_up.answered();
            if names && answer.is_ok() {
                self.confirm();
            }
            match answer {
                Err(CallFailure::Service(received))
                    if matches!(received.error, ServiceError::Unauthenticated { .. }) =>
                {
                    Box::pin(self.refused(received, deadline.at))
                }
                answer => return answer,
            }
        };
        Err(refused.await)
    }

    /// The error of a call that the node refused as unauthenticated. If there is another token, the error asks for a
    /// repeat.
    async fn refused(&self, refusal: Explained, deadline: Instant) -> CallFailure {
        let Some(token) = &self.token else { return refusal.into() };
        match self.credentials.replace(token, &refusal, deadline).await {
            Ok(()) => ConnectionError::reauthenticating(self.calls.address.clone(), &refusal).into(),
            Err(error) => error.into(),
        }
    }

    /// Registers a call, and queues it unless the queue is full. Synchronous, which keeps the request out of the future
    /// that every caller holds and moves.
    fn begin(
        &self,
        cluster: &str,
        request: impl FnOnce(String) -> pipeline_call::Request,
        mut deadline: CallDeadline,
        is_checked: bool,
    ) -> Result<StartedCall<'_>, CallFailure> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let named = if self.is_confirmed() { "" } else { cluster };
        let call = PipelineCall { id, request: Some(request(named.to_owned())) };
        let mut queued = Queued { bytes: call.encoded_len() + CALL_OVERHEAD_BYTES, call };
        if queued.bytes > MESSAGE_BYTES_MAX {
            // An oversized message would end the stream and fail all other calls.
            let why = format!("is {} bytes, which exceeds the message limit of {MESSAGE_BYTES_MAX}", queued.bytes);
            return Err(ServiceError::invalid("request", why).into());
        }
        let allowance = size_allowance(queued.bytes);
        if !allowance.is_zero() {
            let extra = allowance.min(deadline.limit.saturating_duration_since(deadline.at));
            deadline.at += extra;
            if let Some(header) = queued.call.request.as_mut().and_then(header_mut).filter(|_| !extra.is_zero()) {
                let extra_ms = u32::try_from(extra.as_millis()).unwrap_or(u32::MAX);
                header.timeout_ms = header.timeout_ms.saturating_add(extra_ms).min(TIMEOUT_MS_MAX);
            }
        }
        let (sender, answer) = oneshot::channel();
        let is_limited = queued.call.request.as_mut().is_some_and(write_window::is_limited);
        self.calls.enter(id, is_limited, deadline, is_checked, sender)?;
        let give_up = CancelGuard { link: self, id };
        let unsent = match self.queue.try_send(queued) {
            Ok(()) => None,
            Err(TrySendError::Full(queued)) => Some(Box::new(queued)),
            Err(TrySendError::Closed(_)) => {
                self.end();
                None
            }
        };
        Ok(StartedCall { give_up, answer, unsent, names: !named.is_empty() })
    }

    /// Waits for capacity in the queue. Returns the call's result if the call ended first.
    async fn send<T>(&self, unsent: Queued, answer: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            ended = answer => Some(ended),
            sent = self.queue.send(unsent) => {
                if sent.is_err() {
                    self.end();
                }
                None
            }
        }
    }

    /// The transport dropped the request half: the reader is about to close the stream.
    fn end(&self) {
        self.calls.close(true, "the stream ended".to_owned());
    }

    fn lost_answer(&self, given_up: &CancelGuard<'_>) -> ConnectionError {
        let sent = given_up.now().unwrap_or(true);
        let why = "the response was dropped".to_owned();
        ConnectionError::Lost { address: self.calls.address.clone(), why, sent }
    }
}

/// Unregisters a call when its caller stops waiting.
struct CancelGuard<'a> {
    link: &'a Link,
    id: u64,
}

impl CancelGuard<'_> {
    fn now(&self) -> Option<bool> {
        self.link.calls.leave(self.id)
    }

    /// Disarms the guard of a completed call.
    fn answered(self) {
        std::mem::forget(self);
    }
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        if self.now() == Some(true)
            && let Some(cancellations) = &self.link.cancellations
        {
            cancellations.add(self.id);
        }
    }
}

/// The response half.
pub(crate) struct Reader {
    replies: Streaming<PipelineResponse>,
    calls: Arc<Calls>,
}

impl Reader {
    /// Delivers responses and enforces deadlines until the stream ends, then fails the remaining calls.
    pub(crate) async fn run(mut self) {
        let calls = Arc::clone(&self.calls);
        tokio::select! {
            () = self.read() => {}
            () = calls.keep_deadlines() => {}
            () = calls.monitor_silence() => {}
        }
    }

    async fn read(&mut self) {
        loop {
            match self.replies.message().await {
                Ok(Some(response)) => {
                    self.calls.complete(response);
                    // Yield, so that deadlines are enforced while messages arrive continuously.
                    tokio::task::consume_budget().await;
                }
                Ok(None) => return self.calls.close(false, "the node ended the stream".to_owned()),
                Err(status) => return self.calls.close(true, describe(&status)),
            }
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.calls.close(false, "the connection was closed".to_owned());
    }
}

/// Formats a status with its chain of source errors.
pub(crate) fn describe(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        let cause = error.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
        source = error.source();
    }
    if text.is_empty() { status.code().description().to_owned() } else { text }
}

#[cfg(test)]
pub(super) mod tests {
    use futures::FutureExt as _;
    use kv_proto::pb::v1::expiry::When;
    use kv_proto::pb::v1::{self as pb, GetRequest};
    use tonic::transport::Endpoint;

    use super::*;

    /// A stream whose transport takes nothing, with room for one call.
    fn stuck() -> (Link, mpsc::Receiver<Queued>) {
        let (queue, receiver) = mpsc::channel(1);
        let link = Link {
            channel: Endpoint::from_static("http://127.0.0.1:1").connect_lazy(),
            queue,
            calls: Arc::new(Calls::new(Arc::from("nowhere"), Arc::default())),
            cancellations: None,
            next_id: AtomicU64::new(1),
            is_confirmed: AtomicBool::new(false),
            denied: None,
            credentials: Credentials::default(),
            token: None,
        };
        (link, receiver)
    }

    /// A stream that its node has ended in order.
    pub(in crate::connection) fn ended() -> Link {
        let (link, _queue) = stuck();
        link.calls.close(false, "the node ended the stream".to_owned());
        link
    }

    async fn call(link: &Link, deadline: Instant) -> ConnectionError {
        match link.call("", |_| pipeline_call::Request::Get(GetRequest::default()), deadline.into(), None).await {
            Err(CallFailure::Connection(error)) => error,
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn calls_that_wait_for_room_end_by_their_deadlines_and_are_never_sent() {
        let (link, mut queue) = stuck();
        let begun = Instant::now();
        let ends = |after| {
            let link = &link;
            async move {
                let error = call(link, begun + after).await;
                assert!(matches!(error, ConnectionError::TimedOut { sent: false, .. }), "{error}");
                begun.elapsed()
            }
        };
        let (queued, waiting) = (Duration::from_millis(200), Duration::from_millis(100));
        let ended = async { tokio::join!(ends(queued), ends(waiting)) };
        let ended = tokio::select! {
            ended = ended => ended,
            () = link.calls.keep_deadlines() => panic!("it goes on for ever"),
        };
        assert!(ended.0 >= queued && ended.1 >= waiting, "{ended:?}");
        assert_eq!(link.pending(), 0);
        assert!(queue.recv().now_or_never().flatten().is_some() && queue.recv().now_or_never().is_none());
    }

    #[tokio::test]
    async fn calls_that_wait_for_room_fail_with_the_stream() {
        let (link, _queue) = stuck();
        let deadline = Instant::now() + Duration::from_secs(60);
        let close = async { link.calls.close(true, "broken".to_owned()) };
        let (queued, waiting, ()) = tokio::join!(call(&link, deadline), call(&link, deadline), close);
        for error in [queued, waiting] {
            assert!(matches!(error, ConnectionError::Lost { sent: false, .. }), "{error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_window_does_not_hold_back_renewals_and_releases() {
        let (link, _queue) = stuck();
        link.calls.enter(0, false, Instant::now().into(), false, oneshot::channel().0).unwrap();
        link.calls
            .complete(PipelineResponse { replies: vec![pb::PipelineReply { id: 99, response: None }], calls_max: 1 });
        let is_admitted = |request| link.begin("", |_| request, Instant::now().into(), false).is_ok();
        let header = || Some(pb::RequestHeader { session: Some(pb::Session::default()), ..Default::default() });
        let delete =
            |key: &'static str| pipeline_call::Request::Delete(pb::DeleteRequest { header: header(), key: key.into() });
        let expire = |when, count| {
            let expire = pb::ExpireOperation { key: "k".into(), expiry: Some(pb::Expiry { when: Some(when) }) };
            let operations =
                vec![pb::WriteOperation { operation: Some(pb::write_operation::Operation::Expire(expire)) }; count];
            pipeline_call::Request::BatchWrite(pb::BatchWriteRequest {
                header: header(),
                conditions: vec![],
                operations,
            })
        };
        let exempt = [
            expire(When::LeaseMs(1000), 1),
            delete("lease:01"),
            delete("lock:{a}:01"),
            delete("consumer:{a}:members:01"),
        ];
        assert_eq!(exempt.map(is_admitted), [true; 4]);
        let limited = [expire(When::AfterMs(1000), 1), expire(When::LeaseMs(1000), 2), delete("lock")];
        assert_eq!(limited.map(is_admitted), [false; 3]);
    }

    #[tokio::test]
    async fn only_a_call_that_is_dropped_after_it_was_sent_is_reported_as_cancelled() {
        let (mut link, queue) = stuck();
        link.cancellations = Some(Arc::default());
        let mut batcher =
            CallBatcher { queue, carried: None, calls: link.calls.clone(), cancellations: link.cancellations.clone() };
        let mut next = || futures::StreamExt::next(&mut batcher).now_or_never().flatten();
        let deadline = Instant::now() + Duration::from_secs(60);
        let begin = || link.begin("", |_| pipeline_call::Request::Get(GetRequest::default()), deadline.into(), false);
        drop(begin());
        assert_eq!(next(), None);
        let sent = begin();
        assert_eq!(next().map(|message| message.calls.len()), Some(1));
        drop(sent);
        assert_eq!(next(), Some(PipelineRequest { calls: Vec::new(), cancelled: vec![2] }));
        assert_eq!(next(), None);
    }

    #[tokio::test]
    async fn a_call_past_its_deadline_is_not_sent() {
        let calls = Calls::new(Arc::from("nowhere"), Arc::default());
        let now = Instant::now();
        let (sender, mut answer) = oneshot::channel();
        calls.enter(1, false, now.into(), false, sender).unwrap();
        let mut message = vec![PipelineCall { id: 1, request: None }];
        calls.send(&mut message, now);
        assert!(message.is_empty());
        assert_eq!(calls.expire(now), None);
        let error = calls.result(1, &mut answer, None).await.unwrap().unwrap_err();
        assert!(matches!(error, CallFailure::Connection(ConnectionError::TimedOut { sent: false, .. })), "{error}");
    }
}
