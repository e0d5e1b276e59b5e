//! One of those who share a consumer's keys: who they are, and which parts are whose.
//!
//! Members share a lock, so its claims list them in the order in which they came.
//!
//! Invariants: members that see the same claims agree on whose each part is.
//!
//! Not here: what a member does with a part (part).

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use kv_proto::slot::Slots;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::keys::{Definition, Keys};
use super::ready::Ready;
use crate::error::{Error, Result};
use crate::lock::{Lock, LockRequest};
use crate::requests::Watch;
use crate::scope::Scope;
use crate::service_error::ServiceError;

/// Before something is tried again that failed.
pub(super) const PAUSE: Duration = Duration::from_secs(1);

/// What all that a member does goes by.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) scope: Arc<Scope>,
    pub(super) name: String,
    pub(super) keys: Keys,
    pub(super) definition: Definition,
    pub(super) owner: String,
    pub(super) lease: Duration,
    /// A delivery with so many changes is full.
    pub(super) full_at: usize,
    pub(super) ready: Ready,
    pub(super) left: CancellationToken,
}

/// Which parts a member has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Share {
    /// Its place among the members.
    place: usize,
    /// How many there are; 0 if it is none of them.
    members: usize,
}

impl Share {
    /// Neighbours go together: keys that people count up lie in every other part.
    pub(super) fn has(self, part: u16, of: u16) -> bool {
        self.members > 0 && usize::from(part) * self.members / usize::from(of.max(1)) == self.place
    }
}

impl Member {
    /// A lock of this consumer's.
    pub(super) fn lock(&self, key: String) -> LockRequest {
        let lock = LockRequest::below(&self.scope, format!("consumer {}", self.name), key);
        lock.owner(self.owner.clone()).ttl(self.lease)
    }

    /// Becomes one of the members.
    pub(super) async fn join(&self) -> Result<Lock> {
        self.lock(self.keys.members()).shared().await
    }

    /// Tells the program of a failure, unless it passes by itself.
    pub(super) fn tell(&self, source: Option<u16>, error: Error) {
        if !passes(&error) {
            self.ready.put(source, Err(error));
        }
    }

    /// Says which parts it has, until it leaves. If the cluster took it for dead, it joins again.
    pub(super) async fn stay(self: Arc<Self>, mut place: Lock, share: watch::Sender<Share>) {
        let stay = async {
            loop {
                if let Err(error) = self.share(&place, &share).await {
                    // Who came and went meanwhile is seen by the next look.
                    if !error.is_position_collected() {
                        self.tell(None, error);
                    }
                    sleep(PAUSE).await;
                    continue;
                }
                share.send_replace(Share::default());
                match self.join().await {
                    Ok(again) => place = again,
                    Err(error) => {
                        self.tell(None, error);
                        sleep(PAUSE).await;
                    }
                }
            }
        };
        self.left.run_until_cancelled(stay).await;
        // If the cluster cannot be told, it misses this member after its lease.
        let _ = place.release().await;
    }

    /// Until it is none of the members any more.
    async fn share(&self, place: &Lock, share: &watch::Sender<Share>) -> Result<()> {
        let lock = self.lock(self.keys.members());
        // From before the look, so that nothing is missed in between.
        let mut changes = Watch::new(&self.scope).prefix(lock.prefix()).keys_only().await?;
        loop {
            let members = lock.claims().await?;
            let Some(own) = members.iter().position(|member| member.token == place.token()) else { return Ok(()) };
            let now = Share { place: own, members: members.len() };
            share.send_if_modified(|before| std::mem::replace(before, now) != now);
            changes.try_next().await?;
        }
    }
}

/// A watch of one part of what a consumer follows.
pub(super) fn watch_part(scope: &Arc<Scope>, definition: &Definition, part: u16) -> Result<Watch> {
    let slots =
        Slots::part(part, definition.parts).ok_or_else(|| Error::usage("a consumer has more parts than slots"))?;
    Ok(Watch::new(scope).prefix(definition.prefix.clone()).slots(slots))
}

/// Whether something is worth another try without a word to the program.
fn passes(error: &Error) -> bool {
    let was_missed = |error: &ServiceError| matches!(error, ServiceError::NotFound { what, .. } if what == "claim");
    error.passes() || error.service().is_some_and(was_missed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_is_one_members_and_all_have_as_many() {
        for members in 1..12 {
            let shares: Vec<Share> = (0..members).map(|place| Share { place, members }).collect();
            let counts: Vec<usize> =
                shares.iter().map(|share| (0..8).filter(|part| share.has(*part, 8)).count()).collect();
            assert!((0..8).all(|part| shares.iter().filter(|share| share.has(part, 8)).count() == 1));
            assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1, "{counts:?}");
        }
        assert!((0..8).all(|part| !Share::default().has(part, 8)));
    }
}
