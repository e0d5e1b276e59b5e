//! Decides whether the cluster can do without a node: each shard in which the node votes must keep a majority of voters
//! that respond and hold its data.
//!
//! The answer rests on status reports, which may be outdated by the time that an edit commits. It therefore permits only
//! a reversible step: a node that is marked lost is readmitted if a shard turns out to need it (ADR 0114).
//!
//! Not here: the edits that ask (`nodes`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use kv_node_catalog::records::Records;
use kv_proto::ids::SYSTEM_SHARD;
use kv_proto::pb::admin::v1::{KeyspaceState, NodeStatus, ReplicaRole, ReplicaStatus, Shard};
use kv_proto::replica_status::is_empty;

use super::node_records::is_present;
use super::replica_on;

/// The nodes that respond, and the state of their replicas if they were asked for it.
#[derive(Clone, Debug, Default)]
pub struct Responders {
    nodes: BTreeSet<u64>,
    /// By shard id and replica id.
    replicas: Option<BTreeMap<(u64, u64), ReplicaStatus>>,
}

impl Responders {
    /// Assumes that the replicas of these nodes are as the catalog describes them.
    pub fn reachable(nodes: impl IntoIterator<Item = u64>) -> Self {
        Self { nodes: nodes.into_iter().collect(), replicas: None }
    }

    /// Counts only the nodes and replicas in these reports.
    #[must_use]
    pub fn reporting(statuses: Vec<NodeStatus>) -> Self {
        let nodes = statuses.iter().map(|status| status.node_id).collect();
        let replicas = statuses.into_iter().flat_map(|status| status.replicas);
        let replicas = replicas.map(|replica| ((replica.shard_id, replica.replica_id), replica));
        Self { nodes, replicas: Some(replicas.collect()) }
    }

    /// Adds a node that was heard from recently, although it has sent no report.
    pub fn add(&mut self, node: u64) {
        self.nodes.insert(node);
    }

    pub(super) fn contains(&self, node: u64) -> bool {
        self.nodes.contains(&node)
    }

    fn holds_data(&self, shard: u64, replica: u64) -> bool {
        let is_usable = |status: &ReplicaStatus| status.role != "down" && !status.quarantined && !is_empty(status);
        self.replicas.as_ref().is_none_or(|replicas| replicas.get(&(shard, replica)).is_some_and(is_usable))
    }

    /// Returns the report with the newest Raft configuration of a shard, which the catalog may not show yet.
    fn newest(&self, shard: u64) -> Option<&ReplicaStatus> {
        let reports = self.replicas.as_ref()?.range((shard, 0)..=(shard, u64::MAX)).map(|(_, status)| status);
        reports
            .filter(|status| !is_empty(status))
            .max_by_key(|status| (status.term, status.role == "leader", status.last_index))
    }
}

/// A shard that may have no majority without a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DependentShard {
    shard_id: u64,
    keyspace: String,
    reason: Dependence,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dependence {
    /// Only `left` of the `voters` would respond and hold data.
    Minority { left: usize, voters: usize },
    /// The configuration is joint, and a report does not tell its two sets of voters apart.
    ChangingVoters,
}

impl DependentShard {
    /// Says how an operator goes on if the node's data is really gone.
    pub(super) fn remedy(&self) -> String {
        let keyspace = &self.keyspace;
        match self.reason {
            Dependence::Minority { voters: 1, .. } if self.shard_id != SYSTEM_SHARD.0 => {
                format!("delete keyspace {keyspace}, and restore it from a backup")
            }
            Dependence::Minority { .. } | Dependence::ChangingVoters => {
                "bring back the shard's other nodes or, as a last resort, see `kv-node unsafe-recover`".to_owned()
            }
        }
    }
}

impl fmt::Display for DependentShard {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "shard {} of keyspace {} ", self.shard_id, self.keyspace)?;
        match self.reason {
            Dependence::Minority { left, voters } => {
                write!(formatter, "would keep {left} of {voters} voters reachable with data, which is not a majority")
            }
            Dependence::ChangingVoters => formatter.write_str("has not finished a change of its voters"),
        }
    }
}

/// Returns the first shard that needs the node. The shards of a keyspace that is being deleted need no node.
#[must_use]
pub fn dependent_shard(records: &Records, node_id: u64, responders: &Responders) -> Option<DependentShard> {
    records.shards.values().find_map(|shard| {
        let keyspace = records.keyspaces.get(&shard.keyspace_id);
        let keyspace = keyspace.filter(|keyspace| keyspace.state() != KeyspaceState::Deleting)?;
        let reason = dependence(records, shard, node_id, responders)?;
        Some(DependentShard { shard_id: shard.shard_id, keyspace: keyspace.name.clone(), reason })
    })
}

fn dependence(records: &Records, shard: &Shard, node_id: u64, responders: &Responders) -> Option<Dependence> {
    let own = replica_on(shard, node_id)?.replica_id;
    let left = shard.replicas.iter().filter(|replica| {
        replica.node_id != node_id
            && responders.contains(replica.node_id)
            && records.nodes.get(&replica.node_id).is_some_and(is_present)
            && responders.holds_data(shard.shard_id, replica.replica_id)
    });
    let left: BTreeSet<u64> = left.map(|replica| replica.replica_id).collect();
    let minority = |voters: &[u64]| {
        let left = voters.iter().filter(|voter| left.contains(voter)).count();
        (voters.contains(&own) && left * 2 <= voters.len())
            .then_some(Dependence::Minority { left, voters: voters.len() })
    };
    let recorded = shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter);
    let recorded: Vec<u64> = recorded.map(|replica| replica.replica_id).collect();
    minority(&recorded).or_else(|| {
        let newest = responders.newest(shard.shard_id)?;
        if newest.joint && newest.voter_replica_ids.contains(&own) {
            return Some(Dependence::ChangingVoters);
        }
        minority(&newest.voter_replica_ids)
    })
}
