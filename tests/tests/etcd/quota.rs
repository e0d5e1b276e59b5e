//! The space quota of a store, and the limit on its compacted history.

use anyhow::{Result, ensure};
use kv_proto::levels::ETCD_QUOTA;
use kv_tests::cluster::Cluster;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::pb::alarm_request::AlarmAction;
use kv_workloads::etcd::{EtcdClient, pb, revision_of};
use tonic::Code;

use super::support::{await_alarm, connect, create, deletion, one_node, prints, run};
use super::users::fails;

/// The counted size of a version that [`rewrite`] writes: its key, its value and 64 bytes.
const VERSION_BYTES: i64 = 100_000;

/// Writes this many versions of one key, and returns the last revision.
async fn rewrite(etcd: &EtcdClient, versions: usize) -> Result<i64> {
    let mut revision = 0;
    for _ in 0..versions {
        revision = etcd.put("/a", vec![0_u8; VERSION_BYTES as usize - 66]).await?;
    }
    Ok(revision)
}

async fn compact(etcd: &EtcdClient, revision: i64) -> Result<()> {
    etcd.call(pb::CompactionRequest { revision, physical: true }).await?;
    Ok(())
}

async fn await_versions(etcd: &EtcdClient, versions: i64) -> Result<()> {
    wait::until(&format!("a size of {versions} versions"), HANG_TIMEOUT, || async {
        let size = etcd.call(pb::StatusRequest {}).await?.db_size;
        ensure!(size == (versions * VERSION_BYTES).max(1), "the size is {size}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_accepts_writes_right_after_the_runbook_for_a_full_store() -> Result<()> {
    let cluster = Cluster::start(one_node().nodes(3)).await?;
    run(&cluster, "tenant create shop", 0).await?;
    let etcd = create(&cluster, "--retention 1h").await?;
    // The quota also applies to a store that gets its tenant later.
    run(&cluster, "keyspace update store --tenant shop", 0).await?;
    let members = [etcd.clone(), connect(&cluster, 2).await?, connect(&cluster, 3).await?];
    rewrite(&etcd, 1).await?;
    await_versions(&etcd, 1).await?;
    let revision = rewrite(&etcd, 11).await?;
    run(&cluster, "tenant update shop --bytes 1000000", 0).await?;
    for member in &members {
        await_versions(member, 12).await?;
        await_alarm(member, true).await?;
        fails(member.put("/b", "v").await, Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded")?;
    }

    compact(&etcd, revision).await?;
    for member in &members {
        member.call(pb::DefragmentRequest {}).await?;
    }
    etcd.call(pb::AlarmRequest { action: AlarmAction::Deactivate.into(), ..Default::default() }).await?;
    for member in &members {
        rewrite(member, 1).await?;
    }
    await_versions(&etcd, 4).await?;
    compact(&etcd, revision_of(etcd.call(deletion("/")).await?.header)).await?;
    etcd.call(pb::LeaseGrantRequest { id: 1, ttl: 600 }).await?;
    etcd.call(pb::LeaseRevokeRequest { id: 1 }).await?;
    await_versions(&etcd, 0).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn too_much_compacted_history_shortens_the_retention_and_is_reported() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    run(&cluster, "tenant create shop --bytes 500000", 0).await?;
    let etcd = create(&cluster, "--tenant shop").await?;
    rewrite(&etcd, 1).await?;
    await_versions(&etcd, 1).await?;
    let first: serde_json::Value = serde_json::from_str(&run(&cluster, "-o json -k store put /b old", 0).await?)?;
    let read_past = format!("-k store get /b --consistency snapshot:{}", first["version"]).replace('"', "");
    compact(&etcd, etcd.put("/b", "new").await?).await?;
    prints(&cluster, &read_past, 0, "old").await?;
    for _ in 0..15 {
        compact(&etcd, rewrite(&etcd, 2).await?).await?;
    }
    wait::until("the finding", HANG_TIMEOUT, || prints(&cluster, "-o json doctor", 5, "retention-shortened")).await?;
    prints(&cluster, &read_past, 1, "the oldest readable one").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pinned_snapshot_cannot_hold_unlimited_history() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    run(&cluster, "tenant create shop", 0).await?;
    let etcd = create(&cluster, "--tenant shop").await?;
    rewrite(&etcd, 1).await?;
    await_versions(&etcd, 1).await?;
    let snapshot = cluster.client().await?.keyspace("store").snapshot().keep(HANG_TIMEOUT * 4).await?;
    compact(&etcd, rewrite(&etcd, 40).await?).await?;
    await_versions(&etcd, 1).await?;
    run(&cluster, "tenant update shop --bytes 200000", 0).await?;
    wait::until("the trim", HANG_TIMEOUT, || prints(&cluster, "-o json doctor", 5, "retention-shortened")).await?;
    await_alarm(&etcd, true).await?;
    snapshot.release().await?;
    await_alarm(&etcd, false).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_of_an_earlier_level_is_counted_after_the_upgrade_and_still_fits_its_quota() -> Result<()> {
    let mut cluster = Cluster::start(one_node()).await?;
    cluster.node_mut(1).kill().await?;
    cluster.node(1).wipe()?;
    cluster.node_mut(1).set_known_level(Some(ETCD_QUOTA - 1));
    cluster.restart(1).await?;
    run(&cluster, "tenant create shop --bytes 200000", 0).await?;
    let etcd = create(&cluster, "--tenant shop").await?;
    let revision = rewrite(&etcd, 8).await?;
    compact(&etcd, revision - 4).await?;

    cluster.node_mut(1).stop().await?;
    cluster.node_mut(1).set_known_level(None);
    cluster.restart(1).await?;
    wait::until("the upgrade to finish", HANG_TIMEOUT, || run(&cluster, "upgrade finish", 0)).await?;
    let etcd = connect(&cluster, 1).await?;
    rewrite(&etcd, 1).await?;
    await_versions(&etcd, 6).await?;
    compact(&etcd, revision - 1).await?;
    cluster.node_mut(1).kill().await?;
    cluster.restart(1).await?;
    let etcd = connect(&cluster, 1).await?;
    await_versions(&etcd, 3).await?;
    // The alarm shows that the restarted node has measured the store, which fits only because it compresses well.
    for (quota_bytes, is_full) in [(1, true), (200_000, false)] {
        run(&cluster, &format!("tenant update shop --bytes {quota_bytes}"), 0).await?;
        await_alarm(&etcd, is_full).await?;
    }
    rewrite(&etcd, 1).await?;
    cluster.finish().await
}
