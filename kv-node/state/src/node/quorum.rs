//! The additional check of `/readyz?quorum=true`: whether a load balancer should send clients to this node.
//!
//! Invariants:
//! - it uses only the heartbeats between nodes, so a probe sends no message and wakes no shard;
//! - an outage of some shards does not fail it on all nodes, which would take the other shards from the clients too.
//!
//! Not here: the checks of plain `/readyz`, which must pass without a quorum so that a cluster can start (`catch_up`).

use std::collections::BTreeSet;

use kv_node_catalog::CatalogView;
use kv_proto::ids::NodeId;

use super::shared::NodeShared;
use crate::errors::cause::no_quorum;
use crate::observe::readiness::Check;

/// Checks that this node reaches enough other nodes to serve writes and linearizable reads.
#[must_use]
pub fn check(shared: &NodeShared) -> Check {
    check_reach(&shared.view.load(), shared.node(), &linked(shared))
}

/// Returns this node, and the live nodes to which its link is up.
pub(super) fn linked(shared: &NodeShared) -> BTreeSet<NodeId> {
    let transport = shared.host.context().transport();
    let linked = transport.peers().into_iter().filter(|peer| peer.connected && transport.alive(peer.node));
    linked.map(|peer| peer.node).chain([shared.node()]).collect()
}

/// Checks that the nodes in `reached`, which include the node `own`, can serve writes and linearizable reads.
pub(super) fn check_reach(view: &CatalogView, own: NodeId, reached: &BTreeSet<NodeId>) -> Check {
    let members = view.members().count();
    let reached_members = view.members().filter(|node| reached.contains(&NodeId(node.node_id))).count();
    if reached_members == members {
        return Check::Passed;
    }
    let served = view.shards().filter(|shard| no_quorum(shard, own, |node| reached.contains(&node)).is_none());
    Reach { reached_members, members, served_shards: served.count(), shards: view.shards().count() }.check()
}

/// The part of the cluster that a node reaches, including itself.
struct Reach {
    reached_members: usize,
    members: usize,
    /// The shards of which it reaches a majority of the voters.
    served_shards: usize,
    shards: usize,
}

impl Reach {
    fn check(self) -> Check {
        let Self { reached_members, members, served_shards, shards } = self;
        if served_shards == shards {
            return Check::Passed;
        }
        let why = format!(
            "it reaches {reached_members} of {members} nodes, and a quorum of {served_shards} of {shards} shards"
        );
        // Dead nodes remain members after their replicas were replaced, so a minority of nodes can serve most shards.
        let serves = served_shards * 2 > shards || (served_shards > 0 && reached_members * 2 > members);
        if serves { Check::Warned(why) } else { Check::Failed(why) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partial_outage_fails_the_quorum_check_only_in_the_minority() {
        let check =
            |reached_members, served_shards| Reach { reached_members, members: 5, served_shards, shards: 10 }.check();
        assert_eq!(check(2, 10), Check::Passed);
        assert!(matches!([check(3, 1), check(2, 6)], [Check::Warned(_), Check::Warned(_)]));
        assert!(matches!([check(3, 0), check(2, 5)], [Check::Failed(_), Check::Failed(_)]));
    }
}
