//! Startup recovery for Raft logs without data. They occur when a node crashes after a shard split and before the next
//! flush, which loses the child replica but not its log.
//!
//! The child's log proves that this node had applied the split entry. That entry is therefore marked committed, and
//! replaying it recreates the child.
//!
//! Not here: leftover logs of destroyed replicas (`context`).

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;

use futures::StreamExt as _;
use kv_proto::ids::{ReplicaId, ShardId};
use openraft::storage::RaftLogStorage as _;
use openraft::{EntryPayload, RaftLogReader as _};

use super::errors::StartError;
use crate::admin_command::AdminCommand;
use crate::data_engine::DataEngine;
use crate::log_store::{LogEngine, LogError};

/// Returns the `orphans` that replaying a split will recreate, and marks those split entries as committed.
pub(crate) async fn expected(
    log: &LogEngine,
    data: &DataEngine,
    orphans: &BTreeMap<ShardId, ReplicaId>,
) -> Result<BTreeSet<ShardId>, StartError> {
    let mut expected = BTreeSet::new();
    if orphans.is_empty() {
        return Ok(expected);
    }
    let applied: BTreeMap<ShardId, u64> =
        data.replicas().into_iter().filter_map(|held| Some((held.shard, held.applied?.index))).collect();
    let failed = |shard, reason: std::io::Error| LogError::Read { shard, reason: reason.to_string() };
    for (shard, replica) in log.shards() {
        let mut store = log.store(shard, replica)?;
        let from = applied.get(&shard).map_or(0, |applied| applied + 1);
        let from = from.max(store.bounds().last_purged_log_id.map_or(0, |purged| purged.index + 1));
        let Some(last) = store.bounds().last_log_id.filter(|last| last.index >= from) else { continue };
        let mut reader = store.get_log_reader().await;
        let mut committed = store.read_committed().await.map_err(|error| failed(shard, error))?;
        {
            let mut entries = pin!(reader.entries_stream(from..=last.index).await);
            while let Some(entry) = entries.next().await {
                let entry = entry.map_err(|error| failed(shard, error))?;
                let EntryPayload::Normal(batch) = &entry.payload else { continue };
                if let Some((_, AdminCommand::Split(split) | AdminCommand::SplitWithJournal(split))) = batch.changes_range()
                    && orphans.contains_key(&ShardId(split.child))
                    // Only the first entry counts, because a repeated proposal may never have been committed.
                    && expected.insert(ShardId(split.child))
                {
                    committed = committed.max(Some(entry.log_id));
                }
            }
        }
        store.save_committed(committed).await.map_err(|error| failed(shard, error))?;
    }
    Ok(expected)
}
