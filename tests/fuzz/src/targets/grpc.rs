//! The formats inside gRPC besides protobuf: compressed messages, the fields of requests, errors, cursors, positions,
//! keys and counters.

use std::convert::Infallible;

use axum::body::{Body, to_bytes};
use bytes::Bytes;
use kv_client::{KeyPart, WatchPosition, split_key};
use kv_memory::Account;
use kv_net::compression::{Compression, Compressor, Encoding};
use kv_node::listen::grpc::decompress_request;
use kv_node::requests::scan::cursor::{self, Fingerprint};
use kv_node::requests::{self, counters, validate};
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::KeyspaceId;
use kv_proto::keys::{self, Layout};
use kv_proto::limits::MESSAGE_BYTES_MAX;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::{self as pb, write_operation};
use kv_raft::command::Sums;
use prost::Message as _;

use crate::support::{Seeds, block_on, fields, join, text, texts};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "grpc",
    parsers: &[
        Parser { check: |input| body(Encoding::Gzip, input), seeds: || body_seeds(Encoding::Gzip) },
        Parser { check: |input| body(Encoding::Zstd, input), seeds: || body_seeds(Encoding::Zstd) },
        Parser { check: request, seeds: request_seeds },
        Parser { check: error, seeds: error_seeds },
        Parser { check: position, seeds: position_seeds },
        Parser { check: scan_cursor, seeds: || vec![cursor::encode(FINGERPRINT, b"key").into()] },
        Parser { check: key_pair, seeds: || texts(&["a{tag}b¦a"]) },
        Parser { check: ordered_key, seeds: || texts(&["by-user/a%2Fb%7b/00000000000000000042", "%C3%A9//{a}"]) },
        Parser { check: counter, seeds: || texts(&["0", "-12", "9223372036854775807"]) },
    ],
    words: "NOT_LEADER STALE_ROUTE OVERLOADED type.googleapis.com/google.rpc.RetryInfo",
};

const FINGERPRINT: Fingerprint = Fingerprint(1);

/// A request body expands to the same messages however it is chunked.
fn body(encoding: Encoding, input: &[u8]) -> Option<()> {
    let expand = |chunk_bytes| {
        let chunks: Vec<Result<_, Infallible>> = input.chunks(chunk_bytes).map(|chunk| Ok(chunk.to_vec())).collect();
        let request = axum::http::Request::builder().header("grpc-encoding", encoding.name());
        let mut request = request.body(Body::from_stream(futures::stream::iter(chunks))).unwrap();
        decompress_request(&mut request, |_| Some(Account::new(MESSAGE_BYTES_MAX))).unwrap();
        block_on(to_bytes(request.into_body(), MESSAGE_BYTES_MAX)).ok()
    };
    let whole = expand(usize::MAX);
    assert!(expand(3 + input.len() / 16) == whole);
    whole.map(drop)
}

fn body_seeds(encoding: Encoding) -> Seeds {
    let compressed = block_on(Compressor::new(encoding, Compression::Eager).compress(&b"value".repeat(300))).unwrap();
    vec![[&[1][..], &(compressed.len() as u32).to_be_bytes(), &compressed, b"\0\0\0\0\x01a"].concat()]
}

/// The fields are a call and its `grpc-timeout`.
fn request(input: &[u8]) -> Option<()> {
    let [call, timeout] = fields(input)?;
    let request = pb::PipelineCall::decode(call).ok()?.request?;
    let timeout = requests::check(&request, "", validate::grpc_timeout(Some(timeout))).ok()?;
    assert!(timeout.as_millis() <= kv_proto::limits::TIMEOUT_MS_MAX.into());
    assert!(requests::Properties::of(&request).level <= kv_proto::levels::NEWEST);
    Some(())
}

fn request_seeds() -> Seeds {
    let key = || Bytes::from("k");
    let session = pb::Session { client_id: vec![1; 16].into(), sequence: 1, lowest_unfinished: 1 };
    let header = Some(pb::RequestHeader { keyspace: "k".into(), session: Some(session), ..Default::default() });
    let put = write_operation::Operation::Put(pb::PutOperation { key: key(), ..Default::default() });
    let operations = vec![pb::WriteOperation { operation: Some(put) }];
    let conditions = vec![pb::Condition { key: key(), expected: Some(pb::condition::Expected::Exists(true)) }];
    let requests = [
        Request::Put(pb::PutRequest { key: key(), value: key(), ..Default::default() }),
        Request::Scan(pb::ScanRequest { prefix: key(), pattern: key(), page_size: 1, ..Default::default() }),
        Request::BatchWrite(pb::BatchWriteRequest { header, conditions, operations }),
    ];
    requests.map(|request| join(&[&pb::PipelineCall { id: 1, request: Some(request) }.encode_to_vec(), b"5S"])).into()
}

/// An error survives a round trip.
fn error(input: &[u8]) -> Option<()> {
    let error = ServiceError::from_failure(pb::Failure::decode(input).ok()?);
    assert_eq!(ServiceError::from_failure(error.to_failure()), error);
    Some(())
}

fn error_seeds() -> Seeds {
    let late = ServiceError::DeadlineExceeded { stage: "read".into(), outcome: Outcome::Unknown };
    [late, ServiceError::invalid("key", "is empty")].map(|error| error.to_failure().encode_to_vec()).into()
}

/// A watch position has ordered, disjoint ranges, and survives a round trip.
fn position(input: &[u8]) -> Option<()> {
    let encoded = WatchPosition::from_bytes(input.to_vec())?.to_bytes();
    let parts = pb::WatchStarted::decode(&encoded[..]).unwrap().positions;
    assert!(parts.is_sorted_by(|part, next| !part.end.is_empty() && part.end <= next.start));
    assert_eq!(WatchPosition::from_bytes(encoded.clone()).unwrap().to_bytes(), encoded);
    Some(())
}

pub(super) fn position_seeds() -> Seeds {
    let parts = [("aa", "m", 1), ("m", "x", 2), ("y", "z", u64::MAX)];
    let positions = parts.map(|(start, end, place)| pb::WatchPosition { start: start.into(), end: end.into(), place });
    vec![pb::WatchStarted { positions: positions.into(), after_timestamp: 0 }.encode_to_vec()]
}

/// Exactly the cursors that a node issues are accepted.
fn scan_cursor(input: &[u8]) -> Option<()> {
    assert_eq!(cursor::decode(FINGERPRINT, &cursor::encode(FINGERPRINT, input)).unwrap(), input);
    let next = cursor::decode(FINGERPRINT, &Bytes::copy_from_slice(input)).ok()?;
    assert_eq!(cursor::encode(FINGERPRINT, &next), input);
    Some(())
}

/// Encoding keeps a key, its keyspace and, in a range keyspace, its order.
fn key_pair(input: &[u8]) -> Option<()> {
    let [key, other] = fields(input)?;
    let keyspace = KeyspaceId(other.first_chunk().copied().map_or(2, u32::from_be_bytes));
    for layout in [Layout::Hash, Layout::Range] {
        let encoded = keys::encode(keyspace, layout, key);
        assert_eq!(keys::decode(layout, &encoded).as_deref(), Some(key));
        assert!(keys::keyspace_range(keyspace).contains(&encoded));
        assert!(keys::decode(layout, &Bytes::copy_from_slice(key)).is_none_or(|rest| key.ends_with(&rest)));
    }
    let encode = |key| keys::encode(keyspace, Layout::Range, key);
    assert_eq!(encode(key).cmp(&encode(other)), key.cmp(other));
    assert!(keys::prefix_end(key).is_none_or(|end| [key, other].concat() < end));
    Some(())
}

/// The parts of a client's ordered key survive a round trip.
fn ordered_key(input: &[u8]) -> Option<()> {
    let parts = split_key(input).ok()?;
    let strings: Vec<KeyPart<'_>> = parts.iter().map(KeyPart::from).collect();
    assert_eq!(split_key(kv_client::key(&strings).unwrap()).unwrap(), parts);
    Some(())
}

/// A value is a counter exactly if it is an integer in the form that an add writes.
fn counter(input: &[u8]) -> Option<()> {
    let increment = Request::Increment(pb::IncrementRequest::default());
    let values = counters::values(&increment, &Sums::from_iter([(0_u32, input)]), None).ok();
    let number = text(input).and_then(|digits| digits.parse::<i64>().ok());
    let canonical = number.filter(|number| number.to_string().as_bytes() == input);
    assert_eq!(values, canonical.map(|number| vec![number]));
    values.map(drop)
}
