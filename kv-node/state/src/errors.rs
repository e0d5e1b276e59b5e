//! Converts the errors of replicas and peers into the errors that clients receive.
//!
//! Invariants: the outcome is `NOT_APPLIED` only if the source error proves that the command never enters the Raft log.
//! All matches are exhaustive, so a new variant fails to compile here.
//!
//! Not here: the wire format (`kv_proto::errors`); failed conditions, which are ordinary replies.

pub mod cause;

use std::time::Duration;

use kv_client::connection::ConnectionError;
use kv_client::latest::CallFailure;
use kv_node_base::log;
use kv_node_base::refusals::not_ready;
use kv_node_catalog::ShardInfo;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::ShardId;
use kv_proto::timestamp::Timestamp;
use kv_raft::data_engine::DataError;
use kv_raft::replica::{ProposeError, ReadError};

use crate::router::{NO_LEADER_RETRY, RoutingState, no_leader};

/// A full queue empties within tens of milliseconds, or stays full.
const OVERLOADED_RETRY: Duration = Duration::from_millis(50);

/// A transaction is resolved within a few round trips, or within a second if it was abandoned.
const LOCKED_RETRY: Duration = Duration::from_millis(20);

/// A node that stops is replaced as leader within a second.
const STOPPED_RETRY: Duration = Duration::from_millis(100);

/// Converts the error of a failed Raft proposal.
#[must_use]
pub fn propose(error: ProposeError, routing: &RoutingState<'_>, shard: &ShardInfo) -> ServiceError {
    match error {
        ProposeError::NotLeader { leader: Some(leader) } => routing.not_leader(shard, Some(leader.node)),
        ProposeError::NotLeader { leader: None } | ProposeError::NoQuorum => no_leader(shard),
        ProposeError::OutcomeUnknown => outcome_unknown(shard.id()),
        ProposeError::TimedOut { proposed: true } => deadline("propose", Outcome::Unknown),
        ProposeError::TimedOut { proposed: false } => deadline("queue", Outcome::NotApplied),
        ProposeError::Overloaded { queue } => overloaded(queue),
        ProposeError::RewritesTooMuch { .. } => ServiceError::invalid("operations", error.to_string()),
        ProposeError::Stopped => stopped(),
        // Consensus may have failed after the entry left this node.
        ProposeError::Fatal(why) => ServiceError::Internal { why, outcome: Outcome::Unknown },
    }
}

/// Converts a failure to obtain a read view. `asked` is the requested snapshot timestamp.
#[must_use]
pub fn read(error: ReadError, routing: &RoutingState<'_>, shard: &ShardInfo, asked: u64) -> ServiceError {
    match error {
        ReadError::NotLeader { leader: Some(leader) } => routing.not_leader(shard, Some(leader.node)),
        ReadError::NotLeader { leader: None } | ReadError::NoQuorum => no_leader(shard),
        ReadError::TooFarAhead(error) => ServiceError::SnapshotUnavailable { asked, why: error.to_string() },
        ReadError::Overloaded { queue } => overloaded(queue),
        ReadError::Stopped => stopped(),
        ReadError::Fatal(why) => ServiceError::Internal { why, outcome: Outcome::NotApplied },
    }
}

/// Returns the error for a key that a cross-shard transaction has locked.
#[must_use]
pub fn locked(shard: ShardId) -> ServiceError {
    ServiceError::Locked { shard, retry_after: LOCKED_RETRY }
}

/// Returns the error for a request that must be routed again because its shard was split or merged.
#[must_use]
pub fn range_changed() -> ServiceError {
    ServiceError::StaleRoute { hint: Box::default() }
}

/// Returns the error for an aborted transaction that the client should retry under a new sequence.
#[must_use]
pub fn yielded(began: Timestamp) -> ServiceError {
    ServiceError::Yielded { began: began.0 }
}

/// Returns the error for a shard whose timestamps are ahead by more than the maximum clock offset.
#[must_use]
pub fn clock_ahead(shard: ShardId) -> ServiceError {
    ServiceError::ClockAhead { shard, retry_after: STOPPED_RETRY }
}

/// The request needs the current time, and the node's peers have not confirmed one yet.
#[must_use]
pub fn no_time() -> ServiceError {
    not_ready("its clock is not confirmed by other nodes yet", STOPPED_RETRY)
}

/// Converts a read error of the data engine. `asked` is the requested snapshot timestamp.
#[must_use]
pub fn data(error: DataError, shard: &ShardInfo, asked: u64) -> ServiceError {
    match error {
        DataError::NotHeld(_) => no_leader(shard),
        DataError::OutsideRange { .. } | DataError::RangeChanged => range_changed(),
        DataError::TooOld { asked: _, oldest } => {
            ServiceError::SnapshotUnavailable { asked, why: format!("the oldest readable one is {oldest}") }
        }
        DataError::Locked(_) => locked(shard.id()),
        DataError::Cancelled => deadline("read", Outcome::NotApplied),
        error @ (DataError::Failed(_) | DataError::BadSnapshot(_)) => {
            ServiceError::Internal { why: error.to_string(), outcome: Outcome::NotApplied }
        }
    }
}

/// The error of a node to which a request or watch was forwarded, as the client receives it.
///
/// Another cluster may have taken the address of a stopped node. The client would attribute that `CLUSTER_MISMATCH` to
/// the forwarding node.
#[must_use]
pub fn from_peer(error: ServiceError, shard: &ShardInfo) -> ServiceError {
    if matches!(error, ServiceError::ClusterMismatch { .. }) { no_leader(shard) } else { error }
}

/// Converts the failure of a request that was forwarded to another node.
#[must_use]
pub fn forward(error: CallFailure, shard: &ShardInfo, writes: bool) -> ServiceError {
    let error = match error {
        CallFailure::Service(failure) => return from_peer(failure.error, shard),
        CallFailure::Connection(error) => error,
    };
    let outcome = if writes { error.outcome() } else { Outcome::NotApplied };
    match error {
        ConnectionError::TimedOut { .. } => ServiceError::DeadlineExceeded { stage: "forward".to_owned(), outcome },
        ConnectionError::CircuitOpen { retry_after, .. } => ServiceError::NoLeader { shard: shard.id(), retry_after },
        ConnectionError::Lost { .. } | ConnectionError::Unreachable { .. } => match outcome {
            Outcome::Unknown => outcome_unknown(shard.id()),
            Outcome::NotApplied => no_leader(shard),
        },
        ConnectionError::Closed => stopped(),
    }
}

/// Returns the error for a deadline that passed in `stage`.
#[must_use]
pub fn deadline(stage: &str, outcome: Outcome) -> ServiceError {
    ServiceError::DeadlineExceeded { stage: stage.to_owned(), outcome }
}

/// Returns the error for a full queue or budget. `queue` is a singular noun phrase.
#[must_use]
pub fn overloaded(queue: &str) -> ServiceError {
    ServiceError::Overloaded { queue: queue.to_owned(), retry_after: OVERLOADED_RETRY }
}

/// Logs a bug and returns it as an internal error.
#[must_use]
pub fn internal(why: &str, outcome: Outcome) -> ServiceError {
    log::error!(why, "a request ended in an internal error");
    ServiceError::Internal { why: why.to_owned(), outcome }
}

/// Returns the error for a write that may have been applied. Resending it with the same session reveals the result.
#[must_use]
pub fn outcome_unknown(shard: ShardId) -> ServiceError {
    ServiceError::OutcomeUnknown { shard, retry_after: NO_LEADER_RETRY }
}

fn stopped() -> ServiceError {
    not_ready("it is stopping, or has stopped its replica of the shard", STOPPED_RETRY)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kv_node_catalog::{CatalogView, Leaders};
    use kv_proto::ids::{NodeId, ReplicaId};
    use kv_proto::key_range::KeyRange;
    use kv_proto::pb::admin::v1::Shard;
    use kv_raft::types::LeaderInfo;

    use super::*;

    fn with<T>(look: impl FnOnce(&RoutingState<'_>, &ShardInfo) -> T) -> T {
        let (view, leaders) = (CatalogView::default(), Leaders::default());
        let shard = ShardInfo { descriptor: Shard { shard_id: 7, ..Default::default() }, range: KeyRange::all() };
        look(&RoutingState { view: &view, leaders: &leaders, node: NodeId(1) }, &shard)
    }

    /// Reason, outcome, and whether sending again may help.
    fn told(error: &ServiceError) -> (&'static str, Outcome, bool) {
        (error.reason(), error.outcome(), error.retry_after().is_some())
    }

    #[test]
    fn a_peer_of_another_cluster_counts_as_unreachable() {
        let mismatch = ServiceError::ClusterMismatch { ours: "other".into(), theirs: "own".into() };
        let error = with(|_, shard| forward(mismatch.into(), shard, true));
        assert_eq!(told(&error), ("NO_LEADER", Outcome::NotApplied, true));
    }

    #[test]
    fn a_failed_write_is_reported_as_not_applied_only_if_it_cannot_enter_the_log() {
        let leader = LeaderInfo { replica: ReplicaId(1), node: NodeId(2), term: 1 };
        let (not_applied, unknown) = (Outcome::NotApplied, Outcome::Unknown);
        let table = [
            (ProposeError::NotLeader { leader: Some(leader) }, ("NOT_LEADER", not_applied, true)),
            (ProposeError::NotLeader { leader: None }, ("NO_LEADER", not_applied, true)),
            (ProposeError::NoQuorum, ("NO_LEADER", not_applied, true)),
            (ProposeError::OutcomeUnknown, ("OUTCOME_UNKNOWN", unknown, true)),
            (ProposeError::TimedOut { proposed: true }, ("DEADLINE_EXCEEDED", unknown, false)),
            (ProposeError::TimedOut { proposed: false }, ("DEADLINE_EXCEEDED", not_applied, false)),
            (ProposeError::Overloaded { queue: "q" }, ("OVERLOADED", not_applied, true)),
            (ProposeError::Stopped, ("NOT_READY", not_applied, true)),
            (ProposeError::Fatal("disk".to_owned()), ("INTERNAL", unknown, false)),
        ];
        with(|routing, shard| {
            for (error, expected) in table {
                let shown = format!("{error:?}");
                let told_error = propose(error, routing, shard);
                assert_eq!(told(&told_error), expected, "{shown}");
            }
            let error = propose(ProposeError::NotLeader { leader: Some(leader) }, routing, shard);
            assert_eq!(error.route_hint().unwrap().shard.as_ref().unwrap().leader_node_id, 2);
        });
    }

    #[test]
    fn a_write_lost_on_its_way_to_another_node_is_unknown_only_if_it_was_sent() {
        let address: Arc<str> = Arc::from("n2:1");
        let lost = |sent| ConnectionError::Lost { address: address.clone(), why: String::new(), sent };
        let late = |sent| ConnectionError::TimedOut { address: address.clone(), sent };
        let open = ConnectionError::CircuitOpen { address: address.clone(), retry_after: NO_LEADER_RETRY };
        let (not_applied, unknown) = (Outcome::NotApplied, Outcome::Unknown);
        let table = [
            (lost(true), true, ("OUTCOME_UNKNOWN", unknown, true)),
            (lost(false), true, ("NO_LEADER", not_applied, true)),
            (lost(true), false, ("NO_LEADER", not_applied, true)),
            (late(true), true, ("DEADLINE_EXCEEDED", unknown, false)),
            (late(true), false, ("DEADLINE_EXCEEDED", not_applied, false)),
            (open, true, ("NO_LEADER", not_applied, true)),
            (ConnectionError::Closed, true, ("NOT_READY", not_applied, true)),
        ];
        with(|_, shard| {
            for (error, writes, expected) in table {
                let shown = format!("{error:?}");
                assert_eq!(told(&forward(CallFailure::Connection(error), shard, writes)), expected, "{shown}");
            }
            let theirs = ServiceError::SessionStale { sequence: 3 };
            assert_eq!(forward(CallFailure::from(theirs.clone()), shard, true), theirs);
        });
    }
}
