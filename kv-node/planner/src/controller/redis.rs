//! Decides when a Redis database is spared the usual splits. No I/O.
//!
//! A second shard turns pipelines and multi-key commands into cross-shard transactions. While every node holds every
//! shard, it spreads no data in return (ADR 0134).
//!
//! Invariants: replacing a node, by adding one and draining another within the hour, causes no split.
//!
//! Not here: the split sizes (`split_size`), the initial shard count (`edits::keyspaces`).

use kv_proto::ids::KeyspaceId;
use kv_proto::keys::keyspace_range;
use kv_proto::pb::admin::v1::{Keyspace, Node, NodeState, Shard};
use kv_proto::redis_rows::holds_redis_rows;

use super::cluster_state::ClusterState;

/// A new node counts as growth of the cluster only after this time, because it may be about to replace another node.
const GROWTH_DELAY_MS: u64 = 3_600_000;

impl ClusterState<'_> {
    /// Whether a keyspace holds Redis data, and has no lasting node beyond its replicas to which a split could spread
    /// it. An unreachable node does not count, because its replacement may have joined already.
    pub(super) fn is_confined_redis(&self, keyspace: &Keyspace) -> bool {
        let is_lasting = |node: &&Node| {
            node.state() == NodeState::Active
                && self.observed.alive.contains(&node.node_id)
                && self.observed.now_ms.saturating_sub(node.joined_ms) >= GROWTH_DELAY_MS
        };
        holds_redis_rows(keyspace)
            && self.records.nodes.values().filter(is_lasting).count() <= keyspace.replicas as usize
    }

    /// Whether a shard is a whole Redis database that no load may split. Its leader cannot tell which commands belong
    /// to one pipeline, and so whether a split would pay. A database with several shards has already paid that price.
    pub(super) fn stays_whole_under_load(&self, shard: &Shard) -> bool {
        let is_whole = || {
            let all = keyspace_range(KeyspaceId(shard.keyspace_id));
            shard.start == *all.start() && shard.end == *all.end()
        };
        let keyspace = self.records.keyspaces.get(&shard.keyspace_id);
        keyspace.is_some_and(|keyspace| holds_redis_rows(keyspace) && is_whole() && self.is_confined_redis(keyspace))
    }
}
