//! Keeps REST from reading or changing a part of a Redis value. Strings are ordinary keys, and any key can be replaced
//! or deleted whole.

use kv_proto::pb::v1::KeyValue;
use kv_proto::redis_rows::{collection_type, database, write_refusal};
use kv_view::entries::{EntryView, is_redis_internal};
use kv_view::text::show;

use super::route::RestResult;
use crate::problem::{invalid, refused};

/// Refuses a write that could damage a value. `value` is None for a delete or a change of expiry.
pub(super) fn check_write(field: &str, keyspace: &str, key: &[u8], value: Option<&[u8]>) -> RestResult<()> {
    write_refusal(keyspace, key, value).map_or(Ok(()), |why| Err(invalid(field, why)))
}

/// Refuses to return the head of a collection as if it were the key's value.
pub(super) fn check_read(keyspace: &str, entry: &KeyValue) -> RestResult<()> {
    let Some((kind, database)) = collection_type(&entry.value).zip(database(keyspace)) else { return Ok(()) };
    let kind = if kind == "string" { "string that is too long for one row" } else { kind };
    let key = show(&entry.key);
    let why =
        format!("key {key} is a Redis {kind}: read it with a Redis client, or `kvctl redis -n {database} show KEY`");
    Err(refused(why))
}

/// The entries of a list. In a Redis database, collections have no value and internal rows are left out.
pub(super) fn views(keyspace: &str, entries: &[KeyValue], with_values: bool) -> Vec<EntryView> {
    let is_database = database(keyspace).is_some();
    let has_value = |entry: &KeyValue| with_values && !(is_database && collection_type(&entry.value).is_some());
    let shown = entries.iter().filter(|entry| !(is_database && is_redis_internal(keyspace, &entry.key)));
    shown.map(|entry| EntryView::of(entry, has_value(entry))).collect()
}
