//! A readiness check that fails after a restart until the node's voters have the entries committed in their absence.
//! Rolling restarts rely on it: if the next node stopped earlier, writes would wait for this one.
//!
//! Invariants:
//! - once caught up, the node waits only for a new cluster to form (`redundancy`);
//! - only reachable leaders are waited for, so nodes that start together or without a quorum do not deadlock;
//! - no hibernated shard is woken.
//!
//! Not here: log replication (kv-raft).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::future::join_all;
use kv_proto::ids::{NodeId, ShardId};
use kv_proto::pb::admin::v1::{GetNodeStatusRequest, NodeStatus};
use kv_raft::types::Role;
use tokio_util::sync::CancellationToken;

use super::redundancy;
use super::shared::NodeShared;
use crate::observe::readiness::Check;

const CHECK: &str = "replicas";

/// Bounds of the exponential backoff between polls. Most restarts catch up at once, and each poll makes all nodes list
/// their replicas.
pub(super) const BACKOFF_MIN: Duration = Duration::from_millis(50);
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Polls for which a shard is still waited for after its leader disappears, to bridge an election.
const SILENT_ROUNDS_MAX: u64 = 10;

/// Fails the readiness check immediately, and returns a future that passes it once the node has caught up.
pub fn check(shared: Arc<NodeShared>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    shared.readiness.set(CHECK, Check::Failed("it is checking whether its replicas are up to date".to_owned()));
    Box::pin(async move {
        let waits = async {
            caught_up(&shared).await;
            redundancy::formed(&shared, CHECK).await;
        };
        if cancel.run_until_cancelled(waits).await.is_some() {
            shared.readiness.set(CHECK, Check::Passed);
        }
    })
}

async fn caught_up(shared: &NodeShared) {
    let mut goals = CatchUpTargets::default();
    let mut pause = BACKOFF_MIN;
    // A node with a full disk cannot catch up, but can still serve reads.
    while shared.host.context().takes_entries() {
        let view = shared.view.load_full();
        let others = view.members().map(|node| NodeId(node.node_id)).filter(|node| *node != shared.node());
        let asked = GetNodeStatusRequest { brief: false, without_sizes: true };
        let answers = join_all(others.map(|node| shared.peers.status(node, asked))).await;
        goals.learn(answers.iter().flatten());
        let Some(why) = goals.missing(view.version(), |shard| own(shared, shard)) else { return };
        shared.readiness.set(CHECK, Check::Failed(why));
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(BACKOFF_MAX);
    }
}

/// A replica of this node, and the last index that it holds.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalReplica {
    replica_id: u64,
    index: u64,
}

pub(super) fn own(shared: &NodeShared, shard: ShardId) -> Option<LocalReplica> {
    match shared.host.replica(shard).map(|replica| replica.standing()) {
        Some(state) if state.quarantined => None,
        Some(state) => Some(LocalReplica { replica_id: state.replica.0, index: state.last.max(state.applied) }),
        // The shard may have been split off while this node was down.
        None => {
            Some(LocalReplica { replica_id: shared.view.load().shard(shard)?.replica_on(shared.node())?.0, index: 0 })
        }
    }
}

/// The versions and commit indexes that peers first reported. A target that advanced with new writes might never be
/// reached.
#[derive(Debug, Default)]
pub(super) struct CatchUpTargets {
    /// An older catalog may lack shards, and the nodes that lead them.
    catalog_version: Option<u64>,
    shards: BTreeMap<u64, ShardTarget>,
    round: u64,
}

#[derive(Debug)]
struct ShardTarget {
    index: u64,
    voters: Vec<u64>,
    /// The last round in which a leader responded.
    heard: u64,
}

impl CatchUpTargets {
    /// Records the responses of one round.
    pub(super) fn learn<'a>(&mut self, others: impl Iterator<Item = &'a NodeStatus> + Clone) {
        self.round += 1;
        let newest = others.clone().map(|node| node.catalog_version).max();
        // Never wait for a version that no reachable node has.
        self.catalog_version = self.catalog_version.or(newest).min(newest);
        for leader in others.flat_map(|node| &node.replicas).filter(|replica| replica.role == Role::Leader.as_str()) {
            let index = self.shards.get(&leader.shard_id).map_or(leader.committed_index, |goal| goal.index);
            let goal = ShardTarget { index, voters: leader.voter_replica_ids.clone(), heard: self.round };
            self.shards.insert(leader.shard_id, goal);
        }
        self.shards.retain(|_, goal| self.round - goal.heard <= SILENT_ROUNDS_MAX);
    }

    /// Whether another node has recently reported that it leads a shard.
    pub(super) fn has_leader(&self, shard: ShardId) -> bool {
        self.shards.contains_key(&shard.0)
    }

    /// Describes how far this node is behind; `None` if it has caught up.
    pub(super) fn missing(
        &self,
        catalog_version: u64,
        own: impl Fn(ShardId) -> Option<LocalReplica>,
    ) -> Option<String> {
        if Some(catalog_version) < self.catalog_version {
            return Some("other nodes have a newer catalog".to_owned());
        }
        let lack = |(shard, goal): (&u64, &ShardTarget)| {
            let own = own(ShardId(*shard)).filter(|own| goal.voters.contains(&own.replica_id))?;
            (own.index < goal.index).then(|| (goal.index - own.index, *shard))
        };
        let behind: Vec<_> = self.shards.iter().filter_map(lack).collect();
        let (entries, shard) = behind.iter().max()?;
        Some(format!("{} still catching up; the replica of shard {shard} lacks {entries} entries", behind.len()))
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::ReplicaStatus;

    use super::*;

    /// After rounds in each of which one replica of shard 7 told its role and committed index.
    fn after(rounds: &[(Role, u64)]) -> CatchUpTargets {
        let mut goals = CatchUpTargets::default();
        for (role, committed_index) in rounds.iter().copied() {
            let (role, voter_replica_ids) = (role.as_str().to_owned(), vec![1, 2, 3]);
            let replica = ReplicaStatus { shard_id: 7, role, committed_index, voter_replica_ids, ..Default::default() };
            goals.learn([NodeStatus { catalog_version: 5, replicas: vec![replica], ..Default::default() }].iter());
        }
        goals
    }

    fn at(replica_id: u64, index: u64) -> impl Fn(ShardId) -> Option<LocalReplica> {
        move |_| Some(LocalReplica { replica_id, index })
    }

    #[test]
    fn a_voter_must_reach_the_commit_index_of_its_first_query() {
        let goals = after(&[(Role::Leader, 100), (Role::Leader, 150)]);
        assert_eq!(
            goals.missing(5, at(3, 40)).unwrap(),
            "1 still catching up; the replica of shard 7 lacks 60 entries"
        );
        assert_eq!(goals.missing(5, at(3, 100)), None);
        assert_eq!(goals.missing(5, at(4, 0)), None, "a learner");
        assert_eq!(goals.missing(4, at(3, 100)).unwrap(), "other nodes have a newer catalog");
    }

    #[test]
    fn an_election_is_waited_out_and_a_shard_that_stays_without_a_leader_is_not() {
        let waits = |rounds: &[(Role, u64)]| after(rounds).missing(5, at(3, 0)).is_some();
        let (led, unled) = ((Role::Leader, 100), (Role::Follower, 100));
        assert!(!waits(&[unled]));
        assert!(waits(&[led, unled, unled]));
        assert!(!waits(&[&[led], &[unled; 20][..]].concat()));
    }
}
