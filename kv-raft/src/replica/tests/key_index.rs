//! Tests of the background build of an etcd keyspace's key index.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_builds_a_missing_key_index_without_a_request() {
    let directory = tempfile::tempdir().unwrap();
    let engines = engines(directory.path());
    let etcd_spec = || ReplicaSpec { retention: HOUR, counts_revisions: true, ..spec(1, 1) };
    let first = context(&engines, &Timing::default());
    first.follow_level(kv_proto::levels::ETCD, kv_proto::levels::ETCD).await.unwrap();
    let replica = Replica::start(&first, etcd_spec()).await.unwrap();
    until("the replica leads", || replica.is_leader()).await;
    let keys: Vec<_> = (0..100_u64).map(u64::to_be_bytes).collect();
    let operations = keys.iter().map(|key| Operation::Put { key, value: b"v" }).collect();
    replica.propose(EncodedCommand::new(&Command { session: None, conditions: Vec::new(), operations })).await.unwrap();
    let shard = replica.shard();
    end(first, replica).await;

    // At this level, opening the engine discards the index.
    let (_, data) = &engines;
    data.write_out(shard).unwrap();
    let replica_state = data.replica_state(shard).unwrap();
    replica_state.key_index.recover(data.store(), &replica_state.progress()).unwrap();
    assert!(data.view(shard).unwrap().lacks_key_index());

    let second = context(&engines, &Timing::default());
    let replica = Replica::start(&second, etcd_spec()).await.unwrap();
    until("the index is complete", || replica.unindexed_view().is_none()).await;
    end(second, replica).await;
}
