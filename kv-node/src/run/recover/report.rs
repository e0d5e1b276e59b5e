//! A survivor's report: what its data directory holds. Several survivors exchange their reports as JSON, so that each
//! computes the same plan.
//!
//! Invariant: a report contains no key and no value, because it is not encrypted.
//!
//! Not here: reading the replicas (`kv_raft::recovery::survey`); deciding anything (`plan`).

use std::collections::{BTreeMap, BTreeSet};

use kv_node_base::identity::Identity;
use kv_node_catalog::{CatalogView, ShardInfo};
use kv_raft::recovery::survey::SurveyedReplica;
use serde::{Deserialize, Serialize};

/// The contents of one data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Report {
    pub(super) cluster_id: String,
    pub(super) node: u64,
    pub(super) catalog: KnownCatalog,
    /// The replicas that are not empty, by shard.
    pub(super) replicas: BTreeMap<u64, HeldReplica>,
}

/// The newest catalog that a node has seen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct KnownCatalog {
    /// The timestamp of its last change.
    pub(super) version: u64,
    pub(super) members: BTreeSet<u64>,
    /// The nodes that were removed or declared lost.
    pub(super) former_members: BTreeSet<u64>,
    pub(super) shards: BTreeMap<u64, ListedShard>,
}

/// A shard as the catalog lists it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ListedShard {
    pub(super) keyspace: String,
    pub(super) replicas: BTreeSet<u64>,
    pub(super) next_replica: u64,
    pub(super) range_epoch: u64,
}

/// A log id, ordered as in an election.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct LogPosition {
    pub(super) term: u64,
    pub(super) leader: u64,
    pub(super) index: u64,
}

/// A replica as its log and data show it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct HeldReplica {
    pub(super) id: u64,
    pub(super) last: LogPosition,
    /// The node of each voter, by replica. Joint consensus has two such sets.
    pub(super) voters: Vec<BTreeMap<u64, u64>>,
    pub(super) last_write_ms: u64,
    pub(super) range_epoch: u64,
    /// The shards that unapplied entries split off.
    pub(super) pending_children: BTreeSet<u64>,
    /// The participating shards of each unresolved transaction.
    pub(super) transactions: BTreeMap<String, Vec<u64>>,
    pub(super) is_quarantined: bool,
}

impl Report {
    pub(super) fn new(identity: &Identity, view: &CatalogView, replicas: &[SurveyedReplica]) -> Self {
        let members: BTreeSet<u64> = view.members().map(|node| node.node_id).collect();
        let nodes = view.catalog().nodes.iter().map(|node| node.node_id);
        let catalog = KnownCatalog {
            version: view.version(),
            former_members: nodes.filter(|node| !members.contains(node)).collect(),
            members,
            shards: view.shards().map(|shard| (shard.id().0, ListedShard::new(view, shard))).collect(),
        };
        let replicas = replicas.iter().filter(|replica| !view.is_gone(replica.record.shard));
        let replicas = replicas.map(|replica| (replica.record.shard.0, HeldReplica::new(replica))).collect();
        Self { cluster_id: identity.cluster_id.clone(), node: identity.node().0, catalog, replicas }
    }

    /// Returns whether the directory, which is now in the state `now`, has changed since this report only by a recovery.
    pub(super) fn still_describes(&self, now: &Self) -> bool {
        let is_unchanged = |(shard, before): (&u64, &HeldReplica)| {
            let after = now.replicas.get(shard).filter(|after| after.id == before.id);
            after.is_some_and(|after| after.last == before.last || after.is_sole_voter())
        };
        // The plan ignores an unreported replica, and could give its shard a second leader.
        let is_reported = |shard: &u64| {
            self.replicas.contains_key(shard)
                || self.replicas.values().any(|parent| parent.pending_children.contains(shard))
        };
        self.replicas.iter().all(is_unchanged) && now.replicas.keys().all(is_reported)
    }
}

impl ListedShard {
    fn new(view: &CatalogView, shard: &ShardInfo) -> Self {
        Self {
            keyspace: view.keyspace_by_id(shard.keyspace()).map(|keyspace| keyspace.name.clone()).unwrap_or_default(),
            replicas: shard.descriptor.replicas.iter().map(|replica| replica.replica_id).collect(),
            next_replica: shard.descriptor.next_replica_id,
            range_epoch: shard.descriptor.range_epoch,
        }
    }

    /// Returns whether the replica was removed, so that its node destroys it at the next start.
    pub(super) fn has_dropped(&self, replica: u64) -> bool {
        replica < self.next_replica && !self.replicas.contains(&replica)
    }
}

impl HeldReplica {
    fn new(replica: &SurveyedReplica) -> Self {
        let SurveyedReplica { last, membership, .. } = replica;
        let with_node = |voter: &u64| Some((*voter, membership.get_node(voter)?.node));
        let transactions = replica.unfinished.iter();
        Self {
            id: replica.record.replica.0,
            last: LogPosition { term: last.leader_id.term, leader: last.leader_id.node_id, index: last.index },
            voters: membership
                .get_joint_config()
                .iter()
                .map(|set| set.iter().filter_map(with_node).collect())
                .collect(),
            last_write_ms: replica.last_write.millis(),
            range_epoch: replica.range_epoch,
            pending_children: replica.pending_children.iter().map(|child| child.0).collect(),
            transactions: transactions
                .map(|open| (open.id.to_string(), open.participants.iter().map(|shard| shard.0).collect()))
                .collect(),
            is_quarantined: replica.is_quarantined,
        }
    }

    fn is_sole_voter(&self) -> bool {
        self.voters.iter().flat_map(BTreeMap::keys).eq([&self.id])
    }
}
