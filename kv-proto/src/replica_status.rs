//! Facts that both a node and kvctl derive from the status of a replica.
//!
//! Not here: a shard's state as users see it (kv-view).

use crate::pb::admin::v1::ReplicaStatus;

/// Whether a replica runs, but has received neither a log entry nor a snapshot. It holds none of its shard's keys, even
/// if the shard counts it as a voter. Raft calls a replica that knows no members a learner.
#[must_use]
pub fn is_empty(status: &ReplicaStatus) -> bool {
    status.role == "learner" && status.last_index == 0 && status.voter_replica_ids.is_empty()
}
