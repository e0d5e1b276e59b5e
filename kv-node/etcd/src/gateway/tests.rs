//! Tests of the translation and its limits. etcd 3.7 accepts and refuses the same forms of values.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use kv_memory::{Account, Charge, Class, Owner};
use kv_proto::pb::etcd::etcdserverpb::{PutRequest, RangeResponse, ResponseHeader, WatchResponse};
use kv_proto::pb::etcd::mvccpb::{Event, KeyValue};
use prost_types::field_descriptor_proto::{Label, Type};
use serde_json::Value;
use tonic::Code;

use super::fuzzing::print_request;
use super::routes::{NOT_SERVED, SERVED};
use super::{JsonResponse, route, schema, to_json, to_protobuf};
use crate::framing::{Body, charged, frame};
use crate::{Error, Method};

const MEBIBYTE: usize = 1 << 20;

fn pieces(bytes: impl AsRef<[u8]>, size: usize) -> Body {
    let pieces: Vec<_> = bytes.as_ref().chunks(size).map(Bytes::copy_from_slice).map(Ok).collect();
    stream::iter(pieces).boxed()
}

async fn translate(method: Method, json: &str, piece_bytes: usize) -> Result<Vec<Bytes>, Error> {
    to_protobuf(method, pieces(json, piece_bytes), &Account::new(0)).try_collect().await
}

async fn canonical(method: Method, json: &str) -> String {
    let messages = translate(method, json, 1).await.unwrap();
    messages.iter().map(|message| print_request(method, message, 1).unwrap()).collect()
}

fn key_value(value_bytes: usize) -> KeyValue {
    KeyValue { value: vec![0xff; value_bytes].into(), ..KeyValue::default() }
}

#[test]
fn the_served_methods_use_only_supported_types() {
    let signatures = SERVED.iter().map(|(_, method)| schema::signature(*method));
    let mut pending: Vec<_> =
        signatures.flat_map(|one| [(one.input_type(), false), (one.output_type(), true)]).collect();
    let mut seen = BTreeSet::new();
    while let Some((message, is_response)) = pending.pop() {
        for field in schema::fields(message) {
            let is_varint = matches!(field.r#type(), Type::Bool | Type::Int64 | Type::Uint64 | Type::Enum);
            assert!(is_varint || matches!(field.r#type(), Type::Bytes | Type::String | Type::Message), "{field:?}");
            assert!(!(is_response && is_varint && field.label() == Label::Repeated), "{field:?} is packed");
            if field.r#type() == Type::Message && seen.insert((field.type_name(), is_response)) {
                pending.push((field.type_name(), is_response));
            }
        }
    }
}

#[test]
fn routes_that_are_not_served_name_a_replacement() {
    for (path, _) in NOT_SERVED {
        let error = route("POST", &format!("/v3/{path}")).unwrap_err();
        assert!(error.code() == Code::Unimplemented && error.text().contains("`kvctl "), "{path}: {error:?}");
    }
    assert_eq!(route("POST", "/v3beta/kv/put"), Ok(Method::Put));
    assert_eq!(route("GET", "/v3/kv/put").unwrap_err().code(), Code::Unimplemented);
    assert_eq!(route("POST", "/v3/kv/put/").unwrap_err().code(), Code::NotFound);
}

#[tokio::test]
async fn every_form_of_a_value_is_accepted() {
    let put = PutRequest { key: "a".into(), lease: i64::MIN, prev_kv: true, ..PutRequest::default() };
    let json = r#"{"key":"YQ==","lease":-9223372036854775808,"prevKv":true}"#;
    assert_eq!(translate(Method::Put, json, 7).await, Ok(vec![frame(&put)]));
    for (json, expected) in [
        (" ", "{}"),
        ("{} ignored", "{}"),
        (r#"{"key":null,"Key":[{"\\":"\"}"}],"sort_order":"unknown"}"#, "{}"),
        (r#"{"key":"YR\n","rangeEnd":"-_8"}"#, r#"{"key":"YQ==","range_end":"+/8="}"#),
        (r#"{"limit":30.0,"revision":"1e18"}"#, r#"{"limit":"30","revision":"1000000000000000000"}"#),
        (r#"{"limit":"9223372036854775807"}"#, r#"{"limit":"9223372036854775807"}"#),
        (r#"{"sort_order":2,"sort_target":-7}"#, r#"{"sort_order":"DESCEND","sort_target":-7}"#),
    ] {
        assert_eq!(canonical(Method::Range, json).await, expected);
    }
    let compare = r#"{"compare":[{"version":null,"lease":0},{}],"success":[]}"#;
    assert_eq!(canonical(Method::Txn, compare).await, r#"{"compare":[{"lease":"0"},{}]}"#);
    assert_eq!(canonical(Method::LeaseKeepAlive, "{\"ID\":1}{}\r\n{}\n").await, r#"{"ID":"1"}{}{}"#);
}

#[tokio::test]
async fn invalid_requests_are_refused() {
    let integers = ["1.5", r#"" 1""#, r#""+1""#, r#""01""#, r#""""#, "9223372036854775808", "true", "[1]", "{}"];
    let others = [r#""key":"YQ=""#, r#""key":1"#, r#""range_end":null,"rangeEnd":"""#, r#""version":0,"lease":1"#];
    let fields = integers.map(|value| format!(r#""lease":{value}"#)).into_iter().chain(others.map(String::from));
    let bodies = ["null", "[]", "{", "{]", r#"{"success":[null]}"#, r#"{"success":{}}"#].map(String::from);
    for json in fields.map(|fields| format!(r#"{{"compare":[{{{fields}}}]}}"#)).chain(bodies) {
        assert_eq!(translate(Method::Txn, &json, 3).await.expect_err(&json).code(), Code::InvalidArgument);
    }
}

#[tokio::test]
async fn size_depth_and_the_number_of_objects_are_limited() {
    let nested = |depth| format!("{}{{}}{}", r#"{"success":[{"request_txn":"#.repeat(depth), "}]}".repeat(depth));
    assert_eq!(canonical(Method::Txn, &nested(42)).await, nested(42));
    for (method, json) in [
        (Method::Txn, nested(43)),
        (Method::Txn, format!(r#"{{"success":[{}{{}}]}}"#, "{},".repeat(70_000))),
        (Method::Put, format!("{{{}}}", " ".repeat(4 * MEBIBYTE))),
        (Method::Authenticate, format!("{{{}}}", " ".repeat(32 << 10))),
        (Method::Watch, " ".repeat(33 << 10)),
    ] {
        assert_eq!(translate(method, &json, 4096).await, Err(Error::TooLarge));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_request_is_charged_until_it_times_out_but_a_stream_may_be_idle() {
    let budget = Account::new(0);
    let stalled =
        |method, json: &str| to_protobuf(method, pieces(json, 4096).chain(stream::pending()).boxed(), &budget);
    let partial = format!("{{{}", " ".repeat(3 * MEBIBYTE));
    for method in [Method::Put, Method::LeaseKeepAlive] {
        let mut first = stalled(method, &partial);
        assert!(first.next().now_or_never().is_none());
        assert_eq!(stalled(method, &partial).try_next().await, Err(Error::TooManyRequests));
        assert_eq!(first.try_next().await.unwrap_err().code(), Code::DeadlineExceeded);
    }
    let mut idle = stalled(Method::Watch, "{}\n").skip(1);
    assert!(tokio::time::timeout(Duration::from_secs(86_400), idle.next()).await.is_err());
}

#[tokio::test]
async fn stalled_logins_block_neither_whole_logins_nor_other_uploads() {
    // Of 32 KiB each, 127 logins fit and one has the overdraft. Small charges have their own share.
    let budget = Account::new(127 * MEBIBYTE * 4 / 3 + 4096);
    let partial = format!("{{{}", " ".repeat((32 << 10) - 1));
    let mut stalled = Vec::new();
    for _ in 0..128 {
        let mut login =
            to_protobuf(Method::Authenticate, pieces(&partial, 4096).chain(stream::pending()).boxed(), &budget);
        assert!(login.next().now_or_never().is_none());
        stalled.push(login);
    }
    let start = |method, piece_bytes| to_protobuf(method, pieces("{}", piece_bytes), &budget);
    let mut another = to_protobuf(Method::Authenticate, pieces(&partial, 4096), &budget);
    assert_eq!(another.try_next().await, Err(Error::TooManyRequests));
    assert!(start(Method::Authenticate, 2).try_next().await.is_ok());
    assert!(start(Method::Put, 1).try_next().await.is_ok());
    drop(stalled);
    assert!(start(Method::Authenticate, 1).try_next().await.is_ok());
}

fn empty_charge(account: &Account) -> Charge {
    account.charge(Class::Responses, Owner::default())
}

#[tokio::test]
async fn each_result_is_one_line_however_its_message_is_divided() {
    let response = WatchResponse {
        header: Some(ResponseHeader { cluster_id: u64::MAX, ..ResponseHeader::default() }),
        watch_id: -1,
        cancel_reason: "\"\n".to_owned(),
        events: vec![Event { r#type: 1, kv: Some(key_value(2)), prev_kv: None }, Event::default()],
        ..WatchResponse::default()
    };
    let expected = concat!(
        r#"{"result":{"header":{"cluster_id":"18446744073709551615"},"watch_id":"-1","cancel_reason":"\"\n","#,
        r#""events":[{"type":"DELETE","kv":{"value":"//8="}},{}]}}"#,
        "\n"
    );
    let framed = frame(&response).repeat(2);
    for size in 1..=framed.len() {
        let body = pieces(&framed, size).chain(stream::iter([Err(Error::Stopped)])).boxed();
        let Ok(JsonResponse::Results(lines)) =
            to_json(Method::Watch, body, empty_charge(&Account::new(2 * MEBIBYTE))).await
        else {
            panic!("not a stream")
        };
        assert_eq!(lines.collect::<Vec<_>>().await, [Ok(expected.into()), Ok(expected.into()), Err(Error::Stopped)]);
    }
}

#[tokio::test]
async fn an_unsent_result_is_charged() {
    let budget = Account::new(2 * MEBIBYTE);
    let events = vec![Event { kv: Some(key_value(50_000)), ..Event::default() }; 10];
    let framed = frame(&WatchResponse { events, ..WatchResponse::default() });
    let respond = || to_json(Method::Watch, pieces(&framed, MEBIBYTE), empty_charge(&budget));
    let Ok(JsonResponse::Results(lines)) = respond().await else { panic!("not a stream") };
    let unsent: Vec<_> = lines.collect().await;
    assert_eq!(unsent.len(), 1);
    assert_eq!(respond().await.err(), Some(Error::TooManyRequests.for_stream()));
    drop(unsent);
    assert!(respond().await.is_ok());
}

#[tokio::test]
async fn very_large_results_are_sent_in_pieces_and_need_no_budget() {
    let events = vec![Event { kv: Some(key_value(1000)), ..Event::default() }; 5000];
    let body = pieces(frame(&WatchResponse { events, ..WatchResponse::default() }).repeat(2), MEBIBYTE);
    let Ok(JsonResponse::Results(sent)) = to_json(Method::Watch, body, empty_charge(&Account::new(2 * MEBIBYTE))).await
    else {
        panic!("not a stream")
    };
    let text = String::from_utf8(sent.try_collect::<Vec<_>>().await.unwrap().concat()).unwrap();
    let count = |line| serde_json::from_str::<Value>(line).unwrap()["result"]["events"].as_array().unwrap().len();
    assert_eq!(text.lines().map(count).collect::<Vec<_>>(), [5000, 5000]);
}

#[tokio::test]
async fn a_large_unary_response_is_sent_in_pieces_under_the_charge_of_the_frontend() {
    let budget = Account::new(2 * MEBIBYTE);
    let mut charge = empty_charge(&budget);
    charge.set(MEBIBYTE);
    let framed = frame(&RangeResponse { kvs: vec![key_value(999); 1000], count: 1000, ..RangeResponse::default() });
    let body = charged([framed].into_iter(), charge);
    let Ok(JsonResponse::Pieces(body)) = to_json(Method::Range, body, empty_charge(&budget)).await else {
        panic!("not in pieces")
    };
    let unsent: Vec<Bytes> = body.try_collect().await.unwrap();
    assert!(budget.used(Class::Responses) == MEBIBYTE && unsent.iter().all(|piece| piece.len() < 70_000));
    let json: Value = serde_json::from_slice(&unsent.concat()).unwrap();
    assert_eq!(json["kvs"][999]["value"], "/".repeat(1332));
    drop(unsent);
    assert_eq!(budget.used(Class::Responses), 0);
}
