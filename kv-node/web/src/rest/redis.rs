//! Keeps REST from reading or changing a part of a Redis value. Strings are ordinary keys, and any key can be replaced
//! or deleted whole.

use kv_proto::pb::v1::KeyValue;
use kv_proto::redis_rows::{collection_type, database, row_write_refusal};
use kv_view::entries::{EntryView, is_listed};
use kv_view::text::show;

use super::route::RestResult;
use crate::call::Call;
use crate::problem::{invalid, refused};

/// Refuses a write that could damage a value. `value` is None for a delete or a change of expiry.
pub(super) fn check_write(
    call: &Call,
    field: &str,
    keyspace: &str,
    key: &[u8],
    value: Option<&[u8]>,
) -> RestResult<()> {
    row_write_refusal(key, value)
        .filter(|_| call.holds_redis_rows(keyspace))
        .map_or(Ok(()), |why| Err(invalid(field, why)))
}

/// Refuses to return the head of a collection as if it were the key's value.
pub(super) fn check_read(call: &Call, keyspace: &str, entry: &KeyValue) -> RestResult<()> {
    let Some(kind) = collection_type(&entry.value).filter(|_| call.holds_redis_rows(keyspace)) else { return Ok(()) };
    let kind = if kind == "string" { "string that is too long for one row" } else { kind };
    let key = show(&entry.key);
    let remedy = match database(keyspace) {
        Some(database) => format!("read it with a Redis client, or `kvctl redis -n {database} show KEY`"),
        None => "to read it, copy it into a Redis database with `kvctl export` and `kvctl import`".to_owned(),
    };
    Err(refused(format!("key {key} is a Redis {kind}: {remedy}")))
}

/// The entries of a list. In a Redis database, collections have no value and internal rows are left out.
pub(super) fn views(is_redis: bool, entries: &[KeyValue], with_values: bool) -> Vec<EntryView> {
    let has_value = |entry: &KeyValue| with_values && !(is_redis && collection_type(&entry.value).is_some());
    let shown = entries.iter().filter(|entry| !is_redis || is_listed(&entry.key, true));
    shown.map(|entry| EntryView::of(entry, has_value(entry))).collect()
}
