//! Checks on encoded messages that the limits on batches and pages keep them within the message size limits.

use bytes::Bytes;
use kv_proto::limits::{
    ANSWER_BYTES_MAX, BATCH_BYTES_MAX, BATCH_GET_BYTES_MAX, BATCH_OPERATIONS_MAX, KEY_BYTES_MAX, MESSAGE_BYTES_MAX,
    PAGE_BYTES_MAX, PAGE_ENTRIES_MAX, VALUE_BYTES_MAX,
};
use kv_proto::pb::v1 as pb;
use prost::Message as _;

fn operation(key: usize, value: usize) -> pb::WriteOperation {
    let put =
        pb::PutOperation { key: Bytes::from(vec![1; key]), value: Bytes::from(vec![2; value]), ..Default::default() };
    pb::WriteOperation { operation: Some(pb::write_operation::Operation::Put(put)) }
}

fn in_pipeline(operations: Vec<pb::WriteOperation>) -> usize {
    let batch = pb::BatchWriteRequest { operations, ..pb::BatchWriteRequest::default() };
    let call = pb::PipelineCall { id: u64::MAX, request: Some(pb::pipeline_call::Request::BatchWrite(batch)) };
    pb::PipelineRequest { calls: vec![call], ..Default::default() }.encoded_len()
}

#[test]
fn the_largest_batch_fits_into_a_message() {
    let entry = BATCH_BYTES_MAX / BATCH_OPERATIONS_MAX;
    assert!(in_pipeline(vec![operation(entry / 2, entry / 2); BATCH_OPERATIONS_MAX]) < MESSAGE_BYTES_MAX);
    let largest = BATCH_BYTES_MAX / (KEY_BYTES_MAX + VALUE_BYTES_MAX);
    assert!(in_pipeline(vec![operation(KEY_BYTES_MAX, VALUE_BYTES_MAX); largest]) < MESSAGE_BYTES_MAX);
}

fn entry(key: usize, value: usize) -> pb::KeyValue {
    let (key, value) = (Bytes::from(vec![1; key]), Bytes::from(vec![2; value]));
    pb::KeyValue { key, value, commit_timestamp: u64::MAX, ..Default::default() }
}

fn header() -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { shard_id: u64::MAX, epoch: u64::MAX, node_id: u64::MAX, timestamp: u64::MAX })
}

/// The encoded size of `response` as the only reply in a pipeline message.
fn alone(response: pb::pipeline_reply::Response) -> usize {
    let replies = vec![pb::PipelineReply { id: u64::MAX, response: Some(response) }];
    pb::PipelineResponse { replies, calls_max: u32::MAX }.encoded_len()
}

#[test]
fn the_largest_page_fits_the_message_limit_of_clients() {
    let small = vec![entry(PAGE_BYTES_MAX / PAGE_ENTRIES_MAX, 0); PAGE_ENTRIES_MAX - 1];
    let large = vec![entry(KEY_BYTES_MAX, VALUE_BYTES_MAX - KEY_BYTES_MAX - 1); PAGE_BYTES_MAX / VALUE_BYTES_MAX];
    for mut entries in [small, large] {
        // A page that is not yet full accepts one more entry of any size.
        entries.push(entry(KEY_BYTES_MAX, VALUE_BYTES_MAX));
        let bound = Bytes::from(vec![3; 2 * KEY_BYTES_MAX]);
        let page = pb::ScanResponse {
            entries,
            cursor: bound.clone(),
            header: header(),
            count: None,
            reverse: true,
            examined: u32::MAX,
            user_keys_only: true,
            covered: Some(Box::new(pb::ScannedRange { start: bound.clone(), end: bound })),
        };
        assert!(alone(pb::pipeline_reply::Response::Scan(page)) <= ANSWER_BYTES_MAX);
    }
}

#[test]
fn the_largest_batch_of_reads_fits_the_message_limit_of_clients() {
    let each = BATCH_GET_BYTES_MAX / BATCH_OPERATIONS_MAX;
    for entries in [vec![entry(each / 2, each / 2); BATCH_OPERATIONS_MAX], vec![entry(0, BATCH_GET_BYTES_MAX)]] {
        let found = pb::BatchGetResponse { header: header(), entries };
        assert!(alone(pb::pipeline_reply::Response::BatchGet(found)) <= ANSWER_BYTES_MAX);
    }
}
