//! Divides a large batch into the parts of a staged transaction. Does no I/O.
//!
//! Invariants: the parts are in key order, and each lies in one shard. All conditions and operations on a key are in
//! one part, in their original order, so no part waits for the locks of another.

use bytes::Bytes;
use kv_node_state::router::no_shard;
use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::limits::{BATCH_OPERATIONS_MAX, STAGED_PARTS_MAX, TRANSACTION_SHARDS_MAX};
use kv_proto::pb::v1::{BatchWriteRequest, Condition, WriteOperation};

/// A part ends once it reaches this size. The shard's other writes wait behind one part at a time. The simulation's
/// batches are small, and need several parts in a shard too.
const PART_BYTES: usize = if cfg!(feature = "sim") { 100 } else { 1 << 20 };

enum Item<'b> {
    Condition(&'b Condition),
    Operation(&'b WriteOperation),
}

/// Returns the parts with their shards. `shard_of` takes a key that `encode` returned.
pub(super) fn divide(
    batch: &BatchWriteRequest,
    encode: impl Fn(&Bytes) -> Bytes,
    shard_of: impl Fn(&Bytes) -> Option<ShardId>,
) -> Result<Vec<(ShardId, BatchWriteRequest)>, ServiceError> {
    let conditions = batch.conditions.iter().map(|condition| (encode(&condition.key), Item::Condition(condition)));
    let operations = batch.operations.iter().map(|operation| (encode(operation.key()), Item::Operation(operation)));
    let mut items: Vec<_> = conditions.chain(operations).collect();
    items.sort_by(|(a, _), (b, _)| a.cmp(b));
    let mut parts = Vec::<(ShardId, BatchWriteRequest)>::new();
    let mut bytes = 0;
    for of_key in items.chunk_by(|(a, _), (b, _)| a == b) {
        let shard = of_key.first().and_then(|(key, _)| shard_of(key));
        let shard = shard.ok_or_else(no_shard)?;
        let open = parts.pop_if(|(last, part)| {
            let count = part.conditions.len().max(part.operations.len()) + of_key.len();
            *last == shard && bytes < PART_BYTES && count <= BATCH_OPERATIONS_MAX
        });
        let (_, mut part) = open.unwrap_or_else(|| {
            bytes = 0;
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
            }
        }
        parts.push((shard, part));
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
            let parts = divide(&batch(keys, value_bytes), Bytes::clone, shard_of).unwrap();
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
    fn too_many_shards_or_parts_are_refused() {
        let wide = divide(&batch(65, 1), Bytes::clone, |key| Some(ShardId(key[0].into())));
        assert!(wide.is_err_and(|error| error.to_string().contains("span 65 shards")));
        let long = divide(&batch(1024, PART_BYTES), Bytes::clone, |_| Some(ShardId(1)));
        assert!(long.is_err_and(|error| error.to_string().contains("1024 log entries")));
    }
}
