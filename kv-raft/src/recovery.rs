//! Forced recovery of a shard that has permanently lost its quorum: this node's replica becomes the only voter.
//!
//! This is an offline last resort, because Raft cannot know which writes the lost majority acknowledged. Recovery
//! raises the vote to a term above any that the replica has seen, and appends a membership entry that names only this
//! replica. openraft uses the newest membership in the log at startup, so the replica elects itself, commits its whole
//! log and serves. More replicas are then added as usual.
//!
//! Risks:
//! - Acknowledged writes that never reached this replica are lost silently. Recover the surviving replica with the
//!   highest last log id.
//! - The replica's uncommitted entries become committed. Writes with an unknown outcome, or that the lost majority had
//!   replaced, may appear.
//! - Other replicas that return with their old logs can form a quorum of the old membership (split brain). Destroy
//!   every other replica of the shard before starting this node.
//!
//! Invariants: no log entry is removed; recovery is safe to repeat; it fails if the replica's data and log do not
//! match.
//!
//! Not here: recording the new replica set in the catalog (kv-node); normal membership changes (`replica::membership`).

pub mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::pin;

use futures::TryStreamExt;
use kv_proto::ids::{NodeId, ReplicaId, ShardId};
use kv_proto::timestamp::Timestamp;
use kv_proto::words::list;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::{EntryPayload, RaftLogReader};

use crate::command::{CommandBatch, EtcdOperation};
use crate::data_engine::{DataEngine, DataError, ReplicaRecord};
use crate::log_store::{LogEngine, LogError, LogStore};
use crate::transaction::{Step, UnresolvedTransaction, decode_participants};
use crate::types::{Entry, LeaderId, LogId, Member, Membership, ShardRaft, Vote};

/// The state before a forced recovery, and the change that it made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryReport {
    /// The shard.
    pub shard: ShardId,
    /// The shard's only voter from now on.
    pub replica: ReplicaId,
    /// The newest membership in the replica's log, or `None` if that entry was already purged.
    pub former: Option<Membership>,
    /// The last applied entry before recovery.
    pub applied: Option<LogId>,
    /// The last entry known to be committed before recovery. The entries after it, through `last`, become committed.
    pub committed: Option<LogId>,
    /// The last entry before recovery. Acknowledged writes after it are lost.
    pub last: Option<LogId>,
    /// The entry that makes this replica the only voter.
    pub forced: LogId,
    /// Cross-shard transactions that may need resolution on this shard.
    pub unfinished: Vec<UnresolvedTransaction>,
}

/// A failure of forced recovery. After [`RecoveryError::Log`] or [`RecoveryError::Io`], the log may already hold a new
/// vote, from which the next attempt continues. The other errors change nothing.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// This node holds no data of the shard.
    #[error("this node holds no replica of shard {shard}, {}", holds(.held))]
    NotHeld {
        /// The shard.
        shard: ShardId,
        /// The shards that the node hosts, in ascending order.
        held: Vec<ShardId>,
    },
    /// The log is missing or belongs to a different replica than the data.
    #[error("the data of shard {shard} belongs to replica {data}, its log to {log:?}")]
    Mixed {
        /// The shard.
        shard: ShardId,
        /// The replica that owns the data.
        data: ReplicaId,
        /// The replica that owns the log.
        log: Option<ReplicaId>,
    },
    /// The replica is empty, so a new entry would not continue the group's history.
    #[error("the replica of shard {0} on this node is empty; recover another one")]
    Empty(ShardId),
    /// The log was purged beyond the last applied entry.
    #[error("the log of shard {shard} was purged through {purged}, but only {applied:?} is applied")]
    Gap {
        /// The shard.
        shard: ShardId,
        /// Last purged index.
        purged: u64,
        /// Last applied index.
        applied: Option<u64>,
    },
    /// The log cannot be read or written.
    #[error("the log of the replica cannot be rewritten")]
    Log(#[from] LogError),
    /// The data cannot be read.
    #[error("the data of the replica cannot be read")]
    Data(#[from] DataError),
    /// The log cannot be read or written, as reported through openraft's traits.
    #[error("the log of the replica cannot be rewritten")]
    Io(#[from] io::Error),
}

/// Durably makes this node's replica the only voter of its shard. The caller opens and closes both engines, and no node
/// process may be using their directories.
pub async fn force_sole_voter(
    log: &LogEngine,
    data: &DataEngine,
    node: NodeId,
    shard: ShardId,
) -> Result<RecoveryReport, RecoveryError> {
    let records = data.replicas();
    let Some(record) = records.iter().find(|record| record.shard == shard) else {
        let mut held: Vec<ShardId> = records.iter().map(|record| record.shard).collect();
        held.sort_unstable();
        return Err(RecoveryError::NotHeld { shard, held });
    };
    let mut store = open_log(log, record)?;
    let held = data.unfinished(shard)?;
    let unfinished = unfinished(&mut store.get_log_reader().await, record.applied, held).await?;
    let report = force(store, record.replica, node, record.applied, record.counts_revisions).await?;
    Ok(RecoveryReport { unfinished, ..report })
}

/// Opens a replica's log, which must continue its data. A new split child may have no log yet.
fn open_log(log: &LogEngine, record: &ReplicaRecord) -> Result<LogStore, RecoveryError> {
    let shard = record.shard;
    let owner = log.shards().get(&shard).copied();
    if owner.map_or(!record.is_new_split_child(), |owner| owner != record.replica) {
        return Err(RecoveryError::Mixed { shard, data: record.replica, log: owner });
    }
    let store = log.store(shard, record.replica)?;
    let applied = record.applied.map(|id| id.index);
    if let Some(purged) = store.bounds().last_purged_log_id.filter(|purged| Some(purged.index) > applied) {
        return Err(RecoveryError::Gap { shard, purged: purged.index, applied });
    }
    Ok(store)
}

/// Returns the transactions that may be unresolved after the whole log is applied. `held` lists those that were
/// unresolved at `applied`.
async fn unfinished(
    reader: &mut impl RaftLogReader<ShardRaft>,
    applied: Option<LogId>,
    held: Vec<UnresolvedTransaction>,
) -> Result<Vec<UnresolvedTransaction>, io::Error> {
    let held = held.into_iter().filter(|one| one.committed.is_none() && !one.is_snapshot);
    let mut all: BTreeMap<_, _> = held.map(|one| (one.id, one)).collect();
    let mut entries = pin!(reader.entries_stream(applied.map_or(0, |id| id.index + 1)..).await);
    while let Some(entry) = entries.try_next().await? {
        let EntryPayload::Normal(batch) = &entry.payload else { continue };
        let commands = if batch.is_admin() { Vec::new() } else { batch.decode().map_err(io::Error::other)?.1 };
        for command in &commands {
            let Some((step, tag)) = command.step().zip(command.session) else { continue };
            let id = tag.transaction();
            if command.pins_snapshot() {
                continue;
            }
            if let Step::Prepare { participants, began, .. } = step {
                let participants = decode_participants(participants);
                all.insert(id, UnresolvedTransaction::new(id, command.attempt(), participants, began));
            } else if matches!(step, Step::Finish { .. } | Step::Forget) {
                all.remove(&id);
            }
        }
    }
    Ok(all.into_values().collect())
}

/// Describes the hosted shards, as in "only of shards 1, 2 and 3".
fn holds(shards: &[ShardId]) -> String {
    match shards {
        [] => "nor of any other shard".to_owned(),
        [only] => format!("only of shard {only}"),
        several => format!("only of shards {}", list(several)),
    }
}

async fn force(
    mut store: LogStore,
    replica: ReplicaId,
    node: NodeId,
    applied: Option<LogId>,
    counts_revisions: bool,
) -> Result<RecoveryReport, RecoveryError> {
    let shard = store.shard();
    let bounds = store.bounds();
    let last = bounds.last_log_id.max(applied).ok_or(RecoveryError::Empty(shard))?;
    let mut reader = store.get_log_reader().await;
    let vote = reader.read_vote().await?;
    let committed = store.read_committed().await?;
    let former = newest_membership(&mut reader).await?;

    let term = last.leader_id.term.max(vote.map_or(0, |vote| vote.leader_id.term)) + 1;
    let leader_id = LeaderId { term, node_id: replica.0 };
    let mut entries = Vec::new();
    if counts_revisions {
        // It precedes the membership, so the shard cannot serve without it. An admin's clock is not trusted for a stamp.
        let batch = CommandBatch::new(Timestamp(0), &[EtcdOperation::Recovered.command()]);
        entries
            .push(Entry { log_id: LogId { leader_id, index: last.index + 1 }, payload: EntryPayload::Normal(batch) });
    }
    let forced = LogId { leader_id, index: last.index + 1 + entries.len() as u64 };
    entries.push(sole_member(forced, replica, node));
    // Save the vote first: after a crash, it is only a term without a leader.
    store.save_vote(&Vote { leader_id, committed: true }).await?;
    if bounds.last_log_id < applied {
        // A snapshot was installed and its log not yet purged; openraft would do the same when it starts.
        store.purge(last).await?;
    }
    let (durable, answer) = ShardRaft::oneshot();
    store.append(entries, IOFlushed::signal(durable)).await?;
    answer.await.map_err(|_| LogError::Closed)??;
    let unfinished = Vec::new();
    Ok(RecoveryReport { shard, replica, former, applied, committed, last: Some(last), forced, unfinished })
}

fn sole_member(log_id: LogId, replica: ReplicaId, node: NodeId) -> Entry {
    let members = BTreeMap::from([(replica.0, Member { node: node.0 })]);
    let membership = Membership::new(vec![BTreeSet::from([replica.0])], members);
    Entry { log_id, payload: EntryPayload::Membership(membership.expect("its only voter is a member")) }
}

async fn newest_membership(reader: &mut impl RaftLogReader<ShardRaft>) -> Result<Option<Membership>, io::Error> {
    let entries = reader.entries_stream(..).await;
    let newest = |newest, entry: Entry| {
        futures::future::ready(Ok(match entry.payload {
            EntryPayload::Membership(membership) => Some(membership),
            EntryPayload::Blank | EntryPayload::Normal(_) => newest,
        }))
    };
    entries.try_fold(None, newest).await
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::sync::Arc;
    use std::time::Duration;

    use kv_proto::ids::{ClientId, Sequence};
    use kv_proto::key_range::KeyRange;
    use kv_proto::timestamp::Timestamp;
    use openraft::async_runtime::WatchReceiver;
    use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
    use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
    use openraft::raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
    use openraft::{Config, OptionalSend, Raft, SnapshotPolicy};

    use super::*;
    use crate::command::Operation;
    use crate::command::{Command, CommandBatch, EncodedCommand, SessionTag};
    use crate::data_engine::{DataOptions, NewReplica};
    use crate::log_store::tests::conformance::Memory;
    use crate::log_store::tests::{append, entries, log_id, open, options, vote};
    use crate::transaction::{TransactionId, encode_participants};

    const SHARD: ShardId = ShardId(5);
    const REPLICA: ReplicaId = ReplicaId(1);
    const NODE: NodeId = NodeId(11);

    /// Every other replica is gone.
    struct Nobody;

    fn gone<E: From<Unreachable<ShardRaft>>>() -> E {
        Unreachable::from_string("gone").into()
    }

    impl RaftNetworkFactory<ShardRaft> for Nobody {
        type Network = Self;

        async fn new_client(&mut self, _target: u64, _node: &Member) -> Self {
            Self
        }
    }

    impl RaftNetworkV2<ShardRaft> for Nobody {
        type SnapshotData = ();

        async fn append_entries(
            &mut self,
            _rpc: AppendEntriesRequest<ShardRaft>,
            _option: RPCOption,
        ) -> Result<AppendResult<ShardRaft>, RPCError<ShardRaft>> {
            Err(gone())
        }

        async fn vote(
            &mut self,
            _rpc: VoteRequest<ShardRaft>,
            _option: RPCOption,
        ) -> Result<VoteResponse<ShardRaft>, RPCError<ShardRaft>> {
            Err(gone())
        }

        async fn pre_vote(
            &mut self,
            _rpc: VoteRequest<ShardRaft>,
            _option: RPCOption,
        ) -> Result<VoteResponse<ShardRaft>, RPCError<ShardRaft>> {
            Err(gone())
        }

        async fn full_snapshot(
            &mut self,
            _vote: Vote,
            _snapshot: openraft::alias::SnapshotOf<ShardRaft, ()>,
            _cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
            _option: RPCOption,
        ) -> Result<SnapshotResponse<ShardRaft>, StreamingError<ShardRaft>> {
            Err(gone())
        }
    }

    async fn start(store: LogStore) -> Raft<ShardRaft, Memory> {
        let config = Config {
            heartbeat_interval: 20,
            election_timeout_min: 60,
            election_timeout_max: 90,
            enable_pre_vote: Some(true),
            enable_leader_restore: Some(false),
            snapshot_policy: SnapshotPolicy::Never,
            ..Config::default()
        };
        Raft::new(REPLICA.0, Arc::new(config.validate().unwrap()), Nobody, store, Memory::default()).await.unwrap()
    }

    fn three_voters(log_id: LogId) -> Entry {
        let members: BTreeMap<u64, Member> = (1..4).map(|id| (id, Member { node: id + 10 })).collect();
        Entry { log_id, payload: EntryPayload::Membership(Membership::from(members)) }
    }

    /// A follower of three, whose leader (replica 1 in an earlier life or another) got as far as entry 4.
    async fn survivor(store: &mut LogStore) {
        append(store, vec![three_voters(log_id(0, 0))]).await;
        append(store, entries(3, 1..5)).await;
        store.save_vote(&vote(7)).await.unwrap();
        store.save_committed(Some(log_id(3, 2))).await.unwrap();
    }

    #[tokio::test]
    async fn a_survivor_leads_alone_with_everything_its_log_held() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        let mut store = engine.store(SHARD, REPLICA).unwrap();
        survivor(&mut store).await;
        let report = force(store, REPLICA, NODE, None, false).await.unwrap();
        assert_eq!(report.last, Some(log_id(3, 4)));
        assert_eq!(report.committed, Some(log_id(3, 2)));
        assert_eq!(report.former.unwrap().voter_ids().collect::<Vec<_>>(), [1, 2, 3]);
        assert_eq!((report.forced.leader_id.term, report.forced.index), (8, 5));
        engine.close().await;

        let engine = open(dir.path());
        let raft = start(engine.store(SHARD, REPLICA).unwrap()).await;
        raft.wait(Some(Duration::from_secs(20))).current_leader(REPLICA.0, "leads alone").await.unwrap();
        let batch = CommandBatch::new(Timestamp(1), &[]);
        let written = raft.client_write(batch).await.unwrap();
        assert!(written.log_id.index > report.forced.index && written.log_id.leader_id.term > 8);
        let metrics = raft.metrics().borrow_watched().clone();
        let voters: Vec<u64> = metrics.membership_config.membership().voter_ids().collect();
        assert_eq!(voters, [REPLICA.0]);
        raft.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn unresolved_transactions_are_reported() {
        let id = |sequence| TransactionId { client: ClientId(7), sequence: Sequence(sequence) };
        let shards = [SHARD, ShardId(8)];
        let participants = encode_participants(&shards);
        let step = |index, sequence, step| {
            let lowest_unfinished = Sequence(1);
            let session = Some(SessionTag { client: ClientId(7), sequence: Sequence(sequence), lowest_unfinished });
            let command = Command { session, conditions: Vec::new(), operations: vec![Operation::Step(step)] };
            let batch = CommandBatch::new(Timestamp(index), &[EncodedCommand::new(&command)]);
            Entry { log_id: log_id(3, index), payload: EntryPayload::Normal(batch) }
        };
        let prepare = Step::Prepare { participants: &participants, began: Timestamp(9), latest: Timestamp(99) };
        let finish = Step::Finish { commit: None };
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        let mut store = engine.store(SHARD, REPLICA).unwrap();
        append(&mut store, vec![three_voters(log_id(0, 0))]).await;
        append(&mut store, vec![step(1, 1, prepare), step(2, 2, prepare), step(3, 3, finish), step(4, 1, finish)])
            .await;
        let (participants, began) = (shards.to_vec(), Timestamp(9));
        let held = |sequence| {
            let participants = participants.clone();
            UnresolvedTransaction::new(id(sequence), None, participants, began)
        };
        let mut reader = store.get_log_reader().await;
        let found = unfinished(&mut reader, Some(log_id(0, 0)), vec![held(3), held(4)]).await.unwrap();
        assert_eq!(found, [held(2), held(4)]);
        engine.close().await;
    }

    #[tokio::test]
    async fn recovering_twice_is_harmless() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        let mut store = engine.store(SHARD, REPLICA).unwrap();
        survivor(&mut store).await;
        let first = force(store.clone(), REPLICA, NODE, None, false).await.unwrap();
        let second = force(store, REPLICA, NODE, None, false).await.unwrap();
        assert_eq!(second.last, Some(first.forced));
        let raft = start(engine.store(SHARD, REPLICA).unwrap()).await;
        raft.wait(Some(Duration::from_secs(20))).current_leader(REPLICA.0, "leads alone").await.unwrap();
        raft.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn a_replica_that_cannot_be_recovered_is_refused_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let engine = LogEngine::open(&dir.path().join("log"), options()).unwrap();
        let data = DataEngine::open(&dir.path().join("data"), &DataOptions::default()).unwrap();
        let refused = force_sole_voter(&engine, &data, NODE, SHARD).await;
        assert_eq!(refused.unwrap_err().to_string(), "this node holds no replica of shard 5, nor of any other shard");
        let new = NewReplica {
            shard: SHARD,
            replica: REPLICA,
            range: KeyRange::all(),
            range_epoch: 0,
            retention: Duration::ZERO,
            counts_revisions: false,
        };
        data.create(new).unwrap();
        let refused = force_sole_voter(&engine, &data, NODE, ShardId(6)).await;
        assert_eq!(refused.unwrap_err().to_string(), "this node holds no replica of shard 6, only of shard 5");
        let refused = force_sole_voter(&engine, &data, NODE, SHARD).await;
        assert!(matches!(refused, Err(RecoveryError::Mixed { log: None, .. })));
        let mut store = engine.store(SHARD, REPLICA).unwrap();
        let refused = force_sole_voter(&engine, &data, NODE, SHARD).await;
        assert!(matches!(refused, Err(RecoveryError::Empty(_))));
        survivor(&mut store).await;
        store.purge(log_id(3, 3)).await.unwrap();
        let refused = force_sole_voter(&engine, &data, NODE, SHARD).await;
        assert!(matches!(refused, Err(RecoveryError::Gap { purged: 3, applied: None, .. })));
        assert_eq!(store.bounds().last_log_id, Some(log_id(3, 4)));
        engine.close().await;
        data.close().await;
    }
}
