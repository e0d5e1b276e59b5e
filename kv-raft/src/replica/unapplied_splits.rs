//! Keeps the keys of a split child on a majority of disks until the child has committed an entry.
//!
//! A split commits once a majority has its entry in the parent's log. Until a replica applies that entry, its copy of
//! the child consists of the parent's rows and log. Three things could discard that copy (ADR 0112):
//!
//! | event | prevention |
//! |---|---|
//! | a snapshot of the narrower parent | the snapshot names the last split, and the replica first applies that entry |
//! | an empty replica of the child | the node creates none while the parent's log has the entry |
//! | the removal of the parent's replica | the parent keeps its voters and keys until the child has committed an entry |
//!
//! The parent also waits with its next split, so that snapshots need to name only one.
//!
//! Not here: proposing a split (`split`); children that a crash has undone (`orphan_logs`).

use std::io;
use std::pin::pin;

use futures::TryStreamExt as _;
use kv_proto::ids::ShardId;
use openraft::raft::{AppendEntriesRequest, AppendError};
use openraft::storage::RaftLogStorage as _;
use openraft::{EntryPayload, RaftLogReader as _};

use super::{MembershipError, Replica};
use crate::admin_command::AdminCommand;
use crate::log_store::LogStore;
use crate::types::{BIRTH, LogId, SplitEntry, Vote};

/// Returns the split entries of a log after `applied`, in order. Any of them may be uncommitted or have no effect.
pub(super) async fn split_entries(log: &mut LogStore, applied: Option<LogId>) -> io::Result<Vec<SplitEntry>> {
    let bounds = log.bounds();
    let from = applied.max(bounds.last_purged_log_id).map_or(0, |known| known.index + 1);
    let Some(last) = bounds.last_log_id.filter(|last| last.index >= from) else { return Ok(Vec::new()) };
    let mut reader = log.get_log_reader().await;
    let mut entries = pin!(reader.entries_stream(from..=last.index).await);
    let mut splits = Vec::new();
    while let Some(entry) = entries.try_next().await? {
        if let EntryPayload::Normal(batch) = &entry.payload
            && let Some((_, AdminCommand::Split(split) | AdminCommand::SplitWithJournal(split))) = batch.changes_range()
        {
            splits.push(SplitEntry { log_id: entry.log_id, child: ShardId(split.child) });
        }
    }
    Ok(splits)
}

/// Returns the last of the `splits` that is certainly committed: its leader also wrote one of the `committed` entries,
/// at the same or a later index.
fn last_committed(splits: &[SplitEntry], committed: &[LogId]) -> Option<LogId> {
    let is_committed =
        |id: &LogId| committed.iter().any(|known| known.leader_id == id.leader_id && known.index >= id.index);
    splits.iter().map(|split| split.log_id).rfind(is_committed)
}

impl Replica {
    /// Returns the split entries that this replica has logged and not applied.
    pub async fn unapplied_splits(&self) -> io::Result<Vec<SplitEntry>> {
        let applied = self.context.data.replica_state(self.shard)?.progress().applied;
        split_entries(&mut self.log.clone(), applied).await
    }

    /// Applies the log through the last split that a snapshot shows to be committed, before that snapshot replaces the
    /// log and the rows. `vote` is the sender's, and `committed` lists entries that the snapshot covers.
    pub(super) async fn apply_committed_splits(&self, vote: Vote, committed: &[LogId]) -> Result<(), String> {
        let splits = self.unapplied_splits().await.map_err(|error| error.to_string())?;
        let Some(split) = last_committed(&splits, committed) else { return Ok(()) };
        tracing::info!(shard = %self.shard, index = split.index, "applying a split before receiving a snapshot");
        self.wake();
        // The heartbeat that the leader would send if it still had the entry.
        let heartbeat =
            AppendEntriesRequest { vote, prev_log_id: Some(split), entries: Vec::new(), leader_commit: Some(split) };
        let appended = self.raft.append_entries(heartbeat).await.map_err(|error| error.to_string())?;
        match appended {
            Ok(_) => self.wait_applied(split.index).await.map_err(|error| error.to_string()),
            // Raft refuses the snapshot too, and returns the newer vote to the sender.
            Err(AppendError::HigherVote(_)) => Ok(()),
            Err(conflict) => Err(conflict.to_string()),
        }
    }

    /// Returns the child of the shard's last split, unless this node has seen that child commit an entry. Requires the
    /// leader.
    pub async fn unconfirmed_child(&self) -> Result<Option<ShardId>, MembershipError> {
        self.confirmed_status().await?;
        let data = &self.context.data;
        let last_split = data.replica_state(self.shard).map_err(|_| MembershipError::Stopped)?.progress().last_split;
        let has_committed = |child| data.replica_state(child).is_ok_and(|held| held.progress().applied > Some(BIRTH));
        Ok(last_split.map(|split| split.child).filter(|child| !has_committed(*child)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log_store::tests::log_id;

    #[test]
    fn a_split_counts_as_committed_only_by_an_entry_of_the_same_leader() {
        let splits = [log_id(2, 5), log_id(3, 9)].map(|log_id| SplitEntry { log_id, child: ShardId(8) });
        assert_eq!(last_committed(&splits, &[log_id(2, 5), log_id(4, 20)]), Some(log_id(2, 5)));
        assert_eq!(last_committed(&splits, &[log_id(2, 5), log_id(3, 20)]), Some(log_id(3, 9)));
        assert_eq!(last_committed(&splits, &[log_id(2, 4), log_id(4, 9)]), None);
    }
}
