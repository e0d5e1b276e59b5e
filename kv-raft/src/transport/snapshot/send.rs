//! Sends a Raft snapshot, resuming on a new stream if the connection breaks.
//!
//! Invariants: the next file is sent only after the receiver confirms the previous one, so unconfirmed data is always
//! available; a transfer resumes only with its original key prefix (extent); the send permit is released between
//! streams; a rejection is final, and a broken stream is resumed only if some data was confirmed.
//!
//! Not here: building the files (`state_machine::source`); the receiver (`receive`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use kv_net::compression::Compression;
use kv_proto::ids::{ExtentId, NodeId, ReplicaId};
use kv_proto::pb::raft::v1::send_snapshot_request::Part;
use kv_proto::pb::raft::v1::send_snapshot_response::Part as ResponsePart;
use kv_proto::pb::raft::v1::transport_service_client::TransportServiceClient;
use kv_proto::pb::raft::v1::{
    SendSnapshotRequest, SendSnapshotResponse, SnapshotChunk, SnapshotEnd, SnapshotFile, SnapshotHeader, SnapshotReady,
};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::{CHUNK_BYTES, CHUNKS_AHEAD, INSTALL_TIMEOUT, Position, SNAPSHOT_FORMAT, STALL_TIMEOUT, SendPermit};
use crate::codec;
use crate::data_engine::DataError;
use crate::failpoint;
use crate::state_machine::{SnapshotData, SnapshotFile as MadeFile, SnapshotSource, SnapshotView, chunk_checksum};
use crate::transport::network::ReplicaAddress;
use crate::transport::{Inner, link, messages};
use crate::types::{LogId, SnapshotMeta, Vote};

/// The delay between attempts to reconnect to the receiver.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(500);

type Client = TransportServiceClient<Channel>;

/// The endpoints and metadata of a transfer.
pub(in crate::transport) struct TransferSpec {
    pub(in crate::transport) from: ReplicaAddress,
    pub(in crate::transport) to: ReplicaId,
    pub(in crate::transport) node: NodeId,
    pub(in crate::transport) vote: Vote,
    pub(in crate::transport) meta: SnapshotMeta,
}

/// Why a stream ended before the snapshot was installed.
enum StreamEnd {
    /// The connection broke or the receiver is busy. It may still have the confirmed data.
    Broken(String),
    /// The transfer has failed permanently.
    Refused(String),
}

impl From<Status> for StreamEnd {
    fn from(status: Status) -> Self {
        let reason = format!("{:?}: {}", status.code(), status.message());
        let lost = [Code::Unavailable, Code::Unknown, Code::Internal, Code::Cancelled, Code::ResourceExhausted];
        if lost.contains(&status.code()) { Self::Broken(reason) } else { Self::Refused(reason) }
    }
}

impl From<DataError> for StreamEnd {
    fn from(error: DataError) -> Self {
        Self::Refused(error.to_string())
    }
}

/// Sends a snapshot and returns the receiver's vote once it is installed.
pub(in crate::transport) async fn send(
    inner: &Arc<Inner>,
    mut permit: SendPermit,
    sending: TransferSpec,
    data: SnapshotData,
) -> Result<Vote, String> {
    let SnapshotData::View(view) = data else { return Err("there is no state to send yet".to_owned()) };
    failpoint!("snapshot.send", await);
    let shard = sending.from.shard;
    let to = sending.to;
    let node = sending.node;
    let mut client = link::connect(inner, node).await?;
    tracing::info!(%shard, %to, %node, "sending snapshot");
    let begun = Instant::now();
    let mut outgoing = Outgoing::new(inner, &sending, view);
    let mut resume_deadline = ResumeDeadline::new(inner.snapshots.resume_within);
    let sent = loop {
        let reason = match outgoing.stream(&mut client).await {
            Ok(vote) => {
                tracing::info!(%shard, %to, bytes = outgoing.bytes, taken = ?begun.elapsed(), "snapshot sent and installed");
                break Ok(vote);
            }
            Err(StreamEnd::Refused(reason)) => break Err(reason),
            Err(StreamEnd::Broken(reason)) => reason,
        };
        drop((permit, client));
        let Some(until) = resume_deadline.until(outgoing.confirmed, Instant::now()) else { break Err(reason) };
        tracing::info!(%shard, %to, confirmed = ?outgoing.confirmed, %reason, "snapshot was interrupted");
        let Some(reconnected) = reconnect(inner, node, until).await else { break Err(reason) };
        (client, permit) = reconnected;
    };
    if let Files::From(source) = outgoing.files {
        source.close().await;
    }
    sent
}

/// Returns a new connection and a send permit, or `None` if they are not available by `until`.
async fn reconnect(inner: &Inner, node: NodeId, until: Instant) -> Option<(Client, SendPermit)> {
    let _interrupted = inner.snapshots.interrupted.try_acquire().ok()?;
    let connected = async {
        loop {
            tokio::time::sleep(RECONNECT_BACKOFF).await;
            if let Ok(client) = link::connect(inner, node).await {
                return Some((client, inner.snapshots.permit().await?));
            }
        }
    };
    tokio::time::timeout_at(until, connected).await.ok().flatten()
}

/// The deadline for resuming a transfer, which progress extends.
struct ResumeDeadline {
    within: Duration,
    confirmed: Position,
    until: Option<Instant>,
}

impl ResumeDeadline {
    fn new(within: Duration) -> Self {
        Self { within, confirmed: Position::default(), until: None }
    }

    /// Returns the deadline for resuming after a break. Returns `None` if nothing was ever confirmed, or the last
    /// progress is too old.
    fn until(&mut self, confirmed: Position, now: Instant) -> Option<Instant> {
        if confirmed > self.confirmed {
            self.confirmed = confirmed;
            self.until = Some(now + self.within);
        }
        self.until.filter(|until| now < *until)
    }
}

/// Where the files come from.
enum Files {
    /// The receiver's extent is not known yet.
    Of(Box<SnapshotView>),
    From(SnapshotSource),
    /// The source could not be created.
    Nowhere,
}

/// An outgoing snapshot transfer.
struct Outgoing<'a> {
    inner: &'a Inner,
    header: SnapshotHeader,
    files: Files,
    /// The file that is being sent and not fully confirmed. `None` before the first file and after the last.
    current: Option<MadeFile>,
    /// Invariant: never behind the file before `current`, never beyond `current`.
    confirmed: Position,
    made: u32,
    bytes: u64,
}

impl<'a> Outgoing<'a> {
    fn new(inner: &'a Inner, sending: &TransferSpec, view: Box<SnapshotView>) -> Self {
        let header = header(inner, sending, view.last_split());
        let files = Files::Of(view);
        Self { inner, header, files, current: None, confirmed: Position::default(), made: 0, bytes: 0 }
    }

    /// Sends the remaining data over one stream, and returns the receiver's vote after installation.
    async fn stream(&mut self, client: &mut Client) -> Result<Vote, StreamEnd> {
        let (parts, requests) = mpsc::channel(CHUNKS_AHEAD);
        put(&parts, Part::Header(self.header.clone())).await?;
        let opened = tokio::time::timeout(STALL_TIMEOUT, client.send_snapshot(ReceiverStream::new(requests)));
        let mut answers = ResponseReader { stream: opened.await.map_err(stalled)??.into_inner() };
        let ready = answers.ready().await?;
        self.go_on(ready)?;
        while let Some(file) = self.unconfirmed().await? {
            let from = Some(self.confirmed).filter(|at| at.file == file.file).map_or(0, |at| at.offset);
            let sending = async {
                let sent = send_file(self.inner, &file, from, &parts).await;
                if let Err(StreamEnd::Refused(reason)) = sent {
                    return reason;
                }
                // The response stream reports why a connection closed, and detects stalls.
                std::future::pending().await
            };
            tokio::select! {
                biased;
                confirmed = answers.confirm(&mut self.confirmed, end_of(&file)) => confirmed?,
                reason = sending => return Err(StreamEnd::Refused(reason)),
            }
        }
        failpoint!("snapshot.send_end", await);
        match put(&parts, Part::End(SnapshotEnd { files: self.made })).await {
            // Read the responses even if the stream broke, because the snapshot may already be installed.
            Ok(()) | Err(StreamEnd::Broken(_)) => {}
            Err(refused @ StreamEnd::Refused(_)) => return Err(refused),
        }
        tokio::time::timeout(INSTALL_TIMEOUT, answers.installed()).await.map_err(stalled)?
    }

    /// Adopts the receiver's position. Fails if its extent or position does not match this transfer.
    fn go_on(&mut self, ready: SnapshotReady) -> Result<(), StreamEnd> {
        let extent = ExtentId(ready.extent_id);
        let have = ready.have.map_or_else(Position::default, Position::from);
        match std::mem::replace(&mut self.files, Files::Nowhere) {
            Files::Of(view) => {
                let source = SnapshotSource::new(view, extent)?;
                if self.inner.config.compression == Compression::Eager {
                    source.use_zstd();
                }
                self.files = Files::From(source);
            }
            files @ (Files::From(_) | Files::Nowhere) => self.files = files,
        }
        if !matches!(&self.files, Files::From(source) if source.extent() == extent) {
            return refuse("the receiver discarded the partial snapshot");
        }
        let end = self.current.as_ref().map_or(self.confirmed, end_of);
        if have < self.confirmed || have > end {
            return refuse(&format!("the receiver is at {have:?}, expected between {:?} and {end:?}", self.confirmed));
        }
        self.confirmed = have;
        Ok(())
    }

    /// Returns the file to send, waiting for it if necessary, or `None` after the last.
    async fn unconfirmed(&mut self) -> Result<Option<MadeFile>, StreamEnd> {
        if self.current.as_ref().is_none_or(|file| self.confirmed >= end_of(file)) {
            let Files::From(source) = &mut self.files else { return refuse("no receiver has answered") };
            // With a second file each, four transfers would use up the default reserve of a full disk.
            source.set_builds_ahead(!self.inner.is_full());
            self.current = source.next_file().await?;
            self.made += u32::from(self.current.is_some());
            self.bytes += self.current.as_ref().map_or(0, |file| file.bytes);
        }
        Ok(self.current.clone())
    }
}

fn header(inner: &Inner, sending: &TransferSpec, last_split: Option<LogId>) -> SnapshotHeader {
    let mut split = BytesMut::new();
    last_split.iter().for_each(|log_id| codec::encode_log_id(log_id, &mut split));
    let mut meta = BytesMut::new();
    codec::encode_optional_log_id(sending.meta.last_log_id.as_ref(), &mut meta);
    codec::encode_stored_membership(&sending.meta.last_membership, &mut meta);
    SnapshotHeader {
        cluster_id: inner.config.cluster_id.clone(),
        from_node_id: inner.config.node.0,
        to_node_id: sending.node.0,
        shard_id: sending.from.shard.0,
        from_replica_id: sending.from.replica.0,
        to_replica_id: sending.to.0,
        meta: meta.freeze(),
        format: SNAPSHOT_FORMAT,
        vote: messages::encode_vote_alone(&sending.vote),
        incarnation: inner.config.incarnation,
        sending: inner.snapshots.next_sending.fetch_add(1, Ordering::Relaxed),
        last_split: split.freeze(),
    }
}

fn end_of(file: &MadeFile) -> Position {
    Position { file: file.file, offset: file.bytes }
}

/// Announces a file and sends it from an offset on.
async fn send_file(
    inner: &Inner,
    file: &MadeFile,
    from: u64,
    parts: &mpsc::Sender<SendSnapshotRequest>,
) -> Result<(), StreamEnd> {
    let number = file.file;
    let announced =
        SnapshotFile { file: number, table: file.table.to_owned(), bytes: file.bytes, checksum: file.checksum };
    put(parts, Part::File(announced)).await?;
    let mut offset = from;
    loop {
        let data = file.read(offset, CHUNK_BYTES).await.map_err(|error| StreamEnd::Refused(error.to_string()))?;
        if data.is_empty() {
            return Ok(());
        }
        failpoint!("snapshot.send_chunk", StreamEnd::Refused("a failpoint".to_owned()));
        let length = data.len();
        inner.snapshots.rate.pass(length).await;
        let checksum = chunk_checksum(&data);
        put(parts, Part::Chunk(SnapshotChunk { file: number, offset, data, checksum })).await?;
        offset += u64::try_from(length).unwrap_or(0);
        inner.metrics.snapshot_bytes_sent.inc_by(u64::try_from(length).unwrap_or(0));
    }
}

async fn put(parts: &mpsc::Sender<SendSnapshotRequest>, part: Part) -> Result<(), StreamEnd> {
    let sent = parts.send(SendSnapshotRequest { part: Some(part) });
    let closed = |_| StreamEnd::Broken("the connection was closed".to_owned());
    tokio::time::timeout(STALL_TIMEOUT, sent).await.map_err(stalled)?.map_err(closed)
}

fn stalled(_: tokio::time::error::Elapsed) -> StreamEnd {
    StreamEnd::Refused("timed out without progress".to_owned())
}

fn refuse<T>(reason: &str) -> Result<T, StreamEnd> {
    Err(StreamEnd::Refused(reason.to_owned()))
}

/// Reads the receiver's responses and checks their order.
struct ResponseReader {
    stream: Streaming<SendSnapshotResponse>,
}

impl ResponseReader {
    async fn next(&mut self) -> Result<ResponsePart, StreamEnd> {
        let answer = self.stream.message().await?.and_then(|answer| answer.part);
        answer.ok_or_else(|| StreamEnd::Broken("the receiver ended the stream".to_owned()))
    }

    async fn ready(&mut self) -> Result<SnapshotReady, StreamEnd> {
        match tokio::time::timeout(STALL_TIMEOUT, self.next()).await.map_err(stalled)?? {
            ResponsePart::Ready(ready) => Ok(ready),
            ResponsePart::Progress(_) | ResponsePart::Installed(_) => refuse("the receiver did not name its extent"),
        }
    }

    /// Reads progress reports until `end` is confirmed.
    async fn confirm(&mut self, confirmed: &mut Position, end: Position) -> Result<(), StreamEnd> {
        while *confirmed < end {
            match tokio::time::timeout(STALL_TIMEOUT, self.next()).await.map_err(stalled)?? {
                ResponsePart::Progress(progress) if Position::from(progress) <= end => {
                    *confirmed = Position::from(progress).max(*confirmed);
                }
                ResponsePart::Progress(progress) => return refuse(&format!("{progress:?} is beyond the data sent")),
                ResponsePart::Installed(_) => return refuse("the receiver installed an incomplete snapshot"),
                ResponsePart::Ready(_) => return refuse("the receiver named its extent twice"),
            }
        }
        Ok(())
    }

    async fn installed(&mut self) -> Result<Vote, StreamEnd> {
        loop {
            match self.next().await? {
                // All was confirmed before.
                ResponsePart::Progress(_) => {}
                ResponsePart::Installed(vote) => {
                    return messages::decode_vote_alone(&vote).map_err(|error| StreamEnd::Refused(error.to_string()));
                }
                ResponsePart::Ready(_) => return refuse("the receiver named its extent twice"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sender_waits_to_resume_only_while_the_transfer_makes_progress() {
        let (begun, second) = (Instant::now(), Duration::from_secs(1));
        let at = |file, offset| Position { file, offset };
        let mut resume_deadline = ResumeDeadline::new(10 * second);
        assert_eq!(resume_deadline.until(at(0, 0), begun), None);
        assert_eq!(resume_deadline.until(at(0, 5), begun), Some(begun + 10 * second));
        assert_eq!(
            resume_deadline.until(at(0, 5), begun + 9 * second),
            Some(begun + 10 * second),
            "nothing new came over"
        );
        assert_eq!(resume_deadline.until(at(0, 5), begun + 10 * second), None);
        assert_eq!(resume_deadline.until(at(1, 0), begun + 11 * second), Some(begun + 21 * second));
    }
}
