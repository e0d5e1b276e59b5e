//! Membership in a consumer group, and the assignment of parts (partitions of the watched keys) to members.
//!
//! All members hold one shared lock, whose claims list the members in the order in which they joined.
//!
//! Invariants: members that see the same claims compute the same assignment; a member stays out of a group that was
//! created again with another definition.
//!
//! Not here: reading an assigned part (`part`).

use std::sync::Arc;
use std::time::Duration;

use futures::{TryFutureExt as _, TryStreamExt as _};
use kv_proto::slot::Slots;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::keys::{Definition, Keys};
use super::ready::DeliveryQueue;
use crate::error::{Error, Result};
use crate::lock::{CLAIM, Lock, LockRequest};
use crate::requests::{Get, Watch};
use crate::scope::Scope;
use crate::service_error::ServiceError;

/// The pause before a failed step is retried.
pub(super) const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// The state that all tasks of one member share.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) scope: Arc<Scope>,
    pub(super) name: String,
    pub(super) keys: Keys,
    pub(super) definition: Definition,
    pub(super) owner: String,
    pub(super) lease: Duration,
    /// The target number of changes per delivery.
    pub(super) full_at: usize,
    pub(super) ready: DeliveryQueue,
    /// Notified when a part finds that the group no longer has this member's definition.
    pub(super) staleness: Notify,
    pub(super) left: CancellationToken,
}

/// Determines the parts that are assigned to a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PartAssignment {
    /// The member's index in join order.
    index: usize,
    /// The number of members, or 0 if this member is not in the group.
    members: usize,
}

impl PartAssignment {
    /// Returns whether the part is assigned to this member. Assignments are contiguous, because sequentially numbered
    /// keys tend to hash to every second part.
    pub(super) fn has(self, part: u16, of: u16) -> bool {
        self.members > 0 && usize::from(part) * self.members / usize::from(of.max(1)) == self.index
    }
}

impl Member {
    /// Returns a request for one of the group's locks.
    pub(super) fn lock(&self, key: String) -> LockRequest {
        let lock = LockRequest::below(&self.scope, format!("consumer {}", self.name), key);
        lock.owner(self.owner.clone()).ttl(self.lease)
    }

    /// Joins the group, unless its definition has changed.
    pub(super) async fn join(&self) -> Result<Lock> {
        let membership = self.lock(self.keys.members()).shared().await?;
        self.check_definition().await?;
        Ok(membership)
    }

    /// Returns the error of a stale member, if the group no longer has this member's definition.
    async fn stale_error(&self) -> Result<Option<Error>> {
        Ok(match Get::new(&self.scope, self.keys.definition().into()).await? {
            Some(stored) if stored.value == self.definition.value => None,
            Some(_) => {
                let why = format!(
                    "consumer {:?} was deleted and created again with another prefix or number of partitions: leave it \
                     and join again",
                    self.name
                );
                Some(Error::foreseen(ServiceError::Refused { why, force: String::new() }))
            }
            None => Some(self.not_found()),
        })
    }

    async fn check_definition(&self) -> Result<()> {
        self.stale_error().await?.map_or(Ok(()), Err)
    }

    /// Returns whether the group still has this member's definition. If not, the member gives up its membership.
    pub(super) async fn is_current(&self) -> Result<bool> {
        let is_current = self.stale_error().await?.is_none();
        if !is_current {
            self.staleness.notify_one();
        }
        Ok(is_current)
    }

    pub(super) fn not_found(&self) -> Error {
        Error::foreseen(ServiceError::NotFound { what: "consumer".to_owned(), name: self.name.clone() })
    }

    /// Reports an error to the application, unless the error is transient.
    pub(super) fn report(&self, source: Option<u16>, error: Error) {
        if !is_retried_silently(&error) {
            self.ready.put(source, Err(error));
        }
    }

    /// Publishes the member's assignment until it leaves. Rejoins if its lease expires, or its definition is back.
    pub(super) async fn stay(self: Arc<Self>, first: Lock, share: watch::Sender<PartAssignment>) {
        let mut membership = Some(first);
        let stay = async {
            loop {
                if let Some(held) = &membership
                    && let Err(error) = self.share(held, &share).await
                {
                    // The next read of the claims covers any missed changes.
                    if !error.is_position_collected() {
                        self.report(None, error);
                    }
                    sleep(RETRY_BACKOFF).await;
                    continue;
                }
                share.send_replace(PartAssignment::default());
                membership = None;
                // Without the check, a stale member would take parts from the others for a moment.
                match self.check_definition().and_then(|()| self.join()).await {
                    Ok(again) => {
                        self.ready.take_back(None);
                        membership = Some(again);
                    }
                    Err(error) => {
                        self.report(None, error);
                        sleep(RETRY_BACKOFF).await;
                    }
                }
            }
        };
        self.left.run_until_cancelled(stay).await;
        if let Some(membership) = membership {
            // If the release fails, the membership expires with its lease.
            let _ = membership.release().await;
        }
    }

    /// Updates the assignment until this member's claim is gone, or the member is stale.
    async fn share(&self, membership: &Lock, share: &watch::Sender<PartAssignment>) -> Result<()> {
        let lock = self.lock(self.keys.members());
        // Watch before reading, so that no change is missed.
        let mut changes = Watch::new(&self.scope).prefix(lock.prefix()).keys_only().await?;
        loop {
            let members = lock.claims().await?;
            let Some(own) = members.iter().position(|member| member.token == membership.token()) else { return Ok(()) };
            let now = PartAssignment { index: own, members: members.len() };
            share.send_if_modified(|before| std::mem::replace(before, now) != now);
            tokio::select! {
                biased;
                () = self.staleness.notified() => if self.stale_error().await?.is_some() {
                    return Ok(());
                },
                changed = changes.try_next() => drop(changed?),
            }
        }
    }
}

/// Returns a watch of one part of a group's keys.
pub(super) fn watch_part(scope: &Arc<Scope>, definition: &Definition, part: u16) -> Result<Watch> {
    let slots =
        Slots::part(part, definition.parts).ok_or_else(|| Error::usage("a consumer has more parts than slots"))?;
    Ok(Watch::new(scope).prefix(definition.prefix.clone()).slots(slots))
}

/// Returns whether an error is retried without reporting it to the application.
fn is_retried_silently(error: &Error) -> bool {
    let was_missed = |error: &ServiceError| matches!(error, ServiceError::NotFound { what, .. } if what == CLAIM);
    error.is_transient() || error.service().is_some_and(was_missed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_has_one_member_and_parts_are_spread_evenly() {
        for members in 1..12 {
            let shares: Vec<PartAssignment> = (0..members).map(|index| PartAssignment { index, members }).collect();
            let counts: Vec<usize> =
                shares.iter().map(|share| (0..8).filter(|part| share.has(*part, 8)).count()).collect();
            assert!((0..8).all(|part| shares.iter().filter(|share| share.has(part, 8)).count() == 1));
            assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1, "{counts:?}");
        }
        assert!((0..8).all(|part| !PartAssignment::default().has(part, 8)));
    }
}
