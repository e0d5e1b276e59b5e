//! Readiness of a new three-node cluster implies fault tolerance: once it reports ready, any one node may fail.
//!
//! Nodes that are started one by one, each after the previous one is ready, still form a cluster. A node without
//! the cluster secret is not ready, and load balancers can tell that a node has no quorum. Orchestrators can tell that
//! a node has not rejoined its cluster.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use kv_client::tls::secret::ClusterSecret;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, ReplicaRole};
use kv_tests::clients::admin::Admin;
use kv_tests::clients::kvctl::expect;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::node::NodeProcess;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;

const REJOINED: &str = "/readyz?rejoined";

async fn ready(node: &NodeProcess) -> Result<()> {
    await_probe(node, "/readyz", 200, "ok").await
}

pub(super) async fn await_probe(node: &NodeProcess, path: &str, code: u16, text: &str) -> Result<()> {
    wait::until(&format!("{path} of node {} to return {code}", node.number()), HANG_TIMEOUT, || async {
        let (status, body) = http::get(&node.http_address(), path).await?;
        ensure!(status == code && body.contains(text), "{status}: {body}");
        Ok(())
    })
    .await
}

async fn assert_three_catalog_voters(node: &NodeProcess) -> Result<()> {
    let catalog = Admin::to(&node.address()).await?.catalog().await?;
    let system = catalog.shards.iter().find(|shard| shard.shard_id == 1).context("no shard 1")?;
    let voters = system.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter).count();
    ensure!(voters == 3, "node {} is ready while the catalog has {voters} voters", node.number());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_is_not_ready_until_it_tolerates_losing_its_first_node() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let nodes = (1..=3).map(|number| NodeProcess::new(number, directory.path(), &[]));
    let mut nodes = nodes.collect::<Result<Vec<_>>>()?;
    let seeds: Vec<String> = nodes.iter().map(NodeProcess::address).collect();
    let mut lines = Settings::default().node_lines();
    lines.extend(["bootstrap = true".to_owned(), format!("join = {seeds:?}"), "default_shards = 1".to_owned()]);
    nodes.iter().try_for_each(|node| node.configure(&lines))?;
    try_join_all(nodes.iter_mut().map(NodeProcess::start)).await?;
    let probes = try_join_all(nodes.iter().map(|node| async move {
        ready(node).await?;
        assert_three_catalog_voters(node).await
    }));
    let health = async {
        wait::until("kvctl health to succeed", HANG_TIMEOUT, || expect(&seeds[..1], &["health"], 0)).await?;
        assert_three_catalog_voters(&nodes[0]).await
    };
    tokio::try_join!(probes, health)?;

    nodes[0].kill().await?;
    let request = CreateKeyspaceRequest { name: "later".into(), replicas: 3, ..Default::default() };
    wait::until("a keyspace to be created without the first node", HANG_TIMEOUT, || async {
        let mut admin = Admin::to(&seeds[1]).await?;
        if admin.shards("later").await.is_err() {
            admin.create_keyspace(request.clone()).await?;
        }
        Ok(())
    })
    .await?;
    // A node that restarts while another one is down becomes ready, and the cluster becomes healthy.
    nodes[2].kill().await?;
    nodes[2].start().await?;
    ready(&nodes[2]).await?;
    wait::until("kvctl health to succeed", HANG_TIMEOUT, || expect(&seeds[1..], &["health"], 0)).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_start_after_the_previous_one_is_ready_form_a_cluster() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut nodes: Vec<NodeProcess> = Vec::new();
    for number in 1..=3 {
        let mut lines = Settings::default().node_lines();
        match nodes.first() {
            None => lines.extend(["bootstrap = true", "bootstrap_nodes = 3", "default_shards = 1"].map(str::to_owned)),
            Some(first) => lines.push(format!("join = [{:?}]", first.address())),
        }
        let mut node = NodeProcess::new(number, directory.path(), &lines)?;
        node.start().await?;
        ready(&node).await?;
        nodes.push(node);
    }
    assert_three_catalog_voters(&nodes[2]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_quorum_probe_fails_on_a_node_without_a_majority() -> Result<()> {
    const PROBE: &str = "/readyz?quorum=true";
    let mut cluster = Cluster::start(Settings::default().shards(1)).await?;
    ensure!(http::get(&cluster.node(1).http_address(), "/readyz?quorum=ture").await?.0 == 400);
    cluster.node_mut(3).kill().await?;
    let endpoints = [cluster.node(1).address()];
    let health = wait::until("new leaders", HANG_TIMEOUT, || expect(&endpoints, &["health"], 0)).await?.stdout;
    ensure!(health.contains("but a replica is down in 2"), "{health}");
    await_probe(cluster.node(1), PROBE, 200, "ok").await?;
    cluster.node(2).pause()?;
    await_probe(cluster.node(1), PROBE, 503, "[-] quorum: it reaches 1 of 3 nodes").await?;
    ready(cluster.node(1)).await?;
    cluster.node(2).resume()?;
    await_probe(cluster.node(1), PROBE, 200, "ok").await?;
    cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_reached_no_peer_since_its_start_has_not_rejoined() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1)).await?;
    ensure!(http::get(&cluster.node(1).http_address(), "/readyz?rejoined=ture").await?.0 == 400);
    await_probe(cluster.node(1), REJOINED, 200, "ok").await?;
    cluster.node_mut(3).kill().await?;
    cluster.node(2).pause()?;
    await_probe(cluster.node(1), "/readyz?quorum=true", 503, "[-] quorum").await?;
    ensure!(http::get(&cluster.node(1).http_address(), REJOINED).await?.0 == 200, "a later outage does not count");

    cluster.node(1).pause()?;
    cluster.node_mut(3).start().await?;
    ready(cluster.node(3)).await?;
    await_probe(cluster.node(3), REJOINED, 503, "[-] rejoined: it has had no contact with nodes 1 and 2").await?;
    // A quorum is enough.
    cluster.node(1).resume()?;
    await_probe(cluster.node(3), REJOINED, 200, "ok").await?;
    cluster.discard().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: waits until the other nodes count as down"]
async fn the_first_node_of_a_cluster_that_is_down_does_not_wait_for_the_others() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1)).await?;
    cluster.kill_all().await?;
    cluster.node_mut(3).start().await?;
    await_probe(cluster.node(3), REJOINED, 503, "[-] rejoined: the cluster is down").await?;
    await_probe(cluster.node(3), "/readyz?rejoined&verbose", 200, "[!] rejoined: the cluster is down").await?;

    // A peer that hangs may be one that only this node cannot reach.
    cluster.node(3).pause()?;
    cluster.node_mut(2).start().await?;
    await_probe(cluster.node(2), REJOINED, 503, "it has had no contact with nodes 1 and 3").await?;
    cluster.node(3).resume()?;
    for number in [2, 3] {
        await_probe(cluster.node(number), "/readyz?rejoined&verbose", 200, "[+] rejoined").await?;
    }
    cluster.discard().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_needs_the_right_secret_until_security_is_disabled() -> Result<()> {
    const VARIABLE: &str = "KV_CLUSTER_SECRET_FILE";
    let mut cluster = Cluster::start(Settings::default().shards(1).secure().expect("cluster secret")).await?;
    let file = cluster.secured().context("no secret")?.file;
    let other = file.with_extension("other");
    let wrong = ClusterSecret::generate()?.reveal();
    // With the second file the node trusts its peers, but they do not trust it.
    for secrets in [wrong.clone(), format!("{wrong}\n{}", fs::read_to_string(&file)?)] {
        let node = cluster.node_mut(3);
        node.kill().await?;
        fs::write(&other, secrets)?;
        node.set_variables(vec![(VARIABLE, other.display().to_string())]);
        node.start_to_crash()?;
        await_probe(node, "/readyz", 503, "the cluster secret of nodes 1 and 2").await?;
    }
    ready(cluster.node(1)).await?;

    let node = cluster.node_mut(3);
    node.kill().await?;
    node.set_variables(Vec::new());
    node.configure(&Settings::default().node_lines())?;
    let (status, output) = node.start_refused().await?;
    ensure!(status.code() == Some(2) && output.contains("--cluster-secret-file"), "{status}: {output}");

    expect(&[cluster.node(1).address()], &["security", "disable"], 0).await?;
    cluster.node_mut(3).start_to_crash()?;
    await_probe(cluster.node(3), "/readyz?quorum=true", 200, "ok").await?;
    cluster.discard().await
}
