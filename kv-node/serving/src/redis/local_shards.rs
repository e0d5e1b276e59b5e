//! Lists the shards of Redis databases in which this node may do background work.

use std::collections::BTreeMap;
use std::sync::Arc;

use kv_node_state::router::Space;
use kv_proto::ids::ShardId;
use kv_raft::replica::Replica;
use kv_values::rows::{DATABASES, keyspace};

use super::Redis;

/// A shard of which this node has a replica.
pub(super) struct LocalShard {
    pub(super) database: u32,
    pub(super) space: Space,
    pub(super) replica: Arc<Replica>,
}

impl Redis {
    /// Returns a keyspace with Redis rows, unless it does not exist or accepts only replicated writes.
    pub(super) fn writable_space(&self, name: String) -> Option<Space> {
        let space = self.databases.space(name).ok()?;
        self.shared().view.load().links().refusal(space.id.0, 0).is_none().then_some(space)
    }

    /// Returns this node's shards of all writable databases.
    pub(super) fn local_shards(&self) -> BTreeMap<ShardId, LocalShard> {
        let mut local = BTreeMap::new();
        for database in 0..DATABASES {
            let Some(space) = self.writable_space(keyspace(database)) else { continue };
            for info in self.shared().view.load().shards_of(space.id) {
                if let Some(replica) = self.shared().host.replica(info.id()) {
                    local.insert(info.id(), LocalShard { database, space, replica });
                }
            }
        }
        local
    }
}
