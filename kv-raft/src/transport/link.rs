//! The client side of the Raft stream to one node: a bounded queue of frames (Raft messages), the pending calls, and a
//! task that reconnects.
//!
//! Invariants: a response reaches the call with its request id at most once; when the stream breaks, pending calls fail
//! immediately and queued frames are dropped, so nothing is sent twice; a cancelled call leaks nothing; no frame is
//! sent before the handshake succeeds.
//!
//! Not here: frame contents (`messages`); the server side (`service`).

use std::collections::{HashMap, VecDeque};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_net::dial::{Pings, Settings, dial};
use kv_proto::ids::NodeId;
use kv_proto::pb::raft::v1::transport_service_client::TransportServiceClient;
use kv_proto::pb::raft::v1::{ExchangeRequest, ExchangeResponse, Frame, FrameKind, Hello, Refusal};
use parking_lot::Mutex;
use rand::RngExt as _;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;
use tonic::transport::Channel;

use super::compression::Packer;
use super::congestion::Congestion;
use super::fitness::Direction;
use super::peers::{PeerCell, PeerStreamGuard};
use super::suspicion::ConnectionEvent;
use super::{Inner, MESSAGE_BYTES_TARGET, TRANSPORT_MESSAGE_BYTES_MAX};
use crate::timing::{RECONNECT_MAX, RECONNECT_ROUND_TRIPS};
use crate::{failpoint, ticks};

/// The maximum queued frames per peer. The appends, heartbeats and votes of a thousand shards fill it only if the peer
/// hangs.
const LINK_QUEUE_FRAMES: usize = 8192;

/// The maximum queued bytes per peer, which bounds the cost of a hung peer.
const LINK_QUEUE_BYTES: usize = 64 << 20;

/// The maximum pending calls per peer. They hold no payloads.
const LINK_CALLS_MAX: usize = 65_536;

/// Frames taken from the queue at once.
const GATHER_FRAMES: usize = 1024;

/// The messages buffered ahead of HTTP/2 flow control. One is sent while the next is assembled.
const MESSAGES_AHEAD: usize = 1;

/// The initial backoff between connection attempts.
const RECONNECT_MIN: Duration = Duration::from_millis(20);

/// The link's heartbeats detect a dead peer. Pings only close the connection that the link has then abandoned.
const LINK_PING_INTERVAL: Duration = Duration::from_secs(10);

/// The longest wait of an append on a congested link: a full queue at 4 Mbit/s.
const CONGESTED_APPEND_TIMEOUT: Duration = Duration::from_secs(150);

/// From this size on, an append is not sent if its call has ended.
const ABANDONED_FRAME_BYTES: usize = 16 << 10;

/// A failed call to another node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallError {
    /// There is no stream to the node, or it broke while the call waited.
    #[error("node {node} is not reachable: {reason}")]
    Unreachable { node: NodeId, reason: String },
    /// The link's queue is full.
    #[error("the send queue for node {0} is full")]
    QueueFull(NodeId),
    /// The call timed out.
    #[error("node {node} did not respond within {after:?}")]
    Timeout { node: NodeId, after: Duration },
    /// The node refused the frame before Raft saw it.
    #[error("node {node} refused: {reason}")]
    Refused { node: NodeId, reason: String },
}

type ResponseSender = oneshot::Sender<Result<Bytes, CallError>>;

/// One link; its task holds the receiving end of the queue.
pub(crate) struct Link {
    node: NodeId,
    queue: mpsc::Sender<Frame>,
    queued_bytes: AtomicUsize,
    /// False while the last attempt to connect failed: calls fail at once instead of waiting.
    reachable: AtomicBool,
    next_request: AtomicU64,
    waiting: Mutex<HashMap<u64, ResponseSender>>,
    pub(super) congestion: Congestion,
    cancel: CancellationToken,
}

/// Unregisters a pending call when it is dropped.
struct WaitingCall {
    link: Arc<Link>,
    request: u64,
}

impl Drop for WaitingCall {
    fn drop(&mut self) {
        self.link.waiting.lock().remove(&self.request);
    }
}

impl Link {
    pub(super) fn new(node: NodeId, cancel: CancellationToken) -> (Arc<Self>, mpsc::Receiver<Frame>) {
        let (queue, frames) = mpsc::channel(LINK_QUEUE_FRAMES);
        let link = Self {
            node,
            queue,
            queued_bytes: AtomicUsize::new(0),
            reachable: AtomicBool::new(true),
            next_request: AtomicU64::new(1),
            waiting: Mutex::default(),
            congestion: Congestion::default(),
            cancel,
        };
        (Arc::new(link), frames)
    }

    pub(super) fn close(&self) {
        self.cancel.cancel();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.cancel.is_cancelled()
    }

    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    /// Queues the frame now, so that calls made in order are sent in order; the future waits for the response.
    pub(crate) fn call(
        self: &Arc<Self>,
        mut frame: Frame,
        within: Duration,
    ) -> impl Future<Output = Result<Bytes, CallError>> + Send + use<> {
        let request = self.next_request.fetch_add(1, Ordering::Relaxed);
        frame.request_id = request;
        let timeout_max = if frame.kind() == FrameKind::Append { CONGESTED_APPEND_TIMEOUT } else { within };
        let (answer, mut answered) = oneshot::channel();
        let queued = self.enqueue(frame, answer);
        let waiting = WaitingCall { link: Arc::clone(self), request };
        async move {
            queued?;
            let link = &waiting.link;
            let mut after = within;
            loop {
                match tokio::time::timeout(within, &mut answered).await {
                    Ok(Ok(answer)) => return answer,
                    Ok(Err(_)) => return Err(link.unreachable("the link was closed")),
                    Err(_) if after < timeout_max && link.congestion.was_within(within) => after += within,
                    Err(_) => return Err(CallError::Timeout { node: link.node, after }),
                }
            }
        }
    }

    fn enqueue(&self, frame: Frame, answer: ResponseSender) -> Result<(), CallError> {
        if !self.reachable.load(Ordering::Relaxed) {
            return Err(self.unreachable("connecting"));
        }
        let bytes = frame.body.len();
        if self.queued_bytes.load(Ordering::Relaxed) >= LINK_QUEUE_BYTES {
            return Err(CallError::QueueFull(self.node));
        }
        let request = frame.request_id;
        {
            let mut waiting = self.waiting.lock();
            if waiting.len() >= LINK_CALLS_MAX {
                return Err(CallError::QueueFull(self.node));
            }
            waiting.insert(request, answer);
        }
        self.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.queue.try_send(frame).map_err(|error| {
            self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
            self.waiting.lock().remove(&request);
            match error {
                mpsc::error::TrySendError::Full(_) => CallError::QueueFull(self.node),
                mpsc::error::TrySendError::Closed(_) => self.unreachable("the link is closed"),
            }
        })
    }

    fn unreachable(&self, reason: impl Into<String>) -> CallError {
        CallError::Unreachable { node: self.node, reason: reason.into() }
    }

    fn answer(&self, frame: Frame) {
        let Some(answer) = self.waiting.lock().remove(&frame.request_id) else { return };
        let result = if frame.refusal.is_empty() {
            Ok(frame.body)
        } else {
            Err(CallError::Refused { node: self.node, reason: frame.refusal })
        };
        // The call may have been cancelled.
        let _ = answer.send(result);
    }

    /// Fails the pending calls and drops the queued frames.
    fn broken(&self, queue: &mut mpsc::Receiver<Frame>, reason: &str) {
        while let Ok(frame) = queue.try_recv() {
            self.queued_bytes.fetch_sub(frame.body.len(), Ordering::Relaxed);
        }
        let waiting = std::mem::take(&mut *self.waiting.lock());
        for answer in waiting.into_values() {
            let _ = answer.send(Err(self.unreachable(reason)));
        }
    }
}

/// Keeps the stream up until the link is closed.
pub(super) async fn run(inner: Arc<Inner>, link: Arc<Link>, mut queue: mpsc::Receiver<Frame>) {
    let cell = inner.peers.cell(link.node);
    let mut backoff = RECONNECT_MIN;
    let mut reported = false;
    let mut taken: Option<Instant> = None;
    let mut was_up = false;
    loop {
        let began = Instant::now();
        let session = session(&inner, &link, &cell, &mut queue, was_up);
        let Some(ended) = link.cancel.run_until_cancelled(session).await else { break };
        was_up = ended.was_up;
        cell.set_connected(false);
        link.reachable.store(false, Ordering::Relaxed);
        link.broken(&mut queue, &ended.reason);
        if ended.was_up {
            (backoff, reported) = (RECONNECT_MIN, false);
        }
        if let Some(refusal) = &ended.refusal {
            // The peer may consider this node's previous process alive until it detects the exit.
            let since = taken.get_or_insert_with(Instant::now);
            if refusal.outdated || since.elapsed() > inner.config.timing.silence() * 4 {
                inner.cast_out(link.node, refusal);
            }
        } else {
            taken = None;
        }
        if reported {
            tracing::debug!(peer = %link.node, reason = ended.reason, "still no link");
        } else {
            tracing::info!(peer = %link.node, reason = ended.reason, "no link to node");
            reported = true;
        }
        // The first attempt shows whether the peer still runs. A stream that keeps breaking must not make this loop spin.
        if was_up && began.elapsed() > RECONNECT_MAX {
            continue;
        }
        let jittered = backoff.mul_f64(rand::rng().random_range(0.5..1.0));
        if link.cancel.run_until_cancelled(tokio::time::sleep(jittered)).await.is_none() {
            break;
        }
        backoff = (backoff * 2).min(RECONNECT_MAX);
    }
    cell.set_connected(false);
    link.reachable.store(false, Ordering::Relaxed);
    queue.close();
    link.broken(&mut queue, "the link was closed");
}

struct StreamEnd {
    was_up: bool,
    reason: String,
    /// Set if the peer rejected this process.
    refusal: Option<Refusal>,
}

impl StreamEnd {
    fn before_it_was_up(reason: impl Into<String>) -> Self {
        Self { was_up: false, reason: reason.into(), refusal: None }
    }
}

/// Runs one connection, and returns why it ended.
async fn session(
    inner: &Arc<Inner>,
    link: &Arc<Link>,
    cell: &PeerCell,
    queue: &mut mpsc::Receiver<Frame>,
    is_reconnect: bool,
) -> StreamEnd {
    let mut opening = std::pin::pin!(open(inner, link.node));
    let expected = inner.config.timing.heartbeat + cell.round_trip().unwrap_or_default() * RECONNECT_ROUND_TRIPS;
    let in_time = tokio::time::timeout(expected, &mut opening).await;
    if is_reconnect && !matches!(in_time, Ok(Ok(_))) {
        cell.record(ConnectionEvent::ReconnectFailed);
    }
    let opened = if let Ok(opened) = in_time { opened } else { opening.await };
    let (outgoing, mut incoming) = match opened {
        Ok(opened) => opened,
        Err(reason) => return StreamEnd::before_it_was_up(reason),
    };
    let (presence, packer) = match greet(inner, link.node, &outgoing, &mut incoming).await {
        Ok(accepted) => accepted,
        Err(ended) => return ended,
    };
    cell.record(ConnectionEvent::LinkUp);
    inner.metrics.links_opened.inc();
    cell.set_connected(true);
    link.reachable.store(true, Ordering::Relaxed);
    tracing::info!(peer = %link.node, "link to node is up");
    let reason = exchange(inner, link, &presence, packer, queue, outgoing, incoming).await;
    StreamEnd { was_up: true, reason, refusal: None }
}

/// Waits for the peer's handshake, and notifies the peer if it is rejected.
async fn greet(
    inner: &Arc<Inner>,
    node: NodeId,
    outgoing: &mpsc::Sender<ExchangeRequest>,
    incoming: &mut Streaming<ExchangeResponse>,
) -> Result<(PeerStreamGuard, Packer), StreamEnd> {
    let within = inner.config.timing.election_max * 2;
    let first = tokio::time::timeout(within, incoming.message()).await;
    let first = first.map_err(|_| StreamEnd::before_it_was_up("the node sent no handshake"))?;
    let hello = match first {
        Ok(Some(ExchangeResponse { hello: Some(hello), .. })) => hello,
        Ok(_) => return Err(StreamEnd::before_it_was_up("the node sent no handshake")),
        Err(status) => return Err(StreamEnd::before_it_was_up(format!("{:?}: {}", status.code(), status.message()))),
    };
    if let Some(refusal) = hello.refusal {
        return Err(StreamEnd { was_up: false, reason: refusal.why.clone(), refusal: Some(refusal) });
    }
    inner.check_hello(&hello, Some(node)).map_err(StreamEnd::before_it_was_up)?;
    match inner.admit(&hello).await {
        Ok(presence) => Ok((presence, Packer::negotiate(inner.config.compression, &hello))),
        Err(refusal) => {
            let reason = format!("refused: {}", refusal.why);
            let hello = Some(Hello { refusal: Some(refusal), ..inner.hello(node, 0) });
            // The peer closes the stream after reading the rejection.
            let reported = async {
                outgoing.send(ExchangeRequest { hello, ..ExchangeRequest::default() }).await.ok()?;
                incoming.message().await.ok()
            };
            drop(tokio::time::timeout(within, reported).await);
            Err(StreamEnd::before_it_was_up(reason))
        }
    }
}

/// Opens a dedicated connection to a node, with the transport's settings.
pub(super) async fn connect(inner: &Inner, node: NodeId) -> Result<TransportServiceClient<Channel>, String> {
    connect_with_pings(inner, node, inner.config.timing.election_max).await
}

async fn connect_with_pings(
    inner: &Inner,
    node: NodeId,
    every: Duration,
) -> Result<TransportServiceClient<Channel>, String> {
    failpoint!("transport.connect", "a failpoint".to_owned());
    let address = inner.directory.address(node).ok_or_else(|| format!("the address of node {node} is not known"))?;
    let timing = &inner.config.timing;
    let pings = Pings { every, timeout: timing.election_max * 2, while_idle: true };
    let within = Some(timing.election_max);
    let tls = Some(&inner.config.tls);
    let settings = Settings { within, pings: Some(pings), tls, ..Default::default() };
    let channel = dial(&address, settings).await.map_err(|error| format!("{address}: {error}"))?;
    Ok(TransportServiceClient::new(channel)
        .max_decoding_message_size(TRANSPORT_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(TRANSPORT_MESSAGE_BYTES_MAX))
}

type Opened = (mpsc::Sender<ExchangeRequest>, Streaming<ExchangeResponse>);

async fn open(inner: &Arc<Inner>, node: NodeId) -> Result<Opened, String> {
    let mut client = connect_with_pings(inner, node, LINK_PING_INTERVAL).await?;
    let (outgoing, requests) = mpsc::channel(MESSAGES_AHEAD);
    let hello = ExchangeRequest { hello: Some(inner.introduction(node, 0)), ..ExchangeRequest::default() };
    outgoing.try_send(hello).map_err(|e| e.to_string())?;
    let opened = client.exchange(ReceiverStream::new(requests));
    let response = tokio::time::timeout(inner.config.timing.election_max * 2, opened)
        .await
        .map_err(|_| "the node did not respond to the handshake".to_owned())?
        .map_err(|status| format!("{:?}: {}", status.code(), status.message()))?;
    Ok((outgoing, response.into_inner()))
}

/// Sends queued frames and receives responses until the stream ends. Returns the reason.
async fn exchange(
    inner: &Arc<Inner>,
    link: &Arc<Link>,
    presence: &PeerStreamGuard,
    mut packer: Packer,
    queue: &mut mpsc::Receiver<Frame>,
    outgoing: mpsc::Sender<ExchangeRequest>,
    mut incoming: Streaming<ExchangeResponse>,
) -> String {
    let timing = &inner.config.timing;
    let mut hellos = ticks::interval(timing.heartbeat);
    let mut gathered = VecDeque::new();
    let mut taken = Vec::new();
    let mut hello_due = true;
    let mut hello_sent = Instant::now();
    let mut last_answer = Instant::now();
    let mut last_tick = Instant::now();
    // The send time of the last heartbeat that the peer has received.
    let mut delivered_us = inner.peers.now_us();
    loop {
        let something = hello_due || !gathered.is_empty();
        tokio::select! {
            answer = incoming.message() => {
                let answer = match answer {
                    Ok(Some(answer)) => answer,
                    Ok(None) => return "the node ended the stream".to_owned(),
                    Err(status) => return format!("{:?}: {}", status.code(), status.message()),
                };
                failpoint!("transport.answered");
                last_answer = Instant::now();
                if !presence.is_current() {
                    return "another process has replaced the node".to_owned();
                }
                presence.cell().heard();
                if let Some(hello) = answer.hello {
                    if let Err(reason) = inner.check_hello(&hello, Some(link.node)) {
                        return reason;
                    }
                    inner.note(&hello, presence);
                    inner.fitness.record_heartbeat(&hello, Direction::Outbound);
                    // Read the clock before measuring the round trip, so that the round trip covers any stall in
                    // between.
                    let cell = presence.cell();
                    let own = inner.clock.read();
                    // If the peer does not echo the send time, assume that it responds to the last heartbeat, as a
                    // nearby peer does.
                    delivered_us = if hello.echo_us > 0 { hello.echo_us } else { inner.peers.now_us() };
                    let round_trip = (hello.echo_us > 0)
                        .then(|| Duration::from_micros(inner.peers.now_us().saturating_sub(hello.echo_us)));
                    if let Some(round_trip) = round_trip {
                        cell.measured_round_trip(round_trip);
                    }
                    let round_trip = round_trip.unwrap_or_else(|| hello_sent.elapsed());
                    cell.measured_clock(&hello, own, round_trip);
                }
                if let Some(timed) = answer.timed {
                    packer.note_timed(timed);
                }
                for frame in answer.frames {
                    link.answer(frame);
                }
            }
            permit = outgoing.reserve(), if something => {
                let Ok(permit) = permit else { return "the connection was closed".to_owned() };
                // Let runnable tasks add more frames. This is free if there are none.
                tokio::task::yield_now().await;
                while let Ok(frame) = queue.try_recv() {
                    gathered.push_back(frame);
                    if gathered.len() >= GATHER_FRAMES {
                        break;
                    }
                }
                let frames = take_frames(link, &mut gathered);
                inner.metrics.frames_sent.inc_by(u64::try_from(frames.len()).unwrap_or(0));
                let mut message = packer.pack(frames, &inner.metrics.compression).await;
                if hello_due {
                    message.hello = Some(inner.hello(link.node, 0));
                    (hello_due, hello_sent) = (false, Instant::now());
                }
                inner.metrics.messages_sent.inc();
                failpoint!("transport.send");
                permit.send(message);
            }
            count = queue.recv_many(&mut taken, GATHER_FRAMES), if gathered.is_empty() => {
                if count == 0 {
                    return "the link was closed".to_owned();
                }
                gathered.extend(taken.drain(..));
            }
            _ = hellos.tick() => {
                hello_due = true;
                let delay = Duration::from_micros(inner.peers.now_us().saturating_sub(delivered_us));
                let is_waiting = delay > timing.silence() || link.queued_bytes.load(Ordering::Relaxed) > MESSAGE_BYTES_TARGET;
                let is_responding = last_answer.elapsed() <= timing.silence();
                if is_waiting && is_responding {
                    link.congestion.mark();
                }
                let elapsed = std::mem::replace(&mut last_tick, Instant::now()).elapsed();
                // After a missed tick, the delay may be that of this process.
                let is_backlogged = delay > timing.silence() && is_responding && elapsed < timing.heartbeat * 2;
                let crosses_zones = inner.directory.are_in_different_zones(inner.config.node, link.node);
                packer.review(elapsed, is_backlogged, crosses_zones);
                if last_answer.elapsed() > timing.silence() * 2 {
                    return format!("the node has not responded for {:?}", last_answer.elapsed());
                }
            }
        }
    }
}

/// Takes the frames for the next message, up to the target size, which one frame may exceed.
fn take_frames(link: &Link, gathered: &mut VecDeque<Frame>) -> Vec<Frame> {
    let mut frames = Vec::with_capacity(gathered.len());
    let mut bytes = 0;
    while bytes < MESSAGE_BYTES_TARGET {
        let Some(frame) = gathered.pop_front() else { break };
        link.queued_bytes.fetch_sub(frame.body.len(), Ordering::Relaxed);
        let is_large_append = frame.body.len() >= ABANDONED_FRAME_BYTES && frame.kind() == FrameKind::Append;
        if !is_large_append || link.waiting.lock().contains_key(&frame.request_id) {
            bytes += frame.body.len();
            frames.push(frame);
        }
    }
    frames
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(bytes: usize) -> Frame {
        Frame { body: vec![0; bytes].into(), ..Frame::default() }
    }

    fn link() -> (Arc<Link>, mpsc::Receiver<Frame>) {
        Link::new(NodeId(2), CancellationToken::new())
    }

    #[tokio::test]
    async fn answers_reach_their_calls_in_any_order_and_refusals_stay_refusals() {
        let (link, mut queue) = link();
        let within = Duration::from_secs(60);
        let (first, second) = (link.call(frame(1), within), link.call(frame(1), within));
        let (one, two) = (queue.recv().await.unwrap(), queue.recv().await.unwrap());
        assert!(one.request_id < two.request_id, "calls are sent in the order they were made");
        link.answer(Frame { request_id: two.request_id, refusal: "no".to_owned(), ..Frame::default() });
        link.answer(Frame { request_id: one.request_id, body: Bytes::from_static(b"yes"), ..Frame::default() });
        assert_eq!(first.await, Ok(Bytes::from_static(b"yes")));
        assert_eq!(second.await, Err(CallError::Refused { node: NodeId(2), reason: "no".to_owned() }));
        assert!(link.waiting.lock().is_empty());
    }

    #[tokio::test]
    async fn a_full_queue_fails_the_new_call_and_a_dropped_call_leaks_nothing() {
        let (link, _queue) = link();
        let within = Duration::from_secs(60);
        let mut calls = vec![link.call(frame(LINK_QUEUE_BYTES), within)];
        assert_eq!(link.call(frame(1), within).await, Err(CallError::QueueFull(NodeId(2))));
        assert_eq!(link.waiting.lock().len(), 1);
        let call = calls.pop().unwrap();
        assert_eq!(tokio::time::timeout(Duration::ZERO, call).await.ok(), None);
        assert!(link.waiting.lock().is_empty());
    }

    #[tokio::test]
    async fn a_call_that_the_queue_rejects_fails_at_once_and_is_not_counted() {
        let (link, queue) = link();
        let within = Duration::from_secs(60);
        let calls: Vec<_> = (0..LINK_QUEUE_FRAMES).map(|_| link.call(frame(1), within)).collect();
        let counted = || (link.queued_bytes.load(Ordering::Relaxed), link.waiting.lock().len());
        assert_eq!(link.call(frame(10), within).await, Err(CallError::QueueFull(NodeId(2))));
        assert_eq!(counted(), (calls.len(), calls.len()));
        drop(queue);
        assert!(matches!(link.call(frame(10), within).await, Err(CallError::Unreachable { .. })));
        assert_eq!(counted(), (calls.len(), calls.len()));
    }

    #[tokio::test]
    async fn a_broken_link_fails_pending_calls_and_drops_queued_frames() {
        let (link, mut queue) = link();
        let call = link.call(frame(10), Duration::from_secs(60));
        link.broken(&mut queue, "cut");
        assert!(matches!(call.await, Err(CallError::Unreachable { .. })));
        assert_eq!(link.queued_bytes.load(Ordering::Relaxed), 0);
        assert!(queue.try_recv().is_err());
    }

    #[test]
    fn a_message_ends_at_its_target_size_and_holds_at_least_one_frame() {
        let (link, _queue) = link();
        link.queued_bytes.store(usize::MAX / 2, Ordering::Relaxed);
        let mut gathered = VecDeque::from([frame(3 * MESSAGE_BYTES_TARGET), frame(1), frame(MESSAGE_BYTES_TARGET)]);
        assert_eq!(take_frames(&link, &mut gathered).len(), 1);
        assert_eq!(take_frames(&link, &mut gathered).len(), 2);
        assert!(take_frames(&link, &mut gathered).is_empty());
    }
}
