//! Follows the part of a watch that lies in one shard, from the local replica or through another node that has one.
//!
//! Invariants: when its keys move to another shard, a part ends at a position up to which all changes were delivered.
//!
//! Not here: finding the shard for a key range (`watcher`).

use std::sync::Arc;
use std::time::Duration;

use kv_node_base::refusals::not_ready;
use kv_proto::errors::ServiceError;
use kv_proto::key_range::KeyRange;
use kv_proto::limits::BATCH_BYTES_MAX;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::{WatchChanges, WatchRequest, WatchResponse};
use kv_proto::positions::Positions;
use kv_proto::timestamp::Timestamp;
use kv_raft::data_engine::{Gap, ReadView};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Streaming;

use super::feed::{ChangeBatch, Feed};
use super::watcher::Watcher;

/// Backoff before a part is reopened, so that the catalog and the local replica can agree on the range.
const REOPEN_BACKOFF: Duration = Duration::from_millis(20);

/// A command from another node is collected up to this size before it is relayed. Only its previous values or rewritten
/// values can make it larger.
const COLLECTED_BYTES_MAX: usize = 2 * BATCH_BYTES_MAX;

/// How long a partly relayed command may keep the watch's other parts waiting for its next message.
const NEXT_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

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
    /// Keeps the remote watch alive, which ends when this sender is dropped.
    pub(super) requests: mpsc::Sender<WatchRequest>,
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
    /// Delivers changes until the source no longer serves the keys, and returns where to resume. Fails if the watch
    /// cannot continue.
    pub(super) async fn follow(self, watcher: &Watcher) -> Result<ResumePoints, ServiceError> {
        let Self { range, position, source } = self;
        match source {
            Source::Local(feed) => follow_local(&feed, range, position, watcher).await,
            Source::Remote(other) => Box::pin(follow_remote(*other, range, position, watcher)).await,
            Source::Pending => Ok(vec![(range, position)]),
        }
    }
}

/// Returns a view for reading previous values, if the watch requests them. Fails if the replica is gone, so that
/// another node takes over.
fn history_view(feed: &Feed, watcher: &Watcher) -> Result<Option<ReadView>, Gap> {
    if watcher.options.previous { feed.view().map(Some).ok_or(Gap::Ended) } else { Ok(None) }
}

async fn follow_local(
    feed: &Arc<Feed>,
    range: KeyRange,
    mut position: Timestamp,
    watcher: &Watcher,
) -> Result<ResumePoints, ServiceError> {
    let mut reported = position;
    loop {
        // Catch up with the feed before subscribing.
        let found = match feed.after(position, &range) {
            Err(Gap::Since(_)) => {
                let _turn = watcher.replay_turns.acquire().await;
                feed.history_after(position, &range, &watcher.feeds.replays).await
            }
            found => found,
        };
        let mut found = match found {
            Ok(found) if found.range.covers(&range) => found,
            // The keys have moved, or another node may still have the changes that this one lacks.
            Ok(_) | Err(Gap::Ended | Gap::Since(_)) => {
                if position > reported {
                    watcher.send_batch(&range, ChangeBatch { changes: Vec::new(), reached: position }, None).await?;
                }
                tokio::time::sleep(REOPEN_BACKOFF).await;
                return Ok(vec![(range, position)]);
            }
        };
        found.changes.retain(|change| range.contains(&change.key));
        let Ok(history) = history_view(feed, watcher) else { return Ok(vec![(range, position)]) };
        let has_changes = watcher
            .send_matching(&range, ChangeBatch { changes: found.changes, reached: found.reached }, history)
            .await?;
        position = found.reached;
        if has_changes {
            reported = position;
            continue;
        }
        if position > reported {
            // Report progress now, so that the client can resume from here even if no change follows for long.
            watcher.send_batch(&range, ChangeBatch { changes: Vec::new(), reached: position }, None).await?;
            reported = position;
        }
        let Some(mut subscription) = feed.join(&watcher.selector, watcher.slots, &range, position) else {
            if feed.has_ended() {
                return Ok(vec![(range, position)]);
            }
            tokio::task::yield_now().await;
            continue;
        };
        loop {
            match subscription.next().await {
                Ok(batch) => {
                    let Ok(history) = history_view(feed, watcher) else { return Ok(vec![(range, position)]) };
                    position = position.max(batch.reached);
                    watcher.send_batch(&range, batch, history).await?;
                    reported = position;
                }
                Err(left_at) => {
                    position = position.max(left_at);
                    break;
                }
            }
        }
    }
}

async fn follow_remote(
    Remote { mut answers, requests: _requests }: Remote,
    range: KeyRange,
    position: Timestamp,
    watcher: &Watcher,
) -> Result<ResumePoints, ServiceError> {
    let mut positions = Positions::default();
    let mut begun = Vec::new();
    let mut begun_bytes = 0;
    positions.reach(&range, position);
    // If the connection breaks for any reason, the part resumes at another node.
    while let Ok(Some(WatchResponse { response: Some(response), .. })) = answers.message().await {
        match response {
            Response::Started(_) => {}
            Response::Changes(changes) => {
                note_position(&mut positions, &changes);
                // Relay only complete commands if possible. After a failover, the next node repeats a partial one.
                let goes_on = changes.goes_on;
                begun_bytes += if goes_on { changes.encoded_len() } else { 0 };
                begun.push(changes);
                if !goes_on || begun_bytes > COLLECTED_BYTES_MAX {
                    begun_bytes = 0;
                    let _alone = watcher.begin_sending().await;
                    watcher.relay(std::mem::take(&mut begun)).await?;
                    if goes_on {
                        relay_rest(&mut answers, &mut positions, watcher).await?;
                    }
                }
            }
            Response::Ended(failure) => {
                let error = ServiceError::from_failure(failure);
                if !error.retry().helps() {
                    return Err(error);
                }
                break;
            }
        }
    }
    Ok(positions.iter().map(|(range, position)| (range.clone(), position)).collect())
}

/// Relays the remaining messages of a command as they arrive. If they do not, the watch fails with a retryable error,
/// upon which the client discards the partial command and resumes.
async fn relay_rest(
    answers: &mut Streaming<WatchResponse>,
    positions: &mut Positions,
    watcher: &Watcher,
) -> Result<(), ServiceError> {
    while let Ok(Ok(Some(WatchResponse { response: Some(Response::Changes(changes)), .. }))) =
        timeout(NEXT_MESSAGE_TIMEOUT, answers.message()).await
    {
        note_position(positions, &changes);
        let goes_on = changes.goes_on;
        watcher.relay(vec![changes]).await?;
        if !goes_on {
            return Ok(());
        }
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
