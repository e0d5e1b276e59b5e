//! The error contract in both of its wire forms: gRPC headers, and failures inside a stream.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use bytes::Bytes;
use kv_proto::errors::{DOMAIN, Explained, HEADERS_BYTES_MAX, Outcome, REASONS, ServiceError, Violation};
use kv_proto::ids::ShardId;
use kv_proto::pb::v1::{Failure, RouteHint, RouteReplica, ShardRoute};
use proptest::prelude::*;
use prost::Message as _;
use tonic::codegen::http::HeaderMap;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;
use tonic_types::pb::bad_request::FieldViolation;
use tonic_types::pb::{BadRequest, ErrorInfo, RetryInfo};

/// The values from which the fields of an example error are built.
#[derive(Clone, Debug)]
struct Fill {
    text: String,
    other: String,
    number: u64,
    delay: Duration,
    outcome: Outcome,
    key: Vec<u8>,
}

fn fill() -> impl Strategy<Value = Fill> {
    let delay = (0..86_400_u64, 0..1_000_000_000_u32).prop_map(|(seconds, nanos)| Duration::new(seconds, nanos));
    let outcome = prop_oneof![Just(Outcome::NotApplied), Just(Outcome::Unknown)];
    (any::<String>(), ".{0,40}", any::<u64>(), delay, outcome, proptest::collection::vec(any::<u8>(), 0..40))
        .prop_map(|(text, other, number, delay, outcome, key)| Fill { text, other, number, delay, outcome, key })
}

fn hint(fill: &Fill) -> Box<RouteHint> {
    let replica = RouteReplica { node_id: 3, address: fill.text.clone(), voter: true };
    let shard = ShardRoute {
        shard_id: fill.number,
        epoch: 7,
        start: Bytes::from(fill.key.clone()),
        end: Bytes::new(),
        leader_node_id: 3,
        replicas: vec![replica],
        keyspace_id: 2,
    };
    Box::new(RouteHint { shard: Some(shard.clone()), current: vec![shard] })
}

/// One error of every variant, in the order of [`REASONS`], followed by `Foreign`. Each is decoded from a failure that
/// carries every kind of detail.
fn examples(fill: &Fill) -> Vec<ServiceError> {
    let Fill { text, other, number, delay, outcome, .. } = fill.clone();
    let texts = ["stage", "what", "ours", "queue", "why"].map(|name| (name, text.clone()));
    let others = ["theirs", "force", "name", "who"].map(|name| (name, other.clone()));
    let numbers = ["shard", "first", "second", "sequence", "asked", "planned", "found", "began", "since"];
    let numbers = numbers.iter().zip(0..).map(|(name, more)| (*name, number.wrapping_add(more).to_string()));
    let metadata = texts.into_iter().chain(others).chain(numbers).chain([("outcome", outcome.to_string())]);
    let metadata: HashMap<String, String> = metadata.map(|(name, value)| (name.to_owned(), value)).collect();
    let violation = FieldViolation { field: text.clone(), description: other, ..Default::default() };
    let request = BadRequest { field_violations: vec![violation.clone(), violation] };
    let retry = RetryInfo { retry_delay: prost_types::Duration::try_from(delay).ok() };
    let any = |name: &str, value| prost_types::Any { type_url: format!("type.googleapis.com/{name}"), value };
    let error = |reason: &&str| {
        let info = ErrorInfo { reason: (*reason).to_owned(), domain: DOMAIN.to_owned(), metadata: metadata.clone() };
        let details = vec![
            any("google.rpc.ErrorInfo", info.encode_to_vec()),
            any("google.rpc.RetryInfo", retry.encode_to_vec()),
            any("google.rpc.BadRequest", request.encode_to_vec()),
            any("kv.v1.RouteHint", hint(fill).encode_to_vec()),
        ];
        let error = ServiceError::from_failure(Failure { code: 0, message: String::new(), details });
        assert_eq!(error.reason(), *reason, "a field of this variant is missing from the details above");
        error
    };
    let foreign = ServiceError::Foreign { code: Code::PermissionDenied, message: text };
    REASONS.iter().map(error).chain([foreign]).collect()
}

fn plain() -> Fill {
    Fill {
        text: "some text".to_owned(),
        other: "other".to_owned(),
        number: 12,
        delay: Duration::from_millis(250),
        outcome: Outcome::Unknown,
        key: b"key".to_vec(),
    }
}

fn through_headers(error: &ServiceError) -> Status {
    let mut headers = HeaderMap::new();
    Status::from(error.clone()).add_header(&mut headers).expect("an error fits into headers");
    Status::from_header_map(&headers).expect("the headers hold a status")
}

#[test]
fn error_reasons_are_distinct() {
    let reasons: BTreeSet<&str> = REASONS.into_iter().collect();
    assert_eq!(reasons.len(), REASONS.len());
}

#[test]
fn every_status_carries_one_error_info_and_retry_info_only_if_a_retry_may_help() {
    for error in examples(&plain()) {
        let status = through_headers(&error);
        assert_eq!(status.code(), error.code(), "{error}");
        let details = status.get_error_details();
        if let ServiceError::Foreign { .. } = error {
            assert!(status.details().is_empty() || details.error_info().is_none());
            continue;
        }
        let rpc = tonic_types::pb::Status::decode(status.details()).unwrap();
        let infos = rpc.details.iter().filter(|any| any.type_url.ends_with("google.rpc.ErrorInfo")).count();
        assert_eq!(infos, 1, "{error}");
        let info = details.error_info().unwrap();
        assert_eq!((info.reason.as_str(), info.domain.as_str()), (error.reason(), DOMAIN));
        assert_eq!(info.metadata.get("outcome"), Some(&error.outcome().to_string()));
        let delay = details.retry_info().and_then(|info| info.retry_delay);
        assert_eq!(delay, error.retry_after(), "{error}");
        assert_eq!(details.bad_request().is_some(), matches!(error, ServiceError::Invalid { .. }));
    }
}

/// The size of the headers as HTTP/2 counts it: name, value and 32 bytes of overhead for each.
fn header_bytes(status: &Status) -> usize {
    let mut headers = HeaderMap::new();
    status.add_header(&mut headers).expect("an error fits into headers");
    headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 32).sum()
}

/// Errors whose full content exceeds a client's header limit.
fn long_errors() -> Vec<ServiceError> {
    let long = |text: &str| text.repeat(10_000);
    let violation = |n| Violation { field: format!("operations[{n}].put.key"), description: "is empty".to_owned() };
    let mut errors: Vec<ServiceError> = ["x", "é", "{\" }", "漢"]
        .iter()
        .flat_map(|text| examples(&Fill { text: long(text), other: long(text), key: vec![7; 4096], ..plain() }))
        .collect();
    errors.push(ServiceError::Invalid { violations: (0..4096).map(violation).collect() });
    let mut hint = hint(&plain());
    hint.current = vec![hint.current.first().cloned().unwrap_or_default(); 1000];
    errors.extend([ServiceError::NotLeader { hint: hint.clone() }, ServiceError::StaleRoute { hint }]);
    errors
}

#[test]
fn an_error_of_any_length_fits_the_header_limit_of_every_client() {
    // The bytes reserved for the other headers of a response.
    const OTHERS: usize = 200;
    for error in long_errors() {
        for cause in [String::new(), "it does not answer; ".repeat(1000)] {
            let status = Status::from(error.clone().because(cause));
            let bytes = header_bytes(&status);
            assert!(bytes + OTHERS < HEADERS_BYTES_MAX, "{} has {bytes} bytes of headers", error.reason());
            let decoded = ServiceError::from_status(&status);
            assert_eq!((decoded.code(), decoded.reason()), (error.code(), error.reason()));
            assert_eq!((decoded.outcome(), decoded.retry_after()), (error.outcome(), error.retry_after()));
        }
    }
}

#[test]
fn a_truncated_error_reports_how_much_was_omitted() {
    let violation = |n| Violation { field: format!("keys[{n}]"), description: "is empty".to_owned() };
    let all: Vec<_> = (0..4096).map(violation).collect();
    let decoded = ServiceError::from_status(&Status::from(ServiceError::Invalid { violations: all.clone() }));
    let ServiceError::Invalid { violations } = decoded else { panic!("expected violations: {decoded:?}") };
    let (last, before) = violations.split_last().expect("some are listed");
    assert_eq!(before, &all[..before.len()]);
    assert_eq!(last.description, format!("is empty (and {} more violations)", all.len() - violations.len()));

    let name = "漢".repeat(1000);
    let status = Status::from(ServiceError::KeyspaceNotFound { name });
    assert!(status.message().ends_with("… (3026 bytes in all)"), "{}", status.message());
    let decoded = ServiceError::from_status(&status);
    let ServiceError::KeyspaceNotFound { name } = decoded else { panic!("expected a keyspace name: {decoded:?}") };
    assert!(name.starts_with('漢') && name.ends_with("… (3000 bytes in all)"), "{name}");
}

#[test]
fn a_cause_appears_in_the_message_and_details_and_leaves_the_error_unchanged() {
    let cause = "shard 12 has no quorum: nodes 1 and 2 do not answer node 3";
    for error in examples(&plain()) {
        let explained = error.clone().because(cause);
        let status = Status::from(explained.clone());
        assert!(status.message().ends_with(cause) || error.reason().is_empty(), "{}", status.message());
        assert_eq!(ServiceError::from_status(&status), error);
        assert_eq!(ServiceError::from_failure(explained.to_failure()), error);
        if error.reason().is_empty() {
            continue;
        }
        assert_eq!(Explained::from_status(&status), explained);
        assert_eq!(Explained::from_failure(explained.to_failure()), explained);
    }
    let no_leader = ServiceError::NoLeader { shard: ShardId(12), retry_after: Duration::ZERO };
    assert_eq!(no_leader.because(cause).to_string(), cause, "the cause replaces the generic message");
}

#[test]
fn a_status_from_outside_of_the_contract_becomes_foreign() {
    let foreign = |code, message: &str| ServiceError::Foreign { code, message: message.to_owned() };
    let plain = Status::unavailable("connection refused");
    assert_eq!(ServiceError::from_status(&plain), foreign(Code::Unavailable, "connection refused"));
    let damaged = Status::with_details(Code::Internal, "x", Bytes::from_static(b"\xff\xff\xff"));
    assert_eq!(ServiceError::from_status(&damaged), foreign(Code::Internal, "x"));
    let mut failure = ServiceError::CursorMismatch.to_failure();
    failure.details.clear();
    let message = failure.message.clone();
    assert_eq!(ServiceError::from_failure(failure), foreign(Code::InvalidArgument, &message));
}

#[test]
fn only_a_write_that_may_be_in_the_log_has_an_unknown_outcome() {
    let mut fill = plain();
    fill.outcome = Outcome::NotApplied;
    let unknown: Vec<&str> =
        examples(&fill).iter().filter(|error| error.outcome() == Outcome::Unknown).map(ServiceError::reason).collect();
    assert_eq!(unknown, ["OUTCOME_UNKNOWN", "SESSION_STALE", ""]);
}

#[test]
fn a_quota_error_keeps_its_whole_message_on_the_wire() {
    let message = "tenant \"acme\" exceeded its storage quota: delete keys (or raise it)";
    let retry_after = Duration::from_secs(1);
    let status = through_headers(&ServiceError::quota_exceeded(message, retry_after));
    assert_eq!(status.message(), message);

    let received = ServiceError::from_status(&status);
    assert_eq!(received.to_string(), message);
    assert_eq!(received, ServiceError::Overloaded { queue: format!("a quota ({message})"), retry_after });

    let full = ServiceError::Overloaded { queue: "the queue (of reads)".to_owned(), retry_after };
    assert_eq!(full.to_string(), "the queue (of reads) is full: retry later");
}

proptest! {
    #[test]
    fn every_error_survives_the_headers_of_a_response(fill in fill()) {
        for error in examples(&fill) {
            prop_assert_eq!(&ServiceError::from_status(&through_headers(&error)), &error);
        }
    }

    #[test]
    fn every_error_survives_a_stream(fill in fill()) {
        for error in examples(&fill) {
            let bytes = error.to_failure().encode_to_vec();
            let failure = kv_proto::pb::v1::Failure::decode(bytes.as_slice()).unwrap();
            prop_assert_eq!(&ServiceError::from_failure(failure), &error);
        }
    }

    #[test]
    fn damaged_details_never_panic(details in proptest::collection::vec(any::<u8>(), 0..200), code in 0..20_i32) {
        let status = Status::with_details(Code::from_i32(code), "x", Bytes::from(details));
        let _ = ServiceError::from_status(&status);
    }
}
