//! The audit log outlives a removed node and an upgrade, and names the nodes whose events it lacks.
//!
//! Not here: the logins and denials of each port, and the limits of tenants (`etcd::audit`).

mod changes;
mod coverage;

use std::fs;

use anyhow::{Context as _, Result, ensure};
use kv_client::latest::access::{CreateKeyRequest, CreateKeyResponse};
use kv_proto::levels::AUDIT_TRAILS;
use kv_tests::clients::kvctl::expect;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use serde_json::{Value, json};

/// Runs kvctl against one node, and requires this exit code. Returns all its output.
async fn run(cluster: &Cluster, node: usize, command: &str, code: i32) -> Result<String> {
    let ran = expect(&[cluster.node(node).address()], &command.split(' ').collect::<Vec<_>>(), code).await?;
    Ok(ran.stdout + &ran.stderr)
}

async fn run_json(cluster: &Cluster, node: usize, command: &str, code: i32) -> Result<Value> {
    Ok(serde_json::from_str(&run(cluster, node, &format!("-o json {command}"), code).await?)?)
}

/// Returns the events of all nodes that match a query.
async fn events(cluster: &Cluster, query: &str) -> Result<Vec<Value>> {
    // If node 1's connection to a restarting node times out, node 1 lists that node in `unreached_nodes` until it
    // reconnects.
    let found = wait::until("all nodes to answer an audit query", HANG_TIMEOUT, || async {
        let found = run_json(cluster, 1, &format!("audit query {query}"), 0).await?;
        ensure!(found["unreached_nodes"] == json!([]), "{found}");
        Ok(found)
    })
    .await?;
    found.get("events").and_then(Value::as_array).cloned().context("there are no events")
}

async fn create_key(cluster: &Cluster, user: &str) -> Result<CreateKeyResponse> {
    let request = CreateKeyRequest { user: user.into(), ..Default::default() };
    Ok(cluster.client().await?.admin().latest().create_key(request).await?)
}

fn one_node() -> Settings {
    Settings::default().nodes(1).shards(1)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_log_of_a_removed_node_survives_the_replacement_of_all_nodes() -> Result<()> {
    let mut cluster = Cluster::start(one_node().secure()).await?;
    for command in ["user create ann --admin --no-password", "keyspace update default --audit writes", "put a v"] {
        run(&cluster, 1, command, 0).await?;
    }
    for old in [1, 2] {
        let new = cluster.join_node().await?;
        cluster.ready().await?;
        run(&cluster, new, &format!("node drain {old} --force quorum"), 0).await?;
        let removal = run(&cluster, old, &format!("node remove {old} --timeout 30s"), 0).await?;
        ensure!(removal.contains(&format!("the audit log of node {old} is kept on node {new}")), "{removal}");
        cluster.node_mut(old).kill().await?;
    }
    for (query, nodes) in [("SaveUser", json!([1])), ("--key a", json!([1])), ("RemoveNode", json!([1, 2]))] {
        let found = run_json(&cluster, 3, &format!("audit query {query}"), 0).await?;
        let events = found["events"].as_array().into_iter().flatten();
        let recorders: Value = events.map(|event| event["node"].clone()).collect();
        ensure!(recorders == nodes && found["gaps"] == json!([]), "{found}");
    }
    let verdict = run(&cluster, 3, "audit verify", 0).await?;
    ensure!(verdict.matches("intact (copy").count() == 2, "{verdict}");

    let copy = cluster.node(3).data_dir().join(format!("audit-copies/1/{:020}.jsonl", 1));
    fs::write(&copy, fs::read_to_string(&copy)?.replace("SaveUser", "ListUsers"))?;
    let verdict = run(&cluster, 3, "audit verify", 5).await?;
    ensure!(verdict.contains("the copy on node 3") && verdict.contains("was changed"), "{verdict}");
    cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_queries_name_unreachable_lost_and_partly_copied_nodes() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1)).await?;
    let fourth = cluster.join_node().await?;
    cluster.ready().await?;
    let manifest = cluster.node(1).data_dir().join("audit-copies/4/manifest");
    for (command, has_copy) in [("node drain 4", true), ("node undrain 4", false), ("node drain 4", true)] {
        run(&cluster, 1, command, 0).await?;
        wait::until("the copy to follow the drain", HANG_TIMEOUT, || async {
            ensure!(manifest.exists() == has_copy, "after {command}");
            Ok(())
        })
        .await?;
    }
    cluster.node_mut(fourth).kill().await?;
    let found = run_json(&cluster, 1, "audit verify", 5).await?;
    ensure!(found["intact"] == false && found["unreached_nodes"] == json!([4]), "{found}");
    let removal = run(&cluster, 1, "node remove 4", 0).await?;
    ensure!(removal.contains("the audit log of node 4 was not copied in full"), "{removal}");
    cluster.node_mut(3).kill().await?;
    let remove = || run(&cluster, 1, "node remove 3 --force not-drained --no-wait", 0);
    wait::until("node 3 to be lost", HANG_TIMEOUT, remove).await?;

    for (command, code) in [("audit query", 0), ("audit verify", 5), ("audit verify --accept-missing 3,4", 0)] {
        let output = run(&cluster, 1, command, code).await?;
        ensure!(output.contains("node 3 was removed or lost, and no reachable node has its events\n"), "{output}");
        ensure!(output.contains("node 4 was removed or lost, and no reachable node has its events after"), "{output}");
    }
    run(&cluster, 1, "audit verify --accept-missing 3", 5).await?;
    let starts = run_json(&cluster, 1, "audit query Start", 0).await?;
    let of_fourth = starts["events"].as_array().into_iter().flatten().filter(|event| event["node"] == 4);
    ensure!(of_fourth.count() == 1, "{starts}");
    let address = cluster.node(1).http_address();
    let found: Value = serde_json::from_str(&http::send(&address, "POST", "/v1/audit/verify", "{}").await?.body)?;
    ensure!(found["intact"] == false && found["gaps"][0] == json!({ "node": 3, "since_ms": 0 }), "{found}");
    ensure!(http::get(&address, "/console/audit").await?.1.contains("node 3 was removed or lost"));
    cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_log_is_one_trail_until_the_upgrade_is_finished() -> Result<()> {
    let mut cluster = Cluster::start(one_node()).await?;
    cluster.node_mut(1).kill().await?;
    cluster.node(1).wipe()?;
    cluster.node_mut(1).set_known_level(Some(AUDIT_TRAILS - 1));
    cluster.restart(1).await?;
    for command in ["keyspace update default --audit writes", "put a before"] {
        run(&cluster, 1, command, 0).await?;
    }
    cluster.node_mut(1).stop().await?;
    let directory = cluster.node(1).data_dir().join("audit");
    ensure!(fs::read_dir(&directory)?.count() == 1, "an older build would not read all files");

    cluster.node_mut(1).set_known_level(None);
    cluster.restart(1).await?;
    wait::until("the upgrade to finish", HANG_TIMEOUT, || run(&cluster, 1, "upgrade finish", 0)).await?;
    for command in ["put a after", "keyspace update default --audit off", "audit verify"] {
        run(&cluster, 1, command, 0).await?;
    }
    ensure!(directory.join(format!("users-{:020}.jsonl", 1)).exists());
    let found = run_json(&cluster, 1, "audit query --key a", 0).await?;
    ensure!(found["events"].as_array().is_some_and(|events| events.len() == 2), "{found}");
    cluster.finish().await
}
