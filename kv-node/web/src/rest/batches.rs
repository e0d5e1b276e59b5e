//! REST routes for multiple keys: batches, transactions and snapshots.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use futures::TryFutureExt as _;
use futures::stream::{self, StreamExt as _};
use kv_client::OutOfBounds;
use kv_proto::errors::ServiceError;
use kv_proto::limits::{ANSWER_BYTES_MAX, BATCH_GET_BYTES_MAX};
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::write_operation::Operation as Does;
use kv_proto::pin_id;
use kv_view::entries::EntryView;

use super::entries::{LazyDocument, json_bytes};
use super::keys::refused;
use super::route::{Kind, RestResult, Route, inputs, outputs, route};
use super::{fields, redis};
use crate::call::Call;
use crate::problem::invalid;
use crate::responses;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            "POST /v1/keyspaces/{keyspace}/batch",
            batch_write,
            "BatchWrite",
            "Write keys atomically across shards if all conditions hold",
        )
        .is(Kind::Write),
        route("POST /v1/keyspaces/{keyspace}/txn", transact, "Transact", "Run an if/then/else transaction")
            .is(Kind::Write),
        route("POST /v1/keyspaces/{keyspace}/batch-get", batch_get, "BatchGet", "Read several keys").is(Kind::Read),
        route(
            "POST /v1/keyspaces/{keyspace}/snapshots",
            take_snapshot,
            "TakeSnapshot",
            "Pin a snapshot for consistent reads across shards",
        )
        .is(Kind::Write),
        route(
            "DELETE /v1/keyspaces/{keyspace}/snapshots/{pin}",
            release_snapshot,
            "ReleaseSnapshot",
            "Release a snapshot before it expires",
        )
        .is(Kind::Write),
    ]
}

inputs! {
    struct Batch {
        keyspace: String,
        #[serde(default)]
        conditions: Vec<Condition>,
        operations: Vec<Operation>,
    }
    struct Transaction {
        keyspace: String,
        conditions: Vec<Condition>,
        #[serde(default)]
        operations: Vec<Operation>,
        #[serde(default)]
        otherwise: Vec<Operation>,
    }
    struct Condition {
        key: Option<String>,
        key_base64: Option<String>,
        /// Require the key to have this value. Set exactly one of value, version and exists.
        value: Option<String>,
        value_base64: Option<String>,
        /// Require the key to have this version.
        version: Option<String>,
        /// Require the key to exist (true) or to be absent (false).
        exists: Option<bool>,
    }
    struct Operation {
        /// Defaults to put. The expire operation changes only the key's expiry. Only a batch can add to a counter.
        op: Option<Op>,
        key: Option<String>,
        key_base64: Option<String>,
        value: Option<String>,
        value_base64: Option<String>,
        /// The key's TTL, such as 30m.
        ttl: Option<String>,
        ttl_ms: Option<u64>,
        /// The key's expiry time, as Unix time in milliseconds.
        expires_ms: Option<u64>,
        /// Attach the key to this lease, so that it is deleted when the lease ends.
        lease: Option<String>,
        /// Make the key a lease with this TTL. Renew it with an expire operation that sets this field.
        lease_ms: Option<u64>,
        /// For add: the amount, which may be negative. A missing key counts as 0, and only a new key gets the expiry.
        delta: Option<Int64>,
        /// For add: the lowest permitted sum. A lower sum refuses the whole batch.
        min: Option<Int64>,
        /// For add: the highest permitted sum. A higher sum refuses the whole batch.
        max: Option<Int64>,
    }
    /// A signed 64-bit integer, as a number or in decimal. JavaScript rounds numbers beyond 2^53.
    #[serde(untagged, expecting = "delta, min and max must be signed 64-bit integers, as numbers or decimal strings")]
    enum Int64 { Number(i64), Decimal(String) }
    enum Op { Put, #[serde(alias = "delete")] Del, Expire, Add }
    struct Keys {
        keyspace: String,
        #[serde(default)]
        keys: Vec<String>,
        #[serde(default)]
        keys_base64: Vec<String>,
        /// linearizable (the default), lease, stale, stale:MAX_AGE or snapshot:VERSION.
        consistency: Option<String>,
    }
    struct SnapshotOptions {
        keyspace: String,
        /// How long the snapshot stays readable. Defaults to 10m; at most 1h.
        keep: Option<String>,
    }
    struct SnapshotPin {
        keyspace: String,
        /// The pin that was returned with the snapshot, or all for the snapshots of all users.
        pin: String,
    }
}

outputs! {
    struct Applied {
        applied: usize,
        /// The number of deletes that removed an existing key.
        deleted: u32,
        atomic: bool,
        version: String,
        /// If the batch has adds: the counter's value after each, in decimal.
        #[serde(skip_serializing_if = "Option::is_none")]
        values: Option<Vec<String>>,
    }
    struct Decided {
        /// Whether all conditions held.
        succeeded: bool,
        deleted: u32,
        /// The commit version, or null if there was nothing to apply.
        version: Option<String>,
    }
    struct Entries {
        /// The keys that exist, in request order. A read across shards is atomic only with snapshot consistency.
        entries: Vec<EntryView>,
    }
    struct Snapshot {
        /// The version to pass as consistency=snapshot:VERSION.
        snapshot: String,
        /// The id with which the same user can release the snapshot.
        pin: String,
    }
    struct ReleasedSnapshot {
        /// The pin, which now holds no snapshot of this user.
        released: String,
    }
}

/// The number of concurrent reads when keys span shards. Each may return 1 MiB.
const READS_AT_ONCE: usize = 16;

fn conditions(given: Vec<Condition>) -> RestResult<Vec<pb::Condition>> {
    let one = |(at, given): (usize, Condition)| {
        let name = |field| format!("conditions[{at}]{field}");
        let expected =
            match (fields::bytes(&name(".value"), given.value, given.value_base64)?, given.version, given.exists) {
                (Some(value), None, None) => Expected::Value(value),
                (None, Some(version), None) => Expected::CommitTimestamp(fields::version(&name(".version"), &version)?),
                (None, None, Some(exists)) => Expected::Exists(exists),
                _ => return Err(invalid(name(""), "must have exactly one of value, version and exists")),
            };
        Ok(pb::Condition {
            key: fields::required(&name(".key"), given.key, given.key_base64)?,
            expected: Some(expected),
        })
    };
    given.into_iter().enumerate().map(one).collect()
}

fn integer(field: impl FnOnce() -> String, given: Option<Int64>) -> RestResult<Option<i64>> {
    match given {
        None => Ok(None),
        Some(Int64::Number(number)) => Ok(Some(number)),
        Some(Int64::Decimal(text)) => {
            text.parse().map(Some).map_err(|_| invalid(field(), "must be a signed 64-bit integer in decimal"))
        }
    }
}

fn operations(call: &Call, keyspace: &str, list: &str, given: Vec<Operation>) -> RestResult<Vec<pb::WriteOperation>> {
    let one = |(at, given): (usize, Operation)| {
        let name = |field| format!("{list}[{at}].{field}");
        let key = fields::required(&name("key"), given.key, given.key_base64)?;
        let expiry = fields::expiry(&name(""), given.ttl, given.ttl_ms, given.expires_ms, given.lease, given.lease_ms)?;
        let value = fields::bytes(&name("value"), given.value, given.value_base64)?;
        redis::check_write(call, &name("key"), keyspace, &key, value.as_deref())?;
        let delta = integer(|| name("delta"), given.delta)?;
        let min = integer(|| name("min"), given.min)?;
        let max = integer(|| name("max"), given.max)?;
        let does = match (given.op.unwrap_or(Op::Put), value) {
            (Op::Add, None) => {
                let delta = delta.ok_or_else(|| invalid(name("delta"), "is required"))?;
                Does::Add(pb::AddOperation { key, delta, min, max, expiry, position: 0 })
            }
            (Op::Add, Some(_)) => return Err(invalid(name("value"), "is not accepted by add: use delta")),
            _ if delta.or(min).or(max).is_some() => {
                return Err(invalid(name("op"), "must be add if delta, min or max is set"));
            }
            (Op::Put, Some(value)) => Does::Put(pb::PutOperation { key, value, expiry, etcd: None }),
            (Op::Expire, None) => Does::Expire(pb::ExpireOperation { key, expiry }),
            (Op::Del, None) if expiry.is_none() => Does::Delete(pb::DeleteOperation { key }),
            (Op::Put, None) => return Err(invalid(name("value"), "is required")),
            (Op::Del | Op::Expire, _) => {
                return Err(invalid(name("op"), "del accepts only a key, and expire accepts no value"));
            }
        };
        Ok(pb::WriteOperation { operation: Some(does) })
    };
    given.into_iter().enumerate().map(one).collect()
}

async fn batch_write(call: Arc<Call>, input: Batch) -> RestResult<Applied> {
    let batch = pb::BatchWriteRequest {
        header: None,
        conditions: conditions(input.conditions)?,
        operations: operations(&call, &input.keyspace, "operations", input.operations)?,
    };
    let done = call.write(&input.keyspace, |header| pb::BatchWriteRequest { header, ..batch.clone() }).await?;
    if let Some(violation) = done.bound_violation {
        return Err(OutOfBounds::of(*violation, &batch.operations).into());
    }
    if !done.succeeded {
        let failed = batch.conditions.get(done.failed_condition as usize).cloned().unwrap_or_default();
        return Err(refused(done.failed_condition, &failed.key, done.current));
    }
    Ok(Applied {
        applied: batch.operations.len(),
        deleted: done.deleted,
        atomic: true,
        values: (!done.values.is_empty()).then(|| done.values.iter().map(i64::to_string).collect()),
        version: done.commit_timestamp.to_string(),
    })
}

async fn transact(call: Arc<Call>, input: Transaction) -> RestResult<Decided> {
    let either = pb::TransactRequest {
        header: None,
        conditions: conditions(input.conditions)?,
        operations: operations(&call, &input.keyspace, "operations", input.operations)?,
        otherwise: operations(&call, &input.keyspace, "otherwise", input.otherwise)?,
    };
    let done = call.write(&input.keyspace, |header| pb::TransactRequest { header, ..either.clone() }).await?;
    Ok(Decided {
        succeeded: done.succeeded,
        deleted: done.deleted,
        version: (done.commit_timestamp != 0).then(|| done.commit_timestamp.to_string()),
    })
}

async fn batch_get(call: Arc<Call>, input: Keys) -> RestResult<LazyDocument<Entries>> {
    let encoded = input.keys_base64.into_iter().map(|key| fields::base64("keys_base64", key));
    let keys = input.keys.into_iter().map(|key| Ok(key.into())).chain(encoded).collect::<RestResult<Vec<Bytes>>>()?;
    let read = fields::consistency(input.consistency)?;
    let entries =
        match call.read(&input.keyspace, |header| pb::BatchGetRequest { header, keys: keys.clone(), read }).await {
            Err(problem) if matches!(problem.0.cause, Some(ServiceError::CrossShard { .. })) => {
                one_by_one(&call, &input.keyspace, keys, read).await?
            }
            found => found?.entries,
        };
    let is_redis = call.holds_redis_rows(&input.keyspace);
    let bytes = entries.iter().map(json_bytes).sum();
    let build = move || Entries { entries: redis::views(is_redis, &entries, true) };
    Ok(LazyDocument { bytes, build: Box::new(build) })
}

async fn one_by_one(
    call: &Call,
    keyspace: &str,
    keys: Vec<Bytes>,
    read: Option<pb::ReadOptions>,
) -> RestResult<Vec<pb::KeyValue>> {
    let get = |key: Bytes| call.read(keyspace, move |header| pb::GetRequest { header, key: key.clone(), read });
    let mut entries = vec![None; keys.len()];
    let gets = stream::iter(keys).enumerate().map(|(index, key)| get(key).map_ok(move |got| (index, got.entry)));
    // In order, values would wait behind a slow shard without a charge.
    let mut answers = gets.buffer_unordered(READS_AT_ONCE);
    let mut bytes = 0;
    let mut collected = 0;
    while let Some(answer) = answers.next().await {
        let (index, Some(entry)) = answer? else { continue };
        bytes += entry.key.len() + entry.value.len();
        if bytes > BATCH_GET_BYTES_MAX {
            return Err(invalid(
                "keys",
                format!("exceed the response limit of {BATCH_GET_BYTES_MAX} bytes: request fewer keys"),
            ));
        }
        collected += json_bytes(&entry);
        responses::collect(call, collected, ANSWER_BYTES_MAX.max(2 * collected))?;
        if let Some(slot) = entries.get_mut(index) {
            *slot = Some(entry);
        }
    }
    Ok(entries.into_iter().flatten().collect())
}

async fn take_snapshot(call: Arc<Call>, input: SnapshotOptions) -> RestResult<Snapshot> {
    let keep_ms = fields::millis("keep", input.keep.as_deref().unwrap_or("10m"))?;
    let id = new_pin_id(call.header("idempotency-key"), keep_ms);
    let request = |header: Option<pb::RequestHeader>| {
        // The request without a header is hashed into the session of an idempotency key, which older builds must share.
        let pin = header.is_some().then(|| Box::new(pb::SnapshotPin { id, ..pb::SnapshotPin::default() }));
        pb::TakeSnapshotRequest { header, keep_ms, since: 0, pin }
    };
    let taken = call.write(&input.keyspace, request).await?;
    Ok(Snapshot { snapshot: taken.snapshot_timestamp.to_string(), pin: pin_id::format(id) })
}

/// Returns a nonzero id. A retry with an idempotency key gets the same snapshot, and so needs the same id.
fn new_pin_id(idempotency_key: Option<&str>, keep_ms: u64) -> u64 {
    let of_key = idempotency_key.and_then(|key| {
        let hash = digest(&SHA256, format!("{} {keep_ms}", key.trim_matches('"')).as_bytes());
        hash.as_ref().first_chunk().copied().map(u64::from_be_bytes)
    });
    of_key.unwrap_or_else(|| RandomState::new().hash_one(keep_ms)) | 1
}

async fn release_snapshot(call: Arc<Call>, input: SnapshotPin) -> RestResult<ReleasedSnapshot> {
    let all = input.pin == "all";
    let pin_id = if all { 0 } else { pin_id::parse(&input.pin).map_err(|why| invalid("pin", why))? };
    call.write(&input.keyspace, |header| pb::ReleaseSnapshotRequest { header, pin_id, all, user: 0, kept: None })
        .await?;
    Ok(ReleasedSnapshot { released: input.pin })
}
