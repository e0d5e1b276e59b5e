//! Decides whether Sentinel clients should use this node. Readiness is not enough: a node stays ready while it drains
//! or is cut off.

use std::time::Duration;

use kv_node_state::node::shared::NodeShared;
use kv_proto::ids::{NodeId, SYSTEM_SHARD};
use kv_proto::pb::admin::v1::NodeState;
use kv_redis::node::Availability;

/// How long a silent node is not given up, because either side may only have stalled.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Returns whether a node is reachable, or has sent a message within [`GRACE_PERIOD`].
pub(super) fn was_heard(shared: &NodeShared, node: NodeId) -> bool {
    let transport = shared.host.context().transport();
    transport.alive(node) || transport.last_heard(node).is_some_and(|ago| ago <= GRACE_PERIOD)
}

/// Returns the node's availability. It remains a fallback for [`GRACE_PERIOD`] after it has lost the majority.
pub(super) fn of(shared: &NodeShared) -> Availability {
    if !shared.readiness.is_ready() {
        return Availability::Unavailable;
    }
    let view = shared.view.load();
    let transport = shared.host.context().transport();
    let margins = |is_heard: &dyn Fn(NodeId) -> bool| Margins {
        members: margin(view.members().map(|node| is_heard(NodeId(node.node_id)))),
        catalog: view.shard(SYSTEM_SHARD).map_or(0, |catalog| margin(catalog.nodes().map(is_heard))),
    };
    let drains =
        view.node(shared.node()).is_some_and(|node| matches!(node.state(), NodeState::Draining | NodeState::Drained));
    if !drains && margins(&|node| transport.alive(node)).is_majority() {
        Availability::Available
    } else if margins(&|node| was_heard(shared, node)).may_serve() {
        Availability::Fallback
    } else {
        Availability::Unavailable
    }
}

/// How many more nodes are heard than are silent, among all members and among those with a replica of the catalog.
struct Margins {
    members: i64,
    catalog: i64,
}

impl Margins {
    /// The catalog only breaks a tie, so that at most one side of a partition attracts clients.
    fn is_majority(&self) -> bool {
        (self.members, self.catalog) > (0, 0)
    }

    /// Replicas move off dead nodes, which remain members. Data shards can serve without the catalog.
    fn may_serve(&self) -> bool {
        self.members > 0 || self.catalog > 0
    }
}

fn margin(votes: impl Iterator<Item = bool>) -> i64 {
    votes.map(|vote| if vote { 1 } else { -1 }).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_side_of_every_partition_is_the_majority() {
        for members in -9..=9 {
            for catalog in [-3, -1, 1, 3] {
                let other = Margins { members: -members, catalog: -catalog };
                assert_ne!(Margins { members, catalog }.is_majority(), other.is_majority());
            }
        }
        assert!(!Margins { members: -5, catalog: 1 }.is_majority());
    }
}
