//! Doctor rules for leader placement: balancing is paused, or a cluster without load-based balancing has uneven leader
//! counts.
//!
//! Not here: shards without a leader (`shards`).

use std::collections::BTreeMap;

use kv_proto::pb::admin::v1::{NodeState, ReplicaRole, ShardListing};

use super::{ClusterState, Finding, Severity, finding, leader_of};
use crate::human;

/// A node is reported if it has this many leaders more or fewer than an even share.
const UNEVEN_MIN: usize = 2;

/// The cluster transfers leaders one at a time once it is stable, so a node with less uptime may still get its share.
const SETTLED_UPTIME_SECONDS: u64 = 600;

/// Reports paused balancing, or an uneven spread of leaders that has no explanation.
pub(super) fn finding_of(cluster: &ClusterState<'_>) -> Option<Finding> {
    if let Some(balance) = &cluster.facts.balance {
        // The balancer places leaders by load, weights and zones, so uneven counts are expected.
        let what = "balancing is paused: new nodes get no replicas, and shards are not split or merged automatically";
        let found = finding(Severity::Note, "balance-paused", "cluster", what);
        return balance.paused.then(|| found.help("resume balancing", "kvctl balance resume"));
    }
    let facts = cluster.facts;
    let nodes = may_lead(cluster)?;
    let now = uneven(&nodes, &facts.shards)?;
    // Two samples distinguish a lasting imbalance from a transient one.
    uneven(&nodes, &facts.earlier)?;
    let movable = facts.shards.iter().find_map(|listing| {
        let shard = listing.shard.as_ref()?;
        let leads = leader_of(listing).is_some_and(|leader| leader.node_id == now.most);
        let takes = |replica: &kv_proto::pb::admin::v1::Replica| {
            replica.node_id == now.least && replica.role() == ReplicaRole::Voter
        };
        (leads && shard.replicas.iter().any(takes)).then_some(shard.shard_id)
    });
    let counts: Vec<String> = now.leaders.iter().map(|(node, number)| format!("node {node} leads {number}")).collect();
    let what = format!("leaders are spread unevenly: {}", human::list(&counts));
    let found = finding(Severity::Warning, "leaders-uneven", "cluster", what);
    Some(match movable {
        Some(shard) => {
            found.help("transfer a leader", format!("kvctl shard transfer-leader {shard} --to {}", now.least))
        }
        None => found.help("see each shard's leader", "kvctl shard list"),
    })
}

/// Returns the nodes that may lead, or `None` while a dead, new or draining node or a running action explains an
/// imbalance.
fn may_lead(cluster: &ClusterState<'_>) -> Option<Vec<u64>> {
    let mut nodes = Vec::new();
    for (id, (node, status)) in &cluster.nodes {
        let status = (*status)?;
        let calm = node.state() == NodeState::Active && status.uptime_seconds >= SETTLED_UPTIME_SECONDS;
        if !calm {
            return None;
        }
        if status.may_lead {
            nodes.push(*id);
        }
    }
    cluster.running.is_empty().then_some(nodes)
}

struct LeaderImbalance {
    leaders: BTreeMap<u64, usize>,
    most: u64,
    least: u64,
}

fn uneven(nodes: &[u64], shards: &[ShardListing]) -> Option<LeaderImbalance> {
    let mut leaders: BTreeMap<u64, usize> = nodes.iter().map(|id| (*id, 0)).collect();
    for leader in shards.iter().filter_map(leader_of) {
        leaders.entry(leader.node_id).and_modify(|number| *number += 1);
    }
    let total = leaders.values().sum::<usize>();
    let most = leaders.iter().max_by_key(|(_, n)| **n)?;
    let least = leaders.iter().min_by_key(|(_, n)| **n)?;
    let too_many = most.1.saturating_sub(total.div_ceil(nodes.len())) >= UNEVEN_MIN;
    let too_few = (total / nodes.len()).saturating_sub(*least.1) >= UNEVEN_MIN;
    let most = *most.0;
    let least = *least.0;
    (too_many || too_few).then_some(LeaderImbalance { leaders, most, least })
}
