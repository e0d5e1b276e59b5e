//! Validates admin requests and turns each into a [`Change`](kv_node_catalog::Change) of the cluster metadata, or a
//! refusal.
//! Deterministic: edits use no clock, randomness, disk or network.
//!
//! Invariants:
//! - each change is conditional on every record that the decision used. The catalog adds the conditions and writes for
//!   the references between records ([`kv_node_catalog::references`]);
//! - a request that would lose quorum or data is refused, unless it forces the safety check that the refusal names;
//! - at most one action (a multi-step operation, such as a replica move) runs on a shard.
//!
//! Not here: executing actions (`cluster::controller::actions`).

pub mod access;
pub mod keyspaces;
pub mod tenants;
pub mod nodes;
pub mod survival;
pub mod merges;
pub mod splits;
pub mod actions;
pub mod voters;
pub mod membership;
pub mod balance;
pub mod backups;
pub mod settings;
pub mod webhook;
pub mod bootstrap;
pub mod levels;
mod named_records;
mod node_records;

use kv_node_base::refusals::refused;
use kv_node_catalog::records::Records;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::limits::NAME_BYTES_MAX;
use kv_proto::pb::admin::v1::{Cluster, Replica, ReplicaRole, Shard};

/// Default replication factor: the smallest that survives the loss of a node.
const REPLICAS_DEFAULT: u32 = 3;

/// Maximum replication factor; more replicas only add cost.
pub const REPLICAS_MAX: u32 = 7;

/// Name of the safety check that a shard keeps as many voters as its keyspace's replication factor.
pub const FORCE_QUORUM: &str = "quorum";

/// Marks a removal caused by a drain. Unlike after an operator's removal, the replica is added again once a node is
/// available.
pub const BY_DRAIN: &str = "drain";

/// Marks, in an action's `forced` list, the removal of a replica that failed a consistency check and will be replaced.
pub const BY_CHECK: &str = "check";

/// Name of the safety check that a node is drained before it is removed.
pub const FORCE_NOT_DRAINED: &str = "not-drained";

fn cluster(records: &Records) -> Result<Cluster, ServiceError> {
    let missing =
        || ServiceError::Internal { why: "the catalog has no cluster record".into(), outcome: Outcome::NotApplied };
    records.cluster.clone().ok_or_else(missing)
}

/// Returns the cluster record if the feature level is at least `level`. Below it, older nodes would drop the new fields
/// from records that they rewrite.
fn require_level(records: &Records, level: u32, what: &str) -> Result<Cluster, ServiceError> {
    let cluster = cluster(records)?;
    check_level(levels::of_cluster(&cluster).0, level, what)?;
    Ok(cluster)
}

fn check_level(found: u32, level: u32, what: &str) -> Result<(), ServiceError> {
    if found < level {
        let why = format!(
            "{what} require feature level {level}, but the cluster is at {found}: run `kvctl upgrade finish` \
             once every node runs this build"
        );
        return Err(refused(why));
    }
    Ok(())
}

/// Returns why no keyspace can have this name.
fn keyspace_name_error(name: &str) -> Option<String> {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
    let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed);
    (!is_valid).then(|| format!("must be 1 to {NAME_BYTES_MAX} characters from a-z, 0-9, '-' and '_'"))
}

fn forced(force: &[String], name: &str) -> bool {
    force.iter().any(|forced| forced == name)
}

/// Refuses names of checks that do not exist, which would otherwise silently do nothing.
fn check_force(force: &[String], known: &[&str]) -> Result<(), ServiceError> {
    match force.iter().find(|name| !known.contains(&name.as_str())) {
        Some(name) => {
            let known = known.join(" and ");
            Err(ServiceError::invalid("force", format!("no check is named {name:?}; this call has {known}")))
        }
        None => Ok(()),
    }
}

/// Returns the shard's replica on a node.
#[must_use]
pub fn replica_on(shard: &Shard, node: u64) -> Option<&Replica> {
    shard.replicas.iter().find(|replica| replica.node_id == node)
}

/// Returns the nodes of the shard's voters.
#[must_use]
pub fn voter_nodes(shard: &Shard) -> std::collections::BTreeSet<u64> {
    let voters = shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter);
    voters.map(|replica| replica.node_id).collect()
}

/// Returns the nodes of the shard's learners.
#[must_use]
pub fn learner_nodes(shard: &Shard) -> std::collections::BTreeSet<u64> {
    let learners = shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Learner);
    learners.map(|replica| replica.node_id).collect()
}

#[cfg(test)]
mod tests;
