//! What a member does with one part of a consumer's keys: it waits until the part is its own and nobody reads it, and delivers what changes.
//!
//! Invariants:
//! - the next changes are delivered once those before are acknowledged;
//! - a part that is another member's is given to it as soon as the program has nothing of it.
//!
//! Not here: whose a part is (member).

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, TryStreamExt as _};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::delivery::Delivery;
use super::keys::is_of_a_consumer;
use super::member::{Member, PAUSE, Share, watch_part};
use super::place::Place;
use crate::error::{Error, Result};
use crate::lock::Lock;
use crate::requests::{Batch, Commit, Event, WatchPosition, WatchStream};
use crate::service_error::ServiceError;

/// While nothing of the part changes, its position is written this often, or it would be too old one day.
const SAVE: Duration = Duration::from_secs(10);

/// Bytes after which nothing is added to a delivery.
const FULL_BYTES: usize = 1 << 20;

/// See the module.
pub(super) struct Part {
    member: Arc<Member>,
    number: u16,
    share: watch::Receiver<Share>,
}

impl Part {
    pub(super) fn new(member: &Arc<Member>, number: u16, share: watch::Receiver<Share>) -> Self {
        Self { member: member.clone(), number, share }
    }

    /// Until the member leaves.
    pub(super) async fn run(self) {
        let left = self.member.left.clone();
        while left.run_until_cancelled(self.becomes(true)).await.is_some() {
            if let Err(error) = self.hold().await {
                self.member.tell(Some(self.number), error);
                left.run_until_cancelled(sleep(PAUSE)).await;
            }
        }
    }

    /// Waits until the part is this member's, or another's.
    async fn becomes(&self, own: bool) {
        let mut share = self.share.clone();
        let _ = share.wait_for(|share| share.has(self.number, self.member.definition.parts) == own).await;
    }

    /// Reads it while it is this member's.
    async fn hold(&self) -> Result<()> {
        let left = &self.member.left;
        let gone = async {
            left.run_until_cancelled(self.becomes(false)).await;
        };
        let lock = self.member.lock(self.member.keys.reader(self.number));
        let Some(lock) = lock.unless(gone).await? else { return Ok(()) };
        let read = left.run_until_cancelled(self.read(&lock)).await;
        // If the cluster cannot be told, it goes to the next one after the lease.
        let _ = lock.release().await;
        read.unwrap_or(Ok(()))
    }

    async fn read(&self, lock: &Lock) -> Result<()> {
        let Member { scope, keys, definition, .. } = &*self.member;
        let Some(found) = Place::read(scope, keys.part(self.number)).await? else {
            let (what, name) = ("consumer".to_owned(), self.member.name.clone());
            return Err(Error::foreseen(ServiceError::NotFound { what, name }));
        };
        // Written anew, so that whoever had the part before acknowledges nothing any more.
        let position = found.position.clone();
        let Some(mut place) = found.write(lock.guard(Batch::new(scope)), position).await? else { return Ok(()) };
        let mut changes = watch_part(scope, definition, self.number)?.after(place.position.clone()).await?;
        let mut written_at = Instant::now();
        loop {
            let next = tokio::select! {
                biased;
                () = self.ends(lock) => return Ok(()),
                () = sleep_until(written_at + SAVE) => {
                    written_at = Instant::now();
                    let position = changes.position();
                    if position != place.position {
                        let Some(next) = place.write(Batch::new(scope), position).await? else { return Ok(()) };
                        place = next;
                    }
                    continue;
                }
                next = changes.try_next() => next?,
            };
            let Some(commit) = next else { return Ok(()) };
            let events = self.gather(commit, &mut changes);
            if !events.is_empty() {
                let Some(next) = self.deliver(lock, events, (place, changes.position())).await? else { return Ok(()) };
                (place, written_at) = (next, Instant::now());
            }
        }
    }

    /// Ready once the part is another member's.
    async fn ends(&self, lock: &Lock) {
        tokio::select! {
            () = self.becomes(false) => {}
            () = lock.lost() => {}
        }
    }

    /// What a commit changed, and those after it, as far as they are here.
    fn gather(&self, first: Commit, changes: &mut WatchStream) -> Vec<Event> {
        let (mut events, mut bytes, mut next) = (Vec::new(), 0, Some(first));
        while let Some(commit) = next {
            events.extend(commit.events.into_iter().filter(|event| !is_of_a_consumer(event.key())).inspect(|event| {
                bytes += event.key().len() + event.value().map_or(0, |value| value.len());
            }));
            if events.len() >= self.member.full_at || bytes >= FULL_BYTES {
                break;
            }
            // A failure comes again after these.
            next = changes.try_next().now_or_never().and_then(Result::ok).flatten();
        }
        events
    }

    /// Gives changes to the program and waits until they are acknowledged; None if they have to be read again.
    async fn deliver(
        &self,
        lock: &Lock,
        events: Vec<Event>,
        (before, after): (Place, WatchPosition),
    ) -> Result<Option<Place>> {
        let (delivery, mut acknowledged) =
            Delivery::new(events, self.number, before.clone(), after.clone(), lock.validity());
        let (ready, source) = (&self.member.ready, Some(self.number));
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
            return Ok(Some(Place { version, position: after, ..before }));
        }
        // Given up; or a transaction acknowledged them, or a write whose answer was lost.
        let now = Place::read(&before.scope, before.key).await?;
        Ok(now.filter(|now| now.position == after))
    }
}
