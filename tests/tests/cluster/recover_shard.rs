//! `kv-node unsafe-recover-shard`: after two of three nodes are lost permanently, the survivor serves its data again.
//!
//! The lost nodes are rejected if they return with their old data. A refused recovery names the remedy and changes
//! nothing.
//!
//! Not here: the entries that a recovery writes to the log (kv-raft, `recovery`).

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::admin::v1::{NodeState, ReplicaRole};
use kv_proto::words::list;
use kv_tests::clients::kvctl::expect;
use kv_tests::cluster::Cluster;
use kv_tests::command_output::CommandOutput;
use kv_tests::files::files_below;
use kv_tests::{gate, http, wait};
use kv_tier::choose;

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// The node whose disk survives.
const SURVIVOR: usize = 3;

fn keys() -> usize {
    choose(40, 200)
}

/// Runs `kv-node unsafe-recover-shard` with these arguments on the survivor's data directory.
async fn recover(cluster: &Cluster, arguments: &[&str]) -> Result<CommandOutput> {
    let directory = cluster.node(SURVIVOR).data_dir();
    recover_in(cluster, arguments, &directory).await
}

async fn recover_in(cluster: &Cluster, arguments: &[&str], directory: &Path) -> Result<CommandOutput> {
    let directory = directory.to_str().context("the path is not UTF-8")?;
    cluster.node(SURVIVOR).run(&[&["unsafe-recover-shard"], arguments, &["--data-dir", directory]].concat()).await
}

/// Returns the IDs of all shards, the catalog's shard first.
async fn shards(cluster: &Cluster) -> Result<Vec<u64>> {
    let listings = cluster.admin().await?.shards("").await?;
    let mut shards: Vec<u64> = listings.iter().filter_map(|listing| Some(listing.shard.as_ref()?.shard_id)).collect();
    shards.sort_unstable();
    Ok(shards)
}

/// Writes keys, and waits until the survivor has applied them all.
async fn write_and_settle(cluster: &Cluster) -> Result<()> {
    cluster.voters(3).await?;
    let client = cluster.client().await?;
    for n in 0..keys() {
        client.put(format!("key{n}"), format!("value{n}")).await?;
    }
    wait::until("the survivor to apply all entries", WAIT_TIMEOUT, || async {
        for listing in cluster.admin().await?.shards("").await? {
            let last = listing.replicas.iter().map(|replica| replica.last_index).max();
            let left = listing
                .replicas
                .iter()
                .find(|replica| replica.node_id == SURVIVOR as u64)
                .context("the survivor has no replica of the shard")?;
            ensure!(Some(left.applied_index) == last, "{left:?} is behind {last:?}");
        }
        Ok(())
    })
    .await
}

async fn check_all_keys(cluster: &Cluster) -> Result<()> {
    let client = cluster.client().await?;
    for n in 0..keys() {
        let entry = client.get(format!("key{n}")).await?.with_context(|| format!("key{n} is missing"))?;
        ensure!(entry.value == format!("value{n}"), "key{n} is {:?}", entry.value);
    }
    Ok(())
}

/// The report of `kvctl doctor`, which must find problems and contain all these parts.
async fn await_doctor_report(endpoints: &[String], parts: &[&str]) -> Result<String> {
    gate::eventually(&format!("doctor to report {parts:?}"), || async {
        let output = expect(endpoints, &["--timeout", "5s", "doctor"], 5).await?.stdout;
        ensure!(parts.iter().all(|part| output.contains(*part)), "{output}");
        Ok(output)
    })
    .await
}

/// Returns the path and content of every file below a directory.
fn content(directory: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    files_below(directory)?.into_iter().map(|file| Ok((file.clone(), fs::read(&file)?))).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_permanently_lost_its_quorum_is_recovered_from_the_survivor() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let endpoints = cluster.endpoints();
    expect(&endpoints, &["keyspace", "create", "redis0", "--shards", "1"], 0).await?;
    let all = shards(&cluster).await?;
    write_and_settle(&cluster).await?;
    for lost in [1, 2] {
        cluster.node_mut(lost).kill().await?;
        cluster.node(lost).wipe()?;
    }

    // Doctor names the command for all shards. This test recovers them one by one.
    let left = [cluster.node(SURVIVOR).address()];
    gate::eventually("doctor to name the command", || async {
        let output = expect(&left, &["--timeout", "5s", "-o", "json", "doctor", "--quick"], 5).await?.stdout;
        ensure!(output.contains("kv-node unsafe-recover --lost-nodes 1,2 --data-dir DIR"), "{output}");
        ensure!(output.contains("redis-values-unchecked") && !output.contains("--all-values"), "{output}");
        Ok(())
    })
    .await?;
    ensure!(cluster.node_mut(SURVIVOR).stop().await?.success());
    for shard in &all {
        let ran = recover(&cluster, &["--shard", &shard.to_string(), "--accept-data-loss"]).await?;
        ensure!(ran.code == Some(0), "{ran:?}");
        let prints = |part: &str| ran.stdout.contains(part);
        ensure!(
            prints(&format!("shard {shard}: replica")) && prints("only voter") && prints("Start this node"),
            "{ran:?}"
        );
    }
    cluster.node_mut(SURVIVOR).start().await?;
    // The catalog does not show the recovery yet. The removal must be accepted anyway.
    for lost in ["1", "2"] {
        expect(&left, &["--timeout", "60s", "node", "remove", lost, "--force", "not-drained", "--no-wait"], 0).await?;
    }
    wait::until("the shards to be served again", WAIT_TIMEOUT, || async {
        expect(&endpoints, &["put", "after", "x"], 0).await?;
        check_all_keys(&cluster).await
    })
    .await?;

    // New nodes replace the lost ones, whose IDs are never reused, and every shard has three voters again.
    let (fourth, fifth) = (cluster.join_node().await?, cluster.join_node().await?);
    let wanted = [SURVIVOR as u64, fourth as u64, fifth as u64];
    wait::until("every shard to have three voters", WAIT_TIMEOUT, || async {
        for listing in cluster.admin().await?.shards("").await? {
            let shard = listing.shard.context("the listing has no shard")?;
            let mut voters: Vec<u64> =
                shard.replicas.iter().filter(|r| r.role() == ReplicaRole::Voter).map(|r| r.node_id).collect();
            voters.sort_unstable();
            ensure!(voters == wanted, "shard {} has voters on {voters:?}", shard.shard_id);
        }
        for lost in [1, 2] {
            let state = cluster.admin().await?.node(lost).await?.state();
            ensure!(matches!(state, NodeState::Lost | NodeState::Removed), "node {lost} is {state:?}");
        }
        Ok(())
    })
    .await?;
    cluster.node_mut(SURVIVOR).kill().await?;
    check_all_keys(&cluster).await?;
    let client = cluster.client().await?;
    ensure!(client.get("after").await?.is_some(), "the write after the recovery is lost");
    cluster.restart(SURVIVOR).await?;
    cluster.finish().await
}

/// The two lost nodes are a majority of the old Raft group. They could otherwise serve without the newer writes.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_excluded_by_a_recovery_are_rejected_when_they_return_with_old_data() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let all = shards(&cluster).await?;
    write_and_settle(&cluster).await?;
    for lost in [1, 2] {
        cluster.node_mut(lost).kill().await?;
    }
    ensure!(cluster.node_mut(SURVIVOR).stop().await?.success());
    for shard in &all {
        let ran = recover(&cluster, &["--shard", &shard.to_string(), "--accept-data-loss"]).await?;
        ensure!(ran.code == Some(0) && ran.stdout.contains("Nodes 1 and 2 are excluded"), "{ran:?}");
    }
    // Node 1 returns before the recovered node starts, and node 2 afterwards.
    cluster.node_mut(1).start().await?;
    cluster.node_mut(SURVIVOR).start().await?;
    let left = [cluster.node(SURVIVOR).address()];
    wait::until("the shards to be served again", WAIT_TIMEOUT, || expect(&left, &["put", "after", "x"], 0)).await?;
    let output = await_doctor_report(&left, &["was excluded", "kvctl node remove 2 --force not-drained"]).await?;
    ensure!(!output.contains(&format!("--listen {}", cluster.node(2).address())), "{output}");
    cluster.node_mut(2).start().await?;
    for lost in [1, 2] {
        wait::until(&format!("node {lost} to be refused"), WAIT_TIMEOUT, || async {
            let (status, output) = http::get(&cluster.node(lost).http_address(), "/readyz").await?;
            ensure!(status == 503 && output.contains("was excluded"), "{status}: {output}");
            Ok(())
        })
        .await?;
        await_doctor_report(&left, &[&format!("claims to be node {lost} and is rejected")]).await?;
        cluster.node_mut(lost).kill().await?;
    }
    expect(&left, &["get", "after"], 0).await?;
    cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_recovery_names_the_remedy_and_changes_nothing() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let endpoints = cluster.endpoints();
    write_and_settle(&cluster).await?;

    // The node is still running.
    let ran = recover(&cluster, &["--shard", "2", "--accept-data-loss"]).await?;
    ensure!(ran.code == Some(1) && ran.stdout.is_empty(), "{ran:?}");
    ensure!(ran.stderr.contains("LOCK is locked") && ran.stderr.contains("stop the node first"), "{}", ran.stderr);
    ensure!(ran.stderr.contains("nothing was changed"), "{}", ran.stderr);

    // `--accept-data-loss` or `--shard` is missing.
    ensure!(cluster.node_mut(SURVIVOR).stop().await?.success());
    let before = content(&cluster.node(SURVIVOR).data_dir())?;
    for (arguments, missing) in [(vec!["--shard", "2"], "--accept-data-loss"), (vec!["--accept-data-loss"], "--shard")]
    {
        let ran = recover(&cluster, &arguments).await?;
        ensure!(ran.code == Some(2) && ran.stderr.contains(missing), "{ran:?}");
    }
    ensure!(content(&cluster.node(SURVIVOR).data_dir())? == before, "the data directory was changed");

    // The directory is missing or empty.
    let empty = cluster.node(SURVIVOR).data_dir().with_extension("empty");
    for there in [false, true] {
        if there {
            fs::create_dir(&empty)?;
        }
        let ran = recover_in(&cluster, &["--shard", "2", "--accept-data-loss"], &empty).await?;
        ensure!(ran.code == Some(1) && ran.stderr.contains("holds no member of a cluster"), "{ran:?}");
        ensure!(ran.stderr.contains("--data-dir") && ran.stderr.contains("nothing was changed"), "{ran:?}");
        ensure!(empty.exists() == there, "the directory was created");
        ensure!(!there || fs::read_dir(&empty)?.next().is_none(), "a file was left in the directory");
    }

    // The node has no replica of the shard. The error lists the shards that it has.
    let ran = recover(&cluster, &["--shard", "99", "--accept-data-loss"]).await?;
    ensure!(ran.code == Some(1) && ran.stderr.contains("no replica of shard 99"), "{ran:?}");
    let held = list(&shards(&cluster).await?);
    ensure!(
        ran.stderr.contains(&format!("of shards {held}")) && ran.stderr.contains("no shard was changed"),
        "{ran:?}"
    );

    // Every shard still has its three voters, including this node.
    cluster.restart(SURVIVOR).await?;
    check_all_keys(&cluster).await?;
    cluster.voters(3).await?;
    wait::until("all shards to have a leader", WAIT_TIMEOUT, || expect(&endpoints, &["health"], 0)).await?;
    cluster.finish().await
}
