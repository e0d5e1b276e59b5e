//! The controller changes the number of voters online, removes the learner of a cancelled move, and continues beside a
//! step that hangs.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::admin::v1::{ActionState, ReplicaRole, Shard};
use kv_tests::clients::kvctl::expect;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::node::NodeProcess;
use kv_tests::wait::until;

use super::WAIT_TIMEOUT;

/// Runs a kvctl command, and returns all its output.
async fn run(cluster: &Cluster, command: &str, code: i32) -> Result<String> {
    let started: Vec<String> = cluster.nodes().filter(|node| node.is_started()).map(NodeProcess::address).collect();
    let arguments: Vec<&str> = ["--timeout", "60s"].into_iter().chain(command.split(' ')).collect();
    let output = expect(&started, &arguments, code).await?;
    Ok(output.stdout + &output.stderr)
}

fn voters(shard: &Shard) -> BTreeSet<u64> {
    let voters = shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter);
    voters.map(|replica| replica.node_id).collect()
}

/// Waits until no action runs, and every shard of the keyspace has `count` voters and no learner. Returns the shards.
async fn await_voters(cluster: &Cluster, keyspace: &str, count: usize) -> Result<Vec<Shard>> {
    until(&format!("{keyspace} to have {count} voters"), WAIT_TIMEOUT, || async {
        let catalog = cluster.admin().await?.catalog().await?;
        ensure!(catalog.actions.iter().all(|action| action.state() != ActionState::Running), "{:?}", catalog.actions);
        let id = catalog.keyspaces.iter().find(|known| known.name == keyspace).context("no keyspace")?.keyspace_id;
        let shards: Vec<Shard> = catalog.shards.into_iter().filter(|shard| shard.keyspace_id == id).collect();
        ensure!(shards.iter().all(|shard| voters(shard).len() == count && shard.replicas.len() == count), "{shards:?}");
        Ok(shards)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_replicas_of_a_keyspace_and_of_the_catalog_grow_and_shrink_online() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(5).shards(2)).await?;
    let client = cluster.client().await?;
    client.put("kept", "value").await?;
    for (command, code, reason) in [
        ("keyspace update default --replicas 4", 2, "must be odd"),
        ("keyspace update default --replicas 7", 1, "the cluster has 5"),
        ("keyspace update system --replicas 5", 1, "change-voters 1"),
    ] {
        let output = run(&cluster, command, code).await?;
        ensure!(output.contains(reason), "{command}: {output}");
    }
    run(&cluster, "keyspace update default --replicas 5", 0).await?;
    await_voters(&cluster, "default", 5).await?;
    await_voters(&cluster, "system", 5).await?;

    let directory = tempfile::tempdir()?;
    let file = directory.path().join("cluster.yaml");
    fs::write(&file, "keyspaces: {default: {replicas: 3}}")?;
    let output = run(&cluster, &format!("apply {} --yes", file.display()), 0).await?;
    ensure!(output.contains("2 of the 5 replicas"), "{output}");
    await_voters(&cluster, "default", 3).await?;

    // Five catalog voters do not fit on four nodes, which must not block the drain.
    run(&cluster, "node drain 5", 0).await?;
    await_voters(&cluster, "system", 3).await?;
    ensure!(client.get("kept").await?.is_some());
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_move_leaves_no_learner() -> Result<()> {
    // The new replica needs a snapshot, which takes minutes at this rate.
    let settings = Settings::default().nodes(1).shards(1).line("snapshot_bytes_per_second = \"1KiB\"");
    let mut cluster = Cluster::start(settings.line("log_entries_kept = 1").line("flush_interval = \"200ms\"")).await?;
    run(&cluster, "balance pause", 0).await?;
    let shard = cluster.admin().await?.first_shard("default").await?;
    let client = cluster.client().await?;
    until("the start of the log to be purged", WAIT_TIMEOUT, || async {
        let noise: Vec<u8> = (0..1 << 19).map(|_| rand::random()).collect();
        client.put("noise", noise).await?;
        let listing = cluster.admin().await?.shard(shard).await?;
        ensure!(listing.replicas.iter().any(|replica| replica.purged_index > 0), "{listing:?}");
        Ok(())
    })
    .await?;
    cluster.join_node().await?;
    cluster.ready().await?;
    run(&cluster, &format!("shard move {shard} --from 1 --to 2 --no-wait"), 0).await?;
    until("the group to have the learner", WAIT_TIMEOUT, || async {
        let listing = cluster.admin().await?.shard(shard).await?;
        ensure!(listing.replicas.iter().any(|replica| replica.learner_replica_ids.len() == 1), "{listing:?}");
        Ok(())
    })
    .await?;
    let action = cluster.admin().await?.catalog().await?.actions.pop().context("no action")?.action_id;
    run(&cluster, &format!("action cancel {action}"), 0).await?;
    let shards = await_voters(&cluster, "default", 1).await?;
    ensure!(shards.iter().all(|shard| voters(shard) == BTreeSet::from([1])), "{shards:?}");
    // The interrupted snapshot may be logged.
    cluster.discard().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_step_that_hangs_holds_up_no_other_shard() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    cluster.node_mut(1).stop().await?;
    // The source of the merge never applies its freeze.
    cluster.node_mut(1).set_failpoints(Some("split.write=1*pause".to_owned()));
    cluster.restart(1).await?;
    run(&cluster, "keyspace create stuck --range --split m", 0).await?;
    let shard = cluster.admin().await?.first_shard("stuck").await?;
    run(&cluster, &format!("shard merge {shard} --no-wait"), 0).await?;
    until("the merge to hang", WAIT_TIMEOUT, || async {
        ensure!(cluster.node(1).failpoints_seen()?.contains("split.write"));
        Ok(())
    })
    .await?;
    // Each creation needs a round. If every round awaited the step's timeout of 10 s, they would take two minutes.
    let creations = async {
        for number in 0..12 {
            run(&cluster, &format!("keyspace create free{number} --range"), 0).await?;
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(WAIT_TIMEOUT, creations).await.context("the step holds up the controller")??;
    ensure!(cluster.admin().await?.shard_ids("stuck").await?.len() == 2, "the merge has not hung");
    cluster.discard().await
}
