//! Validation, retries, ranges, deferred results and lease renewals.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_memory::{Class, Owner};
use kv_proto::errors::ServiceError;
use kv_proto::etcd::VALUE_BYTES_MAX;
use kv_proto::ids::ShardId;
use kv_proto::pb::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv_proto::pb::etcd::etcdserverpb::request_op::Request;
use kv_proto::pb::etcd::etcdserverpb::response_op::Response;
use kv_proto::pb::etcd::etcdserverpb::*;
use kv_proto::pb::etcd::shard::{OperationResult, Reply};
use prost::Message;
use tokio::time::Instant;
use tonic::Code;

use super::node::{CALL_LATENCY, Fixture, no_leader, show};
use crate::framing::{MessageReader, frame};
use crate::{Body, Error, Method, validate};

/// Returns a body that arrives byte by byte.
fn body(bytes: Bytes) -> Body {
    stream::iter(bytes.into_iter().map(|byte| Ok(vec![byte].into()))).boxed()
}

async fn responses<M: Message + Default>(body: Body) -> Result<Vec<M>, Error> {
    let messages = MessageReader::new(body).batches(1).flat_map(stream::iter);
    messages.map_ok(|message| M::decode(message).unwrap()).try_collect().await
}

async fn call<M: Message + Default>(fixture: &Fixture, method: Method, request: &impl Message) -> Result<M, Error> {
    Ok(responses(fixture.open(method, body(frame(request))).await?).await?.remove(0))
}

fn all_keys() -> RangeRequest {
    RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() }
}

fn put(key: &'static str) -> Request {
    Request::RequestPut(PutRequest { key: key.into(), ..Default::default() })
}

fn delete(key: &'static str, end: &'static str) -> Request {
    Request::RequestDeleteRange(DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv: true })
}

fn txn(success: &[Request], failure: &[Request]) -> TxnRequest {
    let branch = |requests: &[Request]| requests.iter().map(|one| RequestOp { request: Some(one.clone()) }).collect();
    TxnRequest { compare: Vec::new(), success: branch(success), failure: branch(failure) }
}

/// Returns the reply to a transaction whose operations changed these numbers of keys.
fn applied(revision: i64, changes: &[i64], is_deferred: bool) -> Result<Reply, ServiceError> {
    let results = changes.iter().map(|&changed| OperationResult { changed, found: None, is_deferred }).collect();
    Ok(Reply { revision, branches: vec![true], results, ..Reply::default() })
}

/// Returns a node with seven keys, written at the revisions 2 to 8.
fn filled() -> Fixture {
    let fixture = Fixture::new();
    for change in [("a", "5"), ("b", "9"), ("c", "3"), ("d", "9"), ("e", "1"), ("f", "7"), ("h", "2")] {
        fixture.state().write(&[change]);
    }
    fixture
}

#[test]
fn transactions_are_validated_as_in_etcd() {
    let nested = |success: &[Request], failure: &[Request]| Request::RequestTxn(txn(success, failure));
    let large =
        |bytes| Request::RequestPut(PutRequest { key: "a".into(), value: vec![0; bytes].into(), ..Default::default() });
    let cases = [
        (vec![put("a"), put("a")], Err(Error::DuplicateKey)),
        (vec![put("a"), put("a"), put("")], Err(Error::EmptyKey)),
        (vec![put("a"), delete("a", "")], Err(Error::DuplicateKey)),
        (vec![delete("a", "x"), delete("b", "c"), put("d")], Err(Error::DuplicateKey)),
        (vec![delete("a", "c"), delete("b", "d"), delete("z", "a"), put("d")], Ok(())),
        (vec![nested(&[put("a")], &[put("a")])], Ok(())),
        (vec![nested(&[], &[delete("a", "c")]), put("b")], Err(Error::DuplicateKey)),
        (vec![nested(&vec![delete("a", ""); 127], &[])], Ok(())),
        (vec![nested(&vec![delete("a", ""); 128], &[])], Err(Error::TooManyOperations)),
        (vec![large(VALUE_BYTES_MAX)], Ok(())),
        (vec![large(VALUE_BYTES_MAX + 1)], Err(Error::TooLarge)),
    ];
    for (case, (operations, expected)) in cases.into_iter().enumerate() {
        assert_eq!(validate::txn(&txn(&[], &operations)), expected, "case {case}");
    }
}

#[tokio::test]
async fn malformed_and_oversized_messages_are_refused() {
    for (bytes, code) in [
        (&[][..], Code::Internal),
        (&[0, 0, 0, 0, 2, 8], Code::Internal),
        (&[0, 0, 0, 0, 1, 0xff], Code::Internal),
        (&[1, 0, 0, 0, 0], Code::Internal),
        (&[0, 0, 0x20, 0, 1], Code::ResourceExhausted),
    ] {
        assert_eq!(
            Fixture::new().open(Method::Status, body(bytes.into())).await.err().unwrap().code(),
            code,
            "{bytes:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_without_a_session_is_repeated_only_if_it_was_not_applied() {
    let quota = ServiceError::quota_exceeded("a limit", Duration::ZERO);
    for (error, is_full, expected) in [
        (no_leader(), false, None),
        (ServiceError::OutcomeUnknown { shard: ShardId(2), retry_after: Duration::ZERO }, false, Some(Error::TimedOut)),
        (ServiceError::ReadOnly { why: String::new(), retry_after: Duration::ZERO }, false, Some(Error::NoSpace)),
        (quota.clone(), false, Some(Error::TooManyRequests)),
        (quota, true, Some(Error::NoSpace)),
    ] {
        let fixture = Fixture::new();
        fixture.state().quota.is_exceeded = is_full;
        fixture.state().script.extend([Err(error), applied(2, &[1], false)]);
        assert_eq!(call::<TxnResponse>(&fixture, Method::Txn, &txn(&[put("a")], &[])).await.err(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_in_doubt_is_repeated_in_its_session_and_never_fails_as_if_it_was_refused() {
    let unknown = || Err(ServiceError::OutcomeUnknown { shard: ShardId(2), retry_after: Duration::ZERO });
    let request = txn(&[put("a")], &[]);
    for (error, expected) in [
        (no_leader(), None),
        (ServiceError::quota_exceeded("a limit", Duration::ZERO), None),
        (ServiceError::ReadOnly { why: String::new(), retry_after: Duration::ZERO }, Some(Error::TimedOut)),
        (ServiceError::PermissionDenied { who: String::new(), what: String::new() }, Some(Error::TimedOut)),
        (ServiceError::SessionStale { sequence: 1 }, Some(Error::TimedOut)),
    ] {
        let fixture = Fixture::new();
        fixture.state().has_sessions = true;
        fixture.state().script.extend([unknown(), Err(error), applied(2, &[1], false)]);
        assert_eq!(call::<TxnResponse>(&fixture, Method::Txn, &request).await.err(), expected);
        assert_eq!(fixture.state().sequences, vec![1; if expected.is_none() { 3 } else { 2 }]);
    }
    let mut fixture = Fixture::new();
    fixture.requires_leader = true;
    fixture.state().has_sessions = true;
    fixture.state().is_leaderless = true;
    fixture.state().script.push_back(unknown());
    assert_eq!(call::<TxnResponse>(&fixture, Method::Txn, &request).await, Err(Error::TimedOut));
}

#[tokio::test(start_paused = true)]
async fn a_write_in_doubt_is_not_repeated_after_a_restore() {
    let fixture = Fixture::new();
    fixture.state().has_sessions = true;
    let unknown = ServiceError::OutcomeUnknown { shard: ShardId(2), retry_after: Duration::ZERO };
    fixture.state().script.extend([Err(unknown), applied(2, &[1], false)]);
    let restore = async {
        tokio::time::sleep(CALL_LATENCY / 2).await;
        fixture.state().restores += 1;
    };
    let request = txn(&[put("a")], &[]);
    let (result, ()) = tokio::join!(call::<TxnResponse>(&fixture, Method::Txn, &request), restore);
    assert_eq!(result, Err(Error::TimedOut));
    assert_eq!(fixture.state().sequences, [1]);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_cut_off_sends_a_write_elsewhere_unless_it_may_have_been_applied() {
    let fixture = Fixture::new();
    fixture.state().has_sessions = true;
    fixture.state().is_leaderless = true;
    fixture.state().is_cut_off = true;
    let request = txn(&[put("a")], &[]);
    assert_eq!(call::<TxnResponse>(&fixture, Method::Txn, &request).await, Err(Error::CutOff));
    let unknown = ServiceError::OutcomeUnknown { shard: ShardId(2), retry_after: Duration::ZERO };
    fixture.state().script.push_back(Err(unknown));
    assert_eq!(call::<TxnResponse>(&fixture, Method::Txn, &request).await, Err(Error::TimedOut));
    assert_eq!(fixture.state().sequences, [1, 2, 2]);
}

#[tokio::test(start_paused = true)]
async fn an_applied_write_never_fails_as_if_it_was_refused() {
    let mut fixture = Fixture::new();
    fixture.requires_leader = true;
    fixture.state().is_leaderless = true;
    let request = txn(&[delete("a", "z")], &[]);
    assert_eq!(call::<TxnResponse>(&fixture, Method::Txn, &request).await, Err(Error::NoLeader));
    // The first call counts the keys.
    fixture.state().script.extend([Ok(Reply::default()), applied(2, &[5], true)]);
    assert_eq!(call::<TxnResponse>(&fixture, Method::Txn, &request).await, Err(Error::TimedOut));
}

#[tokio::test(start_paused = true)]
async fn ranges_are_filtered_sorted_and_counted_across_pages() {
    let fixture = filled();
    fixture.state().stalled_at = Some(3);
    let by_value = |order: SortOrder| RangeRequest {
        sort_target: SortTarget::Value.into(),
        sort_order: order.into(),
        limit: 2,
        ..all_keys()
    };
    for (request, keys, more) in [
        (RangeRequest { limit: 4, ..all_keys() }, "a=5 b=9 c=3 d=9", true),
        (RangeRequest { limit: 1, count_only: true, ..all_keys() }, "", false),
        (RangeRequest { limit: 2, min_mod_revision: 6, ..all_keys() }, "e=1 f=7", true),
        (RangeRequest { limit: 2, min_mod_revision: 7, ..all_keys() }, "f=7 h=2", false),
        (by_value(SortOrder::Descend), "b=9 d=9", true),
        (RangeRequest { keys_only: true, ..by_value(SortOrder::Ascend) }, "e= h=", true),
        (by_value(SortOrder::None), "c=3 a=5", true),
    ] {
        let response: RangeResponse = call(&fixture, Method::Range, &request).await.unwrap();
        assert_eq!((&*show(&response.kvs), response.more, response.count), (keys, more, 7), "{request:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_range_stream_reads_pages_on_demand_at_one_revision() {
    let fixture = filled();
    let chunks = fixture.open(Method::RangeStream, body(frame(&all_keys()))).await.unwrap();
    assert_eq!(fixture.state().calls, 1);
    fixture.state().write(&[("e", "new")]);
    let chunks = responses::<RangeStreamResponse>(chunks).await.unwrap().into_iter().flat_map(|one| one.range_response);
    let chunks: Vec<_> = chunks.map(|chunk| (show(&chunk.kvs), chunk.header.map(|header| header.revision))).collect();
    assert_eq!(chunks, [("a=5 b=9 c=3".into(), None), ("d=9 e=1 f=7".into(), None), ("h=2".into(), Some(8))]);
}

/// Returns a store of twenty keys, which have twice the size of its node's account.
fn larger_than_memory() -> Fixture {
    let fixture = Fixture::with_budget(1 << 20);
    let value = "v".repeat(100 << 10);
    ('a'..='t').for_each(|key| fixture.state().write(&[(&key.to_string(), &value)]));
    fixture
}

#[tokio::test(start_paused = true)]
async fn a_range_in_key_order_may_exceed_the_memory_and_holds_one_page() {
    let fixture = larger_than_memory();
    let filtered = RangeRequest { min_mod_revision: 4, limit: 13, ..all_keys() };
    for (request, first, keys) in [(all_keys(), "a", 20), (filtered, "c", 13)] {
        let mut pieces = fixture.open(Method::Range, body(frame(&request))).await.unwrap();
        let read = [pieces.next().await.unwrap(), pieces.next().await.unwrap()];
        assert!((1..400 << 10).contains(&fixture.unread_bytes()), "{}", fixture.unread_bytes());
        fixture.state().write(&[("t", "later")]);
        let all = responses::<RangeResponse>(stream::iter(read).chain(pieces).boxed()).await.unwrap().remove(0);
        assert_eq!((&*all.kvs[0].key, all.kvs.len(), all.count, all.more), (first.as_bytes(), keys, 20, keys < 20));
        assert!(all.kvs.iter().all(|kv| kv.value.len() == 100 << 10));
    }
    let streamed = fixture.open(Method::RangeStream, body(frame(&all_keys()))).await.unwrap();
    assert_eq!(responses::<RangeStreamResponse>(streamed).await.unwrap().len(), 7);
    assert_eq!(fixture.unread_bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_write_that_waits_for_the_memory_of_its_results_counts_as_a_read() {
    let fixture = larger_than_memory();
    let account = &fixture.settings.memory.account;
    let mut unread = account.charge(Class::Responses, Owner::default());
    assert!(unread.try_resize(300 << 10) && unread.try_overdraw(1 << 20));
    fixture.state().write(&[("a", "new")]);
    let results = vec![OperationResult { changed: 1, is_deferred: true, ..OperationResult::default() }];
    let reply = Reply { revision: fixture.state().revision, branches: vec![true], results, ..Reply::default() };
    fixture.state().script.push_back(Ok(reply));
    let request = PutRequest { key: "a".into(), value: "new".into(), prev_kv: true, ..PutRequest::default() };
    let mut waiting = Box::pin(call::<PutResponse>(&fixture, Method::Put, &request));
    assert!(tokio::time::timeout(Duration::from_secs(60), &mut waiting).await.is_err());
    assert_eq!([account.used(Class::Requests), account.used(Class::Queries)], [0, request.encoded_len()]);
    drop(unread);
    assert_eq!(waiting.await.unwrap().prev_kv.unwrap().value.len(), 100 << 10);
}

#[tokio::test(start_paused = true)]
async fn a_sorted_range_holds_its_memory_until_it_is_sent_and_the_next_one_waits() {
    let fixture = larger_than_memory();
    let range = async |request| call::<RangeResponse>(&fixture, Method::Range, &request).await.map(|all| all.kvs.len());
    let sorted = |limit| RangeRequest { limit, sort_order: SortOrder::Descend.into(), ..all_keys() };
    assert_eq!(range(sorted(0)).await, Err(Error::ResponseTooLarge));
    let unread = fixture.open(Method::Range, body(frame(&sorted(7)))).await.unwrap();
    let mut waiting = Box::pin(range(sorted(7)));
    assert!(tokio::time::timeout(Duration::from_secs(60), &mut waiting).await.is_err());
    drop(unread);
    assert_eq!(waiting.await, Ok(7));
}

#[tokio::test(start_paused = true)]
async fn a_deferred_read_sees_exactly_the_earlier_operations() {
    let fixture = filled();
    fixture.state().write(&[("g", "0"), ("b", ""), ("c", ""), ("d", ""), ("a", "0")]);
    fixture.state().script.push_back(applied(9, &[0, 1, 2, 0, 1, 1, 0], true));
    let range = || Request::RequestRange(all_keys());
    let request = txn(&[range(), put("g"), delete("b", "d"), range(), delete("c", "e"), put("a"), range()], &[]);
    let response: TxnResponse = call(&fixture, Method::Txn, &request).await.unwrap();
    let describe = |operation: ResponseOp| {
        let (header, kvs) = match operation.response.unwrap() {
            Response::ResponseRange(range) => (range.header, range.kvs),
            Response::ResponsePut(put) => (put.header, Vec::from_iter(put.prev_kv)),
            Response::ResponseDeleteRange(delete) => (delete.header, delete.prev_kvs),
            Response::ResponseTxn(_) => panic!("no transaction is nested"),
        };
        format!("{}: {}", header.unwrap().revision, show(&kvs))
    };
    let expected = [
        "8: a=5 b=9 c=3 d=9 e=1 f=7 h=2",
        "9: ",
        "9: b=9 c=3",
        "9: a=5 d=9 e=1 f=7 g=0 h=2",
        "9: d=9",
        "9: a=5",
        "9: a=0 e=1 f=7 g=0 h=2",
    ];
    assert_eq!(response.responses.into_iter().map(describe).collect::<Vec<_>>(), expected);
}

#[tokio::test(start_paused = true)]
async fn renewals_run_together_are_retried_and_keep_their_order() {
    let fixture = Fixture::new();
    let unknown = ServiceError::OutcomeUnknown { shard: ShardId(2), retry_after: Duration::ZERO };
    fixture.state().script.extend([Err(unknown), Err(ServiceError::quota_exceeded("a limit", Duration::ZERO))]);
    let began = Instant::now();
    let requests = stream::iter((1..=100).map(|id| Ok(frame(&LeaseKeepAliveRequest { id })))).boxed();
    let renewed =
        responses::<LeaseKeepAliveResponse>(fixture.open(Method::LeaseKeepAlive, requests).await.unwrap()).await;
    assert!(renewed.unwrap().iter().map(|lease| lease.id).eq(1..=100));
    assert!(began.elapsed() < 5 * CALL_LATENCY);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_does_not_fall_back_to_the_nearest_replica_if_the_leader_refuses_it() {
    let fixture = Fixture::new();
    let refusal = ServiceError::Refused { why: "the leader refuses".into(), force: String::new() };
    fixture.state().script = [Ok(Reply::default()), Err(refusal), Ok(Reply::default())].into();
    let result = call::<SnapshotResponse>(&fixture, Method::Snapshot, &SnapshotRequest {}).await;
    assert_eq!(result, Err(Error::Other(Code::FailedPrecondition, "the leader refuses".into())));
}
