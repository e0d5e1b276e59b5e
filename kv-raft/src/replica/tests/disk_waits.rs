//! Tests of a replica that lacks the disk space for a committed entry.

use super::*;
use crate::command::EtcdOperation;
use crate::disk_space::account::SMALL_DELETION_BYTES_MAX;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_without_the_space_for_its_log_stops_starts_and_applies_it_later() {
    let directory = tempfile::tempdir().unwrap();
    let engines = engines(directory.path());
    let (log, data) = &engines;
    data.disk().set_free_min(u64::MAX);
    let first = context(&engines, &Timing::default());
    let replica = Replica::start(&first, spec(1, 1)).await.unwrap();
    let shard = replica.shard();
    until("the replica leads", || replica.is_leader()).await;
    let disk_bytes = SMALL_DELETION_BYTES_MAX + 1;
    let deletion = EtcdOperation::LargeDeletion { encoded: &[], generation: 0, disk_bytes }.command();
    tokio::select! {
        reply = replica.propose(deletion) => panic!("applied without the space: {reply:?}"),
        () = until("the replica waits", || replica.waits_for_disk()) => {}
    }
    let index = replica.log.bounds().last_log_id.unwrap().index;
    end(first, replica).await;
    until("the wait ends with its replica", || data.disk().waits().is_empty()).await;

    let mut store = log.store(shard, ReplicaId(1)).unwrap();
    assert_eq!(store.read_committed().await.unwrap().unwrap().index, index, "the start must replay the entry");
    let offline = crate::recovery::survey::survey(log, data).await.unwrap_err();
    assert!(format!("{offline:?}").contains("MiB of free disk space"), "{offline:?}");

    let second = context(&engines, &Timing::default());
    let replica = Replica::start(&second, spec(1, 1)).await.unwrap();
    until("the replica waits again", || replica.waits_for_disk()).await;
    let other = Replica::start(&second, ReplicaSpec { shard: ShardId(8), ..spec(1, 1) }).await.unwrap();
    until("the other replica leads", || other.is_leader()).await;
    let operations = vec![Operation::Put { key: b"key", value: b"value" }];
    other.propose(EncodedCommand::new(&Command { session: None, conditions: Vec::new(), operations })).await.unwrap();
    assert!(replica.standing().applied < index);

    data.disk().set_free_min(0);
    until("the entry is applied", || replica.standing().applied >= index).await;
    assert_eq!((data.disk().waits(), data.disk().reserved_bytes()), (Vec::new(), 0));
    other.stop().await;
    end(second, replica).await;
}
