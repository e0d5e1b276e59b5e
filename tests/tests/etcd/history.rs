//! Every node serves the history of an etcd keyspace, for as long as its retention keeps it.

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::admin::v1::MoveReplicaRequest;
use kv_tests::cluster::Cluster;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::{EtcdClient, pb};
use tonic::Code;

use super::support::{
    LEASE, STORE, compacted_for, connect, create, deletion, events, expect_events, fill, largest_value, one_node,
    range, run, watch,
};

async fn check_history(etcd: &EtcdClient) -> Result<()> {
    for serializable in [false, true] {
        let past = etcd.call(pb::RangeRequest { revision: 3, serializable, ..range("/") }).await?.kvs;
        ensure!(matches!(&past[..], [large, leased] if large.value == largest_value(0) && leased.lease == LEASE));
    }
    let expected = ["PUT /leased 3", "PUT /small 4", "PUT /large 5", "DELETE /small 6"];
    expect_events(&mut watch(etcd, "/", 3).await?, &expected).await?;
    let replaced = events(&mut watch(etcd, "/large", 5).await?, 1).await?.remove(0);
    ensure!(replaced.prev_kv.is_some_and(|kv| kv.value == largest_value(0) && kv.mod_revision == 2));
    ensure!(replaced.kv.is_some_and(|kv| kv.value == largest_value(1) && kv.version == 2));
    ensure!(compacted_for(etcd, 2).await? == 3);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_serves_history_without_a_replica_and_after_it_received_one_by_snapshot() -> Result<()> {
    let mut cluster = Cluster::start(one_node()).await?;
    let first = create(&cluster, "--replicas 1").await?;
    run(&cluster, "balance pause", 0).await?;
    let joined = cluster.join_node().await?;
    let second = connect(&cluster, joined).await?;
    let mut running = [watch(&first, "/leased", 0).await?, watch(&second, "/leased", 0).await?];
    fill(&second).await?;
    second.put("/large", largest_value(1)).await?;
    second.call(deletion("/small")).await?;
    for stream in &mut running {
        expect_events(stream, &["PUT /leased 3"]).await?;
    }
    second.call(pb::CompactionRequest { revision: 3, physical: false }).await?;
    check_history(&second).await.context("without a replica")?;

    let mut admin = cluster.admin().await?;
    let shard_id = admin.first_shard(STORE).await?;
    let request = MoveReplicaRequest { shard_id, from_node_id: 1, to_node_id: joined as u64, ..Default::default() };
    admin.move_and_wait(request).await?;
    check_history(&second).await.context("with the new replica")?;
    check_history(&first).await.context("after the replica left")?;
    second.call(pb::LeaseRevokeRequest { id: LEASE }).await?;
    for stream in &mut running {
        expect_events(stream, &["DELETE /leased 7"]).await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_retention_compacts_old_revisions_but_never_the_latest() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    let etcd = create(&cluster, "--retention 1s").await?;
    etcd.put("/a", "old").await?;
    etcd.put("/a", "new").await?;
    wait::until("the automatic compaction", HANG_TIMEOUT, || async {
        let refusal =
            etcd.call(pb::RangeRequest { revision: 2, ..range("/") }).await.err().context("it is readable")?;
        ensure!(refusal.code() == Code::OutOfRange && refusal.message().contains("compacted"), "{refusal}");
        Ok(())
    })
    .await?;
    ensure!(compacted_for(&etcd, 2).await? == 3);
    let latest = etcd.call(pb::RangeRequest { revision: 3, ..range("/") }).await?;
    ensure!(latest.kvs.first().is_some_and(|kv| kv.value == "new"), "{latest:?}");
    let mut resumed = watch(&etcd, "/", 3).await?;
    expect_events(&mut resumed, &["PUT /a 3"]).await?;
    etcd.put("/b", "v").await?;
    expect_events(&mut resumed, &["PUT /b 4"]).await?;
    cluster.finish().await
}
