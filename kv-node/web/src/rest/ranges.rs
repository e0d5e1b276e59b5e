//! REST routes that count or delete the keys of a prefix or range. One request runs all steps, within its timeout.
//!
//! Invariants: the internal rows of a Redis database are neither counted nor deleted.
//!
//! Not here: listing keys (`keys`).

use std::sync::Arc;

use bytes::Bytes;
use kv_proto::pb::v1 as pb;
use kv_proto::redis_rows::database;
use kv_view::entries::redis_key_range;
use kv_view::redis_commands::{self, DELETE_KEYS_MAX};

use super::counters::redis_integer;
use super::fields;
use super::keys::check_filtered;
use super::route::{Kind, RestResult, Route, inputs, outputs, route};
use crate::call::Call;
use crate::problem::invalid;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route("GET /v1/keyspaces/{keyspace}/count", count_keys, "Scan", "Count keys").is(Kind::Read),
        route("DELETE /v1/keyspaces/{keyspace}/keys", delete_range, "DeleteRange", "Delete a prefix or range")
            .is(Kind::Previewed),
    ]
}

inputs! {
    struct Count {
        keyspace: String,
        prefix: Option<String>,
        prefix_base64: Option<String>,
        /// The start of the key range (inclusive).
        start: Option<String>,
        start_base64: Option<String>,
        /// The end of the key range (exclusive).
        end: Option<String>,
        end_base64: Option<String>,
        /// Count only keys that match this glob pattern, such as user:*:name.
        #[serde(default)]
        pattern: String,
        /// Do not count the internal rows of leases, locks, consumer groups and replication.
        #[serde(default)]
        user_keys_only: bool,
        /// linearizable (the default), lease, stale, stale:MAX_AGE or snapshot:VERSION.
        consistency: Option<String>,
    }
    struct DeleteRange {
        keyspace: String,
        prefix: Option<String>,
        prefix_base64: Option<String>,
        /// The start of the key range (inclusive).
        start: Option<String>,
        start_base64: Option<String>,
        /// The end of the key range (exclusive).
        end: Option<String>,
        end_base64: Option<String>,
        /// Delete every key. Required if and only if there is no prefix, start or end.
        #[serde(default)]
        all: bool,
    }
}

outputs! {
    struct KeyCount { count: u64 }
    #[derive(Default)]
    struct RangeDeleted {
        /// The number of keys that were deleted, or that a dry run found.
        deleted: u64,
        /// Whether the deletion was one transaction.
        atomic: bool,
        /// The version of the last commit; null if nothing was committed, and in a Redis database.
        version: Option<String>,
    }
}

impl RangeDeleted {
    fn add_step(&mut self, deleted: u64, commit_timestamp: u64) {
        self.deleted += deleted;
        if commit_timestamp != 0 {
            self.version = Some(commit_timestamp.to_string());
        }
    }
}

/// Returns the scan of the users' keys within the bounds, or `None` if there can be none.
fn key_scan(is_redis: bool, prefix: Bytes, start: Bytes, end: Bytes) -> RestResult<Option<pb::ScanRequest>> {
    let scan = pb::ScanRequest { page_size: DELETE_KEYS_MAX.into(), keys_only: true, ..Default::default() };
    if !is_redis {
        return Ok(Some(pb::ScanRequest { prefix, start, end, ..scan }));
    }
    // The node validates only the narrowed range.
    let is_bounded = !start.is_empty() || !end.is_empty();
    if is_bounded && !prefix.is_empty() {
        return Err(invalid("prefix", "cannot be combined with start or end"));
    }
    if !end.is_empty() && end <= start {
        return Err(invalid("end", "must come after start"));
    }
    let range = redis_key_range(&prefix, &start, &end);
    Ok(range.map(|range| pb::ScanRequest { start: range.start().clone(), end: range.end().clone(), ..scan }))
}

async fn count_keys(call: Arc<Call>, input: Count) -> RestResult<KeyCount> {
    let prefix = fields::bytes("prefix", input.prefix, input.prefix_base64)?.unwrap_or_default();
    let start = fields::bytes("start", input.start, input.start_base64)?.unwrap_or_default();
    let end = fields::bytes("end", input.end, input.end_base64)?.unwrap_or_default();
    let read = fields::consistency(input.consistency)?;
    let Some(scan) = key_scan(call.holds_redis_rows(&input.keyspace), prefix, start, end)? else {
        return Ok(KeyCount { count: 0 });
    };
    let scan = pb::ScanRequest { pattern: input.pattern.into(), user_keys_only: input.user_keys_only, read, ..scan };
    Ok(KeyCount { count: count(&call, &input.keyspace, scan).await? })
}

async fn count(call: &Call, keyspace: &str, mut scan: pb::ScanRequest) -> RestResult<u64> {
    let mut count = 0;
    loop {
        let page = call.read(keyspace, |header| pb::ScanRequest { header, count_only: true, ..scan.clone() }).await?;
        check_filtered(&scan, &page)?;
        count += page.count.unwrap_or(page.entries.len() as u64);
        if page.cursor.is_empty() {
            return Ok(count);
        }
        call.check_deadline()?;
        scan.cursor = page.cursor;
    }
}

/// Parses a bound of a deletion. An empty one, as from an unset variable, would widen the range.
fn bound(name: &str, text: Option<String>, encoded: Option<String>) -> RestResult<Bytes> {
    match fields::bytes(name, text, encoded)? {
        Some(key) if key.is_empty() => Err(invalid(name, "is empty: omit it, or use all=true to delete every key")),
        key => Ok(key.unwrap_or_default()),
    }
}

async fn delete_range(call: Arc<Call>, input: DeleteRange) -> RestResult<RangeDeleted> {
    let prefix = bound("prefix", input.prefix, input.prefix_base64)?;
    let start = bound("start", input.start, input.start_base64)?;
    let end = bound("end", input.end, input.end_base64)?;
    if input.all != (prefix.is_empty() && start.is_empty() && end.is_empty()) {
        return Err(invalid("all", "must be true if and only if there is no prefix, start or end"));
    }
    let request =
        pb::DeleteRangeRequest { prefix, start, end, all: input.all, dry_run: call.is_dry, ..Default::default() };
    let mut total = RangeDeleted::default();
    let done = if let Some(database) = database(&input.keyspace) {
        delete_redis_keys(&call, &input.keyspace, database, request, &mut total).await
    } else {
        delete_in_steps(&call, &input.keyspace, request, &mut total).await
    };
    done.map_err(|problem| if call.is_dry { problem } else { problem.after_deleting(total.deleted) })?;
    Ok(total)
}

async fn delete_in_steps(
    call: &Call,
    keyspace: &str,
    mut request: pb::DeleteRangeRequest,
    total: &mut RangeDeleted,
) -> RestResult<()> {
    loop {
        let message = |header| pb::DeleteRangeRequest { header, ..request.clone() };
        let step =
            if request.dry_run { call.read(keyspace, message).await? } else { call.write(keyspace, message).await? };
        total.add_step(step.deleted, step.commit_timestamp);
        if step.cursor.is_empty() {
            total.atomic = step.atomic;
            return Ok(());
        }
        call.check_deadline()?;
        request.cursor = step.cursor;
    }
}

/// Deletes whole Redis values page by page.
async fn delete_redis_keys(
    call: &Call,
    keyspace: &str,
    database: u32,
    request: pb::DeleteRangeRequest,
    total: &mut RangeDeleted,
) -> RestResult<()> {
    let Some(mut scan) = key_scan(true, request.prefix, request.start, request.end)? else { return Ok(()) };
    if request.dry_run {
        total.deleted = count(call, keyspace, scan).await?;
        return Ok(());
    }
    loop {
        let page = call.read(keyspace, |header| pb::ScanRequest { header, ..scan.clone() }).await?;
        if !page.entries.is_empty() {
            let command = redis_commands::delete(page.entries.iter().map(|head| &head.key));
            total.deleted += redis_integer(call, keyspace, database, vec![command]).await?.unsigned_abs();
        }
        if page.cursor.is_empty() {
            return Ok(());
        }
        call.check_deadline()?;
        scan.cursor = page.cursor;
    }
}
