//! A watcher without kv-client, as one of any language would be made by docs/clients.md. It reads for a moment and then sleeps.
//!
//! Invariants: a commit of which only a part came is forgotten when the stream breaks: another node tells it again, whole.
//!
//! Not here: who watches what (watchers).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kv_checkers::history::{Change, News, Watched};
use kv_proto::errors::ServiceError;
use kv_proto::key_range::KeyRange;
use kv_proto::pb::v1::start_watch::Keys;
use kv_proto::pb::v1::watch_request::Request;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::{Failure, KeyChange, RequestHeader, StartWatch, WatchChanges, WatchRequest};
use kv_proto::positions::Positions;
use kv_proto::timestamp::Timestamp;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Endpoint;

use super::{Notes, PAUSE, Post, text};
use crate::clients::secured::load_service;

/// What may be on its way: so little that a node fills it while this one sleeps.
const WINDOW_BYTES: u32 = 4 << 10;
/// For a node to accept a connection, and to answer a ping.
const WITHIN: Duration = Duration::from_secs(1);

const AWAKE: Duration = Duration::from_millis(500);
const ASLEEP: Duration = Duration::from_secs(4);

/// See the module.
pub(super) struct Plain {
    post: Post,
    notes: Notes,
    /// It sleeps no more.
    ending: Arc<AtomicBool>,
    /// All that came up to there was noted.
    positions: Positions,
    /// Of a commit whose rest is still to come.
    begun: Vec<KeyChange>,
}

impl Plain {
    pub(super) fn new(post: Post, notes: Notes, ending: Arc<AtomicBool>) -> Self {
        Self { post, notes, ending, positions: Positions::default(), begun: Vec::new() }
    }

    pub(super) async fn run(mut self, endpoints: Vec<String>) {
        for address in endpoints.iter().cycle() {
            // Whatever ended it, the next node goes on.
            let _ = self.watch(address).await;
            self.begun.clear();
            sleep(PAUSE).await;
        }
    }

    async fn watch(&mut self, address: &str) -> Result<(), Status> {
        let failed = |error: tonic::transport::Error| Status::unavailable(error.to_string());
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(failed)?.connect_timeout(WITHIN);
        let endpoint = endpoint.initial_stream_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
        let endpoint = endpoint.http2_keep_alive_interval(WITHIN).keep_alive_timeout(WITHIN);
        let mut service = load_service(address, endpoint.connect().await.map_err(failed)?);
        let keys = match &self.post.of {
            Watched::Key(key) => Keys::Key(key.clone().into()),
            Watched::Prefix(prefix) => Keys::Prefix(prefix.clone().into()),
        };
        let header = Some(RequestHeader { keyspace: self.post.keyspace.to_owned(), ..RequestHeader::default() });
        let start = StartWatch { header, keys: Some(keys), after: self.positions.to_pb(), ..Default::default() };
        let (requests, sent) = mpsc::channel(1);
        // There is room for the first.
        let _ = requests.try_send(WatchRequest { watch_id: 1, request: Some(Request::Start(start)) });
        let mut answers = service.watch(ReceiverStream::new(sent)).await?.into_inner();
        let mut awake = Instant::now();
        while let Some(answer) = answers.message().await? {
            match answer.response {
                Some(Response::Started(started)) => {
                    if self.positions.is_empty() {
                        self.notes.began();
                    }
                    self.positions = Positions::from_pb(&started.positions).unwrap_or_default();
                }
                Some(Response::Changes(changes)) => self.take_in(changes),
                Some(Response::Ended(failure)) => {
                    self.ended(failure);
                    return Ok(());
                }
                None => {}
            }
            if awake.elapsed() > AWAKE && !self.ending.load(Ordering::Relaxed) {
                sleep(ASLEEP).await;
                awake = Instant::now();
            }
        }
        Ok(())
    }

    fn take_in(&mut self, WatchChanges { changes, position, goes_on, .. }: WatchChanges) {
        self.begun.extend(changes);
        if goes_on {
            return;
        }
        let all = std::mem::take(&mut self.begun);
        for commit in all.chunk_by(|one, other| one.place == other.place) {
            self.notes.enter(News::Commit { changes: commit.iter().filter_map(change).collect() });
        }
        if let Some(told) = position
            && let Some(range) = KeyRange::new(told.start, told.end)
        {
            self.positions.reach(&range, Timestamp(told.place));
        }
    }

    fn ended(&mut self, failure: Failure) {
        let error = ServiceError::from_failure(failure);
        if error.reason() == "POSITION_COLLECTED" {
            self.positions = Positions::default();
            self.notes.enter(News::Collected);
        } else if !error.retry().helps() {
            self.notes.enter(News::Failed { reason: error.to_string() });
        }
    }
}

fn change(change: &KeyChange) -> Option<Change> {
    let entry = change.entry.as_ref()?;
    let value = (!change.deleted).then(|| text(&entry.value));
    Some(Change { key: text(&entry.key), value, version: entry.commit_timestamp })
}
