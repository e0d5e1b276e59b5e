//! Follows the part of a watch that lies in one shard, from the local replica or through another node that has one.
//!
//! Invariants: when its keys move to another shard, a part ends at a position up to which all changes were delivered.
//!
//! Not here: finding the shard for a key range (`watcher`); the changes of another node (`relay`).

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use kv_node_state::disk_reads::ReadPlan;
use kv_node_state::work::ReadKind;
use kv_proto::errors::ServiceError;
use kv_proto::key_range::KeyRange;
use kv_proto::limits::BATCH_BYTES_MAX;
use kv_proto::positions::Positions;
use kv_proto::timestamp::Timestamp;
use kv_raft::data_engine::{Changes, Gap};

use super::delivery::Delivery;
use super::feed::{ChangeBatch, Feed, PAGE_BYTES, Subscription};
use super::outbox::{Lane, Turn};
use super::relay::{Relay, WINDOW_BYTES};
use super::watcher::Watcher;

/// Backoff before a part is reopened, so that the catalog and the local replica can agree on the range.
const REOPEN_BACKOFF: Duration = Duration::from_millis(20);

/// A page from disk ends with a whole commit. Only rewritten values, as of new expiry times, can make it larger.
const REPLAY_BYTES_MAX: usize = PAGE_BYTES + BATCH_BYTES_MAX;

/// The memory of an idle part besides its keys: its future, and its subscription and queue at the feed.
pub(super) const PART_BYTES: usize = 1 << 10;

/// The additional memory of a part at another node: its window, and its place on the stream.
const REMOTE_BYTES: usize = WINDOW_BYTES + 256;

/// The source of a part's changes.
pub(super) enum Source {
    /// This node's replica.
    Local(Arc<Feed>),
    /// Another node.
    Remote(Box<Relay>),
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

/// What a part does after it has tried to send a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextStep {
    Continue,
    /// Leave the feed until the relay grants credit, and then read the unsent changes again.
    AwaitCredit,
    Reopen,
}

impl LocalPart<'_> {
    /// Catches up with the feed, subscribes, and starts over when it is detached. All work happens in boxed futures,
    /// because every idle or waiting part pays for the size of this one.
    async fn follow(mut self) -> Result<ResumePoints, ServiceError> {
        let watcher = self.watcher;
        'serving: loop {
            if let Some(credit) = &watcher.credit {
                Box::pin(credit.answered()).await;
            }
            let step = if self.feed.is_buffered(self.position, &self.range) {
                let turn = watcher.turn(Lane::Live).await;
                Box::pin(self.send_page(turn)).await?
            } else {
                let _replay = watcher.replays.acquire().await;
                let turn = watcher.turn(Lane::Replay).await;
                Box::pin(self.send_page(turn)).await?
            };
            match step {
                NextStep::Continue => {}
                NextStep::AwaitCredit => continue,
                NextStep::Reopen => break,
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
                match Box::pin(self.send_queued(&subscription, turn)).await? {
                    NextStep::Continue => {}
                    NextStep::AwaitCredit => continue 'serving,
                    NextStep::Reopen => break 'serving,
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

    /// Reads and sends the next changes.
    async fn send_page(&mut self, mut turn: Turn) -> Result<NextStep, ServiceError> {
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
        Ok(NextStep::Reopen)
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

    async fn send_queued(&mut self, subscription: &Subscription, mut turn: Turn) -> Result<NextStep, ServiceError> {
        let batch = subscription.take(&mut turn);
        self.send(batch, turn).await
    }

    /// Sends a batch if it contains changes or advances the reported position. The part is reopened if previous values
    /// are needed and the replica is gone or no longer serves the keys.
    async fn send(&mut self, batch: ChangeBatch, turn: Turn) -> Result<NextStep, ServiceError> {
        // Progress counts as new, so that the client can resume from here even if no change follows for long.
        if batch.changes.is_empty() && batch.reached <= self.reported {
            return Ok(NextStep::Continue);
        }
        let needs_history = self.watcher.options.previous && !batch.changes.is_empty();
        let history = if needs_history { self.feed.view() } else { None };
        if needs_history && history.is_none() {
            return Ok(NextStep::Reopen);
        }
        let reached = batch.reached;
        match self.watcher.send_batch(&self.range, batch, history, turn).await? {
            Delivery::Complete => {
                self.position = self.position.max(reached);
                self.reported = self.position;
                Ok(NextStep::Continue)
            }
            Delivery::Blocked { first_unsent } => {
                self.position = self.position.max(Timestamp(first_unsent.0.saturating_sub(1)));
                Ok(NextStep::AwaitCredit)
            }
            Delivery::Interrupted { sent } => {
                self.position = sent.unwrap_or(self.position);
                tokio::time::sleep(REOPEN_BACKOFF).await;
                Ok(NextStep::Reopen)
            }
        }
    }
}

/// Relays the changes of another node, and then reopens the part with the memory that it has waited for, if any.
async fn follow_remote(
    relay: Box<Relay>,
    range: KeyRange,
    position: Timestamp,
    watcher: &Watcher,
) -> Result<Vec<WatchPart>, ServiceError> {
    let mut positions = Positions::default();
    positions.reach(&range, position);
    let mut memory = relay.run(&mut positions, watcher).await?;
    let left: ResumePoints = positions.iter().map(|(range, position)| (range.clone(), position)).collect();
    let mut parts = memory.hold_during(watcher.open(left).boxed()).await?;
    if let Some(WatchPart { source: Source::Remote(relay), .. }) = parts.first_mut() {
        relay.memory = memory;
    }
    Ok(parts)
}
