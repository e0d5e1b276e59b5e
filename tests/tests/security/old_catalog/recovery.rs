//! A forced recovery does not make a keyspace another one for reads, writes and scans.

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::v1::{PutRequest, ScanRequest};
use kv_tests::clients::admin::Admin;
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;

use super::{freeze_catalog, run};

async fn generation(cluster: &Cluster, node: usize) -> Result<u64> {
    let keyspaces = Admin::to(&cluster.node(node).address()).await?.catalog().await?.keyspaces;
    Ok(keyspaces.iter().find(|keyspace| keyspace.name == "default").context("no keyspace")?.identity().generation)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_missed_a_forced_recovery_forwards_requests_and_a_cursor_continues() -> Result<()> {
    const SURVIVOR: usize = 1;
    let mut cluster = Cluster::start(Settings::default().shards(1)).await?;
    cluster.voters(3).await?;
    run(&cluster, "balance pause", 0).await?;
    let stale = cluster.join_node().await?;
    cluster.client().await?.batch().put("a", "v").put("b", "v").await?;
    let mut admin = cluster.admin().await?;
    let shards = [1, admin.first_shard("default").await?];
    // A leader has every acknowledged write.
    wait::until("the survivor to lead", HANG_TIMEOUT, || async {
        let mut admin = cluster.admin().await?;
        admin.lead_all(SURVIVOR as u64).await;
        for shard in shards {
            ensure!(admin.leader(shard).await? == SURVIVOR as u64);
        }
        admin.node(stale as u64).await
    })
    .await?;
    let mut kv = raw::kv(&cluster.node(SURVIVOR).address()).await?;
    let mut scan = ScanRequest { header: raw::header(), page_size: 1, ..Default::default() };
    scan.cursor = kv.scan(scan.clone()).await?.into_inner().cursor;
    let last_key = kv.scan(scan.clone()).await?.into_inner().entries.pop().context("no second page")?.key;
    let before = generation(&cluster, SURVIVOR).await?;
    freeze_catalog(&cluster, stale).await?;

    for node in 1..=3 {
        cluster.node_mut(node).kill().await?;
    }
    let directory = cluster.node(SURVIVOR).data_dir();
    for shard in shards {
        let recover =
            format!("unsafe-recover-shard --shard {shard} --accept-data-loss --data-dir {}", directory.display());
        let ran = cluster.node(SURVIVOR).run(&recover.split(' ').collect::<Vec<_>>()).await?;
        ensure!(ran.code == Some(0), "{ran:?}");
    }
    cluster.node_mut(SURVIVOR).start().await?;
    wait::until("the next generation", HANG_TIMEOUT, || async {
        ensure!(generation(&cluster, SURVIVOR).await? > before);
        Ok(())
    })
    .await?;
    ensure!(generation(&cluster, stale).await? == before);

    let put = PutRequest { header: raw::header(), key: "a".into(), value: "new".into(), ..Default::default() };
    for node in [stale, SURVIVOR] {
        let page = wait::until(&format!("node {node} to serve the keyspace"), HANG_TIMEOUT, || async {
            let mut kv = raw::kv(&cluster.node(node).address()).await?;
            kv.put(put.clone()).await?;
            Ok(kv.scan(scan.clone()).await?.into_inner())
        })
        .await?;
        ensure!(matches!(&page.entries[..], [entry] if entry.key == last_key), "{page:?}");
    }
    cluster.finish_storm().await
}
