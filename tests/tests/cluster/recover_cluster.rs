//! `kv-node unsafe-recover`: one command recovers all shards of the nodes that survive the loss of a majority.
//!
//! Not here: `unsafe-recover-shard`, and lost nodes that return (`recover_shard`); file ownership (`file_ownership`).

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use kv_tests::clients::admin::Admin;
use kv_tests::clients::kvctl::expect;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::named::NamedCluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::{gate, wait};
use kv_tier::choose;

const WAIT_TIMEOUT: Duration = Duration::from_secs(240);
const KEYS: usize = 200;

/// Runs a command line of `kv-node` on a node's directory, checks its exit code and a part of its output, and returns
/// its standard output.
async fn run(cluster: &Cluster, node: usize, line: &str, code: i32, part: &str) -> Result<String> {
    let ran = cluster.node(node).run(&line.split_whitespace().collect::<Vec<_>>()).await?;
    ensure!(ran.code == Some(code) && (ran.stdout.contains(part) || ran.stderr.contains(part)), "{line}: {ran:?}");
    Ok(ran.stdout)
}

/// Writes every key, and waits until the replicas of the running nodes have applied the writes.
async fn write(cluster: &Cluster, keyspace: &str, value: &str) -> Result<()> {
    let keyspace = cluster.client().await?.keyspace(keyspace);
    try_join_all((0..KEYS).map(|n| keyspace.put(format!("key{n}"), value.to_owned()).into_future())).await?;
    wait::until("all replicas to apply their entries", WAIT_TIMEOUT, || async {
        for listing in cluster.admin().await?.shards("").await? {
            let last = listing.replicas.iter().map(|replica| replica.last_index).max();
            let mut running =
                listing.replicas.iter().filter(|replica| cluster.node(replica.node_id as usize).is_started());
            ensure!(running.all(|replica| Some(replica.applied_index) == last), "{listing:?}");
        }
        Ok(())
    })
    .await
}

async fn await_values(cluster: &Cluster, keyspace: &str, value: &str) -> Result<()> {
    wait::until("every key to be served", WAIT_TIMEOUT, || async {
        let keyspace = cluster.client().await?.keyspace(keyspace);
        let entries = try_join_all((0..KEYS).map(|n| keyspace.get(format!("key{n}")).into_future())).await?;
        for (n, entry) in entries.into_iter().enumerate() {
            let entry = entry.with_context(|| format!("key{n} is missing"))?;
            ensure!(entry.value == value.as_bytes(), "key{n} is {:?}", entry.value);
        }
        Ok(())
    })
    .await
}

/// Runs the kvctl commands that a recovery has printed.
async fn follow_advice(endpoints: &[String], output: &str) -> Result<()> {
    let commands: Vec<&str> = output.lines().filter_map(|line| line.trim().strip_prefix("kvctl ")).collect();
    ensure!(!commands.is_empty(), "{output}");
    for command in commands {
        expect(endpoints, &["--timeout", "60s"].into_iter().chain(command.split(' ')).collect::<Vec<_>>(), 0).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_three_nodes_is_saved_and_recovered_by_the_printed_commands_and_grows_back() -> Result<()> {
    let shards = choose(6, 50);
    let mut cluster =
        Cluster::start(Settings::default().nodes(3).shards(shards).line("flush_interval = \"1h\"")).await?;
    cluster.voters(3).await?;
    let left = [cluster.node(3).address()];
    // The survivor is killed before it flushes this split, so the new shard exists only in its logs.
    expect(&left, &["keyspace", "create", "split", "--shards", "1"], 0).await?;
    let parent = cluster.admin().await?.first_shard("split").await?;
    cluster.admin().await?.split_and_wait(parent, "key5").await?;
    write(&cluster, "split", "old").await?;
    write(&cluster, "default", "old").await?;
    for lost in [1, 2] {
        cluster.node_mut(lost).kill().await?;
        cluster.node(lost).wipe()?;
    }

    let command = "unsafe-recover --lost-nodes 1,2";
    gate::eventually("doctor to name the command", || async {
        let output = expect(&left, &["--timeout", "5s", "-o", "json", "doctor", "--quick"], 5).await?.stdout;
        ensure!(output.contains(&format!("kv-node {command} --data-dir")), "{output}");
        Ok(())
    })
    .await?;
    let saved = expect(&left, &["export", "-", "--no-snapshot", "--consistency", "stale"], 0).await?.stdout;
    ensure!(saved.lines().filter(|line| line.contains("\"old\"")).count() == KEYS, "{saved}");
    run(&cluster, 3, command, 1, "stop the node first").await?;
    cluster.node_mut(3).kill().await?;

    let all = shards as usize + 3;
    for (option, code, part) in [("", 1, "pass --accept-data-loss"), ("--dry-run", 0, "What may be lost")] {
        let plan = run(&cluster, 3, &format!("{command} {option}"), code, part).await?;
        ensure!(plan.matches("recover on node 3").count() == all && !plan.contains("restore"), "{plan}");
    }
    // This is the state after an interrupted run.
    run(&cluster, 3, "unsafe-recover-shard --shard 1 --accept-data-loss", 0, "only voter").await?;
    let accepted = format!("{command} --accept-data-loss");
    let output = run(&cluster, 3, &accepted, 0, &format!("Recovered {} shards", all - 1)).await?;
    run(&cluster, 3, &accepted, 0, "No surviving shard lacks a quorum").await?;
    cluster.node_mut(3).start().await?;
    follow_advice(&left, &output).await?;
    await_values(&cluster, "default", "old").await?;
    write(&cluster, "default", "new").await?;

    cluster.join_node().await?;
    cluster.join_node().await?;
    wait::until("every shard to have three voters", WAIT_TIMEOUT, || cluster.voters(3)).await?;
    cluster.node_mut(3).kill().await?;
    await_values(&cluster, "default", "new").await?;
    await_values(&cluster, "split", "old").await?;
    cluster.restart(3).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn two_encrypted_survivors_of_five_agree_on_the_newest_replica_of_each_shard() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(5).shards(1).encrypted()).await?;
    let endpoints = cluster.endpoints();
    expect(&endpoints, &["keyspace", "create", "wide", "--shards", "2", "--replicas", "5"], 0).await?;
    expect(&endpoints, &["keyspace", "create", "single", "--shards", "5", "--replicas", "1"], 0).await?;
    expect(&endpoints, &["keyspace", "delete", "default", "--yes"], 0).await?;
    // The catalog would otherwise follow `wide` to five voters, and lose its quorum too.
    let three_voters = || expect(&endpoints, &["shard", "change-voters", "1", "--nodes", "1,2,3"], 0);
    wait::until("the catalog to have three voters", WAIT_TIMEOUT, three_voters).await?;
    write(&cluster, "wide", "old").await?;
    // Node 2 would win a tie, but it misses the last writes.
    cluster.node_mut(2).kill().await?;
    write(&cluster, "wide", "new").await?;
    run(&cluster, 2, "unsafe-recover --lost-nodes 1,3,4,5 --accept-data-loss", 1, "responded just now").await?;
    for node in [3, 4, 5, 1] {
        cluster.node_mut(node).kill().await?;
    }

    let command = "unsafe-recover --lost-nodes 3,4,5 --accept-data-loss";
    run(&cluster, 2, command, 1, "must account for node 1").await?;
    let mut files = Vec::new();
    for node in [1, 2] {
        let file = cluster.node(node).data_dir().with_extension("json");
        fs::write(&file, run(&cluster, node, "unsafe-recover --print-report", 0, "replicas").await?)?;
        files.push(file.display().to_string());
    }
    let command = format!("{command} --reports {}", files.join(","));
    let second = run(&cluster, 2, &command, 0, "Recovered 0 shards").await?;
    let first = run(&cluster, 1, &command, 0, "Keyspace single has lost shards").await?;
    ensure!(first.split("Recovered").next() == second.split("Recovered").next(), "{first}\n{second}");
    ensure!(first.contains("unchanged: it has a quorum"), "{first}");
    ensure!(run(&cluster, 1, &command, 0, "Recovered").await? == first, "a repetition has another result");

    cluster.node_mut(2).start().await?;
    let refused = || run(&cluster, 1, &command, 1, "node 2 responded just now");
    wait::until("the refusal of a running survivor's report", WAIT_TIMEOUT, refused).await?;
    cluster.node_mut(1).start().await?;
    await_values(&cluster, "wide", "new").await?;
    let left = [cluster.node(1).address()];
    expect(&left, &["--timeout", "60s", "keyspace", "delete", "single", "--yes"], 0).await?;
    gate::eventually("the removal of the lost nodes", || follow_advice(&left, &first)).await?;
    write(&cluster, "wide", "newer").await?;
    cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_without_dns_finds_a_live_majority_and_names_the_nodes_that_it_cannot_check() -> Result<()> {
    let mut cluster = NamedCluster::start(Settings::default().node_lines()).await?;
    let mut lost = Vec::new();
    for number in [1, 2] {
        lost.push(Admin::to(&cluster.node(number).address()).await?.node_status().await?.node_id.to_string());
    }
    let lost_nodes = lost.join(",");
    let dry_run = ["unsafe-recover", "--lost-nodes", &lost_nodes, "--dry-run"];
    ensure!(cluster.node_mut(3).stop().await?.success());
    for hangs in [false, true] {
        if hangs { cluster.dns.hang() } else { cluster.dns.fail() }?;
        // A busy node may miss the timeout of a probe.
        gate::eventually("the refusal beside a live majority", || async {
            let ran = cluster.node(3).run(&dry_run).await?;
            ensure!(ran.code == Some(1) && ran.stderr.contains("responded just now"), "{ran:?}");
            Ok(())
        })
        .await?;
    }

    for number in [1, 2] {
        cluster.node_mut(number).kill().await?;
    }
    cluster.publish()?;
    gate::eventually("a plan without warnings", || async {
        let ran = cluster.node(3).run(&dry_run).await?;
        ensure!(ran.code == Some(0) && !ran.stderr.contains("could not check"), "{ran:?}");
        Ok(())
    })
    .await?;

    // On Kubernetes, the names disappear with the pods.
    cluster.dns.serve([])?;
    let ran = cluster.node(3).run(&["unsafe-recover", "--lost-nodes", &lost_nodes, "--accept-data-loss"]).await?;
    ensure!(ran.code == Some(0), "{ran:?}");
    for (number, id) in (1..).zip(&lost) {
        ensure!(ran.stderr.contains(&format!("could not check node {id} (kv{number}.test:")), "{ran:?}");
    }
    cluster.node_mut(3).start().await?;
    wait::until("a write to the survivor", WAIT_TIMEOUT, || cluster.write(3)).await
}
