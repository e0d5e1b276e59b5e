use kv_proto::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{
    BatchGetRequest, BatchWriteRequest, CompareAndSetRequest, Condition, DeleteOperation, DeleteRequest, Expiry,
    GetRequest, PutOperation, PutRequest, ScanRequest, Session, TransactRequest, WriteOperation,
};

use super::{Bytes, Duration, GrpcTimeout, ReadOptions, Request, RequestHeader, ServiceError};
use crate::requests::validate::VIOLATIONS_MAX;

const OURS: &str = "c1";

fn good_header() -> RequestHeader {
    RequestHeader { timeout_ms: 1000, ..Default::default() }
}

fn check(request: &Request) -> Result<Duration, ServiceError> {
    super::check(request, OURS, GrpcTimeout::Absent)
}

fn violations(request: &Request) -> Vec<String> {
    let error = check(request).unwrap_err();
    let ServiceError::Invalid { violations } = error else { panic!("{error}") };
    violations.iter().map(ToString::to_string).collect()
}

fn get(key: &[u8], read: Option<ReadOptions>) -> Request {
    Request::Get(GetRequest { header: Some(good_header()), key: Bytes::copy_from_slice(key), read })
}

fn put_with(header: RequestHeader) -> Request {
    Request::Put(PutRequest { header: Some(header), key: "k".into(), value: "v".into(), ..Default::default() })
}

fn batch(conditions: Vec<Condition>, operations: Vec<Option<Operation>>) -> Request {
    let operations = operations.into_iter().map(|operation| WriteOperation { operation }).collect();
    Request::BatchWrite(BatchWriteRequest { header: Some(good_header()), conditions, operations })
}

fn put(key: &[u8], value: usize) -> Option<Operation> {
    Some(Operation::Put(PutOperation {
        key: Bytes::copy_from_slice(key),
        value: vec![0; value].into(),
        ..Default::default()
    }))
}

fn scan(change: impl FnOnce(&mut ScanRequest)) -> Request {
    let mut scan = ScanRequest { header: Some(good_header()), page_size: 10, ..Default::default() };
    change(&mut scan);
    Request::Scan(scan)
}

#[test]
fn each_bad_field_is_named_with_its_limit() {
    let long = vec![b'k'; KEY_BYTES_MAX + 1];
    let too_big = Bytes::from(vec![0; VALUE_BYTES_MAX + 1]);
    let read = |consistency: i32, max_staleness_ms, snapshot_timestamp| {
        Some(ReadOptions { consistency, max_staleness_ms, snapshot_timestamp, tracks_absence: false })
    };
    let header = |change: fn(&mut RequestHeader)| {
        let mut header = good_header();
        change(&mut header);
        put_with(header)
    };
    let session = |client: usize, sequence, lowest_unfinished| {
        let session = Session { client_id: vec![7; client].into(), sequence, lowest_unfinished };
        put_with(RequestHeader { session: Some(session), ..good_header() })
    };
    let condition = |key: &[u8], expected| Condition { key: Bytes::copy_from_slice(key), expected };
    let table: Vec<(Request, &[&str])> = vec![
        (get(b"", None), &["key: is empty"]),
        (get(&long, None), &["key: is 4097 bytes; at most 4096"]),
        (Request::Delete(DeleteRequest { header: Some(good_header()), ..Default::default() }), &["key: is empty"]),
        (
            Request::Put(PutRequest {
                header: Some(good_header()),
                key: Bytes::new(),
                value: too_big.clone(),
                ..Default::default()
            }),
            &["key: is empty", "value: is 1048577 bytes; at most 1048576"],
        ),
        (
            Request::CompareAndSet(CompareAndSetRequest {
                header: Some(good_header()),
                condition: None,
                new_value: Some(too_big.clone()),
                ..Default::default()
            }),
            &["condition: is required: it names the key", "new_value: is 1048577 bytes; at most 1048576"],
        ),
        (
            Request::CompareAndSet(CompareAndSetRequest {
                header: Some(good_header()),
                condition: Some(condition(b"", None)),
                new_value: None,
                ..Default::default()
            }),
            &["condition.key: is empty", "condition.expected: is required: value, commit_timestamp or exists"],
        ),
        (get(b"k", read(9, 0, 0)), &["read.consistency: 9 is not known"]),
        (get(b"k", read(1, 5, 0)), &["read.max_staleness_ms: is only for CONSISTENCY_STALE"]),
        (get(b"k", read(4, 0, 0)), &["read.snapshot_timestamp: is required for CONSISTENCY_SNAPSHOT"]),
        (get(b"k", read(0, 0, 5)), &["read.snapshot_timestamp: is only for CONSISTENCY_SNAPSHOT"]),
        (header(|h| h.keyspace = "x".repeat(65)), &["header.keyspace: is 65 bytes; at most 64"]),
        (header(|h| h.wrong_node = 3), &["header.wrong_node: 3 is not known"]),
        (header(|h| h.hops = 3), &["header.hops: is 3; at most 2, and 0 from clients"]),
        (header(|h| h.timeout_ms = 60_001), &["header.timeout_ms: is 60001; at most 60000"]),
        (session(15, 1, 0), &["header.session.client_id: is 15 bytes; 16 are needed"]),
        (session(16, 0, 0), &["header.session.sequence: is 0; the first is 1"]),
        (session(16, 2, 3), &["header.session.lowest_unfinished: is 3, above the sequence 2"]),
        (batch(vec![], vec![]), &["operations: is empty"]),
        (expiring(None), &["expiry: must set one of after_ms, at_ms, lease_ms and lease_id"]),
        (expiring(Some(When::AfterMs(0))), &["expiry.after_ms: is 0; between 1 and 3162240000000"]),
        (
            expiring(Some(When::AfterMs(u64::MAX))),
            &["expiry.after_ms: is 18446744073709551615; between 1 and 3162240000000"],
        ),
        (
            expiring(Some(When::AtMs(253_402_300_800_000))),
            &["expiry.at_ms: is 253402300800000; between 1 and 253402300799999"],
        ),
        (batch(vec![], vec![None]), &["operations[0]: is not a put, delete, expire or add"]),
        (
            batch(vec![condition(b"k", None)], vec![put(b"", 0), put(b"k", VALUE_BYTES_MAX + 1)]),
            &[
                "conditions[0].expected: is required: value, commit_timestamp or exists",
                "operations[0].put.key: is empty",
                "operations[1].put.value: is 1048577 bytes; at most 1048576",
            ],
        ),
        (batch(vec![], vec![put(b"k", 0); 4097]), &["operations: holds 4097; at most 4096"]),
        (batch(vec![], vec![put(b"k", 1 << 20); 5]), &["operations: is 5242885 bytes; at most 4194304"]),
        (Request::BatchGet(BatchGetRequest { header: Some(good_header()), ..Default::default() }), &["keys: is empty"]),
        (
            Request::BatchGet(BatchGetRequest {
                header: Some(good_header()),
                keys: vec!["k".into(), Bytes::new()],
                read: None,
            }),
            &["keys[1]: is empty"],
        ),
        (scan(|s| s.page_size = 0), &["page_size: is 0; between 1 and 10000"]),
        (scan(|s| s.page_size = -1), &["page_size: is -1; between 1 and 10000"]),
        (scan(|s| s.page_size = 10_001), &["page_size: is 10001; between 1 and 10000"]),
        (scan(|s| (s.prefix, s.start) = ("p".into(), "a".into())), &["prefix: cannot be combined with start or end"]),
        (scan(|s| (s.start, s.end) = ("b".into(), "a".into())), &["end: must come after start"]),
        (batch(vec![no_others("b", "b")], vec![]), &["conditions[0].no_others_before: must come after the key"]),
        (
            batch(vec![no_others("c", "e"), no_others("a", "c"), no_others("d", "")], vec![]),
            &["conditions[2].no_others_before: overlaps another range: merge the two"],
        ),
        (
            Request::Transact(TransactRequest {
                header: Some(good_header()),
                conditions: vec![no_others("a", "b")],
                otherwise: vec![WriteOperation { operation: put(b"k", 0) }],
                ..Default::default()
            }),
            &["conditions[0].no_others_before: cannot be combined with otherwise"],
        ),
    ];
    for (request, expected) in table {
        assert_eq!(violations(&request), expected, "{request:?}");
    }
}

fn no_others(from: &'static str, before: &'static str) -> Condition {
    Condition { key: from.into(), expected: Some(Expected::NoOthersBefore(before.into())) }
}

fn expiring(when: Option<When>) -> Request {
    let put = PutRequest {
        header: Some(good_header()),
        key: "k".into(),
        expiry: Some(Expiry { when }),
        ..Default::default()
    };
    Request::Put(put)
}

#[test]
fn all_violations_of_a_request_are_reported_together() {
    let session = Some(Session::default());
    let header = RequestHeader { wrong_node: 9, session, ..Default::default() };
    let request = Request::Put(PutRequest { header: Some(header), ..Default::default() });
    let expected = [
        "key: is empty",
        "header.wrong_node: 9 is not known",
        "header.session.client_id: is 0 bytes; 16 are needed",
        "header.session.sequence: is 0; the first is 1",
        "header.timeout_ms: is required unless grpc-timeout is set",
    ];
    assert_eq!(violations(&request), expected);
}

#[test]
fn the_list_of_violations_is_bounded() {
    let violations = violations(&batch(vec![], vec![None; 4096]));
    assert_eq!(violations.len(), VIOLATIONS_MAX);
    assert!(violations.last().unwrap().ends_with(&format!("(and {} more errors)", 4096 - VIOLATIONS_MAX)));
}

#[test]
fn an_error_has_room_for_the_longest_list_of_violations() {
    let condition = |expected| Condition { key: "k".into(), expected };
    let conditions = (0..4096).map(|n| condition((n < 4000).then_some(Expected::Exists(true)))).collect();
    let error = check(&batch(conditions, vec![put(b"k", 0)])).unwrap_err();
    assert_eq!(ServiceError::from_status(&tonic::Status::from(error.clone())), error);
}

#[test]
fn a_request_without_a_deadline_is_refused_as_such() {
    let request = Request::Get(GetRequest { key: "k".into(), ..Default::default() });
    assert_eq!(check(&request), Err(ServiceError::DeadlineMissing));
    let given = GrpcTimeout::Given(Duration::from_secs(3));
    assert_eq!(super::check(&request, OURS, given), Ok(Duration::from_millis(2950)));
}

#[test]
fn the_shorter_deadline_counts() {
    let given = |seconds| GrpcTimeout::Given(Duration::from_secs(seconds));
    assert_eq!(super::check(&put_with(good_header()), OURS, given(3600)), Ok(Duration::from_secs(1)));
    assert_eq!(super::check(&put_with(good_header()), OURS, given(0)), Ok(Duration::ZERO));
    let request = Request::Get(GetRequest { key: "k".into(), ..Default::default() });
    for seconds in [60, 61, 99_999_999 * 3600] {
        assert_eq!(super::check(&request, OURS, given(seconds)), Ok(Duration::from_millis(59_950)));
    }
    assert!(super::check(&request, OURS, GrpcTimeout::Malformed).is_err());
}

#[test]
fn a_request_for_another_cluster_is_refused_before_any_other_check() {
    let header = RequestHeader { cluster_id: "c2".to_owned(), ..Default::default() };
    let request = Request::Put(PutRequest { header: Some(header), ..Default::default() });
    let expected = ServiceError::ClusterMismatch { ours: "c1".to_owned(), theirs: "c2".to_owned() };
    assert_eq!(check(&request), Err(expected));
}

#[test]
fn requests_at_the_limits_pass() {
    let key = vec![b'k'; KEY_BYTES_MAX];
    assert!(check(&get(&key, None)).is_ok());
    let delete = Some(Operation::Delete(DeleteOperation { key: "k".into() }));
    assert!(check(&batch(vec![], vec![delete; 4096])).is_ok());
    assert!(check(&batch(vec![], vec![put(b"k", VALUE_BYTES_MAX); 3])).is_ok());
    assert!(check(&scan(|s| s.page_size = 10_000)).is_ok());
}

#[test]
fn a_refused_write_reports_the_ttl_by_the_given_clock_and_not_by_the_wall_clock() {
    use kv_proto::pb::v1::ResponseHeader;
    use kv_proto::pb::v1::pipeline_reply::Response;
    use kv_proto::timestamp::Timestamp;
    use kv_raft::clock::{Clock, TimeBasis};
    use kv_raft::command::{Lifetime, Reply, Versioned};

    const HOUR_MS: u64 = 3_600_000;
    let clock = Clock::new(Duration::ZERO);
    clock.set_basis(TimeBasis::Monotonic(0));
    let ends = Lifetime::At(Timestamp::from_millis(clock.millis().unwrap() + HOUR_MS));
    let current = Some(Versioned {
        commit: Timestamp(1),
        value: Bytes::new(),
        ends,
        revisions: kv_raft::command::KeyRevisions::NONE,
    });
    let request = Request::CompareAndSet(kv_proto::pb::v1::CompareAndSetRequest::default());
    let reply = Reply::Refused { condition: 0, current };
    let Ok(Response::CompareAndSet(refusal)) = super::response(&request, ResponseHeader::default(), reply, &clock)
    else {
        panic!("the response is of another kind");
    };
    let ttl_ms = refusal.current.unwrap().ttl_ms.unwrap();
    assert!((HOUR_MS / 2..=HOUR_MS).contains(&ttl_ms), "{ttl_ms}");
}

#[test]
fn a_refusal_of_a_write_without_conditions_is_an_error_and_not_a_success() {
    use kv_proto::errors::Outcome;
    use kv_proto::pb::v1::ResponseHeader;
    use kv_raft::clock::Clock;
    use kv_raft::command::Reply;

    let clock = Clock::new(Duration::ZERO);
    for request in [Request::Put(PutRequest::default()), Request::Delete(DeleteRequest::default())] {
        let reply = Reply::Refused { condition: 0, current: None };
        let error = super::response(&request, ResponseHeader::default(), reply, &clock).unwrap_err();
        assert!(matches!(error, ServiceError::Internal { outcome: Outcome::Unknown, .. }), "{error}");
        assert!(error.to_string().contains("a write without conditions was refused"), "{error}");
    }
}
