//! Validates a read-only Redis round against this node's replicas, with one ReadIndex per shard instead of one request
//! per key.
//!
//! A row that has the same version before and after an instant had it at that instant. A missing row has no version,
//! so its shard must have applied nothing in between. The instant is the start of the validation.
//!
//! Not here: validation by requests or through the log (`rounds`).

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::try_join_all;
use kv_proto::limits::BATCH_OPERATIONS_MAX;
use kv_raft::data_engine::ReadKeys;
use kv_raft::replica::ReadMode;
use tokio::time::timeout;

use super::calls::Database;
use super::rows::{LocalReplica, READ_TIMEOUT};

/// Returns whether all conditions held at one instant, or `None` if the replicas cannot tell. Their views must have
/// been taken before the call.
pub(super) async fn validate_locally(
    database: &Database,
    replicas: &[LocalReplica],
    conditions: &[(Bytes, Option<u64>)],
) -> Option<bool> {
    // More rows would occupy the worker thread for too long.
    if conditions.len() > BATCH_OPERATIONS_MAX {
        return None;
    }
    let current = ReadMode::Stale { max_staleness: Some(Duration::ZERO) };
    let catch_ups: Vec<_> = replicas.iter().map(|local| local.replica.read(current)).collect();
    timeout(READ_TIMEOUT, try_join_all(catch_ups)).await.ok()?.ok()?;
    for (key, version) in conditions {
        let key = database.space.encode(key);
        let before = replicas.iter().find(|before| before.view.range().contains(&key))?;
        // Give up on a locked key. The view must be newer than that check, because a snapshot may release the lock.
        let view = before.replica.settled(ReadKeys::Keys(&[&key]), None).now_or_never()?.ok()?;
        if view.get_cached(&key).ok()??.map(|row| row.commit.0) != *version {
            return Some(false);
        }
        if version.is_none() && !before.view.is_latest() {
            return None;
        }
    }
    Some(true)
}
