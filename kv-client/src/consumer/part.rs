//! Reads one part (a partition of the watched keys) of a consumer group: waits until the part is assigned to this
//! member, locks it, and delivers its changes.
//!
//! Invariants:
//! - a delivery follows only after the previous one is acknowledged;
//! - a reassigned part is released as soon as the application holds no delivery from it.
//!
//! Not here: the assignment of parts (`member`).

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::checkpoint::Checkpoint;
use super::delivery::Delivery;
use super::keys::deliverable;
use super::member::{Member, PartAssignment, RETRY_BACKOFF, watch_part};
use super::redelivery::{Attempts, redelivery_delay};
use crate::error::Result;
use crate::lock::Lock;
use crate::requests::{Batch, Commit, Event, WatchPosition, WatchStream};

/// An idle part stores its position this often, so that the position is not compacted.
const IDLE_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);

/// Bytes after which nothing is added to a delivery.
const FULL_BYTES: usize = 1 << 20;

/// The task that reads one part for a member.
pub(super) struct Part {
    member: Arc<Member>,
    number: u16,
    share: watch::Receiver<PartAssignment>,
    attempts: Mutex<Attempts>,
}

impl Part {
    pub(super) fn new(member: &Arc<Member>, number: u16, share: watch::Receiver<PartAssignment>) -> Self {
        Self { member: member.clone(), number, share, attempts: Mutex::default() }
    }

    /// Runs until the member leaves.
    pub(super) async fn run(self) {
        let left = self.member.left.clone();
        while left.run_until_cancelled(self.becomes(true)).await.is_some() {
            if let Err(error) = self.hold().await {
                self.member.report(Some(self.number), error);
                left.run_until_cancelled(sleep(RETRY_BACKOFF)).await;
            }
        }
    }

    /// Waits until the part is this member's, or another's.
    async fn becomes(&self, own: bool) {
        let mut share = self.share.clone();
        let _ = share.wait_for(|share| share.has(self.number, self.member.definition.parts) == own).await;
    }

    /// Locks the part and reads it while it is assigned to this member.
    async fn hold(&self) -> Result<()> {
        let left = &self.member.left;
        let gone = async {
            left.run_until_cancelled(self.becomes(false)).await;
        };
        let lock = self.member.lock(self.member.keys.reader(self.number));
        let Some(lock) = lock.unless(gone).await? else { return Ok(()) };
        let read = left.run_until_cancelled(self.read(&lock)).await;
        // If the release fails, the lock expires with its lease.
        let _ = lock.release().await;
        read.unwrap_or(Ok(()))
    }

    /// Rewrites the part's position. Its new version fences off the previous reader, and all later writes are conditional
    /// on that version, and so on the group's definition. Returns `None` if the part must be locked again.
    async fn take_over(&self, lock: &Lock) -> Result<Option<Checkpoint>> {
        let Member { scope, keys, definition, .. } = &*self.member;
        let found = Checkpoint::read(scope, keys.part(self.number)).await?;
        if let Some(found) = &found {
            let batch = lock.guard(Batch::new(scope)).require_value(keys.definition(), &definition.value);
            if let Some(taken) = found.write(batch, found.position.clone()).await? {
                return Ok(Some(taken));
            }
        }
        if !self.member.is_current().await? {
            // The member reports the error, and gives up all its parts.
            let _ = timeout(RETRY_BACKOFF, self.becomes(false)).await;
        } else if found.is_none() {
            return Err(self.member.not_found());
        }
        Ok(None)
    }

    async fn read(&self, lock: &Lock) -> Result<()> {
        let Member { scope, definition, .. } = &*self.member;
        let Some(mut checkpoint) = self.take_over(lock).await? else { return Ok(()) };
        let mut changes = watch_part(scope, definition, self.number)?.after(checkpoint.position.clone()).await?;
        let mut written_at = Instant::now();
        loop {
            let next = tokio::select! {
                biased;
                () = self.ends(lock) => return Ok(()),
                () = sleep_until(written_at + IDLE_CHECKPOINT_INTERVAL) => {
                    written_at = Instant::now();
                    let position = changes.position();
                    if position != checkpoint.position {
                        let Some(next) = checkpoint.write(Batch::new(scope), position).await? else { return Ok(()) };
                        checkpoint = next;
                    }
                    continue;
                }
                next = changes.try_next() => next?,
            };
            let Some(commit) = next else { return Ok(()) };
            let events = self.gather(commit, &mut changes);
            if !events.is_empty() {
                let Some(next) = self.deliver(lock, events, checkpoint, changes.position()).await? else {
                    return Ok(());
                };
                (checkpoint, written_at) = (next, Instant::now());
            }
        }
    }

    /// Completes when the part is reassigned or its lock is lost.
    async fn ends(&self, lock: &Lock) {
        tokio::select! {
            () = self.becomes(false) => {}
            () = lock.lost() => {}
        }
    }

    /// Collects the events of a commit, and of later commits that have already arrived.
    fn gather(&self, first: Commit, changes: &mut WatchStream) -> Vec<Event> {
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(commit) = next {
            events.extend(deliverable(commit.events).into_iter().inspect(|event| {
                bytes += event.key().len() + event.value().map_or(0, |value| value.len());
            }));
            if events.len() >= self.member.full_at || bytes >= FULL_BYTES {
                break;
            }
            // The stream repeats an error on the next call.
            next = changes.try_next().now_or_never().and_then(Result::ok).flatten();
        }
        events
    }

    /// Gives changes to the program and waits until they are acknowledged; None if they have to be read again.
    async fn deliver(
        &self,
        lock: &Lock,
        events: Vec<Event>,
        before: Checkpoint,
        after: WatchPosition,
    ) -> Result<Option<Checkpoint>> {
        let attempt = self.attempts.lock().next(&before.position);
        let (delivery, mut acknowledged) =
            Delivery::new(events, self.number, attempt, before.clone(), after.clone(), lock.validity());
        let ready = &self.member.ready;
        let source = Some(self.number);
        ready.put(source, Ok(delivery));
        let acknowledged = tokio::select! {
            acknowledged = &mut acknowledged => acknowledged,
            () = self.ends(lock) => {
                if ready.take_back(source) {
                    return Ok(None);
                }
                acknowledged.await
            }
        };
        if let Ok(version) = acknowledged {
            return Ok(Some(Checkpoint { version, position: after, ..before }));
        }
        // The delivery was dropped, or acknowledged by a transaction or by a write whose response was lost.
        self.attempts.lock().release();
        match Checkpoint::read(&before.scope, before.key).await? {
            Some(now) if now.position == after => Ok(self.member.is_current().await?.then_some(now)),
            Some(now) if now.position == before.position => {
                let _ = timeout(redelivery_delay(attempt), self.ends(lock)).await;
                Ok(None)
            }
            Some(_) | None => Ok(None),
        }
    }
}
