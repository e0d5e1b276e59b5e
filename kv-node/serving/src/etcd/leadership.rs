//! Judges from the heartbeats between nodes whether a shard has a leader.
//!
//! Raft's own state cannot tell: a follower names its last leader until another is elected, a leader without a quorum
//! does not step down, a hibernated shard is silent, and the node may have no replica.

use std::time::Duration;

use kv_etcd::node::Leadership;
use kv_node_catalog::ShardInfo;
use kv_node_state::errors::cause::no_quorum;
use kv_node_state::node::NodeShared;
use kv_proto::ids::NodeId;

/// etcd's default election timeout. Its clients do not expect to be refused sooner.
const ELECTION_TIMEOUT_MIN: Duration = Duration::from_secs(1);

pub(super) fn election_timeout(shared: &NodeShared) -> Duration {
    shared.config.election_timeout_max.max(ELECTION_TIMEOUT_MIN)
}

pub(crate) fn leadership(shared: &NodeShared, shard: &ShardInfo) -> Leadership {
    let own = shared.node();
    let transport = shared.host.context().transport();
    let of_replica =
        shared.locator.current_replica(shard.id()).and_then(|replica| replica.leader()).map(|leader| leader.node);
    let leader = of_replica.or_else(|| shared.leaders.leader(shard.id()).map(|leader| leader.node));
    let is_alive = |node: NodeId| transport.alive(node);
    if leader.is_some_and(|leader| shared.locator.is_up(leader)) && no_quorum(shard, own, is_alive).is_none() {
        return Leadership::Present;
    }
    // A member of etcd gives its leader up within two election timeouts.
    let silence_max = election_timeout(shared) * 2;
    let was_heard = |node: NodeId| node == own || transport.last_heard(node).is_some_and(|age| age < silence_max);
    // A leader on another node may reach voters that this node does not.
    let may_be_led = leader.is_some_and(|leader| leader != own && was_heard(leader));
    // A removed node gets no heartbeats, but still forwards requests.
    let is_member = shared.view.load().members().any(|node| node.node_id == own.0);
    if is_member && !may_be_led && no_quorum(shard, own, was_heard).is_some() {
        Leadership::Absent
    } else {
        Leadership::Doubtful
    }
}
