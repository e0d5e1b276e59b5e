//! Converts a replica's Raft state and load into status messages for the admin API and for other nodes.
//!
//! Not here: the status of the whole node (`node::status`).

use std::time::Duration;

use kv_proto::ids::Epoch;
use kv_proto::pb::admin::v1::{OldestLock, ReplicaLag, ReplicaLoad, ReplicaStatus};
use kv_proto::pb::raft::v1::LedShard;
use kv_proto::timestamp::Timestamp;
use kv_raft::replica::Replica;
use kv_raft::transaction::UnresolvedTransaction;
use kv_raft::types::{self, ReplicaState};

/// Returns the leader that a replica knows, if any.
#[must_use]
pub fn led_shard(replica: &Replica) -> Option<LedShard> {
    let leader = replica.leader()?;
    Some(LedShard { shard_id: replica.shard().0, term: leader.term, leader_node_id: leader.node.0 })
}

/// Converts a replica's recent load.
#[must_use]
pub fn replica_load(load: types::ReplicaLoad) -> ReplicaLoad {
    let types::ReplicaLoad { writes, reads, bytes, cores, cores_long } = load;
    ReplicaLoad { writes, reads, bytes, cores, cores_long }
}

/// Converts a replica's state, adding its node and the shard epoch that the node knows.
#[must_use]
pub fn replica_status(state: &ReplicaState, node: u64, epoch: Epoch) -> ReplicaStatus {
    let lag = |follower: &kv_raft::types::FollowerState| ReplicaLag {
        replica_id: follower.replica.0,
        matched_index: follower.matched,
        lag: follower.lag,
        lag_bytes: follower.lag_bytes,
    };
    let oldest_lock = |(lock, age): &(UnresolvedTransaction, Duration)| OldestLock {
        age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
        shard_ids: lock.shards().iter().map(|shard| shard.0).collect(),
        client_id: lock.id.client.to_bytes().to_vec().into(),
        sequence: lock.id.sequence.0,
    };
    let if_retained = |timestamp: Timestamp| if state.retention.is_zero() { 0 } else { timestamp.0 };
    ReplicaStatus {
        shard_id: state.shard.0,
        replica_id: state.replica.0,
        node_id: node,
        role: state.role.as_str().to_owned(),
        term: state.term,
        leader_replica_id: state.leader.map_or(0, |leader| leader.replica.0),
        last_index: state.last,
        committed_index: state.committed,
        applied_index: state.applied,
        durable_index: state.durable,
        purged_index: state.purged,
        data_bytes: state.data_bytes,
        hibernated: state.hibernated,
        followers: state.followers.iter().map(lag).collect(),
        voter_replica_ids: state.voters.iter().map(|(replica, _)| replica.0).collect(),
        learner_replica_ids: state.learners.iter().map(|(replica, _)| replica.0).collect(),
        joint: state.joint,
        epoch: epoch.0,
        quarantined: state.quarantined,
        checked_index: state.checked,
        no_quorum: state.no_quorum,
        oldest_lock: state.oldest_lock.as_ref().map(oldest_lock),
        range_epoch: state.range_end.1,
        range_end: state.range_end.0.clone(),
        frozen: state.frozen,
        timestamps_ahead_ms: state
            .timestamps_ahead
            .map_or(0, |ahead| u64::try_from(ahead.as_millis()).unwrap_or(u64::MAX)),
        shortened_retention_ms: state
            .shortened_retention
            .map_or(0, |kept| u64::try_from(kept.as_millis()).unwrap_or(u64::MAX)),
        retention_ms: Some(u64::try_from(state.retention.as_millis()).unwrap_or(u64::MAX)),
        last_commit_timestamp: if_retained(state.last_commit),
        last_change_timestamp: if_retained(state.last_change),
        load: state.load.map(replica_load),
        // The node's status adds these.
        keeps_history: false,
        full_node_ids: Vec::new(),
    }
}
