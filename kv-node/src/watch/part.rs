//! Follows the part of a watch that lies in one shard, from the local replica or through another node that has one.
//!
//! Invariants: when its keys move to another shard, a part ends at a position up to which all changes were delivered.
//!
//! Not here: finding the shard for a key range (`watcher`).

use std::sync::Arc;
use std::time::Duration;

use kv_proto::errors::ServiceError;
use kv_proto::key_range::KeyRange;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::{WatchRequest, WatchResponse};
use kv_proto::positions::Positions;
use kv_proto::timestamp::Timestamp;
use kv_raft::data_engine::{Gap, ReadView};
use tokio::sync::mpsc;
use tonic::Streaming;

use super::feed::{Feed, Portion};
use super::watching::Watching;

/// Backoff before a part is reopened, so that the catalog and the local replica can agree on the range.
const LOOK: Duration = Duration::from_millis(20);

/// The source of a part's changes.
pub(super) enum Source {
    /// This node's replica.
    Near(Arc<Feed>),
    /// Another node.
    Far(Box<Far>),
    /// No source yet: another node has only reported the position, from which the part is reopened.
    Pending,
}

/// A watch that this node has opened at another node.
pub(super) struct Far {
    pub(super) answers: Streaming<WatchResponse>,
    /// Keeps the remote watch alive, which ends when this sender is dropped.
    pub(super) requests: mpsc::Sender<WatchRequest>,
}

/// The key range of a watch within one shard.
pub(super) struct Part {
    pub(super) range: KeyRange,
    /// The position up to which all changes were delivered.
    pub(super) place: Timestamp,
    pub(super) source: Source,
}

/// Key ranges to watch, each with the position after which to resume.
pub(super) type Left = Vec<(KeyRange, Timestamp)>;

impl Part {
    /// Delivers changes until the source no longer serves the keys, and returns where to resume. Fails if the watch
    /// cannot continue.
    pub(super) async fn follow(self, watching: &Watching) -> Result<Left, ServiceError> {
        let Self { range, place, source } = self;
        match source {
            Source::Near(feed) => near(&feed, range, place, watching).await,
            Source::Far(other) => far(*other, range, place, watching).await,
            Source::Pending => Ok(vec![(range, place)]),
        }
    }
}

/// Returns a view for reading previous values, if the watch requests them. Fails if the replica is gone, so that
/// another node takes over.
fn past_of(feed: &Feed, watching: &Watching) -> Result<Option<ReadView>, Gap> {
    if watching.wants.previous { feed.view().map(Some).ok_or(Gap::Ended) } else { Ok(None) }
}

async fn near(
    feed: &Arc<Feed>,
    range: KeyRange,
    mut place: Timestamp,
    watching: &Watching,
) -> Result<Left, ServiceError> {
    let mut told = place;
    loop {
        // Catch up with the feed before subscribing.
        let found = match feed.after(place, &range) {
            Err(Gap::Since(_)) => {
                // Share the limit on concurrent disk reads, because a watch that is far behind reads a lot.
                let _place = watching.feeds.shared.disk_reads.acquire().await;
                feed.noted_after(place, &range).await
            }
            found => found,
        };
        let mut found = match found {
            Ok(found) if found.range.covers(&range) => found,
            // The keys have moved, or another node may still have the changes that this one lacks.
            Ok(_) | Err(Gap::Ended | Gap::Since(_)) => {
                if place > told {
                    watching.tell_all(&range, Portion { changes: Vec::new(), reached: place }, None).await?;
                }
                tokio::time::sleep(LOOK).await;
                return Ok(vec![(range, place)]);
            }
        };
        found.changes.retain(|change| range.contains(&change.key));
        let Ok(past) = past_of(feed, watching) else { return Ok(vec![(range, place)]) };
        let has_news = watching.tell(&range, Portion { changes: found.changes, reached: found.reached }, past).await?;
        place = found.reached;
        if has_news {
            told = place;
            continue;
        }
        if place > told {
            // Report progress now, so that the client can resume from here even if no change follows for long.
            watching.tell_all(&range, Portion { changes: Vec::new(), reached: place }, None).await?;
            told = place;
        }
        let Some(mut seat) = feed.join(&watching.which, watching.slots, &range, place) else {
            if feed.has_ended() {
                return Ok(vec![(range, place)]);
            }
            tokio::task::yield_now().await;
            continue;
        };
        loop {
            match seat.next().await {
                Ok(portion) => {
                    let Ok(past) = past_of(feed, watching) else { return Ok(vec![(range, place)]) };
                    place = place.max(portion.reached);
                    watching.tell_all(&range, portion, past).await?;
                    told = place;
                }
                Err(left_at) => {
                    place = place.max(left_at);
                    break;
                }
            }
        }
    }
}

async fn far(
    Far { mut answers, requests: _requests }: Far,
    range: KeyRange,
    place: Timestamp,
    watching: &Watching,
) -> Result<Left, ServiceError> {
    let mut positions = Positions::default();
    let mut begun = Vec::new();
    positions.reach(&range, place);
    // If the connection breaks for any reason, the part resumes at another node.
    while let Ok(Some(WatchResponse { response: Some(response), .. })) = answers.message().await {
        match response {
            Response::Started(_) => {}
            Response::Changes(changes) => {
                if let Some(told) = &changes.position
                    && let Some(own) = KeyRange::new(told.start.clone(), told.end.clone())
                {
                    positions.reach(&own, Timestamp(told.place));
                }
                // Relay only complete commands. After a failover, the next node would repeat a partial one.
                let goes_on = changes.goes_on;
                begun.push(changes);
                if !goes_on {
                    watching.pass_on(std::mem::take(&mut begun)).await?;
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
    Ok(positions.iter().map(|(range, place)| (range.clone(), place)).collect())
}
