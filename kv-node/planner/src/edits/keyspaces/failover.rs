//! The keyspace setting `fast_failover`: its default, its feature level, and its change in the system keyspace.
//!
//! Invariant: the setting is off below its feature level, because an earlier release would drop it from the record.
//!
//! Not here: the lease waiver and the early elections that it enables (kv-raft).

use kv_node_base::refusals::refused;
use kv_node_catalog::records::Records;
use kv_node_catalog::view::CatalogView;
use kv_proto::errors::ServiceError;
use kv_proto::levels::FAST_FAILOVER;
use kv_proto::pb::admin::v1::UpdateKeyspaceRequest;

use crate::edits::{check_level, cluster, levels};

/// Returns the requested value, or the default for a new keyspace.
pub(super) fn resolve(records: &Records, requested: Option<bool>) -> Result<bool, ServiceError> {
    let (level, _) = levels::of_cluster(&cluster(records)?);
    check(level, requested)?;
    Ok(requested.unwrap_or(level >= FAST_FAILOVER))
}

/// Checks a requested value on the node that receives it. The catalog's leader may run an earlier release, which would
/// ignore the value.
pub fn check_fast_failover(view: &CatalogView, requested: Option<bool>) -> Result<(), ServiceError> {
    // A node that has no catalog yet does not know the feature level.
    if view.members().next().is_some() { check(view.feature_levels().0, requested) } else { Ok(()) }
}

fn check(level: u32, requested: Option<bool>) -> Result<(), ServiceError> {
    if requested == Some(true) { check_level(level, FAST_FAILOVER, "keyspaces with fast failover") } else { Ok(()) }
}

/// Refuses every other change of the system keyspace.
pub(super) fn check_system_update(request: &UpdateKeyspaceRequest) -> Result<(), ServiceError> {
    let name = request.name.clone();
    if request.replicas.is_some() {
        return Err(refused(
            "the catalog's replicas follow the size of the cluster and its keyspaces: to choose them, run `kvctl shard \
             change-voters 1`",
        ));
    }
    if request.fast_failover.is_none() {
        return Err(ServiceError::KeyspaceNotFound { name });
    }
    if *request != (UpdateKeyspaceRequest { name, fast_failover: request.fast_failover, ..Default::default() }) {
        return Err(refused("only fast_failover can be changed in the system keyspace: leave out the other settings"));
    }
    Ok(())
}
