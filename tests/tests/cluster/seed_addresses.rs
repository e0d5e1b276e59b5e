//! Nodes that share one seed list form exactly one cluster, in any start order. A first node that lost its data
//! directory rejoins that cluster, and never bootstraps a second one.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use kv_client::Client;
use kv_proto::pb::admin::v1::{GetNodeStatusRequest, ReplicaRole};
use kv_tests::clients::admin::Admin;
use kv_tests::clients::raw;
use kv_tests::servers::node::NodeProcess;
use kv_tests::{http, wait};
use kv_tier::limit;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Configures three nodes with the same seed list and settings, without starting them.
fn nodes_with_seed_list(parent: &Path) -> Result<Vec<NodeProcess>> {
    let nodes = (1..=3).map(|number| NodeProcess::new(number, parent, &[])).collect::<Result<Vec<_>>>()?;
    let seeds: Vec<String> = nodes.iter().map(|node| format!("{:?}", node.address())).collect();
    let lines =
        ["bootstrap = true".to_owned(), format!("join = [{}]", seeds.join(", ")), "default_shards = 3".to_owned()];
    nodes.iter().try_for_each(|node| node.configure(&lines))?;
    Ok(nodes)
}

/// Waits until the node reports that it is not ready for this reason.
async fn await_not_ready(node: &NodeProcess, why: &str) -> Result<()> {
    wait::until(&format!("node {} to report {why:?}", node.number()), WAIT_TIMEOUT, || async {
        let (status, body) = http::get(&node.http_address(), "/readyz?verbose").await?;
        ensure!(status == 503 && body.contains(why), "{status}: {body}");
        Ok(())
    })
    .await
}

/// Waits until the node is ready, and returns its cluster ID and node ID.
async fn member(node: &NodeProcess) -> Result<(String, u64)> {
    wait::until(&format!("node {} to be ready", node.number()), WAIT_TIMEOUT, || async {
        let (status, body) = http::get(&node.http_address(), "/readyz?verbose").await?;
        ensure!(status == 200, "{status}: {body}");
        Ok(())
    })
    .await?;
    let answer = raw::admin(&node.address())
        .await?
        .get_node_status(GetNodeStatusRequest { brief: true, ..Default::default() })
        .await?;
    let answer = answer.into_inner();
    Ok((answer.cluster_id, answer.status.context("a status")?.node_id))
}

async fn client(nodes: &[NodeProcess]) -> Result<Client> {
    let client =
        Client::builder().endpoints(nodes.iter().map(NodeProcess::address)).timeout(limit(Duration::from_secs(10)));
    Ok(client.connect().await?)
}

/// Writes a key, and retries until the default keyspace exists.
async fn put_with_retries(client: &Client, key: &str) -> Result<()> {
    wait::until("a write to be acknowledged", WAIT_TIMEOUT, || async {
        client.put(key, "value").await?;
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_with_one_seed_list_form_one_cluster_in_any_start_order() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut nodes = nodes_with_seed_list(directory.path())?;
    let [first, second, third] = nodes.as_mut_slice() else { anyhow::bail!("three nodes") };
    third.start().await?;
    second.start().await?;
    await_not_ready(third, "the first in the list").await?;
    second.stop().await?;
    first.start().await?;
    await_not_ready(first, "may hold the data of a cluster").await?;
    second.start().await?;

    let members = try_join_all(nodes.iter().map(member)).await?;
    let clusters: Vec<&String> = members.iter().map(|(cluster, _)| cluster).collect();
    ensure!(clusters.iter().all(|cluster| *cluster == clusters[0]), "more than one cluster: {members:?}");
    ensure!(members[0].1 == 1, "the first node of the list did not bootstrap the cluster: {members:?}");
    put_with_retries(&client(&nodes).await?, "key").await?;
    for node in &mut nodes {
        ensure!(node.stop().await?.success(), "node {} did not stop cleanly", node.number());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_first_node_rejoins_and_never_bootstraps_a_second_cluster() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut nodes = nodes_with_seed_list(directory.path())?;
    for node in &mut nodes {
        node.start().await?;
    }
    let (cluster, _) = member(&nodes[0]).await?;
    try_join_all(nodes.iter().map(member)).await?;
    put_with_retries(&client(&nodes).await?, "kept").await?;
    wait::until("the catalog to be on all three nodes", WAIT_TIMEOUT, || async {
        let shard = Admin::to(&nodes[0].address()).await?.shard(1).await?.shard.context("shard 1")?;
        let voters = shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter).count();
        ensure!(voters == 3, "the catalog has {voters} voters");
        Ok(())
    })
    .await?;

    // An empty node that reaches no peer cannot know whether a cluster exists, so it waits.
    for node in &mut nodes {
        node.kill().await?;
    }
    nodes[0].wipe()?;
    nodes[0].start().await?;
    await_not_ready(&nodes[0], "may hold the data of a cluster").await?;
    // One peer is enough to learn that the cluster exists, although admitting the node needs a quorum.
    nodes[2].start().await?;
    await_not_ready(&nodes[0], "waiting to join the cluster").await?;
    nodes[1].start().await?;
    let (joined, id) = member(&nodes[0]).await?;
    ensure!(joined == cluster, "the node joined cluster {joined}, not {cluster}");
    ensure!(id > 3, "the node reused ID {id}, whose votes it has lost");
    let found = client(&nodes).await?.get("kept").await?;
    ensure!(found.is_some(), "the key is lost");
    for node in &mut nodes {
        ensure!(node.stop().await?.success(), "node {} did not stop cleanly", node.number());
    }
    Ok(())
}
