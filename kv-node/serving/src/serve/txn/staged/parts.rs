//! Divides a large batch into the parts of a staged transaction. Does no I/O.
//!
//! Invariants: the parts are in key order, and each lies in one shard. All conditions and operations on a key are in
//! one part, in their original order, and the parts' ranges do not overlap, so no part waits for the locks of another.

use bytes::Bytes;
use kv_node_state::router::no_shard;
use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::key_range::KeyRange;
use kv_proto::limits::{BATCH_OPERATIONS_MAX, STAGED_PARTS_MAX, TRANSACTION_SHARDS_MAX};
use kv_proto::pb::v1::{BatchWriteRequest, Condition, WriteOperation};

use crate::requests::{heads_range, no_other_heads};

/// A part ends once it reaches this size. The shard's other writes wait behind one part at a time. The simulation's
/// batches are small, and need several parts in a shard too.
const PART_BYTES: usize = if cfg!(feature = "sim") { 100 } else { 1 << 20 };

enum Item<'b> {
    Condition(&'b Condition),
    Operation(&'b WriteOperation),
    RangeStart,
}

/// Returns the parts with their shards. `shard_of` takes a key that `encode` returned. `heads` is the range of the
/// batch's `no_other_heads` condition, divided among the shards.
pub(super) fn divide(
    batch: &BatchWriteRequest,
    heads: &[(ShardId, KeyRange)],
    encode: impl Fn(&Bytes) -> Bytes,
    shard_of: impl Fn(&Bytes) -> Option<ShardId>,
) -> Result<Vec<(ShardId, BatchWriteRequest)>, ServiceError> {
    let conditions = batch.conditions.iter().filter(|condition| heads_range(condition).is_none());
    let conditions = conditions.map(|condition| (encode(&condition.key), Item::Condition(condition)));
    // Every shard of the range needs a part, even if the batch names none of its keys.
    let starts = heads.iter().map(|(_, range)| (range.start().clone(), Item::RangeStart));
    let operations = batch.operations.iter().map(|operation| (encode(operation.key()), Item::Operation(operation)));
    let mut items: Vec<_> = starts.chain(conditions).chain(operations).collect();
    items.sort_by(|(a, _), (b, _)| a.cmp(b));
    let mut parts = Vec::<(ShardId, BatchWriteRequest)>::new();
    let mut first_keys = Vec::new();
    let mut bytes = 0;
    for of_key in items.chunk_by(|(a, _), (b, _)| a == b) {
        let shard = of_key.first().and_then(|(key, _)| shard_of(key));
        let shard = shard.ok_or_else(no_shard)?;
        let open = parts.pop_if(|(last, part)| {
            let count =
                part.conditions.len().max(part.operations.len()) + of_key.len() + usize::from(!heads.is_empty());
            *last == shard && bytes < PART_BYTES && count <= BATCH_OPERATIONS_MAX
        });
        let (_, mut part) = open.unwrap_or_else(|| {
            bytes = 0;
            first_keys.extend(of_key.first().map(|(key, _)| key));
            (shard, BatchWriteRequest { header: batch.header.clone(), ..Default::default() })
        });
        for (key, item) in of_key {
            match *item {
                Item::Condition(condition) => {
                    bytes += key.len();
                    part.conditions.push(condition.clone());
                }
                Item::Operation(operation) => {
                    bytes += operation.bytes();
                    part.operations.push(operation.clone());
                }
                Item::RangeStart => {}
            }
        }
        parts.push((shard, part));
    }
    // Each part guards the keys up to the next part.
    let next_keys = first_keys.iter().skip(1).map(|key| Bytes::clone(key)).chain([Bytes::new()]);
    for (((shard, part), first), next) in parts.iter_mut().zip(&first_keys).zip(next_keys) {
        let own = KeyRange::new(Bytes::clone(first), next);
        let range = heads.iter().find(|(id, _)| id == shard).and_then(|(_, range)| range.intersection(own.as_ref()?));
        part.conditions.extend(range.as_ref().map(no_other_heads));
    }
    let shards = parts.chunk_by(|(a, _), (b, _)| a == b).count();
    if shards > TRANSACTION_SHARDS_MAX {
        return Err(ServiceError::invalid(
            "operations",
            format!("span {shards} shards; at most {TRANSACTION_SHARDS_MAX}"),
        ));
    }
    if parts.len() > STAGED_PARTS_MAX {
        let why = format!("need {} log entries of about 1 MiB; at most {STAGED_PARTS_MAX}", parts.len());
        return Err(ServiceError::invalid("operations", why));
    }
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::v1::PutOperation;
    use kv_proto::pb::v1::write_operation::Operation;

    use super::*;

    fn batch(keys: u16, value_bytes: usize) -> BatchWriteRequest {
        let keys = (0..keys).map(|key| Bytes::from(key.to_le_bytes().to_vec()));
        let value = Bytes::from(vec![0; value_bytes]);
        let put = |key| Operation::Put(PutOperation { key, value: value.clone(), expiry: None, etcd: None });
        BatchWriteRequest {
            header: None,
            conditions: keys.clone().rev().map(|key| Condition { key, expected: None }).collect(),
            operations: keys.map(|key| WriteOperation { operation: Some(put(key)) }).collect(),
        }
    }

    #[test]
    fn parts_are_bounded_and_keep_the_condition_of_a_key_with_its_write() {
        let shard_of = |key: &Bytes| Some(ShardId(1 + u64::from(key[0] / 128)));
        for (keys, value_bytes) in [(30_000, 1), (300, 700_000)] {
            let parts = divide(&batch(keys, value_bytes), &[], Bytes::clone, shard_of).unwrap();
            assert_eq!(parts.iter().map(|(_, part)| part.operations.len()).sum::<usize>(), usize::from(keys));
            assert!(parts.is_sorted_by_key(|(shard, _)| *shard));
            for (shard, BatchWriteRequest { conditions, operations, .. }) in parts {
                assert!(conditions.iter().map(|one| &one.key).eq(operations.iter().map(WriteOperation::key)));
                assert!(conditions.iter().all(|one| shard_of(&one.key) == Some(shard)));
                assert!(operations.len() <= BATCH_OPERATIONS_MAX && operations.len() * value_bytes < 2 * PART_BYTES);
            }
        }
    }

    #[test]
    fn the_parts_share_a_range_without_gaps_or_overlaps() {
        let range = |start: &[u8], end: &[u8]| KeyRange::new(start.to_vec(), end.to_vec()).unwrap();
        // The second shard holds none of the batch's keys.
        let heads = [(1, range(b"", b"\x80\xf0")), (2, range(b"\x80\xf0", b"\x81")), (3, range(b"\x81", b""))];
        let heads = heads.map(|(shard, range)| (ShardId(shard), range));
        let shard_of = |key: &Bytes| heads.iter().find(|(_, range)| range.contains(key)).map(|(shard, _)| *shard);
        let mut whole = batch(30_000, 1);
        whole.conditions.push(no_other_heads(&KeyRange::all()));
        let parts = divide(&whole, &heads, Bytes::clone, shard_of).unwrap();
        assert!(parts.len() > heads.len());
        let mut covered = Bytes::new();
        for (shard, BatchWriteRequest { conditions, .. }) in parts {
            let (last, named) = conditions.split_last().unwrap();
            let own = heads_range(last).map(|own| range(&own.start, &own.end)).unwrap();
            assert!(*own.start() == covered && shard_of(own.start()) == Some(shard));
            assert!(conditions.len() <= BATCH_OPERATIONS_MAX && named.iter().all(|one| own.contains(&one.key)));
            covered = own.end().clone();
        }
        assert!(covered.is_empty());
    }

    #[test]
    fn too_many_shards_or_parts_are_refused() {
        let wide = divide(&batch(65, 1), &[], Bytes::clone, |key| Some(ShardId(key[0].into())));
        assert!(wide.is_err_and(|error| error.to_string().contains("span 65 shards")));
        let long = divide(&batch(1024, PART_BYTES), &[], Bytes::clone, |_| Some(ShardId(1)));
        assert!(long.is_err_and(|error| error.to_string().contains("1024 log entries")));
    }
}
