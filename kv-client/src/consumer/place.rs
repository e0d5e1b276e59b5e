//! How far a part of a consumer was acknowledged.
//!
//! Invariants: a position is written only over the one that its writer knows, so of two that have a part one writes nothing.
//!
//! Not here: who has the part (part).

use std::sync::Arc;

use kv_proto::timestamp::Timestamp;

use crate::data::Entry;
use crate::error::{Error, Result};
use crate::requests::{Batch, BatchResult, Get, WatchPosition};
use crate::scope::Scope;

/// See the module.
#[derive(Clone, Debug)]
pub(super) struct Place {
    pub(super) scope: Arc<Scope>,
    /// Where it is written.
    pub(super) key: String,
    /// Of when it was written.
    pub(super) version: Timestamp,
    pub(super) position: WatchPosition,
}

impl Place {
    /// As it is written; None if the consumer is gone.
    pub(super) async fn read(scope: &Arc<Scope>, key: String) -> Result<Option<Self>> {
        let Some(entry) = Get::new(scope, (&key).into()).await? else { return Ok(None) };
        let position = position(&entry)?;
        Ok(Some(Self { scope: scope.clone(), key, version: entry.version, position }))
    }

    /// Has a batch write the next position, and be applied only if this one is still the last.
    pub(super) fn advance(&self, batch: Batch, next: &WatchPosition) -> Batch {
        batch.require_version(&self.key, self.version).put(&self.key, next.to_bytes())
    }

    /// Writes the next position; None if somebody else wrote one, or the batch had a condition that does not hold.
    pub(super) async fn write(&self, batch: Batch, next: WatchPosition) -> Result<Option<Self>> {
        Ok(match self.advance(batch, &next).await? {
            BatchResult::Applied { version, .. } => Some(Self { version, position: next, ..self.clone() }),
            BatchResult::Refused { .. } => None,
        })
    }
}

/// What the key of a part holds. A part may have no keys, and then its position is empty.
pub(super) fn position(entry: &Entry) -> Result<WatchPosition> {
    if entry.value.is_empty() {
        return Ok(WatchPosition::default());
    }
    let damaged = || Error::usage(format!("key {} holds no position: reset the consumer", entry.key.escape_ascii()));
    WatchPosition::from_bytes(&entry.value).ok_or_else(damaged)
}
