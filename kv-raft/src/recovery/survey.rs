//! Describes the replicas of a stopped node, so that a recovery can be planned.
//!
//! It first replays the committed log, as a start would. The last flush may precede a split, whose child then exists
//! only in the parent's log.
//!
//! Invariants: no entry is applied that a leader could still replace; no vote or entry changes.
//!
//! Not here: choosing the replicas to recover (kv-node); forcing their membership (`recovery`).

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;

use futures::TryStreamExt as _;
use kv_proto::ids::ShardId;
use kv_proto::timestamp::Timestamp;
use openraft::storage::{RaftLogStorage as _, RaftStateMachine as _};
use openraft::{EntryPayload, RaftLogReader as _};
use prometheus_client::registry::Registry;

use super::{RecoveryError, open_log, unfinished};
use crate::admin_command::AdminCommand;
use crate::data_engine::{DataEngine, ReplicaRecord};
use crate::log_store::{LogEngine, LogStore};
use crate::metrics::RaftMetrics;
use crate::replica::orphan_logs;
use crate::transaction::UnresolvedTransaction;
use crate::types::{LogId, Membership};

/// A replica's state, as it would be if its whole log were committed.
#[derive(Clone, Debug)]
pub struct SurveyedReplica {
    /// The applied state.
    pub record: ReplicaRecord,
    /// The last entry.
    pub last: LogId,
    /// The newest membership.
    pub membership: Membership,
    /// The time of the newest command.
    pub last_write: Timestamp,
    /// An upper bound on the version of the key range.
    pub range_epoch: u64,
    /// The shards that unapplied entries split off.
    pub pending_children: Vec<ShardId>,
    /// The unresolved cross-shard transactions.
    pub unfinished: Vec<UnresolvedTransaction>,
    /// Whether a consistency check found that its content differs from the majority's.
    pub is_quarantined: bool,
}

impl SurveyedReplica {
    /// Returns whether this replica commits entries without any other.
    #[must_use]
    pub fn is_sole_voter(&self) -> bool {
        self.membership.voter_ids().eq([self.record.replica.0])
    }
}

/// Applies all committed entries, and describes the replicas that are not empty, in shard order. No node process may be
/// using the engines' directories.
pub async fn survey(log: &LogEngine, data: &DataEngine) -> Result<Vec<SurveyedReplica>, RecoveryError> {
    let mut orphans = log.shards();
    orphans.retain(|shard, _| data.replica_state(*shard).is_err());
    orphan_logs::expected(log, data, &orphans).await.map_err(io::Error::other)?;
    let metrics = Arc::new(RaftMetrics::new(&mut Registry::default()));
    let mut surveyed: BTreeMap<ShardId, Option<SurveyedReplica>> = BTreeMap::new();
    // Replaying a split adds a replica.
    loop {
        let mut records = data.replicas();
        records.retain(|record| !surveyed.contains_key(&record.shard));
        if records.is_empty() {
            return Ok(surveyed.into_values().flatten().collect());
        }
        for record in records {
            surveyed.insert(record.shard, replay(log, data, &record, &metrics).await?);
        }
    }
}

/// Applies a replica's committed entries, and describes it unless it is empty.
async fn replay(
    log: &LogEngine,
    data: &DataEngine,
    record: &ReplicaRecord,
    metrics: &Arc<RaftMetrics>,
) -> Result<Option<SurveyedReplica>, RecoveryError> {
    let shard = record.shard;
    if record.applied.is_none() && log.shards().get(&shard) != Some(&record.replica) {
        return Ok(None);
    }
    let mut store = open_log(log, record)?;
    let Some(before) = describe(&mut store, data).await? else { return Ok(None) };
    let committed = if before.is_sole_voter() { Some(before.last) } else { store.read_committed().await? };
    let unapplied = next_index(record.applied)..next_index(committed.min(Some(before.last)));
    if unapplied.is_empty() {
        return Ok(Some(before));
    }
    let mut machine = data.state_machine(shard, Arc::new(log.log_wait(shard)?), Arc::clone(metrics))?;
    let mut reader = store.get_log_reader().await;
    let entries = reader.entries_stream(unapplied).await.map_ok(|entry| (entry, None));
    machine.apply(Box::pin(entries)).await?;
    drop(machine);
    describe(&mut store, data).await
}

async fn describe(store: &mut LogStore, data: &DataEngine) -> Result<Option<SurveyedReplica>, RecoveryError> {
    let shard = store.shard();
    let state = data.replica_state(shard)?;
    let record = state.record();
    let applied = record.applied;
    let Some(last) = store.bounds().last_log_id.max(applied) else { return Ok(None) };
    let mut reader = store.get_log_reader().await;
    let mut replica = SurveyedReplica {
        last,
        membership: state.progress().membership.membership().clone(),
        last_write: record.last_commit,
        range_epoch: record.range_epoch,
        pending_children: Vec::new(),
        unfinished: unfinished(&mut reader, applied, data.unfinished(shard)?).await?,
        is_quarantined: state.is_quarantined(),
        record,
    };
    let mut entries = pin!(reader.entries_stream(next_index(applied)..).await);
    while let Some(entry) = entries.try_next().await? {
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(membership) => replica.membership = membership,
            EntryPayload::Normal(batch) if batch.is_admin() => {
                let Some((_, change)) = batch.changes_range() else { continue };
                replica.range_epoch += 1;
                if let AdminCommand::Split(split) | AdminCommand::SplitWithJournal(split) = change {
                    replica.pending_children.push(ShardId(split.child));
                }
            }
            EntryPayload::Normal(batch) => {
                replica.last_write = replica.last_write.max(batch.decode().map_err(io::Error::other)?.0);
            }
        }
    }
    Ok(Some(replica))
}

fn next_index(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index + 1)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kv_proto::ids::{NodeId, ReplicaId};
    use kv_proto::key_range::KeyRange;

    use super::*;
    use crate::admin_command::Split;
    use crate::command::CommandBatch;
    use crate::data_engine::{DataOptions, NewReplica};
    use crate::log_store::tests::{append, log_id, options};
    use crate::recovery::force_sole_voter;
    use crate::types::{Entry, Member};

    #[tokio::test]
    async fn an_uncommitted_split_is_applied_only_after_a_recovery_and_its_child_can_be_recovered() {
        let (shard, child, replica) = (ShardId(5), ShardId(6), ReplicaId(1));
        let dir = tempfile::tempdir().unwrap();
        let log = LogEngine::open(&dir.path().join("log"), options()).unwrap();
        let data = DataEngine::open(&dir.path().join("data"), &DataOptions::default()).unwrap();
        let (range, retention) = (KeyRange::all(), Duration::ZERO);
        data.create(NewReplica { shard, replica, range, range_epoch: 0, retention, counts_revisions: false }).unwrap();
        let members: BTreeMap<u64, Member> = (1..4).map(|node| (node, Member { node })).collect();
        let split = AdminCommand::Split(Split { key: b"m".to_vec(), child: child.0, range_epoch: 0, leader: 2 });
        let entries = vec![
            Entry { log_id: log_id(0, 0), payload: EntryPayload::Membership(Membership::from(members)) },
            Entry { log_id: log_id(3, 1), payload: EntryPayload::Normal(CommandBatch::admin(Timestamp(1), &split)) },
        ];
        append(&mut log.store(shard, replica).unwrap(), entries).await;

        let before = survey(&log, &data).await.unwrap();
        assert_eq!((before.len(), &before[0].pending_children), (1, &vec![child]));
        for (recovered, expected) in [(shard, [true, false]), (child, [true, true])] {
            force_sole_voter(&log, &data, NodeId(1), recovered).await.unwrap();
            let after = survey(&log, &data).await.unwrap();
            assert_eq!(after.iter().map(SurveyedReplica::is_sole_voter).collect::<Vec<_>>(), expected);
        }
        log.close().await;
        data.close().await;
    }
}
