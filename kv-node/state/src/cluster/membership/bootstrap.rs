//! Creates a new cluster on its first node: starts shard 1 (the metadata Raft group) with this node as its only voter,
//! and writes the initial catalog.
//!
//! Invariants: every stage can be repeated after a crash. The cluster id and instance id are generated once and stored
//! in the identity file, the group is initialized only if its log is empty, and records are written only if there are
//! none.
//!
//! Not here: how the other nodes join (`membership`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kv_node_base::config::{Config, live};
use kv_node_base::identity::Identity;
use kv_node_base::time::now_ms;
use kv_node_base::{log, version};
use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, Records};
use kv_node_catalog::store::{self, StoreError};
use kv_node_planner::edits::bootstrap::{InitialSizes, first_records};
use kv_node_planner::edits::keyspaces::create_default;
use kv_proto::errors::ServiceError;
use kv_proto::ids::{NodeId, ReplicaId, SYSTEM_KEYSPACE, SYSTEM_SHARD};
use kv_proto::keys;
use kv_proto::pb::access::v1::SecurityMode;
use kv_proto::pb::admin::v1::{Keyspace, Node, NodeState};
use kv_proto::timestamp::Timestamp;
use kv_raft::replica::{InitialGroup, Replica, ReplicaSpec, StartError};

use crate::cluster::host::Host;

/// The id of the node that creates a cluster.
pub const FIRST_NODE: NodeId = NodeId(1);

const FIRST_REPLICA: ReplicaId = ReplicaId(1);

/// Delay between attempts to write the initial records.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// Why a cluster could not be created.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// Shard 1 failed to start.
    #[error("cannot start shard 1")]
    Start(#[from] StartError),
    /// Writing the initial records failed.
    #[error("cannot write the initial catalog")]
    Store(#[from] StoreError),
    /// The settings of the default keyspace are invalid.
    #[error("cannot create the default keyspace")]
    DefaultKeyspace(#[source] ServiceError),
    /// The stored records belong to another cluster.
    #[error(
        "shard 1 in this data directory belongs to cluster {found}, but the identity file names {ours}; nothing \
     was changed"
    )]
    Foreign {
        /// The cluster id in the records.
        found: String,
        /// The cluster id in the identity file.
        ours: String,
    },
}

/// Starts shard 1 and writes the initial records, skipping stages that are complete.
pub async fn bootstrap(host: &Arc<Host>, identity: &Identity, config: &Config) -> Result<(), BootstrapError> {
    let replica = match host.replica(SYSTEM_SHARD) {
        Some(replica) => replica,
        None => host.start(first_replica()).await?,
    };
    loop {
        match write(&replica, identity, config).await {
            Ok(()) => return Ok(()),
            Err(BootstrapError::Store(StoreError::NotLeader(_) | StoreError::Changed | StoreError::OutcomeUnknown)) => {
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Returns the parameters of shard 1's first replica, which initializes the Raft group.
#[must_use]
pub fn first_replica() -> ReplicaSpec {
    ReplicaSpec {
        shard: SYSTEM_SHARD,
        replica: FIRST_REPLICA,
        range: keys::keyspace_range(SYSTEM_KEYSPACE),
        range_epoch: 0,
        retention: Duration::ZERO,
        counts_revisions: false,
        initialize: Some(InitialGroup {
            voters: BTreeMap::from([(FIRST_REPLICA, FIRST_NODE)]),
            first_leader: FIRST_REPLICA,
        }),
    }
}

/// Completes the initial records of a cluster that no node will join. The catalog needs only one replica, and the
/// default keyspace exists before the first request.
fn complete_for_one_node(change: &mut Change) -> Result<(), ServiceError> {
    let records = change.applied_to(&Records::default(), Timestamp(0));
    if let Some(system) = records.keyspaces.get(&SYSTEM_KEYSPACE.0) {
        change.put(Record::Keyspace(Keyspace { replicas: 1, ..system.clone() }));
    }
    for record in create_default(&records, |_| true, now_ms())?.writes().filter_map(|(_, record)| record) {
        change.put(record.clone());
    }
    Ok(())
}

async fn write(replica: &Replica, identity: &Identity, config: &Config) -> Result<(), BootstrapError> {
    let records = store::read(replica).await?;
    if let Some(cluster) = &records.cluster {
        let found = cluster.cluster_id.clone();
        let ours = identity.cluster_id.clone();
        return if found == ours { Ok(()) } else { Err(BootstrapError::Foreign { found, ours }) };
    }
    let node = Node {
        node_id: identity.node().0,
        address: config.advertise.clone(),
        http_address: config.http_advertise.clone(),
        state: NodeState::Active.into(),
        instance_id: identity.instance_bytes().into(),
        version: version::current().to_owned(),
        joined_ms: now_ms(),
        zone: config.zone.clone(),
        weight: config.weight.unwrap_or_default(),
        ..Node::default()
    };
    let sizes = InitialSizes { bootstrap_nodes: config.bootstrap_nodes(), default_shards: config.default_shards() };
    // A first node with a cluster secret creates a secure cluster.
    let has_secret = !config.cluster_secret_file.as_os_str().is_empty();
    let mode = if has_secret { SecurityMode::Required } else { SecurityMode::Open };
    // As a cluster setting, encryption also applies to nodes that join without the flag.
    let settings = config.encrypt_at_rest.then(live::encryption_enabled).into_iter().collect();
    let mut change = first_records(&identity.cluster_id, node, sizes, config.known_feature_level, mode, settings);
    if config.is_in_memory() {
        complete_for_one_node(&mut change).map_err(BootstrapError::DefaultKeyspace)?;
    }
    store::apply(replica, &records, &change).await?;
    log::info!(cluster = identity.cluster_id, "cluster created");
    Ok(())
}
