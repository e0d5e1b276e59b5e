//! The initial catalog records of a new cluster.

use kv_node_catalog::change::Change;
use kv_node_catalog::lineage::DEFAULT_KEYSPACE_ID;
use kv_node_catalog::records::{FORMAT, Record};
use kv_proto::ids::{SYSTEM_KEYSPACE, SYSTEM_SHARD};
use kv_proto::keys;
use kv_proto::levels::{FAST_FAILOVER, NAMED_JOIN_TOKENS};
use kv_proto::pb::access::v1::SecurityMode;
use kv_proto::pb::admin::v1::{
    Cluster, Keyspace, KeyspaceKind, KeyspaceState, Node, Replica, ReplicaRole, Setting, Shard,
};

/// Name of the catalog's own keyspace.
pub const SYSTEM_NAME: &str = "system";

/// Name of the keyspace that every cluster has.
pub const DEFAULT_NAME: &str = "default";

/// Replication factor of the catalog.
pub const SYSTEM_REPLICAS: u32 = 3;

/// The sizes with which a cluster is created.
#[derive(Clone, Copy, Debug)]
pub struct InitialSizes {
    /// The number of nodes to wait for before the default keyspace is created.
    pub bootstrap_nodes: u32,
    /// The default shard count of a new hash keyspace.
    pub default_shards: u32,
}

/// The catalog of a cluster of one node: that node, the system keyspace, shard 1 with one voter.
#[must_use]
pub fn first_records(
    cluster_id: &str,
    node: Node,
    InitialSizes { bootstrap_nodes, default_shards }: InitialSizes,
    feature_level: u32,
    security: SecurityMode,
    settings: Vec<Setting>,
) -> Change {
    let range = keys::keyspace_range(SYSTEM_KEYSPACE);
    let voter = Replica { replica_id: 1, node_id: node.node_id, role: ReplicaRole::Voter.into() };
    let mut change = Change::default();
    change.put(Record::Cluster(Cluster {
        format: FORMAT,
        cluster_id: cluster_id.to_owned(),
        next_node_id: node.node_id + 1,
        next_keyspace_id: DEFAULT_KEYSPACE_ID + 1,
        next_shard_id: SYSTEM_SHARD.0 + 1,
        next_action_id: 1,
        bootstrap_nodes,
        default_shards,
        feature_level,
        next_feature_level: feature_level,
        security: security.into(),
        next_access_id: 1,
        balance_paused: false,
        settings,
        storage_key_generation: 0,
        alert_webhook: None,
        deleted_etcd_keyspaces: Vec::new(),
        next_backup_schedule_id: 1,
        has_only_named_join_tokens: feature_level >= NAMED_JOIN_TOKENS,
    }));
    change.put(Record::Keyspace(Keyspace {
        keyspace_id: SYSTEM_KEYSPACE.0,
        name: SYSTEM_NAME.to_owned(),
        kind: KeyspaceKind::Range.into(),
        replicas: SYSTEM_REPLICAS,
        retention_seconds: 0,
        state: KeyspaceState::Ready.into(),
        epoch: 1,
        fast_failover: feature_level >= FAST_FAILOVER,
        ..Keyspace::default()
    }));
    change.put(Record::Shard(Shard {
        shard_id: SYSTEM_SHARD.0,
        keyspace_id: SYSTEM_KEYSPACE.0,
        start: range.start().clone(),
        end: range.end().clone(),
        epoch: 1,
        replicas: vec![voter],
        next_replica_id: 2,
        preferred_leader_replica_id: 1,
        ..Shard::default()
    }));
    change.put(Record::Node(node));
    change
}
