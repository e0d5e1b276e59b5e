//! Changes a keyspace's replication factor.
//!
//! The factor is also written to each shard, where it replaces an operator's choice of voters, and allows the
//! controller to remove the surplus ones.
//!
//! Not here: adding and removing the voters (`controller::repair`, `controller::surplus`).

use kv_node_base::refusals::refused;
use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, Records};
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::{Keyspace, KeyspaceState, Shard};

use crate::edits::REPLICAS_MAX;
use crate::edits::voters::active_nodes;

/// Sets the replication factor of `keyspace`, and adds its shards to `change`.
pub(super) fn update(
    records: &Records,
    replicas: u32,
    keyspace: &mut Keyspace,
    change: &mut Change,
) -> Result<(), ServiceError> {
    if replicas.is_multiple_of(2) || replicas > REPLICAS_MAX {
        let is_even_in_range = (2..=REPLICAS_MAX).contains(&replicas);
        let reason = if is_even_in_range { ": an even number tolerates no more failures" } else { "" };
        let why = format!("must be odd and at most {REPLICAS_MAX}{reason}");
        return Err(ServiceError::invalid("replicas", why));
    }
    let name = &keyspace.name;
    if keyspace.state() == KeyspaceState::Deleting {
        return Err(refused(format!("keyspace {name} is being deleted, so its replicas cannot change")));
    }
    let nodes = active_nodes(records);
    if replicas > keyspace.replicas && replicas as usize > nodes {
        return Err(refused(format!(
            "{replicas} replicas of keyspace {name} need as many active nodes, and the cluster has {nodes}: add or \
             undrain nodes first"
        )));
    }
    keyspace.replicas = replicas;
    for shard in records.shards.values().filter(|shard| shard.keyspace_id == keyspace.keyspace_id) {
        if shard.fewer_voters || shard.voters != replicas {
            change.put(Record::Shard(Shard { fewer_voters: false, voters: replicas, ..shard.clone() }));
        }
    }
    Ok(())
}
