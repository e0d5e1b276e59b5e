//! Decides whether Sentinel clients should use this node. Readiness is not enough: a node stays ready while it drains
//! or is cut off.

use std::time::Duration;

use kv_proto::ids::{NodeId, SYSTEM_SHARD};
use kv_proto::pb::admin::v1::NodeState;
use kv_redis::node::Availability;

use crate::node::shared::NodeShared;

/// Returns the node's availability. It remains a fallback for `grace_period` after it has lost the majority, because
/// that may be only a stall.
pub(super) fn of(shared: &NodeShared, grace_period: Duration) -> Availability {
    if !shared.readiness.is_ready() {
        return Availability::Unavailable;
    }
    let view = shared.view.load();
    let transport = shared.host.context().transport();
    // The catalog's replicas move off dead nodes, which remain members. Data shards can serve without the catalog.
    let has_majority = |is_heard: &dyn Fn(NodeId) -> bool| {
        is_majority(view.members().map(|node| is_heard(NodeId(node.node_id))))
            || view.shard(SYSTEM_SHARD).is_some_and(|catalog| is_majority(catalog.nodes().map(is_heard)))
    };
    let was_heard = |node| transport.alive(node) || transport.last_heard(node).is_some_and(|ago| ago <= grace_period);
    let drains =
        view.node(shared.node()).is_some_and(|node| matches!(node.state(), NodeState::Draining | NodeState::Drained));
    if !drains && has_majority(&|node| transport.alive(node)) {
        Availability::Available
    } else if has_majority(&was_heard) {
        Availability::Fallback
    } else {
        Availability::Unavailable
    }
}

fn is_majority(votes: impl Iterator<Item = bool>) -> bool {
    votes.map(|vote| if vote { 1 } else { -1 }).sum::<i64>() > 0
}
