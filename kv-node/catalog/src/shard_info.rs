//! One shard of a catalog view.

use kv_proto::ids::{Epoch, KeyspaceId, NodeId, ReplicaId, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::pb::admin::v1::Shard;

/// A shard descriptor with its range decoded.
#[derive(Clone, Debug, PartialEq)]
pub struct ShardInfo {
    /// The shard's catalog record.
    pub descriptor: Shard,
    /// The shard's range of encoded keys.
    pub range: KeyRange,
}

impl ShardInfo {
    /// Returns the shard's id.
    #[must_use]
    #[inline]
    pub fn id(&self) -> ShardId {
        ShardId(self.descriptor.shard_id)
    }

    /// Returns the version of the shard's descriptor.
    #[must_use]
    #[inline]
    pub fn epoch(&self) -> Epoch {
        Epoch(self.descriptor.epoch)
    }

    /// Returns the shard's keyspace.
    #[must_use]
    #[inline]
    pub fn keyspace(&self) -> KeyspaceId {
        KeyspaceId(self.descriptor.keyspace_id)
    }

    /// Returns the replica that the catalog assigns to a node, if any.
    #[must_use]
    pub fn replica_on(&self, node: NodeId) -> Option<ReplicaId> {
        let replica = self.descriptor.replicas.iter().find(|replica| replica.node_id == node.0);
        replica.map(|replica| ReplicaId(replica.replica_id))
    }

    /// Returns the nodes of all replicas.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.descriptor.replicas.iter().map(|replica| NodeId(replica.node_id))
    }
}
