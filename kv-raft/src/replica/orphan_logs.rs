//! Startup recovery for Raft logs without data. They occur when a node crashes after a shard split and before the next
//! flush, which loses the child replica but not its log.
//!
//! The child's log proves that this node had applied the split entry. That entry is therefore marked committed, and
//! replaying it recreates the child. The log of a destroyed replica proves nothing, because that replica may have come
//! from a snapshot.
//!
//! Not here: leftover logs of destroyed replicas (`context`).

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::ids::{ReplicaId, ShardId};
use openraft::storage::RaftLogStorage as _;

use super::errors::StartError;
use super::unapplied_splits::split_entries;
use crate::data_engine::DataEngine;
use crate::log_store::{LogEngine, LogError};
use crate::types::LogId;

/// Returns the `orphans` that replaying a split will recreate, and marks those split entries as committed.
pub(crate) async fn expected(
    log: &LogEngine,
    data: &DataEngine,
    orphans: &BTreeMap<ShardId, ReplicaId>,
) -> Result<BTreeSet<ShardId>, StartError> {
    let mut children = BTreeSet::new();
    for (shard, replica) in orphans {
        if !data.was_destroyed(*shard, *replica)? {
            children.insert(*shard);
        }
    }
    let mut expected = BTreeSet::new();
    if children.is_empty() {
        return Ok(expected);
    }
    let applied: BTreeMap<ShardId, LogId> =
        data.replicas().into_iter().filter_map(|held| Some((held.shard, held.applied?))).collect();
    for (shard, replica) in log.shards() {
        let failed = |reason: std::io::Error| LogError::Read { shard, reason: reason.to_string() };
        let mut store = log.store(shard, replica)?;
        let mut splits = split_entries(&mut store, applied.get(&shard).copied()).await.map_err(failed)?;
        // Only the first entry counts, because a repeated proposal may never have been committed.
        splits.retain(|split| children.contains(&split.child) && expected.insert(split.child));
        if let Some(split) = splits.last() {
            let committed = store.read_committed().await.map_err(failed)?;
            store.save_committed(committed.max(Some(split.log_id))).await.map_err(failed)?;
        }
    }
    Ok(expected)
}
