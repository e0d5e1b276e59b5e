//! What a log without data proves about a split at startup.

use kv_proto::ids::ShardId;
use kv_proto::timestamp::Timestamp;
use openraft::EntryPayload;
use openraft::storage::RaftLogStorage as _;

use super::{context, engines, spec};
use crate::admin_command::{AdminCommand, Split};
use crate::command::CommandBatch;
use crate::data_engine::NewReplica;
use crate::log_store::tests::{append, log_id};
use crate::replica::ReplicaSpec;
use crate::timing::Timing;
use crate::types::Entry;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_log_of_a_child_that_was_not_destroyed_commits_its_split() {
    for is_destroyed in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let (log, data) = engines(directory.path());
        let ReplicaSpec { shard: parent, replica, range, retention, .. } = spec(3, 0);
        let child = ShardId(8);
        let new = |shard| NewReplica {
            shard,
            replica,
            range: range.clone(),
            range_epoch: 0,
            retention,
            counts_revisions: false,
        };
        data.create(new(parent)).unwrap();
        let split = AdminCommand::Split(Split { key: b"m".to_vec(), child: child.0, range_epoch: 0, leader: 1 });
        let entry =
            Entry { log_id: log_id(1, 0), payload: EntryPayload::Normal(CommandBatch::admin(Timestamp(1), &split)) };
        let mut store = log.store(parent, replica).unwrap();
        append(&mut store, vec![entry]).await;
        log.store(child, replica).unwrap();
        if is_destroyed {
            data.create(new(child)).unwrap();
            data.destroy(child).unwrap();
        }
        let context = context(&(log.clone(), data), &Timing::default());
        context.delete_left_over_logs().await.unwrap();
        assert_eq!(store.read_committed().await.unwrap(), (!is_destroyed).then(|| log_id(1, 0)));
        assert_eq!(log.shards().contains_key(&child), !is_destroyed);
        context.shutdown().await;
        context.transport().shutdown().await;
    }
}
