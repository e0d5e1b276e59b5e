//! Programs written against the first release still compile: they match enums without a wildcard arm, destructure
//! structs by all their fields, and build them as literals.
//!
//! A compile error here means that users' programs break. `kv_client::latest` explains where new fields, variants and
//! calls belong.
#![allow(clippy::needless_match)]

use std::collections::BTreeSet;
use std::time::Duration;

use kv_client::admin::pb;
use kv_client::connection::{CallError, ConnectionError, pipeline_call, pipeline_reply};
use kv_client::{
    BatchResult, CasResult, Consistency, Deleted, Entry, Error, Outcome, Page, ReplicaRoute, ServiceError, SpreadPart,
};
use kv_proto::errors as wire;

fn rebuilt_error(error: Error) -> Error {
    match error {
        Error::Service { error, outcome, attempts } => {
            Error::Service { error: rebuilt_service_error(error), outcome: rebuilt_outcome(outcome), attempts }
        }
        Error::Connection { error, outcome, attempts } => {
            Error::Connection { error: rebuilt_connection_error(error), outcome, attempts }
        }
        Error::DeadlineExceeded { timeout, attempts, outcome, last } => {
            let last = last.map(|last| match *last {
                CallError::Service(error) => CallError::Service(rebuilt_service_error(error)),
                CallError::Connection(error) => CallError::Connection(rebuilt_connection_error(error)),
            });
            Error::DeadlineExceeded { timeout, attempts, outcome, last: last.map(Box::new) }
        }
        Error::Usage { why } => Error::Usage { why },
    }
}

fn rebuilt_outcome(outcome: Outcome) -> Outcome {
    match outcome {
        Outcome::NotApplied => Outcome::NotApplied,
        Outcome::Unknown => Outcome::Unknown,
    }
}

fn rebuilt_connection_error(error: ConnectionError) -> ConnectionError {
    match error {
        ConnectionError::CircuitOpen { address, retry_after } => ConnectionError::CircuitOpen { address, retry_after },
        ConnectionError::Unreachable { address, why } => ConnectionError::Unreachable { address, why },
        ConnectionError::Lost { address, why, sent } => ConnectionError::Lost { address, why, sent },
        ConnectionError::TimedOut { address, sent } => ConnectionError::TimedOut { address, sent },
        ConnectionError::Closed => ConnectionError::Closed,
    }
}

fn rebuilt_service_error(error: ServiceError) -> ServiceError {
    match error {
        ServiceError::Invalid { violations } => ServiceError::Invalid { violations },
        ServiceError::DeadlineMissing => ServiceError::DeadlineMissing,
        ServiceError::DeadlineExceeded { stage, outcome } => ServiceError::DeadlineExceeded { stage, outcome },
        ServiceError::KeyspaceNotFound { name } => ServiceError::KeyspaceNotFound { name },
        ServiceError::ShardNotFound { shard } => ServiceError::ShardNotFound { shard },
        ServiceError::NotFound { what, name } => ServiceError::NotFound { what, name },
        ServiceError::AlreadyExists { what, name } => ServiceError::AlreadyExists { what, name },
        ServiceError::ClusterMismatch { ours, theirs } => ServiceError::ClusterMismatch { ours, theirs },
        ServiceError::CursorMismatch => ServiceError::CursorMismatch,
        ServiceError::CrossShard { first, second } => ServiceError::CrossShard { first, second },
        ServiceError::NotLeader { hint } => ServiceError::NotLeader { hint },
        ServiceError::StaleRoute { hint } => ServiceError::StaleRoute { hint },
        ServiceError::NoLeader { shard, retry_after } => ServiceError::NoLeader { shard, retry_after },
        ServiceError::OutcomeUnknown { shard, retry_after } => ServiceError::OutcomeUnknown { shard, retry_after },
        ServiceError::SessionStale { sequence } => ServiceError::SessionStale { sequence },
        ServiceError::Overloaded { queue, retry_after } => ServiceError::Overloaded { queue, retry_after },
        ServiceError::ReadOnly { why, retry_after } => ServiceError::ReadOnly { why, retry_after },
        ServiceError::SnapshotUnavailable { asked, why } => ServiceError::SnapshotUnavailable { asked, why },
        ServiceError::Conflict { what, planned, found } => ServiceError::Conflict { what, planned, found },
        ServiceError::Refused { why, force } => ServiceError::Refused { why, force },
        ServiceError::NotReady { why, retry_after } => ServiceError::NotReady { why, retry_after },
        ServiceError::Internal { why, outcome } => ServiceError::Internal { why, outcome },
        ServiceError::Foreign { code, message } => ServiceError::Foreign { code, message },
    }
}

/// Never called: the check is that it compiles.
fn _values(
    entry: Entry,
    deleted: Deleted,
    page: Page,
    part: SpreadPart,
    route: ReplicaRoute,
) -> (Entry, Deleted, Page, SpreadPart, ReplicaRoute) {
    let Entry { key, value, version } = entry;
    let Deleted { version: deleted, existed } = deleted;
    let Page { entries, next } = page;
    let SpreadPart { operations, result } = part;
    let result = result.map(|result| match result {
        BatchResult::Applied { version, deleted } => BatchResult::Applied { version, deleted },
        BatchResult::Refused { condition, current } => BatchResult::Refused { condition, current },
    });
    let ReplicaRoute { node, address, voter } = route;
    (
        Entry { key, value, version },
        Deleted { version: deleted, existed },
        Page { entries, next },
        SpreadPart { operations, result },
        ReplicaRoute { node, address, voter },
    )
}

fn _choices(cas: CasResult, consistency: Consistency) -> (CasResult, Consistency) {
    let cas = match cas {
        CasResult::Applied { version } => CasResult::Applied { version },
        CasResult::Refused { current } => CasResult::Refused { current },
    };
    let consistency = match consistency {
        Consistency::Linearizable => Consistency::Linearizable,
        Consistency::Lease => Consistency::Lease,
        Consistency::Stale { max } => Consistency::Stale { max },
        Consistency::Snapshot { at } => Consistency::Snapshot { at },
    };
    (cas, consistency)
}

fn _streams(request: pipeline_call::Request, response: pipeline_reply::Response) -> [&'static str; 2] {
    let request = match request {
        pipeline_call::Request::Get(_) => "get",
        pipeline_call::Request::Put(_) => "put",
        pipeline_call::Request::Delete(_) => "delete",
        pipeline_call::Request::CompareAndSet(_) => "compare and set",
        pipeline_call::Request::BatchGet(_) => "batch get",
        pipeline_call::Request::BatchWrite(_) => "batch write",
        pipeline_call::Request::Scan(_) => "scan",
    };
    let response = match response {
        pipeline_reply::Response::Get(_) => "get",
        pipeline_reply::Response::Put(_) => "put",
        pipeline_reply::Response::Delete(_) => "delete",
        pipeline_reply::Response::CompareAndSet(_) => "compare and set",
        pipeline_reply::Response::BatchGet(_) => "batch get",
        pipeline_reply::Response::BatchWrite(_) => "batch write",
        pipeline_reply::Response::Scan(_) => "scan",
        pipeline_reply::Response::Failure(_) => "failure",
    };
    [request, response]
}

fn _requests(name: String, split_keys: Vec<bytes::Bytes>, node_ids: Vec<u64>, force: Vec<String>) {
    let (shard_id, node_id, epoch) = (7, 3, 0);
    let _ = (pb::GetCatalogRequest {}, pb::ListNodesRequest {}, pb::ListKeyspacesRequest {});
    let _ = pb::GetNodeStatusRequest { brief: true, without_sizes: true };
    let _ = pb::DrainNodeRequest { node_id, force: force.clone() };
    let _ = (pb::UndrainNodeRequest { node_id }, pb::RemoveNodeRequest { node_id, force: force.clone() });
    let kind = pb::KeyspaceKind::Range.into();
    let _ = pb::CreateKeyspaceRequest {
        name: name.clone(),
        kind,
        replicas: 3,
        retention_seconds: 0,
        shards: 2,
        split_keys,
    };
    let _ = (pb::DeleteKeyspaceRequest { name: name.clone() }, pb::ListShardsRequest { keyspace: name, shard_id });
    let _ = pb::AddLearnerRequest { shard_id, node_id, epoch };
    let _ = pb::PromoteLearnerRequest { shard_id, node_id, epoch };
    let _ = pb::ChangeVotersRequest { shard_id, node_ids, epoch, force: force.clone() };
    let _ = pb::RemoveReplicaRequest { shard_id, node_id, epoch, force };
    let _ = pb::MoveReplicaRequest { shard_id, from_node_id: node_id, to_node_id: 1, epoch };
    let _ = pb::TransferLeaderRequest { shard_id, to_node_id: node_id, epoch };
    let _ = (pb::CheckShardRequest { shard_id }, pb::ListActionsRequest { running: true });
    let _ = pb::CancelActionRequest { action_id: 1 };
}

/// The released schema is unchanged, so literals and patterns of responses also compile.
#[test]
fn the_messages_that_programs_write_stay_as_they_were_released() {
    let schema = include_str!("../../proto/kv/admin/v1/admin.proto");
    let code = schema.lines().map(|line| line.split("//").next().unwrap_or_default().trim());
    let (mut types, mut parts, mut calls) = (0, 0, 0);
    for line in code {
        types += usize::from(line.starts_with("message ") || line.starts_with("enum "));
        parts += usize::from(line.ends_with(';') && line.contains(" = "));
        calls += usize::from(line.starts_with("rpc "));
    }
    assert_eq!((types, parts, calls), (59, 202, 19), "new ones belong to kv-proto: see kv_client::latest");
}

#[test]
fn a_public_error_matches_its_wire_form() {
    let (shard, retry_after) = (kv_client::ShardId(7), Duration::from_millis(5));
    let (what, name, why) = ("node".to_owned(), "name".to_owned(), "why".to_owned());
    let released_errors = [
        wire::ServiceError::invalid("key", "is too long"),
        wire::ServiceError::DeadlineMissing,
        wire::ServiceError::DeadlineExceeded { stage: why.clone(), outcome: Outcome::Unknown },
        wire::ServiceError::KeyspaceNotFound { name: name.clone() },
        wire::ServiceError::ShardNotFound { shard },
        wire::ServiceError::NotFound { what: what.clone(), name: name.clone() },
        wire::ServiceError::AlreadyExists { what: what.clone(), name: name.clone() },
        wire::ServiceError::ClusterMismatch { ours: name.clone(), theirs: why.clone() },
        wire::ServiceError::CursorMismatch,
        wire::ServiceError::CrossShard { first: shard, second: kv_client::ShardId(8) },
        wire::ServiceError::NotLeader { hint: Box::default() },
        wire::ServiceError::StaleRoute { hint: Box::default() },
        wire::ServiceError::NoLeader { shard, retry_after },
        wire::ServiceError::OutcomeUnknown { shard, retry_after },
        wire::ServiceError::SessionStale { sequence: 7 },
        wire::ServiceError::Overloaded { queue: name.clone(), retry_after },
        wire::ServiceError::ReadOnly { why: why.clone(), retry_after },
        wire::ServiceError::SnapshotUnavailable { asked: 7, why: why.clone() },
        wire::ServiceError::Conflict { what, planned: 7, found: 8 },
        wire::ServiceError::Refused { why: why.clone(), force: String::new() },
        wire::ServiceError::NotReady { why: why.clone(), retry_after },
        wire::ServiceError::Internal { why: why.clone(), outcome: Outcome::NotApplied },
    ];
    // Programs see this error as `Refused`.
    let closed = wire::ServiceError::KeyspaceClosed { name: name.clone(), why: why.clone() };
    let shown = ServiceError::from(closed.clone());
    assert!(matches!(&shown, ServiceError::Refused { why, .. } if *why == closed.to_string()), "{shown}");
    // The released enum has no variants for these errors, so they appear as `Foreign`.
    let foreign_errors = [
        wire::ServiceError::Unauthenticated { why: why.clone() },
        wire::ServiceError::PermissionDenied { who: name, what: why },
        wire::ServiceError::PositionCollected { since: 0 },
    ];
    let later = [
        wire::ServiceError::Locked { shard, retry_after },
        wire::ServiceError::Yielded { began: 7 },
        wire::ServiceError::ClockAhead { shard, retry_after },
    ];
    let reasons: BTreeSet<_> = released_errors
        .iter()
        .chain(&later)
        .chain(&foreign_errors)
        .chain([&closed])
        .map(wire::ServiceError::reason)
        .collect();
    assert_eq!(reasons, wire::REASONS.into());
    for error in later {
        let shown = ServiceError::from(error.clone());
        let after = error.retry_after().unwrap_or_default();
        assert!(matches!(&shown, ServiceError::NotReady { retry_after, .. } if *retry_after == after), "{shown}");
        assert!(shown.to_string().contains(&error.to_string()), "{shown}");
    }
    for error in foreign_errors {
        let shown = ServiceError::from(error.clone());
        assert!(matches!(&shown, ServiceError::Foreign { code, .. } if *code == error.code()), "{shown}");
        assert_eq!((shown.to_string(), shown.latest()), (error.to_string(), error.into()));
    }
    for error in released_errors {
        let shown = rebuilt_service_error(ServiceError::from(error.clone()));
        assert_eq!((shown.to_string(), shown.latest()), (error.to_string(), error.into()));
        let failed = Error::Service { error: shown, outcome: Outcome::NotApplied, attempts: 1 };
        assert_eq!(rebuilt_error(failed.clone()), failed);
    }
}

#[test]
fn renamed_items_keep_their_released_names() {
    use kv_client::tls::acceptor::Acceptor;
    use kv_client::tls::authority::Proven;

    let _: fn(&Acceptor, bool) = Acceptor::set_closed;
    let _: fn(&Acceptor) -> bool = Acceptor::is_closed;
    let _: fn(&Acceptor, bool, Option<&Proven>) -> bool = Acceptor::goes_on;
    assert_eq!(kv_client::latest::Lane::new().begin().session().sequence, 1);
}
