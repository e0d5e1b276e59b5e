//! Receives a Raft snapshot, resuming on a new stream if the connection breaks.
//!
//! Invariants: an invalid message aborts the transfer and discards its data; only a broken stream can be resumed; a
//! newer stream replaces an older one whose failure is not yet detected; partial data is discarded on timeout, when
//! another snapshot of the shard starts, or when the replica stops.
//!
//! Not here: matching streams to transfers (`arriving`); writing the files (`state_machine::sink`).

use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use kv_proto::ids::{ExtentId, NodeId, ReplicaId, ShardId};
use kv_proto::pb::admin::v1::EventKind;
use kv_proto::pb::raft::v1::send_snapshot_request::Part;
use kv_proto::pb::raft::v1::send_snapshot_response::Part as ResponsePart;
use kv_proto::pb::raft::v1::{
    SendSnapshotRequest, SendSnapshotResponse, SnapshotChunk, SnapshotHeader, SnapshotProgress, SnapshotReady,
};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::arriving::IncomingTransfer;
use super::{CHUNKS_AHEAD, Position, SNAPSHOT_FORMAT, STALL_TIMEOUT};
use crate::blocking::spawn_blocking;
use crate::codec;
use crate::data_engine::DataError;
use crate::failpoint;
use crate::state_machine::SnapshotSink;
use crate::tasks::SpawnBoxed as _;
use crate::transport::registry::Inbound;
use crate::transport::{Inner, messages};
use crate::types::{LogId, SnapshotMeta, Vote};

type Parts = BoxStream<'static, Result<SendSnapshotRequest, Status>>;
type Responses = mpsc::Sender<Result<SendSnapshotResponse, Status>>;

/// A stream whose header was read.
pub(super) struct Incoming {
    parts: Parts,
    responses: Responses,
}

/// The reason why a stream ended early.
enum StreamEnd {
    /// The connection broke, and the transfer may be resumed.
    Broken(Status),
    /// The transfer was rejected, or the sender aborted it.
    Refused(Status),
}

impl From<Status> for StreamEnd {
    fn from(status: Status) -> Self {
        Self::Refused(status)
    }
}

/// Starts or resumes receiving a snapshot.
pub(in crate::transport) async fn serve(
    inner: Arc<Inner>,
    mut parts: Parts,
) -> Result<ReceiverStream<Result<SendSnapshotResponse, Status>>, Status> {
    let first =
        next_part(&mut parts).await.map_err(|(StreamEnd::Broken(status) | StreamEnd::Refused(status))| status)?;
    let Part::Header(header) = first else {
        return Err(Status::invalid_argument("a snapshot must begin with its header"));
    };
    failpoint!("snapshot.accept", await);
    let replica = accept(&inner, &header)?;
    let (responses, stream) = mpsc::channel(CHUNKS_AHEAD);
    let incoming = Incoming { parts, responses };
    let Some(incoming) = hand_over(&inner, &header, incoming)? else { return Ok(ReceiverStream::new(stream)) };
    let announced = Announced::read(header).map_err(Status::invalid_argument)?;
    let permit = receive_permit(&inner)?;
    inner.clone().tasks.spawn_boxed(async move {
        let cancel = inner.cancel.child_token();
        let begun = begin(&inner, replica, announced, incoming, permit);
        cancel.run_until_cancelled(begun).await;
    });
    Ok(ReceiverStream::new(stream))
}

fn accept(inner: &Inner, header: &SnapshotHeader) -> Result<Arc<dyn Inbound>, Status> {
    if header.format != SNAPSHOT_FORMAT {
        let reason = format!("unsupported snapshot format {}, expected {SNAPSHOT_FORMAT}", header.format);
        return Err(Status::failed_precondition(reason));
    }
    if header.cluster_id != inner.config.cluster_id || header.to_node_id != inner.config.node.0 {
        return Err(Status::failed_precondition(format!(
            "meant for node {} of cluster {:?}, this is node {} of {:?}",
            header.to_node_id, header.cluster_id, inner.config.node, inner.config.cluster_id
        )));
    }
    if !inner.peers.cell(NodeId(header.from_node_id)).may_be(header.incarnation) {
        return Err(Status::failed_precondition(format!("another process is node {} now", header.from_node_id)));
    }
    let held = inner.registry.find(ShardId(header.shard_id), ReplicaId(header.to_replica_id));
    held.map_err(Status::not_found)
}

/// Passes the stream to the transfer that it resumes. Returns the stream if there is no such transfer.
fn hand_over(inner: &Inner, header: &SnapshotHeader, incoming: Incoming) -> Result<Option<Incoming>, Status> {
    let Some(streams) = inner.snapshots.arriving.find(header) else { return Ok(Some(incoming)) };
    match streams.try_send(incoming) {
        Ok(()) => Ok(None),
        Err(mpsc::error::TrySendError::Closed(incoming)) => Ok(Some(incoming)),
        Err(mpsc::error::TrySendError::Full(_)) => {
            Err(Status::unavailable("an earlier stream of this snapshot is still queued"))
        }
    }
}

fn receive_permit(inner: &Inner) -> Result<OwnedSemaphorePermit, Status> {
    let receive_permit = Arc::clone(&inner.snapshots.receiving).try_acquire_owned();
    receive_permit.map_err(|_| Status::resource_exhausted("too many incoming snapshots"))
}

async fn next_part(parts: &mut Parts) -> Result<Part, StreamEnd> {
    let next = tokio::time::timeout(STALL_TIMEOUT, parts.next()).await;
    match next.map_err(|_| Status::deadline_exceeded("the sender stalled"))? {
        None => Err(Status::cancelled("the sender ended the stream").into()),
        Some(Err(status)) => Err(StreamEnd::Broken(status)),
        Some(Ok(SendSnapshotRequest { part: None })) => Err(Status::invalid_argument("an empty message").into()),
        Some(Ok(SendSnapshotRequest { part: Some(part) })) => Ok(part),
    }
}

async fn respond(responses: &Responses, part: ResponsePart) -> Result<(), StreamEnd> {
    let sent = tokio::time::timeout(STALL_TIMEOUT, responses.send(Ok(SendSnapshotResponse { part: Some(part) })));
    let sent = sent.await.map_err(|_| Status::deadline_exceeded("the sender is not reading responses"))?;
    sent.map_err(|_| StreamEnd::Broken(Status::cancelled("the sender disconnected")))
}

/// Builds a stream's first response: the extent to use and the position to resume from.
fn ready(inner: &Inner, extent: ExtentId, have: Option<Position>) -> ResponsePart {
    if have.is_some() {
        inner.metrics.snapshots_resumed.inc();
    }
    ResponsePart::Ready(SnapshotReady { extent_id: extent.0, have: have.map(Into::into) })
}

fn failed(error: DataError) -> StreamEnd {
    StreamEnd::Refused(Status::data_loss(error.to_string()))
}

/// Sends an error to the sender, if it is still connected.
async fn send_error(responses: &Responses, status: Status) -> Status {
    let response = tokio::time::timeout(STALL_TIMEOUT, responses.send(Err(status.clone())));
    drop(response.await);
    status
}

/// A decoded snapshot header.
struct Announced {
    header: SnapshotHeader,
    vote: Vote,
    meta: SnapshotMeta,
    /// The entries that the snapshot is known to cover: its last one, and the shard's last split.
    covered: Vec<LogId>,
}

impl Announced {
    fn read(header: SnapshotHeader) -> Result<Self, String> {
        let vote = messages::decode_vote_alone(&header.vote).map_err(|e| e.to_string())?;
        let mut bytes = header.meta.clone();
        let last_log_id = codec::decode_optional_log_id(&mut bytes).map_err(|e| e.to_string())?;
        let last_membership = codec::decode_stored_membership(&mut bytes).map_err(|e| e.to_string())?;
        let last_split = (!header.last_split.is_empty()).then(|| codec::decode_log_id(&mut header.last_split.clone()));
        let covered = last_split.transpose().map_err(|e| e.to_string())?.into_iter().chain(last_log_id).collect();
        Ok(Self { header, vote, meta: SnapshotMeta { last_log_id, last_membership }, covered })
    }
}

async fn begin(
    inner: &Inner,
    replica: Arc<dyn Inbound>,
    announced: Announced,
    stream: Incoming,
    permit: OwnedSemaphorePermit,
) {
    let Announced { header, vote, meta, covered } = announced;
    let shard = header.shard_id;
    let from = header.from_node_id;
    // This releases the shard's previous partial snapshot, though possibly only after the new one is allocated.
    let arrival = inner.snapshots.arriving.begin(header);
    let beginning = Arc::clone(&replica);
    let its_meta = meta.clone();
    let begun = async {
        let prepared = tokio::time::timeout(STALL_TIMEOUT, Arc::clone(&beginning).prepare_for_snapshot(vote, covered));
        prepared.await.map_err(|_| "the replica is still applying a split".to_owned())??;
        spawn_blocking(move || beginning.begin_snapshot(its_meta)).await.map_err(|e| e.to_string())?
    };
    let received = match begun.await {
        Ok(sink) => SnapshotReceiver { inner, replica, arrival, sink }.run(stream, permit, vote, meta).await,
        Err(reason) => Err(send_error(&stream.responses, Status::unavailable(reason)).await),
    };
    if let Err(status) = received {
        tracing::info!(shard, from, %status, "cannot receive snapshot");
    }
}

/// An incoming snapshot transfer.
struct SnapshotReceiver<'a> {
    inner: &'a Inner,
    replica: Arc<dyn Inbound>,
    arrival: IncomingTransfer<'a>,
    sink: SnapshotSink,
}

impl SnapshotReceiver<'_> {
    /// Receives and installs the snapshot. Errors are also sent to the sender.
    async fn run(
        mut self,
        mut stream: Incoming,
        mut permit: OwnedSemaphorePermit,
        vote: Vote,
        meta: SnapshotMeta,
    ) -> Result<(), Status> {
        let files = loop {
            match self.take(&mut stream).await {
                Ok(files) => break files,
                Err(StreamEnd::Refused(status)) => return Err(send_error(&stream.responses, status).await),
                Err(StreamEnd::Broken(status)) => {
                    drop(stream.responses.try_send(Err(status.clone())));
                    drop((stream, permit));
                    (stream, permit) = self.wait(&status).await.ok_or(status)?;
                }
            }
        };
        match self.install(files, vote, meta, &mut stream).await {
            Ok(vote) => {
                failpoint!("snapshot.answer", await);
                let response = ResponsePart::Installed(messages::encode_vote_alone(&vote));
                respond(&stream.responses, response)
                    .await
                    .map_err(|(StreamEnd::Broken(status) | StreamEnd::Refused(status))| status)
            }
            Err(status) => Err(send_error(&stream.responses, status).await),
        }
    }

    /// Receives the files from `stream` or a stream that replaces it. Returns the number of files.
    async fn take(&mut self, stream: &mut Incoming) -> Result<u32, StreamEnd> {
        let stopping = self.replica.stopping();
        let mut answer = Some(self.ready());
        loop {
            let exchange = async {
                if let Some(answer) = answer.take() {
                    respond(&stream.responses, answer).await?;
                }
                next_part(&mut stream.parts).await
            };
            // Writes happen outside the `select!`, so they are never cancelled.
            let part = tokio::select! {
                biased;
                () = stopping.cancelled() => return Err(Status::unavailable("the replica is stopping").into()),
                Some(later) = self.arrival.streams.recv() => {
                    *stream = later;
                    answer = Some(self.ready());
                    continue;
                }
                part = exchange => part?,
            };
            match part {
                Part::File(file) => {
                    self.sink.begin_file(file.file, &file.table, file.bytes, file.checksum).await.map_err(failed)?;
                }
                Part::Chunk(chunk) => answer = Some(ResponsePart::Progress(self.write(chunk).await?)),
                Part::End(end) => return Ok(end.files),
                Part::Header(_) => return Err(Status::invalid_argument("a second header").into()),
            }
        }
    }

    async fn write(&mut self, chunk: SnapshotChunk) -> Result<SnapshotProgress, StreamEnd> {
        let length = u64::try_from(chunk.data.len()).unwrap_or(0);
        let progress = SnapshotProgress { file: chunk.file, offset: chunk.offset.saturating_add(length) };
        self.sink.write_chunk(chunk.file, chunk.offset, chunk.data, chunk.checksum).await.map_err(failed)?;
        self.inner.metrics.snapshot_bytes_received.inc_by(length);
        Ok(progress)
    }

    fn ready(&self) -> ResponsePart {
        ready(self.inner, self.sink.extent(), self.have())
    }

    /// Returns the position reached, or `None` if nothing was received.
    fn have(&self) -> Option<Position> {
        let (file, offset) = self.sink.position();
        Some(Position { file, offset }).filter(|have| *have > Position::default())
    }

    /// Waits for a stream that resumes the transfer. Returns `None` if the transfer is not worth keeping, or on
    /// timeout.
    async fn wait(&mut self, broken: &Status) -> Option<(Incoming, OwnedSemaphorePermit)> {
        let have = self.have().filter(|_| self.arrival.may_go_on())?;
        let snapshots = &self.inner.snapshots;
        let _kept = snapshots.kept.try_acquire().ok()?;
        tracing::info!(?have, status = %broken, "snapshot was interrupted; keeping the received data");
        let inner = self.inner;
        let streams = &mut self.arrival.streams;
        let next = async {
            loop {
                let next = streams.recv().await?;
                match receive_permit(inner) {
                    Ok(permit) => return Some((next, permit)),
                    // The sender retries within the timeout.
                    Err(status) => drop(next.responses.try_send(Err(status))),
                }
            }
        };
        let stopping = self.replica.stopping();
        let next = tokio::time::timeout(snapshots.keep_for, next);
        stopping.run_until_cancelled(next).await.and_then(Result::ok).flatten()
    }

    /// Installs the snapshot through Raft. Meanwhile a new stream may replace one that the sender lost.
    async fn install(self, files: u32, vote: Vote, meta: SnapshotMeta, stream: &mut Incoming) -> Result<Vote, Status> {
        let extent = self.sink.extent();
        let have = self.have();
        let Self { inner, replica, mut arrival, sink } = self;
        let data = sink.finish(files).await.map_err(|error| Status::data_loss(error.to_string()))?;
        let began = std::time::Instant::now();
        let mut installing = replica.install_snapshot(vote, meta, data);
        let installed = loop {
            tokio::select! {
                biased;
                installed = &mut installing => break installed.map_err(Status::aborted)?,
                Some(later) = arrival.streams.recv() => {
                    *stream = later;
                    let part = Some(ready(inner, extent, have));
                    drop(stream.responses.try_send(Ok(SendSnapshotResponse { part })));
                }
            }
        };
        inner.metrics.snapshots_installed.inc();
        inner.metrics.timeline.took(EventKind::Snapshot, 0, began.elapsed());
        Ok(installed)
    }
}
