//! Finds the imported entries that could move an existing consumer group.
//!
//! Not here: writing them only if they are absent (`load`).

use futures::future::join_all;
use kv_client::Keyspace;
use kv_proto::reserved_keys::{Copied, Row, first_position_key};

use super::record::Record;

/// Removes the state of consumer groups from `records`, and returns it.
///
/// If a read fails, the entry's key and value decide. The conditional write then reports a failure that persists.
pub(super) async fn take_consumer_state(keyspace: &Keyspace, records: &mut Vec<Record>) -> Vec<Record> {
    let is_state = |record: &Record, has_positions, is_redis| {
        let row = Row { has_positions, ..Row::with_value(&record.key, &record.value) };
        row.class(is_redis).handling().copied == Copied::IfAbsent
    };
    if !records.iter().any(|record| is_state(record, None, false)) {
        return Vec::new();
    }
    let is_redis = keyspace.holds_redis_rows().await.unwrap_or(false);
    let mut positions = join_all(records.iter().map(|record| async move {
        let key = first_position_key(&record.key)?;
        keyspace.get(key).await.ok().map(|found| found.is_some())
    }))
    .await
    .into_iter();
    records.extract_if(.., |record| is_state(record, positions.next().flatten(), is_redis)).collect()
}
