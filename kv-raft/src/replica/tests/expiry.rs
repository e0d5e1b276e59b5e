//! Tests of the order in which a leader deletes expired keys.

use super::*;
use crate::command::Expiry;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backlog_of_expired_keys_is_deleted_in_key_order() {
    /// More than an ordinary scan finds.
    const KEYS: u64 = 4200;
    let folder = tempfile::tempdir().unwrap();
    let context = context(&engines(folder.path()), &Timing::default());
    context.follow_level(NEWEST, NEWEST).await.unwrap();
    let replica = lead(&context).await;
    let subscription = context.data().follow(replica.shard()).unwrap();
    let start = subscription.reached();

    // One command writes all keys, so that one scan finds them. The last key has the earliest expiry.
    let keys: Vec<_> = (0..KEYS).map(u64::to_be_bytes).collect();
    let operations = keys.iter().rev().zip(1..);
    let operations = operations.map(|(key, ms)| Operation::PutUntil { key, value: b"v", expiry: Expiry::At(ms) });
    let command = Command { session: None, conditions: Vec::new(), operations: operations.collect() };
    replica.propose(EncodedCommand::new(&command)).await.unwrap();
    until("all keys are removed", || context.shared().metrics.expired.get() == KEYS).await;

    let changes = subscription.after(start, None, usize::MAX).unwrap().changes;
    let deleted = changes.iter().filter(|change| change.version.is_none()).map(|change| &change.key[..]);
    assert!(deleted.eq(keys.iter().map(|key| &key[..])));
    end(context, replica).await;
}
