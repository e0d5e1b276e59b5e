//! One request deletes many keys, beside other writes, watches and leases.

use anyhow::{Result, ensure};
use kv_proto::pb::etcd::shard::{Call, call::Kind};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_workloads::etcd::pb::request_op::Request;
use kv_workloads::etcd::{pb, revision_of};

use super::support::{
    LEASE, STORE, connect, create, deletion, events, expect_events, one_node, put, put_many, range, watch,
};

const KEYS: usize = 6000;

#[tokio::test(flavor = "multi_thread")]
async fn a_large_deletion_is_one_revision_on_every_node_and_refuses_no_other_write() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(1).etcd_port(STORE)).await?;
    let etcd = create(&cluster, "").await?;
    etcd.call(pb::LeaseGrantRequest { id: LEASE, ttl: 600 }).await?;
    put_many(&etcd, "/gone/", KEYS, 1000, LEASE).await?;
    let mut nodes = Vec::new();
    for node in 1..=3 {
        let client = connect(&cluster, node).await?;
        nodes.push((watch(&client, "/gone/", 0).await?, watch(&client, "/last", 0).await?, client));
    }
    let other_writes = futures::future::try_join_all((0..8).map(|_| async {
        for _ in 0..20 {
            etcd.put("/other", "v").await?;
        }
        Ok(())
    }));
    let (response, _) = tokio::try_join!(etcd.call(deletion("/gone/")), other_writes)?;
    ensure!(response.deleted == KEYS as i64, "{response:?}");
    let revision = revision_of(response.header);
    let last = format!("PUT /last {}", etcd.put("/last", "v").await?);
    for (gone, other, client) in &mut nodes {
        expect_events(other, &[&last]).await?;
        let deletions = events(gone, KEYS).await?;
        ensure!(deletions.len() == KEYS);
        ensure!(deletions.iter().all(|event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision == revision)));
        ensure!(deletions.iter().all(|event| event.prev_kv.as_ref().is_some_and(|kv| kv.value.len() == 1000)));
        for (revision, count) in [(revision - 1, KEYS), (revision, 0)] {
            let page =
                client.call(pb::RangeRequest { revision, limit: 1, serializable: true, ..range("/gone/") }).await?;
            ensure!(page.count == count as i64 && page.kvs.len() == count.min(1), "{} at {revision}", page.count);
        }
    }
    let lease = etcd.call(pb::LeaseTimeToLiveRequest { id: LEASE, keys: true }).await?;
    ensure!(lease.ttl > 0 && lease.keys.is_empty(), "{} keys remain attached", lease.keys.len());
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_forwards_a_deletion_of_more_keys_than_an_ordinary_one_allows() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(1).etcd_port(STORE)).await?;
    let etcd = create(&cluster, "").await?;
    // At least one of two nodes is a follower.
    for node in 1..=2 {
        put_many(&etcd, "/gone/", 100_001, 1, 0).await?;
        let response = connect(&cluster, node).await?.call(deletion("/gone/")).await?;
        ensure!(response.deleted == 100_001, "{response:?}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_native_client_cannot_make_a_small_deletion_a_large_one() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    let etcd = create(&cluster, "").await?;
    etcd.put("/gone/1", "v").await?;
    etcd.put("/gone/2", "v").await?;
    let mut stream = watch(&etcd, "/", 0).await?;
    let operations = [Request::RequestDeleteRange(deletion("/gone/")), Request::RequestPut(put("/last", 0))];
    let success = operations.map(|request| pb::RequestOp { request: Some(request) }).into();
    let call = Call { is_large_deletion: true, ..Kind::Txn(pb::TxnRequest { success, ..Default::default() }).into() };
    cluster.client().await?.keyspace(STORE).etcd_read(call).await?;
    // A large deletion would list the put before the second key.
    expect_events(&mut stream, &["DELETE /gone/1 4", "DELETE /gone/2 4", "PUT /last 4"]).await?;
    cluster.finish().await
}
