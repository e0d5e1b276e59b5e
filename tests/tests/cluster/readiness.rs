//! Readiness of a new three-node cluster implies fault tolerance: once it reports ready, any one node may fail.
//!
//! Nodes that are started one by one, each after the previous one is ready, still form a cluster.

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, ReplicaRole};
use kv_tests::clients::admin::Admin;
use kv_tests::clients::kvctl::expect;
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::node::NodeProcess;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;

async fn ready(node: &NodeProcess) -> Result<()> {
    wait::until(&format!("node {} to be ready", node.number()), HANG_TIMEOUT, || async {
        let (status, body) = http::get(&node.http_address(), "/readyz").await?;
        ensure!(status == 200, "{status}: {body}");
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
