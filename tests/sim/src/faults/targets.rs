//! Chooses the node or the shard that a fault hits.
//!
//! Not here: starting the fault (faults).

use kv_proto::ids::ShardId;
use rand::seq::IndexedRandom as _;

use super::Faults;

impl Faults {
    /// A random node that considers itself the leader of a shard.
    pub(super) fn leader(&mut self) -> Option<(usize, ShardId)> {
        self.world.leaders().choose(&mut self.rng).copied()
    }

    /// The id of a running node, chosen by index. Ids differ from machine numbers, because nodes join in any order.
    pub(super) fn node_id(&self, node: usize) -> u64 {
        let running = self.world.running();
        running.get(node % running.len().max(1)).map_or(0, |shared| shared.node().0)
    }

    /// A random shard from a random node's catalog, with the nodes that hold it and the nodes that do not.
    pub(super) fn shard(&mut self) -> Option<(u64, Vec<u64>, Vec<u64>)> {
        let shared = self.world.running().choose(&mut self.rng).cloned()?;
        let view = shared.view.load();
        let shards: Vec<_> = view.shards().cloned().collect();
        let shard = shards.choose(&mut self.rng)?;
        let holds: Vec<u64> = shard.nodes().map(|node| node.0).collect();
        let others = view.members().map(|node| node.node_id).filter(|node| !holds.contains(node)).collect();
        Some((shard.id().0, holds, others))
    }
}
