//! A node crashes at each step of a split and of a merge. Both still complete, and every key is in exactly one shard.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use kv_proto::pb::admin::v1::{ListActionsRequest, MergeShardsRequest, SplitShardRequest};
use kv_tests::campaign::Campaign;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::replicas;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_workloads::recorder::Recorder;

use super::table::{Trigger, chosen};

/// The node that leads the shards and the catalog, and that crashes.
const VICTIM: usize = 3;
const KEYS: usize = 40;
const GATE_CRASHES: usize = 2;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Splits the only shard, or merges the two shards. The node that handles the request may crash.
async fn split_or_merge(cluster: &Cluster) -> Result<()> {
    let mut admin = cluster.admin().await?;
    let shards = admin.shards("default").await?;
    let shard_id = shards.first().and_then(|first| first.shard.as_ref()).context("no shard yet")?.shard_id;
    if shards.len() == 1 {
        let request = SplitShardRequest { shard_id, ..SplitShardRequest::default() };
        admin.service().split_shard(request).await?;
    } else {
        admin.service().merge_shards(MergeShardsRequest { shard_id, epoch: 0 }).await?;
    }
    Ok(())
}

async fn await_no_running_actions(cluster: &Cluster) -> Result<()> {
    wait::until("all actions to complete", RECOVERY_TIMEOUT, || async {
        let request = ListActionsRequest { running: true };
        let running = cluster.admin().await?.service().list_actions(request).await?.into_inner().actions;
        ensure!(running.is_empty(), "still running: {running:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_or_merge_survives_a_leader_crash_and_keeps_every_key() -> Result<()> {
    let settings = Settings::default().shards(1).expect_crashes();
    let (mut cluster, mut campaign) = (Cluster::start(settings).await?, Campaign::new("failpoints"));
    let client = cluster.client().await?;
    for number in 0..KEYS {
        client.put(format!("key-{number}"), "0").await?;
    }
    let (mut acknowledged, mut read_back) = (KEYS as u64, 0);
    for (round, (name, _)) in chosen(&[Trigger::Reshard], GATE_CRASHES)?.into_iter().enumerate() {
        cluster.node_mut(VICTIM).kill().await?;
        cluster.node_mut(VICTIM).set_failpoints(Some(format!("{name}=panic")));
        cluster.node_mut(VICTIM).start_to_crash()?;
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        let ended = loop {
            ensure!(Instant::now() < deadline, "{name}: not reached");
            // The request is refused while another change is running, or until the node has restarted.
            if let Ok(mut admin) = cluster.admin().await {
                admin.lead_all(VICTIM as u64).await;
                let _ = split_or_merge(&cluster).await;
            }
            if let Some(ended) = cluster.node_mut(VICTIM).end_within(Duration::from_millis(300)).await? {
                break ended;
            }
        };
        ensure!(!ended.success() && cluster.node(VICTIM).failpoints_seen()?.contains(&name), "{name}: {ended}");
        client.put(format!("key-{}", round % KEYS), "1").await?;
        acknowledged += 1;
        cluster.node_mut(VICTIM).set_failpoints(None);
        cluster.node_mut(VICTIM).start().await?;
        await_no_running_actions(&cluster).await.with_context(|| format!("after {name}"))?;
        let found = client.scan().stream().try_collect::<Vec<_>>().await?;
        ensure!(found.len() == KEYS, "{name}: {} keys are left", found.len());
        for entry in &found {
            let number: usize = std::str::from_utf8(&entry.key)?.trim_start_matches("key-").parse()?;
            let expected = if number <= round { "1" } else { "0" };
            ensure!(entry.value == expected, "{name}: key-{number} is {:?}", entry.value);
        }
        read_back = KEYS as u64;
        replicas::check_all(&cluster, &Recorder::new(0)).await?;
        campaign.fault(format!("crash {name}"));
    }
    campaign.read_back(acknowledged, read_back);
    campaign.finish()?;
    cluster.finish().await
}
