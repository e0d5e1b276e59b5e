//! Follows the part of a watch that lies in one shard, from the local replica or through another node that has one.
//!
//! Invariants: when its keys move to another shard, a part ends at a position up to which all changes were delivered.
//!
//! Not here: finding the shard for a key range (`watcher`).

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use kv_memory::Charge;
use kv_node_base::refusals::not_ready;
use kv_node_state::disk_reads::ReadPlan;
use kv_node_state::work::ReadKind;
use kv_proto::errors::ServiceError;
use kv_proto::key_range::KeyRange;
use kv_proto::limits::BATCH_BYTES_MAX;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::{KeyChange, WatchChanges, WatchRequest, WatchResponse};
use kv_proto::positions::Positions;
use kv_proto::timestamp::Timestamp;
use kv_raft::data_engine::{Changes, Gap};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Streaming;

use super::delivery::Delivery;
use super::feed::{ChangeBatch, Feed, PAGE_BYTES, Subscription};
use super::outbox::{Lane, Turn};
use super::relay_memory::RelayMemory;
use super::watcher::Watcher;

/// Backoff before a part is reopened, so that the catalog and the local replica can agree on the range.
const REOPEN_BACKOFF: Duration = Duration::from_millis(20);

/// A page from disk ends with a whole commit. Only rewritten values, as of new expiry times, can make it larger.
const REPLAY_BYTES_MAX: usize = PAGE_BYTES + BATCH_BYTES_MAX;

/// A command from another node is collected up to this size before it is relayed. Only its previous values or rewritten
/// values can make it larger.
const COLLECTED_BYTES_MAX: usize = 2 * BATCH_BYTES_MAX;

/// How long a partly relayed command may keep the watch's other parts waiting for its next message.
const NEXT_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long relayed changes may wait for the client before the watch at the other node is closed. Its unread messages
/// would fill the flow-control window that all requests to that node share.
const RELAY_TIMEOUT: Duration = Duration::from_secs(1);

/// The memory of an idle part besides its keys: its future, and its subscription and queue at the feed.
pub(super) const PART_BYTES: usize = 1 << 10;

/// The additional memory of a part at another node, mostly the buffers of its gRPC stream.
const REMOTE_BYTES: usize = 16 << 10;

/// The source of a part's changes.
pub(super) enum Source {
    /// This node's replica.
    Local(Arc<Feed>),
    /// Another node.
    Remote(Box<Remote>),
    /// No source yet: another node has only reported the position, from which the part is reopened.
    Pending,
}

/// A watch that this node has opened at another node.
pub(super) struct Remote {
    pub(super) answers: Streaming<WatchResponse>,
    pub(super) memory: RelayMemory,
    /// Keeps the remote watch alive, which ends when this sender is dropped.
    pub(super) _requests: mpsc::Sender<WatchRequest>,
}

/// The key range of a watch within one shard.
pub(super) struct WatchPart {
    pub(super) range: KeyRange,
    /// The position up to which all changes were delivered.
    pub(super) position: Timestamp,
    pub(super) source: Source,
}

/// Key ranges to watch, each with the position after which to resume.
pub(super) type ResumePoints = Vec<(KeyRange, Timestamp)>;

impl WatchPart {
    /// Returns the memory that the part takes while it is idle.
    pub(super) fn state_bytes(&self) -> usize {
        let remote_bytes = if matches!(self.source, Source::Local(_)) { 0 } else { REMOTE_BYTES };
        PART_BYTES + remote_bytes + self.range.start().len() + self.range.end().len()
    }

    /// Delivers changes until the source no longer serves the keys, and returns the parts that replace this one. Fails
    /// if the watch cannot continue.
    pub(super) fn follow(self, watcher: &Watcher) -> BoxFuture<'_, Result<Vec<WatchPart>, ServiceError>> {
        let Self { range, position, source } = self;
        match source {
            Source::Local(feed) => {
                let part = LocalPart { watcher, feed, range, position, reported: position };
                part.follow().and_then(move |left| watcher.open(left).boxed()).boxed()
            }
            Source::Remote(other) => follow_remote(other, range, position, watcher).boxed(),
            Source::Pending => watcher.open(vec![(range, position)]).boxed(),
        }
    }
}

/// A part that follows this node's replica.
struct LocalPart<'a> {
    watcher: &'a Watcher,
    feed: Arc<Feed>,
    range: KeyRange,
    /// The position up to which all changes were delivered.
    position: Timestamp,
    /// The position that the client knows.
    reported: Timestamp,
}

impl LocalPart<'_> {
    /// Catches up with the feed, subscribes, and starts over when it is detached. All work happens in boxed futures,
    /// because every idle or waiting part pays for the size of this one.
    async fn follow(mut self) -> Result<ResumePoints, ServiceError> {
        let watcher = self.watcher;
        'serving: loop {
            let is_served = if self.feed.is_buffered(self.position, &self.range) {
                let turn = watcher.turn(Lane::Live).await;
                Box::pin(self.send_page(turn)).await?
            } else {
                let _replay = watcher.replays.acquire().await;
                let turn = watcher.turn(Lane::Replay).await;
                Box::pin(self.send_page(turn)).await?
            };
            if !is_served {
                break;
            }
            let Some(subscription) = self.join() else {
                if self.feed.has_ended() {
                    break;
                }
                tokio::task::yield_now().await;
                continue;
            };
            let left_at = loop {
                if let Err(left_at) = subscription.news().await {
                    break left_at;
                }
                let turn = watcher.turn(Lane::Live).await;
                if !Box::pin(self.send_queued(&subscription, turn)).await? {
                    break 'serving;
                }
            };
            self.position = self.position.max(left_at);
        }
        Ok(vec![(self.range, self.position)])
    }

    fn join(&self) -> Option<Subscription> {
        let Watcher { selector, slots, out, .. } = self.watcher;
        self.feed.join(selector, *slots, &self.range, self.position, out, self.watcher.response_charge())
    }

    /// Reads and sends the next changes. Returns false if the part must be reopened.
    async fn send_page(&mut self, mut turn: Turn) -> Result<bool, ServiceError> {
        while let Some(page) = self.read_page().await {
            let bytes = page.memory_bytes();
            if turn.charge.try_overdraw(bytes) {
                return self.send(page, turn).await;
            }
            drop(page);
            turn.reserve(bytes).await;
        }
        self.send(ChangeBatch { changes: Vec::new(), reached: self.position }, turn).await?;
        tokio::time::sleep(REOPEN_BACKOFF).await;
        Ok(false)
    }

    /// Reads changes that are older than the change buffer from disk. Needs retention or a pinned snapshot.
    async fn replay_page(&self) -> Option<Changes> {
        let (view, _cancel_on_drop) = self.feed.view()?.cancellable();
        let (position, range) = (self.position, self.range.clone());
        let plan = ReadPlan { tenant: self.watcher.space.tenant, kind: ReadKind::Replay, bytes_max: REPLAY_BYTES_MAX };
        let read = move || view.changes_after(position, &range, PAGE_BYTES);
        self.watcher.feeds.shared.disk_reads.alone(plan, read).await?.ok()
    }

    /// Returns `None` if the keys have moved, or if another node may still have the changes that this one lacks.
    async fn read_page(&self) -> Option<ChangeBatch> {
        let found = match self.feed.after(self.position, &self.range) {
            Err(Gap::Since(_)) => self.replay_page().await,
            found => found.ok(),
        };
        let mut found = found.filter(|found| found.range.covers(&self.range))?;
        found.changes.retain(|change| self.range.contains(&change.key) && self.watcher.takes(change));
        found.changes.shrink_to_fit();
        Some(ChangeBatch { changes: found.changes, reached: found.reached })
    }

    async fn send_queued(&mut self, subscription: &Subscription, mut turn: Turn) -> Result<bool, ServiceError> {
        let batch = subscription.take(&mut turn);
        self.send(batch, turn).await
    }

    /// Sends a batch if it contains changes or advances the reported position. Returns false if previous values are
    /// needed and the replica is gone or no longer serves the keys, so that the part is reopened.
    async fn send(&mut self, batch: ChangeBatch, turn: Turn) -> Result<bool, ServiceError> {
        // Progress counts as new, so that the client can resume from here even if no change follows for long.
        if batch.changes.is_empty() && batch.reached <= self.reported {
            return Ok(true);
        }
        let needs_history = self.watcher.options.previous && !batch.changes.is_empty();
        let history = if needs_history { self.feed.view() } else { None };
        if needs_history && history.is_none() {
            return Ok(false);
        }
        let reached = batch.reached;
        match self.watcher.send_batch(&self.range, batch, history, turn).await? {
            Delivery::Complete => {
                self.position = self.position.max(reached);
                self.reported = self.position;
                Ok(true)
            }
            Delivery::Interrupted { sent } => {
                self.position = sent.unwrap_or(self.position);
                tokio::time::sleep(REOPEN_BACKOFF).await;
                Ok(false)
            }
        }
    }
}

/// Relays the changes of another node, and then reopens the part with the memory that it has waited for, if any.
async fn follow_remote(
    remote: Box<Remote>,
    range: KeyRange,
    position: Timestamp,
    watcher: &Watcher,
) -> Result<Vec<WatchPart>, ServiceError> {
    let mut positions = Positions::default();
    positions.reach(&range, position);
    let mut memory = RelayMemory::new(relay_changes(remote, &mut positions, watcher).await?);
    let left: ResumePoints = positions.iter().map(|(range, position)| (range.clone(), position)).collect();
    let mut parts = memory.hold_during(watcher.open(left).boxed()).await?;
    if let Some(WatchPart { source: Source::Remote(remote), .. }) = parts.first_mut() {
        remote.memory = memory;
    }
    Ok(parts)
}

/// Relays changes until the part must be reopened. Returns the reservation for changes that did not fit, or else an
/// empty charge.
async fn relay_changes(
    mut remote: Box<Remote>,
    positions: &mut Positions,
    watcher: &Watcher,
) -> Result<Charge, ServiceError> {
    let mut begun = Vec::new();
    let mut begun_bytes = 0;
    // If the connection breaks for any reason, the part resumes at another node.
    while let Ok(Some(WatchResponse { response: Some(response), .. })) =
        remote.memory.hold_during(remote.answers.message()).await
    {
        let changes = match response {
            Response::Started(_) => continue,
            Response::Changes(changes) => changes,
            Response::Ended(failure) => {
                let error = ServiceError::from_failure(failure);
                if !error.retry().helps() {
                    return Err(error);
                }
                break;
            }
        };
        let encoded_bytes = changes.encoded_len();
        // The state of the part covers a progress notification, which must not use up a reservation.
        if !changes.changes.is_empty()
            && let Err(bytes) = remote.memory.try_add(encoded_bytes + changes.changes.len() * size_of::<KeyChange>())
        {
            // Wait without holding anything, and then fetch these changes again.
            drop((remote, changes, begun));
            let mut turn = watcher.turn(Lane::Replay).await;
            watcher.out.room().await;
            turn.reserve(bytes).await;
            return Ok(turn.charge);
        }
        note_position(positions, &changes);
        // Relay only complete commands if possible. After a failover, the next node repeats a partial one.
        let goes_on = changes.goes_on;
        begun_bytes += encoded_bytes;
        begun.push(changes);
        if goes_on && begun_bytes <= COLLECTED_BYTES_MAX {
            continue;
        }
        begun_bytes = 0;
        let messages = std::mem::take(&mut begun);
        let turn = remote.memory.take();
        if goes_on {
            let _alone = watcher.begin_sending().await;
            watcher.relay(messages, None).await?;
            relay_rest(&mut remote.answers, positions, watcher, turn).await?;
            continue;
        }
        let mut relay = pin!(async {
            let _alone = watcher.begin_sending().await;
            watcher.relay(messages, turn).await
        });
        let Ok(relayed) = timeout(RELAY_TIMEOUT, &mut relay).await else {
            drop(remote);
            relay.await?;
            break;
        };
        relayed?;
    }
    Ok(watcher.response_charge())
}

/// Relays the remaining messages of a command as they arrive. If they do not, the watch fails with a retryable error,
/// upon which the client discards the partial command and resumes. `turn` has covered the collected messages, and so
/// suffices for the few that are unsent at a time.
async fn relay_rest(
    answers: &mut Streaming<WatchResponse>,
    positions: &mut Positions,
    watcher: &Watcher,
    turn: Option<Turn>,
) -> Result<(), ServiceError> {
    while let Ok(Ok(Some(WatchResponse { response: Some(Response::Changes(changes)), .. }))) =
        timeout(NEXT_MESSAGE_TIMEOUT, answers.message()).await
    {
        note_position(positions, &changes);
        if !changes.goes_on {
            return watcher.relay(vec![changes], turn).await;
        }
        watcher.relay(vec![changes], None).await?;
    }
    let why = "the node that served this watch stopped in the middle of a large commit".to_owned();
    Err(not_ready(why, REOPEN_BACKOFF))
}

fn note_position(positions: &mut Positions, changes: &WatchChanges) {
    if let Some(reported) = &changes.position
        && let Some(range) = KeyRange::new(reported.start.clone(), reported.end.clone())
    {
        positions.reach(&range, Timestamp(reported.place));
    }
}
