//! Splits, merges and deletions wait for replicas that lag or are cut off, instead of losing data.

use anyhow::{Context as _, Result, ensure};
use kv_client::Keyspace;
use kv_proto::pb::admin::v1::ListActionsRequest;
use kv_tests::clients::kvctl::{expect, kvctl};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::gate::eventually;

async fn run(cluster: &Cluster, command: &str) -> Result<String> {
    let arguments: Vec<&str> = command.split(' ').collect();
    let output = expect(&[cluster.node(1).address()], &arguments, 0).await?;
    Ok(output.stdout + &output.stderr)
}

/// Repeats a command that fails while a replica catches up.
async fn retry(cluster: &Cluster, command: &str) -> Result<()> {
    eventually(command, || async { run(cluster, command).await.map(drop) }).await
}

async fn restart(cluster: &mut Cluster, number: usize, failpoints: Option<&str>) -> Result<()> {
    let node = cluster.node_mut(number);
    node.kill().await?;
    node.set_failpoints(failpoints.map(str::to_owned));
    node.start().await
}

/// Returns three nodes and the split shard. The `lagging` nodes have logged the split, and never apply it.
async fn split_with_lagging_nodes(lagging: &[usize]) -> Result<(Cluster, Keyspace, u64)> {
    let mut cluster = Cluster::start(Settings::default().shards(1).expect_crashes()).await?;
    run(&cluster, "balance pause").await?;
    run(&cluster, "keyspace create shop --range").await?;
    let shop = cluster.client().await?.keyspace("shop");
    shop.put("user", "1").await?;
    for number in lagging {
        restart(&mut cluster, *number, Some("split.write=pause")).await?;
    }
    let shard = cluster.admin().await?.first_shard("shop").await?;
    for shard in [1, shard] {
        retry(&cluster, &format!("shard transfer-leader {shard} --to 1")).await?;
    }
    run(&cluster, &format!("shard split {shard} --at m")).await?;
    Ok((cluster, shop, shard))
}

async fn running_progress(cluster: &Cluster) -> Result<Vec<String>> {
    let running = cluster.admin().await?.service().list_actions(ListActionsRequest { running: true }).await?;
    Ok(running.into_inner().actions.into_iter().map(|action| action.progress).collect())
}

/// Ends the lag, waits for the running action, and checks the key and the number of shards.
async fn finish(mut cluster: Cluster, shop: &Keyspace, lagging: &[usize], shards: usize) -> Result<()> {
    for number in lagging {
        restart(&mut cluster, *number, None).await?;
    }
    eventually("the action to end", || async {
        ensure!(running_progress(&cluster).await?.is_empty());
        ensure!(cluster.admin().await?.shard_ids("shop").await?.len() == shards);
        Ok(())
    })
    .await?;
    ensure!(shop.get("user").await?.context("the key is lost")?.value == "1");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_merge_waits_for_a_leader_that_has_not_applied_the_split() -> Result<()> {
    let (cluster, shop, shard) = split_with_lagging_nodes(&[3]).await?;
    retry(&cluster, &format!("shard transfer-leader {shard} --to 3")).await?;
    run(&cluster, &format!("shard merge {shard} --no-wait")).await?;
    let progress = eventually("the merge to wait or end", || async {
        let progress = running_progress(&cluster).await?;
        ensure!(progress.iter().all(|text| text.contains("has not applied")), "{progress:?}");
        Ok(progress)
    })
    .await?;
    ensure!(!progress.is_empty(), "the merge has ended, although its target cannot apply an entry");
    ensure!(shop.get("user").await?.is_some());
    finish(cluster, &shop, &[3], 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_keeps_its_voters_until_its_child_is_on_a_majority() -> Result<()> {
    let (cluster, shop, shard) = split_with_lagging_nodes(&[2, 3]).await?;
    run(&cluster, &format!("shard change-voters {shard} --nodes 1 --force quorum --no-wait")).await?;
    cluster.node(1).await_log("is not yet on a majority of its replicas").await?;
    ensure!(cluster.admin().await?.shard(shard).await?.shard.context("no shard")?.replicas.len() == 3);
    finish(cluster, &shop, &[2, 3], 2).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_keyspace_keeps_its_name_while_a_majority_of_a_shard_is_unreachable() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1).expect_crashes()).await?;
    run(&cluster, "balance pause").await?;
    run(&cluster, "keyspace create shop --range --replicas 1").await?;
    let shard = cluster.admin().await?.first_shard("shop").await?;
    run(&cluster, &format!("shard change-voters {shard} --nodes 3")).await?;
    retry(&cluster, "shard transfer-leader 1 --to 1").await?;
    cluster.node_mut(3).kill().await?;

    let deleted = run(&cluster, "--timeout 3s keyspace delete shop --yes").await?;
    ensure!(deleted.contains("is being deleted"), "{deleted}");
    let endpoints = [cluster.node(1).address()];
    eventually("doctor to name the node", || async {
        let doctor = kvctl(&endpoints, &["doctor"]).await?.stdout;
        ensure!(doctor.contains("shop stays reserved, because node 3"), "{doctor}");
        Ok(())
    })
    .await?;
    let created = kvctl(&endpoints, &["keyspace", "create", "shop", "--replicas", "1"]).await?;
    ensure!(created.stderr.contains("being deleted"), "{}{}", created.stdout, created.stderr);

    cluster.node_mut(3).start().await?;
    retry(&cluster, "keyspace create shop").await?;
    cluster.finish().await
}
