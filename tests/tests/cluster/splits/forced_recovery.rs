//! Scans are complete at a split in a cluster whose catalog was recovered by force.
//!
//! A node cannot tell from its own catalog whether the recovery has discarded a split's action, or the action has yet
//! to arrive.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::{ChangeVotersRequest, Shard};
use kv_proto::pb::v1::{Consistency, ReadOptions, RequestHeader, ScanRequest};
use kv_tests::clients::admin::{Admin, with_change_timeout};
use kv_tests::clients::kvctl::expect;
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;

/// The node whose replica of the catalog survives.
const SURVIVOR: usize = 3;

async fn run(cluster: &Cluster, node: usize, command: &str) -> Result<()> {
    let arguments: Vec<&str> = ["--timeout", "60s"].into_iter().chain(command.split(' ')).collect();
    expect(&[cluster.node(node).address()], &arguments, 0).await.map(drop)
}

/// Returns a shard as it is in a node's own catalog.
async fn descriptor(cluster: &Cluster, node: usize, shard: u64) -> Result<Shard> {
    let catalog = Admin::to(&cluster.node(node).address()).await?.catalog().await?;
    catalog.shards.into_iter().find(|listed| listed.shard_id == shard).context("the catalog lacks the shard")
}

/// Creates a keyspace with a key on each side of `m`, and returns its shard once `node` knows it.
async fn create_shop(cluster: &Cluster, node: usize, options: &str) -> Result<u64> {
    run(cluster, SURVIVOR, "balance pause").await?;
    run(cluster, SURVIVOR, &format!("keyspace create shop --range {options}")).await?;
    cluster.client().await?.keyspace("shop").batch().put("a", "1").put("z", "1").await?;
    wait::until("the keyspace to be listed", HANG_TIMEOUT, || async {
        let shard = cluster.admin().await?.first_shard("shop").await?;
        ensure!(!descriptor(cluster, node, shard).await?.creating);
        Ok(shard)
    })
    .await
}

/// Loses nodes 1 and 2, and recovers these shards on the survivor, which must be stopped.
async fn recover(cluster: &mut Cluster, shards: &[u64]) -> Result<()> {
    for lost in [1, 2] {
        cluster.node_mut(lost).kill().await?;
    }
    let directory = cluster.node(SURVIVOR).data_dir();
    let directory = directory.to_str().context("the path is not UTF-8")?;
    for shard in shards.iter().map(u64::to_string) {
        let command = ["unsafe-recover-shard", "--shard", &shard, "--accept-data-loss", "--data-dir", directory];
        let output = cluster.node(SURVIVOR).run(&command).await?;
        ensure!(output.code == Some(0), "{output:?}");
    }
    cluster.node_mut(SURVIVOR).start().await?;
    for lost in [1, 2] {
        run(cluster, SURVIVOR, &format!("node remove {lost} --force not-drained --no-wait")).await?;
    }
    wait::until("the catalog to record its recovery", HANG_TIMEOUT, || async {
        ensure!(descriptor(cluster, SURVIVOR, 1).await?.recovered_epoch != 0);
        Ok(())
    })
    .await
}

async fn start() -> Result<(Cluster, Vec<u64>)> {
    let cluster = Cluster::start(Settings::default().shards(1)).await?;
    cluster.voters(3).await?;
    let shards = cluster.admin().await?.shard_ids("").await?;
    Ok((cluster, shards))
}

/// Scans the keyspace by a node's own view of its shards.
async fn await_complete_scan(cluster: &Cluster, node: usize) -> Result<()> {
    let header = raw::header().map(|header| RequestHeader { keyspace: "shop".into(), ..header });
    let mut scan = ScanRequest { header, page_size: 10, ..Default::default() };
    let mut keys = Vec::new();
    loop {
        let page = wait::until("a page", HANG_TIMEOUT, || async {
            Ok(raw::kv(&cluster.node(node).address()).await?.scan(scan.clone()).await?.into_inner())
        })
        .await?;
        keys.extend(page.entries.into_iter().map(|entry| entry.key));
        if page.cursor.is_empty() {
            ensure!(keys == ["a", "z"], "{keys:?}");
            return Ok(());
        }
        scan.cursor = page.cursor;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_an_old_catalog_does_not_end_a_scan_at_a_split_after_a_forced_recovery() -> Result<()> {
    let (mut cluster, shards) = start().await?;
    ensure!(cluster.node_mut(SURVIVOR).stop().await?.success());
    recover(&mut cluster, &shards).await?;
    let lagging = cluster.join_node().await?;
    cluster.join_node().await?;
    cluster.voters(3).await?;
    let shard = create_shop(&cluster, lagging, "--replicas 3").await?;
    cluster.voters(3).await?;
    wait::until("the survivor to lead", HANG_TIMEOUT, || async {
        let mut admin = cluster.admin().await?;
        admin.lead_all(SURVIVOR as u64).await;
        ensure!([admin.leader(1).await?, admin.leader(shard).await?] == [SURVIVOR as u64; 2]);
        Ok(())
    })
    .await?;

    // A node uses no catalog that it cannot save.
    cluster.expect("cannot save a newer catalog");
    let cache = cluster.node(lagging).data_dir().join("catalog.bin");
    wait::until("the cache file to be blocked", HANG_TIMEOUT, || async {
        fs::remove_file(&cache)?;
        Ok(fs::create_dir(&cache)?)
    })
    .await?;
    let mut admin = cluster.admin().await?;
    let node_ids = vec![SURVIVOR as u64, lagging as u64];
    let change = ChangeVotersRequest { shard_id: shard, node_ids, force: vec!["quorum".into()], ..Default::default() };
    let action = admin.service().change_voters(with_change_timeout(change)).await?.into_inner().action;
    admin.await_action(action).await?;
    let epoch = descriptor(&cluster, lagging, shard).await?.epoch + 1;
    ensure!(descriptor(&cluster, SURVIVOR, shard).await?.epoch >= epoch, "no route has the next epoch");
    let child = admin.split_and_wait(shard, "m").await?.new_shard_id;
    // The write needs the lagging node's replica of the child.
    run(&cluster, SURVIVOR, "-k shop put z 2").await?;

    // An older client continues at the end of its route, which has the undivided range.
    let header = raw::header().map(|header| RequestHeader { shard_id: shard, epoch, ..header });
    let read = Some(ReadOptions { consistency: Consistency::Stale.into(), ..Default::default() });
    let scan = ScanRequest { header, read, page_size: 10, ..Default::default() };
    let refusal = raw::refusal(raw::kv(&cluster.node(lagging).address()).await?.scan(scan).await)?;
    ensure!(matches!(refusal, ServiceError::StaleRoute { .. }), "{refusal:?}");

    fs::remove_dir(&cache)?;
    wait::until("the lagging node to list the child", HANG_TIMEOUT, || descriptor(&cluster, lagging, child)).await?;
    await_complete_scan(&cluster, lagging).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_includes_the_child_of_a_split_that_the_recovered_catalog_has_lost() -> Result<()> {
    let (mut cluster, shards) = start().await?;
    run(&cluster, SURVIVOR, "balance pause").await?;
    let host = cluster.join_node().await?;
    let shard = create_shop(&cluster, SURVIVOR, "--replicas 1").await?;
    if descriptor(&cluster, SURVIVOR, shard).await?.replicas.iter().any(|replica| replica.node_id != host as u64) {
        run(&cluster, SURVIVOR, &format!("shard change-voters {shard} --nodes {host}")).await?;
    }
    ensure!(cluster.node_mut(SURVIVOR).stop().await?.success());
    cluster.admin().await?.split_and_wait(shard, "m").await?;
    ensure!(cluster.node_mut(host).stop().await?.success());
    recover(&mut cluster, &shards).await?;

    // The node's cached catalog has the split until it receives the recovered one.
    cluster.node_mut(host).start().await?;
    wait::until("the recovered catalog to arrive", HANG_TIMEOUT, || async {
        ensure!(descriptor(&cluster, host, 1).await?.recovered_epoch != 0);
        Ok(())
    })
    .await?;
    await_complete_scan(&cluster, host).await?;
    cluster.finish().await
}
