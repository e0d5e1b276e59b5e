//! The stored position up to which one part of a consumer group is acknowledged, like a committed offset in Kafka.
//!
//! Invariants: each update is a compare-and-set on the version, so only one of two competing readers succeeds.
//!
//! Not here: which member reads the part (`part`).

use std::sync::Arc;

use kv_proto::timestamp::Timestamp;

use crate::data::Entry;
use crate::error::{Error, Result};
use crate::requests::{Batch, BatchResult, Get, WatchPosition};
use crate::scope::Scope;

/// A part's acknowledged position, with the key and version under which it is stored.
#[derive(Clone, Debug)]
pub(super) struct Checkpoint {
    pub(super) scope: Arc<Scope>,
    /// The key that stores the position.
    pub(super) key: String,
    /// The key's version.
    pub(super) version: Timestamp,
    pub(super) position: WatchPosition,
}

impl Checkpoint {
    /// Reads the checkpoint. Returns `None` if the group was deleted.
    pub(super) async fn read(scope: &Arc<Scope>, key: String) -> Result<Option<Self>> {
        let Some(entry) = Get::new(scope, (&key).into()).await? else { return Ok(None) };
        let position = position(&entry)?;
        Ok(Some(Self { scope: scope.clone(), key, version: entry.version, position }))
    }

    /// Adds the next position to a batch, on the condition that this checkpoint is still current.
    pub(super) fn advance(&self, batch: Batch, next: &WatchPosition) -> Batch {
        batch.require_version(&self.key, self.version).put(&self.key, next.to_bytes())
    }

    /// Stores the next position. Returns `None` if the checkpoint has changed or another condition of the batch failed.
    pub(super) async fn write(&self, batch: Batch, next: WatchPosition) -> Result<Option<Self>> {
        Ok(match self.advance(batch, &next).await? {
            BatchResult::Applied { version, .. } => Some(Self { version, position: next, ..self.clone() }),
            BatchResult::Refused { .. } => None,
        })
    }
}

/// Parses a stored position. A part that covers no keys has an empty position.
pub(super) fn position(entry: &Entry) -> Result<WatchPosition> {
    if entry.value.is_empty() {
        return Ok(WatchPosition::default());
    }
    let damaged = || Error::usage(format!("key {} holds no position: reset the consumer", entry.key.escape_ascii()));
    WatchPosition::from_bytes(&entry.value).ok_or_else(damaged)
}
