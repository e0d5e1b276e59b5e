//! A leader that has lost its quorum is never reported as serving, even if its shard hibernates.
//!
//! kvctl, doctor and the metrics all show the lost quorum, and a refused write names the unreachable nodes. The shards
//! serve again as soon as a majority is back.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kv_proto::errors::Explained;
use kv_proto::pb::admin::v1::DrainNodeRequest;
use kv_proto::pb::v1::{PutRequest, RequestHeader};
use kv_tests::clients::kvctl::expect;
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::gate::eventually;
use kv_tests::http;
use kv_tests::open_metrics::Exposition;
use kv_tests::wait;
use serde_json::Value;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

async fn json(endpoints: &[String], arguments: &[&str], code: i32) -> Result<Value> {
    Ok(serde_json::from_str(&expect(endpoints, &[&["-o", "json"], arguments].concat(), code).await?.stdout)?)
}

fn array<'a>(json: &'a Value, name: &str) -> Result<&'a Vec<Value>> {
    json.get(name).and_then(Value::as_array).with_context(|| format!("no list {name} in {json}"))
}

async fn shards_as_listed(endpoints: &[String]) -> Result<Vec<Value>> {
    Ok(array(&json(endpoints, &["shard", "list"], 0).await?, "shards")?.clone())
}

/// Whether the listing shows the shard as serving or hibernating normally: with a leader, and without `no_quorum`.
fn appears_to_serve(shard: &Value) -> bool {
    let is_led = shard.get("leader_node").is_some_and(|node| !node.is_null());
    is_led && shard.get("no_quorum") != Some(&Value::Bool(true))
}

/// Returns the node that leads the most shards. The tests keep this node and kill the others.
async fn busiest(cluster: &Cluster) -> Result<usize> {
    let mut led = [0, 0, 0, 0];
    for listing in cluster.admin().await?.shards("").await? {
        let leader = listing.replicas.iter().find(|replica| replica.role == "leader").context("no leader")?;
        *led.get_mut(usize::try_from(leader.node_id)?).context("the node ID is above 3")? += 1;
    }
    (1..=3).max_by_key(|node| led.get(*node).copied()).context("the cluster has no nodes")
}

/// Counts the shards in this state.
fn count(shards: &[Value], state: &str) -> usize {
    shards.iter().filter(|shard| shard.get("state") == Some(&state.into())).count()
}

async fn all_tools_report_no_quorum(cluster: &Cluster, survivor: usize) -> Result<()> {
    let (node, number) = ([cluster.node(survivor).address()], survivor.to_string());
    let shards = wait::until("no shard to be listed as serving", WAIT_TIMEOUT, || async {
        let shards = shards_as_listed(&node).await?;
        let served: Vec<&Value> = shards.iter().filter(|shard| appears_to_serve(shard)).collect();
        ensure!(served.is_empty(), "{served:?}");
        // The node's own status and its metrics change only once each leader has noticed.
        for shard in &shards {
            let is_unaware = |replica: &Value| replica["role"] == "leader" && replica["no_quorum"] == false;
            ensure!(!array(shard, "replicas")?.iter().any(is_unaware), "{shard}");
        }
        Ok(shards)
    })
    .await?;
    // A leader keeps its role for its term, so it is still listed as the leader, but marked as having no quorum.
    let (no_quorum, leaderless) = (count(&shards, "no quorum"), count(&shards, "no leader"));
    ensure!(no_quorum > 0 && no_quorum + leaderless == shards.len(), "{shards:?}");
    let is_led = |shard: &&Value| shard.get("leader_node") == Some(&survivor.into());
    ensure!(shards.iter().filter(is_led).count() == no_quorum, "{shards:?}");

    let table = expect(&node, &["shard", "list"], 0).await?.stdout;
    ensure!(
        table.matches("no quorum").count() == no_quorum && table.matches(&format!("{number}?")).count() > 0,
        "{table}"
    );
    // A legend of all marks follows the rows.
    let (rows, _) = table.split_once("\nNodes: ").context("the table has no legend")?;
    ensure!(!rows.contains("serving") && !rows.contains("asleep") && !rows.contains('*'), "{table}");
    let led = shards
        .iter()
        .find(is_led)
        .and_then(|shard| shard.get("shard"))
        .context("the survivor leads no shard")?
        .to_string();
    let described = expect(&node, &["shard", "describe", &led], 0).await?.stdout;
    ensure!(described.contains("leader, no quorum") && described.contains(", without quorum"), "{described}");
    let status = expect(&node, &["node", "status", &number], 0).await?.stdout;
    ensure!(status.contains("leader, no quorum") && status.contains("0 of them leading"), "{status}");

    let status = json(&node, &["status"], 0).await?;
    ensure!(array(&status, "no_quorum_shards")?.len() == no_quorum, "{status}");
    ensure!(array(&status, "leaderless_shards")?.len() == leaderless, "{status}");
    let summary = expect(&node, &["status"], 0).await?.stdout;
    ensure!(summary.contains("without a quorum") && !summary.contains("all with a leader"), "{summary}");

    let health = json(&node, &["health"], 5).await?;
    ensure!(health.get("healthy") == Some(&Value::Bool(false)), "{health}");
    ensure!(array(&health, "no_quorum_shards")?.len() == no_quorum, "{health}");
    // Without a quorum some of doctor's calls last until its timeout.
    eventually("doctor to name the lost quorum", || async {
        let doctor = json(&node, &["--timeout", "5s", "doctor", "--quick"], 5).await?;
        let named = |finding: &Value| finding.get("problem") == Some(&"no-quorum".into());
        ensure!(array(&doctor, "findings")?.iter().any(named), "{doctor}");
        Ok(())
    })
    .await?;

    let (_, text) = http::get(&cluster.node(survivor).http_address(), "/metrics").await?;
    let metrics = Exposition::parse(&text)?;
    let without = metrics.samples("kv_shard_no_quorum").filter(|sample| sample.value > 0.5).count();
    ensure!(without == no_quorum, "{without} in:\n{text}");
    Ok(())
}

/// Checks that the error of a write names the unreachable nodes and is retryable.
async fn a_write_is_refused_with_its_cause(cluster: &Cluster, survivor: usize, lost: &[usize]) -> Result<()> {
    let (first, second) = (lost.first().context("no lost node")?, lost.last().context("no lost node")?);
    let cause = format!("has no quorum: nodes {first} and {second} do not answer node {survivor}");
    let mut kv = raw::kv(&cluster.node(survivor).address()).await?;
    // The node may hold the write until this timeout, and names the cause then.
    let header = Some(RequestHeader { timeout_ms: 10_000, ..RequestHeader::default() });
    let put = PutRequest { header, key: "k".into(), value: "v".into(), ..Default::default() };
    let Err(status) = kv.put(put).await else { bail!("a write was acknowledged") };
    let explained = Explained::from_status(&status);
    ensure!(explained.error.reason() == "NO_LEADER" && explained.error.retry_after().is_some(), "{explained:?}");
    ensure!(status.message().ends_with(&cause) && explained.cause.ends_with(&cause), "{status:?}");
    let mut admin = cluster.admin().await?;
    let drain = DrainNodeRequest { node_id: survivor as u64, force: vec![] };
    let Err(status) = admin.service().drain_node(drain).await else { bail!("a drain was accepted") };
    ensure!(status.message().ends_with(&cause), "{status:?}");
    Ok(())
}

async fn cluster_is_healthy(cluster: &Cluster) -> Result<()> {
    let endpoints = cluster.endpoints();
    let shards = shards_as_listed(&endpoints).await?;
    let unserved: Vec<&Value> = shards.iter().filter(|shard| !appears_to_serve(shard)).collect();
    ensure!(unserved.is_empty(), "{unserved:?}");
    let status = expect(&endpoints, &["status"], 0).await?.stdout;
    ensure!(status.contains("all with a leader"), "{status}");
    expect(&endpoints, &["health"], 0).await?;
    Ok(())
}

async fn lose_and_regain_quorum(mut cluster: Cluster) -> Result<()> {
    cluster.voters(3).await?;
    let survivor = eventually("every shard to have a leader", || busiest(&cluster)).await?;
    let lost: Vec<usize> = (1..=3).filter(|node| *node != survivor).collect();
    for node in &lost {
        cluster.node_mut(*node).kill().await?;
    }
    all_tools_report_no_quorum(&cluster, survivor).await?;
    a_write_is_refused_with_its_cause(&cluster, survivor, &lost).await?;
    let (first, second) = (*lost.first().context("no lost node")?, *lost.last().context("no lost node")?);
    cluster.node_mut(first).start().await?;
    wait::until("a second node to restore the quorum", WAIT_TIMEOUT, || cluster_is_healthy(&cluster)).await?;
    expect(&cluster.endpoints(), &["put", "after", "x"], 0).await?;
    cluster.restart(second).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_quorum_is_reported_until_the_quorum_returns() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    expect(&cluster.endpoints(), &["put", "before", "x"], 0).await?;
    cluster.voters(3).await?;
    wait::until("the cluster to be healthy", WAIT_TIMEOUT, || cluster_is_healthy(&cluster)).await?;
    lose_and_regain_quorum(cluster).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hibernating_leader_without_quorum_is_reported() -> Result<()> {
    let settings = Settings::default().line("hibernate_after = \"1s\"");
    let cluster = Cluster::start(settings).await?;
    wait::until("the data shards to hibernate", WAIT_TIMEOUT, || async {
        let shards = cluster.admin().await?.shards("default").await?;
        ensure!(shards.iter().flat_map(|shard| &shard.replicas).all(|replica| replica.hibernated), "{shards:?}");
        Ok(())
    })
    .await?;
    // A hibernating shard counts as healthy while its other nodes are up.
    wait::until("the cluster to be healthy", WAIT_TIMEOUT, || cluster_is_healthy(&cluster)).await?;
    lose_and_regain_quorum(cluster).await
}
