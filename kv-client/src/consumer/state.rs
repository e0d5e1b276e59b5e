//! Lists, inspects, resets and deletes consumer groups without joining them.
//!
//! Not here: consuming changes (`member`, `part`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use kv_proto::timestamp::Timestamp;
use tokio::time::{Instant, timeout};

use super::ConsumerRequest;
use super::checkpoint::position;
use super::keys::{self, Definition, Keys, deliverable, is_consumer_state};
use super::member::watch_part;
use crate::data::Entry;
use crate::error::{Error, Result};
use crate::lock::{LockClaim, read_claims};
use crate::requests::{Batch, Scan, WatchPosition};
use crate::scope::Scope;
use crate::service_error::ServiceError;

/// How long to wait for a part's first unacknowledged change. A node sends an existing change at once.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(1);
const BACKLOG_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A consumer of a keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerListing {
    /// The group's name.
    pub name: String,
    /// The watched prefix; empty for all keys.
    pub prefix: Bytes,
    /// The number of parts.
    pub parts: u16,
}

/// The current state of a consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerState {
    /// The watched prefix; empty for all keys.
    pub prefix: Bytes,
    /// The members, in join order.
    pub members: Vec<LockClaim>,
    /// The parts, by number.
    pub parts: Vec<ConsumerPart>,
}

/// The state of one part of a consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerPart {
    /// The member that reads it.
    pub reader: Option<LockClaim>,
    /// The version of the first change that is not acknowledged.
    pub waiting: Option<Timestamp>,
    /// Whether the part's position was compacted, so that the group must be reset.
    pub is_lost: bool,
}

/// Lists the consumer groups of a keyspace, sorted by name.
pub(crate) async fn list(scope: &Arc<Scope>) -> Result<Vec<ConsumerListing>> {
    let all: Vec<Entry> = Scan::new(scope).prefix(keys::all()).stream().try_collect().await?;
    let listing = |entry: &Entry| {
        let name = keys::defined(&entry.key)?.to_owned();
        let Definition { prefix, parts, .. } = Definition::read(&entry.value)?;
        Some(ConsumerListing { name, prefix, parts })
    };
    let mut listed: Vec<_> = all.iter().filter_map(listing).collect();
    listed.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(listed)
}

impl ConsumerRequest {
    /// Returns the group's state without joining it, or `None` if the group does not exist.
    ///
    /// # Errors
    /// If a request to the cluster fails.
    pub async fn state(&self) -> Result<Option<ConsumerState>> {
        let keys = Keys::new(&self.name)?;
        let Some(definition) = self.defined(&keys).await? else { return Ok(None) };
        let now = self.positions(&definition, None).await?;
        let entries = self.entries(&keys).await?;
        let part = |(part, now): (u16, WatchPosition)| {
            let reader = claims(&entries, &keys.reader(part)).into_iter().find(|claim| claim.holds);
            let key = keys.part(part);
            let definition = &definition;
            let position = entries.iter().find(|entry| entry.key == key).map(position).transpose();
            async move {
                let waiting = match position? {
                    Some(position) => self.waiting(definition, part, position, Some(&now)).await,
                    None => Ok(None),
                };
                match waiting {
                    Ok(waiting) => Ok(ConsumerPart { reader, waiting, is_lost: false }),
                    Err(error) if is_refused_position(&error) => {
                        Ok(ConsumerPart { reader, waiting: None, is_lost: true })
                    }
                    Err(error) => Err(error),
                }
            }
        };
        let parts = try_join_all((0..).zip(now).map(part)).await?;
        Ok(Some(ConsumerState { prefix: definition.prefix, members: claims(&entries, &keys.members()), parts }))
    }

    /// The first change after a position. Returns early once it has reached `now` without finding one.
    pub(super) async fn waiting(
        &self,
        definition: &Definition,
        part: u16,
        position: WatchPosition,
        now: Option<&WatchPosition>,
    ) -> Result<Option<Timestamp>> {
        let mut changes = watch_part(&self.scope, definition, part)?.keys_only().after(position).await?;
        let until = Instant::now() + BACKLOG_TIMEOUT;
        let interval = if now.is_some() { BACKLOG_POLL_INTERVAL } else { BACKLOG_TIMEOUT };
        while !now.is_some_and(|now| changes.position().reaches(now)) && Instant::now() < until {
            let Ok(next) = timeout(interval, changes.try_next()).await else { continue };
            let Some(commit) = next? else { break };
            if let Some(first) = deliverable(commit.events).first() {
                return Ok(Some(first.version()));
            }
        }
        Ok(None)
    }

    /// Moves the group, including its running members, to the current time or to [`after`](Self::after). Returns false
    /// if the group does not exist.
    ///
    /// # Errors
    /// If a request to the cluster fails.
    pub async fn reset(&self) -> Result<bool> {
        let keys = Keys::new(&self.name)?;
        let Some(definition) = self.defined(&keys).await? else { return Ok(false) };
        let batch = Batch::new(&self.scope).require_value(keys.definition(), &definition.value);
        Ok(self.begin(&keys, &definition, batch).await?.await?.applied())
    }

    /// Deletes the group. Returns false if it does not exist.
    ///
    /// # Errors
    /// If the group has members, or a request to the cluster fails.
    pub async fn delete(&self) -> Result<bool> {
        let keys = Keys::new(&self.name)?;
        let Some(definition) = self.defined(&keys).await? else { return Ok(false) };
        let entries = self.entries(&keys).await?;
        if let Some(member) = claims(&entries, &keys.members()).first() {
            let why = format!("consumer {:?} has members, such as {:?}: stop them first", self.name, member.owner);
            return Err(Error::foreseen(ServiceError::Refused { why, force: String::new() }));
        }
        let batch = Batch::new(&self.scope).require_value(keys.definition(), definition.value);
        let state = entries.iter().filter(|entry| is_consumer_state(&entry.key));
        let batch = state.fold(batch, |batch, entry| batch.delete(&entry.key));
        Ok(batch.await?.applied())
    }

    async fn entries(&self, keys: &Keys) -> Result<Vec<Entry>> {
        Scan::new(&self.scope).prefix(keys.definition()).stream().try_collect().await
    }
}

/// Returns whether a node refused a position: as compacted, or as invalid because its keyspace was deleted.
pub(super) fn is_refused_position(error: &Error) -> bool {
    error.is_position_collected() || matches!(error.service(), Some(ServiceError::Invalid { .. }))
}

/// Returns the claims of the lock with this key.
pub(super) fn claims(entries: &[Entry], lock: &str) -> Vec<LockClaim> {
    let own = |entry: &&Entry| entry.key.strip_prefix(lock.as_bytes()).is_some_and(|rest| rest.starts_with(b":"));
    read_claims(&entries.iter().filter(own).cloned().collect::<Vec<_>>())
}
