//! A slow watcher that uses plain gRPC as docs/reference/grpc.md describes. It has small flow-control windows and sleeps most
//! of the time, so its node must cope with a watcher that falls behind.
//!
//! Invariants: a partly received commit is discarded when the stream breaks, because the next node sends it in full.
//!
//! Not here: the choice of keys (storm).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kv_checkers::history::{Change, WatchEvent, WatchTarget};
use kv_proto::errors::ServiceError;
use kv_proto::key_range::KeyRange;
use kv_proto::pb::v1::start_watch::Keys;
use kv_proto::pb::v1::watch_request::Request;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::{Failure, KeyChange, RequestHeader, StartWatch, WatchChanges, WatchRequest};
use kv_proto::positions::Positions;
use kv_proto::timestamp::Timestamp;
use kv_workloads::calls::text;
use kv_workloads::watcher::{FeedRecorder, RETRY_BACKOFF};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Endpoint;

use crate::clients::secured::load_service;

/// So small that a node fills the window while the watcher sleeps.
const WINDOW_BYTES: u32 = 4 << 10;
/// The timeout of a connection attempt and of a ping.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(1);

const READ_TIME: Duration = Duration::from_millis(500);
const SLEEP_TIME: Duration = Duration::from_secs(4);

pub(super) struct SlowWatcher {
    keyspace: &'static str,
    feed: FeedRecorder,
    /// Once set, the watcher no longer sleeps.
    is_finishing: Arc<AtomicBool>,
    /// All events up to these positions are recorded.
    positions: Positions,
    /// The first changes of a commit that spans several responses.
    partial_commit: Vec<KeyChange>,
}

impl SlowWatcher {
    pub(super) fn new(keyspace: &'static str, feed: FeedRecorder, is_finishing: Arc<AtomicBool>) -> Self {
        Self { keyspace, feed, is_finishing, positions: Positions::default(), partial_commit: Vec::new() }
    }

    pub(super) async fn run(mut self, endpoints: Vec<String>) {
        for address in endpoints.iter().cycle() {
            // After any error, the watch resumes at the next node.
            let _ = self.watch(address).await;
            self.partial_commit.clear();
            sleep(RETRY_BACKOFF).await;
        }
    }

    async fn watch(&mut self, address: &str) -> Result<(), Status> {
        let failed = |error: tonic::transport::Error| Status::unavailable(error.to_string());
        let endpoint =
            Endpoint::from_shared(format!("http://{address}")).map_err(failed)?.connect_timeout(CONNECTION_TIMEOUT);
        let endpoint = endpoint.initial_stream_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
        let endpoint = endpoint.http2_keep_alive_interval(CONNECTION_TIMEOUT).keep_alive_timeout(CONNECTION_TIMEOUT);
        let mut service = load_service(address, endpoint.connect().await.map_err(failed)?);
        let keys = match self.feed.keys() {
            WatchTarget::Key(key) => Keys::Key(key.clone().into()),
            WatchTarget::Prefix(prefix) => Keys::Prefix(prefix.clone().into()),
        };
        let header = Some(RequestHeader { keyspace: self.keyspace.to_owned(), ..RequestHeader::default() });
        let start = StartWatch { header, keys: Some(keys), after: self.positions.to_pb(), ..Default::default() };
        let (requests, sent) = mpsc::channel(1);
        // The channel has room for one request.
        let _ = requests.try_send(WatchRequest { watch_id: 1, request: Some(Request::Start(start)) });
        let mut responses = service.watch(ReceiverStream::new(sent)).await?.into_inner();
        let mut awake = Instant::now();
        while let Some(response) = responses.message().await? {
            match response.response {
                Some(Response::Started(started)) => {
                    if self.positions.is_empty() {
                        self.feed.started();
                    }
                    self.positions = Positions::from_pb(&started.positions).unwrap_or_default();
                }
                Some(Response::Changes(changes)) => self.receive(changes),
                Some(Response::Ended(failure)) => {
                    self.ended(failure);
                    return Ok(());
                }
                Some(Response::Blocked(_)) | None => {}
            }
            if awake.elapsed() > READ_TIME && !self.is_finishing.load(Ordering::Relaxed) {
                sleep(SLEEP_TIME).await;
                awake = Instant::now();
            }
        }
        Ok(())
    }

    fn receive(&mut self, WatchChanges { changes, position, goes_on, .. }: WatchChanges) {
        self.partial_commit.extend(changes);
        if goes_on {
            return;
        }
        let all = std::mem::take(&mut self.partial_commit);
        for commit in all.chunk_by(|one, other| one.place == other.place) {
            self.feed.add(WatchEvent::Commit { changes: commit.iter().filter_map(change).collect() });
        }
        if let Some(reached) = position
            && let Some(range) = KeyRange::new(reached.start, reached.end)
        {
            self.positions.reach(&range, Timestamp(reached.place));
        }
    }

    fn ended(&mut self, failure: Failure) {
        let error = ServiceError::from_failure(failure);
        if matches!(error, ServiceError::PositionCollected { .. }) {
            self.positions = Positions::default();
            self.feed.add(WatchEvent::Collected);
        } else if !error.retry().helps() {
            self.feed.add(WatchEvent::Failed { reason: error.to_string() });
        }
    }
}

fn change(change: &KeyChange) -> Option<Change> {
    let entry = change.entry.as_ref()?;
    let value = (!change.deleted).then(|| text(&entry.value));
    Some(Change { key: text(&entry.key), value, version: entry.commit_timestamp })
}
