//! The server side of the Raft transport: receives frames (Raft messages), dispatches them to replicas and sends the
//! responses.
//!
//! Invariants: no frame is read before the handshake is accepted; frames are dispatched in arrival order; a stream
//! stops reading at its in-flight limit, so backpressure affects only that peer.
//!
//! Not here: snapshots (`snapshot`); the client side (`link`).

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _, poll};
use kv_proto::ids::{NodeId, ReplicaId, ShardId};
use kv_proto::pb::raft::v1::transport_service_server::TransportService;
use kv_proto::pb::raft::v1::{
    ExchangeRequest, ExchangeResponse, Frame, FrameKind, Hello, Refusal, SendSnapshotRequest, SendSnapshotResponse,
};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::congestion::{ArrivalProgress, Arrivals};
use super::fitness::Direction;
use super::peers::PeerStreamGuard;
use super::registry::Origin;
use super::{Inner, MESSAGE_BYTES_TARGET, compression, snapshot};
use crate::tasks::SpawnBoxed as _;
use crate::{failpoint, ticks};

/// The maximum frames in flight per stream: a full append window for many shards. They wait for an fsync, so a lower
/// limit would delay unrelated shards.
const FRAMES_IN_FLIGHT_MAX: usize = 4096;

/// The maximum payload bytes in flight per stream, which replicas hold until they are written. One frame is always
/// admitted.
const BYTES_IN_FLIGHT_MAX: usize = 64 << 20;

/// The responses buffered ahead of HTTP/2 flow control. One is sent while the next is assembled.
const ANSWERS_AHEAD: usize = 1;

/// The service other nodes call.
pub struct Service {
    inner: Arc<Inner>,
}

impl Service {
    pub(super) fn new(inner: Arc<Inner>) -> Self {
        Self { inner }
    }
}

type ResponseStream<T> = ReceiverStream<Result<T, Status>>;

#[tonic::async_trait]
impl TransportService for Service {
    type ExchangeStream = ResponseStream<ExchangeResponse>;

    async fn exchange(
        &self,
        request: Request<Streaming<ExchangeRequest>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let arrivals = Arrivals::new(request.extensions().get::<ArrivalProgress>().cloned());
        let mut incoming = request.into_inner();
        failpoint!("transport.accept");
        let first = tokio::time::timeout(self.inner.config.timing.election_max * 2, incoming.message())
            .await
            .map_err(|_| Status::deadline_exceeded("timed out waiting for the handshake"))??;
        let hello = first
            .as_ref()
            .and_then(|first| first.hello.as_ref())
            .ok_or_else(|| Status::invalid_argument("a stream must begin with a handshake"))?;
        let node = self.inner.check_hello(hello, None).map_err(Status::failed_precondition)?;
        if let Some(reason) = self.inner.outcast.reason() {
            return Err(Status::unavailable(format!(
                "node {} is excluded from the cluster: {reason}",
                self.inner.config.node
            )));
        }
        let introduction = self.inner.introduction(node, hello.sent_us);
        let presence = match self.inner.admit(hello).await {
            Ok(presence) => presence,
            // Builds without the refusal field would treat any response as a successful handshake.
            Err(refusal) if hello.sent_us == 0 => return Err(Status::failed_precondition(refusal.why)),
            Err(refusal) => return Ok(Response::new(refused(introduction, refusal))),
        };
        let (answers, responses) = mpsc::channel(ANSWERS_AHEAD);
        let introduction = ExchangeResponse { hello: Some(introduction), ..ExchangeResponse::default() };
        answers.try_send(Ok(introduction)).map_err(|e| Status::internal(e.to_string()))?;
        let stream = Stream { inner: Arc::clone(&self.inner), node, presence };
        let cancel = self.inner.cancel.child_token();
        self.inner.tasks.spawn_boxed(async move {
            cancel.run_until_cancelled(stream.serve(incoming, arrivals, answers)).await;
        });
        Ok(Response::new(ReceiverStream::new(responses)))
    }

    type SendSnapshotStream = ResponseStream<SendSnapshotResponse>;

    async fn send_snapshot(
        &self,
        request: Request<Streaming<SendSnapshotRequest>>,
    ) -> Result<Response<Self::SendSnapshotStream>, Status> {
        snapshot::serve(Arc::clone(&self.inner), request.into_inner().boxed()).await.map(Response::new)
    }
}

/// Returns a stream that reports a rejection twice: as a message for the peer, and as a status for people.
fn refused(introduction: Hello, refusal: Refusal) -> ResponseStream<ExchangeResponse> {
    let status = Status::failed_precondition(refusal.why.clone());
    let hello = Some(Hello { refusal: Some(refusal), ..introduction });
    let (answers, responses) = mpsc::channel(2);
    for answer in [Ok(ExchangeResponse { hello, ..ExchangeResponse::default() }), Err(status)] {
        answers.try_send(answer).expect("the channel has capacity for both");
    }
    ReceiverStream::new(responses)
}

/// One accepted stream.
struct Stream {
    inner: Arc<Inner>,
    node: NodeId,
    presence: PeerStreamGuard,
}

/// A frame being handled. It yields the request's size and the response.
type Work = Pin<Box<dyn Future<Output = (usize, Frame)> + Send>>;

/// A stream's frames in flight and unsent responses.
#[derive(Default)]
struct InFlightFrames {
    work: FuturesUnordered<Work>,
    /// The total payload size of the frames in flight.
    bytes: usize,
    /// The responses to send.
    done: Vec<Frame>,
}

impl InFlightFrames {
    fn have_room(&self) -> bool {
        self.work.len() + self.done.len() < FRAMES_IN_FLIGHT_MAX && self.bytes < BYTES_IN_FLIGHT_MAX
    }

    fn finish(&mut self, (bytes, frame): (usize, Frame)) {
        self.bytes -= bytes;
        self.done.push(frame);
    }

    fn finish_ready(&mut self) {
        while let Some(Some(finished)) = self.work.next().now_or_never() {
            self.finish(finished);
        }
    }
}

impl Stream {
    async fn serve(
        self,
        mut incoming: Streaming<ExchangeRequest>,
        mut arrivals: Arrivals,
        answers: mpsc::Sender<Result<ExchangeResponse, Status>>,
    ) {
        let mut in_flight = InFlightFrames::default();
        // The send time of the last heartbeat, until it is echoed.
        let mut greeted = None;
        let mut polls = ticks::interval(self.inner.config.timing.heartbeat);
        let mut is_receipt_due = false;
        loop {
            let something = is_receipt_due || greeted.is_some() || !in_flight.done.is_empty();
            if !in_flight.have_room() {
                arrivals.pause();
            }
            tokio::select! {
                message = incoming.message(), if in_flight.have_room() => {
                    let message = match message {
                        Ok(Some(message)) => message,
                        Ok(None) => return,
                        Err(status) => {
                            tracing::debug!(peer = %self.node, %status, "stream from node broke");
                            return;
                        }
                    };
                    if !self.presence.is_current() {
                        let reason = format!("another process is node {} now", self.node);
                        let _ = answers.send(Err(Status::failed_precondition(reason))).await;
                        return;
                    }
                    self.presence.cell().heard();
                    arrivals.message_arrived(message.encoded_len());
                    if let Some(hello) = &message.hello {
                        if let Some(refusal) = &hello.refusal {
                            // This node's own link to the peer determines whether other rejections are temporary.
                            if refusal.outdated {
                                self.inner.cast_out(self.node, refusal);
                            }
                            return;
                        }
                        if let Err(reason) = self.inner.check_hello(hello, Some(self.node)) {
                            let _ = answers.send(Err(Status::failed_precondition(reason))).await;
                            return;
                        }
                        self.inner.note(hello, &self.presence);
                        self.inner.fitness.record_heartbeat(hello, Direction::Inbound);
                        greeted = Some(hello.sent_us);
                    }
                    failpoint!("transport.receive");
                    let frames = match compression::unpack(message) {
                        Ok(frames) => frames,
                        Err(reason) => {
                            let _ = answers.send(Err(Status::invalid_argument(reason))).await;
                            return;
                        }
                    };
                    for frame in frames {
                        self.begin(frame, &mut in_flight).await;
                    }
                }
                Some(finished) = in_flight.work.next(), if !in_flight.work.is_empty() => {
                    in_flight.finish(finished);
                    in_flight.finish_ready();
                }
                permit = answers.reserve(), if something => {
                    let Ok(permit) = permit else { return };
                    // Let runnable tasks add more responses. This is free if there are none.
                    tokio::task::yield_now().await;
                    in_flight.finish_ready();
                    failpoint!("transport.answer");
                    let hello = greeted.take().map(|sent_us| self.inner.hello(self.node, sent_us));
                    let timed = hello.as_ref().and_then(|_| arrivals.report());
                    permit.send(Ok(ExchangeResponse { hello, frames: take_frames(&mut in_flight.done), timed }));
                    is_receipt_due = false;
                }
                _ = polls.tick() => {
                    if arrivals.is_message_arriving() && self.presence.is_current() {
                        self.presence.cell().heard();
                        self.presence.cell().congestion.mark();
                        is_receipt_due = true;
                    }
                }
            }
        }
    }

    /// Dispatches a frame. To preserve order, it polls the handler once, exempt from tokio's task budget.
    async fn begin(&self, frame: Frame, in_flight: &mut InFlightFrames) {
        in_flight.bytes += frame.body.len();
        let mut handled: Work = Box::pin(tokio::task::unconstrained(self.handle(frame)));
        match poll!(handled.as_mut()) {
            std::task::Poll::Ready(finished) => in_flight.finish(finished),
            std::task::Poll::Pending => in_flight.work.push(handled),
        }
    }

    fn handle(&self, mut frame: Frame) -> impl Future<Output = (usize, Frame)> + Send + use<> {
        let bytes = frame.body.len();
        let body = std::mem::take(&mut frame.body);
        let handled = self.dispatch(&frame, body);
        async move {
            match handled.await {
                Ok(body) => frame.body = body,
                Err(refusal) => frame.refusal = refusal,
            }
            std::mem::swap(&mut frame.from_replica_id, &mut frame.to_replica_id);
            (bytes, frame)
        }
    }

    fn dispatch(&self, frame: &Frame, body: Bytes) -> BoxFuture<'static, Result<Bytes, String>> {
        let origin =
            Origin { node: self.node, replica: ReplicaId(frame.from_replica_id), waives_lease: frame.waives_lease };
        let shard = ShardId(frame.shard_id);
        let to = ReplicaId(frame.to_replica_id);
        let kind = frame.kind();
        match self.inner.registry.find(shard, to) {
            Ok(replica) => replica.handle(origin, kind, body),
            Err(_) if kind == FrameKind::Vote => {
                let registry = self.inner.registry.clone();
                async move { registry.find_soon(shard, to).await?.handle(origin, kind, body).await }.boxed()
            }
            Err(refusal) => futures::future::ready(Err(refusal)).boxed(),
        }
    }
}

/// Takes the responses for the next message, up to the target size.
fn take_frames(done: &mut Vec<Frame>) -> Vec<Frame> {
    let mut bytes = 0;
    let count = done
        .iter()
        .take_while(|frame| {
            let fits = bytes < MESSAGE_BYTES_TARGET;
            bytes += frame.body.len() + frame.refusal.len();
            fits
        })
        .count();
    let rest = done.split_off(count);
    std::mem::replace(done, rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_has_no_room_at_its_byte_limit_until_a_frame_finishes() {
        let mut in_flight = InFlightFrames { bytes: BYTES_IN_FLIGHT_MAX, ..InFlightFrames::default() };
        assert!(!in_flight.have_room());
        in_flight.finish((1, Frame::default()));
        assert!(in_flight.have_room());
    }

    #[test]
    fn unsent_responses_count_against_the_frame_limit_of_a_stream() {
        let mut in_flight = InFlightFrames::default();
        for _ in 0..FRAMES_IN_FLIGHT_MAX {
            assert!(in_flight.have_room());
            in_flight.finish((0, Frame::default()));
        }
        assert!(!in_flight.have_room());
        take_frames(&mut in_flight.done);
        assert!(in_flight.have_room());
    }
}
