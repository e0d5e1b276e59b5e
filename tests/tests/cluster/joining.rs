//! Nodes that are about to join: they refuse work until then, and a join damages no member and no data.
//!
//! Not here: the order in which seeds start (`seed_addresses`).

use std::fs;

use anyhow::{Result, ensure};
use kv_client::Client;
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, NodeState};
use kv_proto::pb::raft::v1 as pb;
use kv_proto::pb::raft::v1::peer_service_client::PeerServiceClient;
use kv_tests::clients::admin::Admin;
use kv_tests::clients::kvctl::expect;
use kv_tests::clients::raw;
use kv_tests::cluster::settings::Settings;
use kv_tests::cluster::{Cluster, logs};
use kv_tests::servers::node::NodeProcess;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;

/// Members still call the address of a wiped node. An empty response would claim, for example, that a key is stored.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_not_joined_refuses_peer_calls_as_not_ready() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let stopped_seed = NodeProcess::new(1, directory.path(), &[])?;
    let mut node = NodeProcess::new(2, directory.path(), &[format!("join = [{:?}]", stopped_seed.address())])?;
    node.start().await?;
    let address = node.address();
    let channel = wait::until("the gRPC port to open", HANG_TIMEOUT, || raw::channel(&address)).await?;
    let mut peer = PeerServiceClient::new(channel);
    let refusals = [
        raw::refusal(peer.join(pb::JoinRequest::default()).await)?,
        raw::refusal(peer.fetch_catalog(pb::FetchCatalogRequest::default()).await)?,
        raw::refusal(peer.keep_tenant_keys(pb::KeepTenantKeysRequest::default()).await)?,
        raw::refusal(peer.fetch_tenant_keys(pb::FetchTenantKeysRequest::default()).await)?,
        raw::refusal(peer.drop_tenant_keys(pb::DropTenantKeysRequest::default()).await)?,
        raw::refusal(peer.fetch_loads(pb::FetchLoadsRequest::default()).await)?,
        raw::refusal(peer.fetch_status(pb::FetchStatusRequest::default()).await)?,
        raw::refusal(peer.replica_step(pb::ReplicaStepRequest::default()).await)?,
    ];
    ensure!(refusals.iter().all(|error| matches!(error, ServiceError::NotReady { .. })), "{refusals:?}");
    node.kill().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_at_the_address_of_a_live_member_is_refused() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let address = cluster.node(1).address();
    let peer = PeerServiceClient::new(raw::channel(&address).await?);
    let request = pb::JoinRequest {
        instance_id: vec![7_u8; 16].into(),
        address,
        known_feature_level: u32::MAX,
        ..Default::default()
    };
    wait::until("the join to be refused because of the address", HANG_TIMEOUT, || {
        let (mut peer, request) = (peer.clone(), request.clone());
        async move {
            let error = raw::refusal(peer.join(request).await)?;
            ensure!(error.to_string().contains("node 1 at its address"), "{error}");
            Ok(())
        }
    })
    .await?;
    let nodes = cluster.admin().await?.catalog().await?.nodes;
    ensure!(matches!(nodes.as_slice(), [only] if only.state() == NodeState::Active), "{nodes:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_default_keyspace_created_before_the_last_node_joins_is_kept() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let settings = Settings::default().line("bootstrap = true").line("bootstrap_nodes = 2");
    let mut first = NodeProcess::new(1, directory.path(), &settings.node_lines())?;
    first.start().await?;
    let address = first.address();
    wait::until("the first node to be ready", HANG_TIMEOUT, || async {
        let (status, body) = http::get(&first.http_address(), "/readyz").await?;
        ensure!(status == 200, "{status}: {body}");
        Ok(())
    })
    .await?;
    let mut admin = Admin::to(&address).await?;
    let request = CreateKeyspaceRequest { name: "default".into(), replicas: 1, shards: 1, ..Default::default() };
    admin.create_keyspace(request).await?;
    let shards = admin.shard_ids("default").await?;
    let client = Client::builder().endpoints(vec![address.clone()]).timeout(HANG_TIMEOUT).connect().await?;
    client.put("early", "value").await?;

    let settings = Settings::default().line(format!("join = [{address:?}]"));
    let mut second = NodeProcess::new(2, directory.path(), &settings.node_lines())?;
    second.start().await?;
    wait::until("the bootstrap to end", HANG_TIMEOUT, || async {
        ensure!(logs::contains(&first.log(), "finds the default keyspace created already")?, "no such line");
        Ok(())
    })
    .await?;
    ensure!(admin.shard_ids("default").await? == shards, "the keyspace was created again");
    ensure!(client.get("early").await?.is_some(), "the key is lost");
    second.kill().await?;
    first.kill().await
}

/// Creates a keyspace whose only shard has its voters on these nodes, with one key.
async fn create_on(cluster: &Cluster, nodes: &str) -> Result<()> {
    let endpoints = cluster.endpoints();
    let replicas = nodes.split(',').count().to_string();
    expect(&endpoints, &["keyspace", "create", "shop", "--shards", "1", "--replicas", &replicas], 0).await?;
    let shard = cluster.admin().await?.first_shard("shop").await?.to_string();
    expect(&endpoints, &["--timeout", "60s", "shard", "change-voters", &shard, "--nodes", nodes], 0).await?;
    expect(&endpoints, &["-k", "shop", "put", "order", "1"], 0).await.map(drop)
}

/// Exchanges a stopped node's data directory with its spare one, which is empty at first.
fn swap_volume(node: &NodeProcess) -> Result<()> {
    let mounted = node.data_dir();
    let spare = mounted.with_extension("spare");
    let held = mounted.with_extension("held");
    fs::create_dir_all(&spare)?;
    fs::rename(&mounted, &held)?;
    fs::rename(&spare, &mounted)?;
    Ok(fs::rename(&held, &spare)?)
}

async fn await_state(cluster: &Cluster, node: u64, wanted: NodeState) -> Result<()> {
    wait::until(&format!("node {node} to be {wanted:?}"), HANG_TIMEOUT, || async {
        let state = Admin::to(&cluster.node(1).address()).await?.node(node).await?.state();
        ensure!(state == wanted, "it is {state:?}");
        Ok(())
    })
    .await
}

async fn await_order(cluster: &Cluster) -> Result<()> {
    let endpoint = [cluster.node(1).address()];
    wait::until("the keyspace to serve", HANG_TIMEOUT, || expect(&endpoint, &["-k", "shop", "get", "order"], 0))
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_its_volume_waits_while_a_shard_needs_that_volume() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(3).shards(1)).await?;
    cluster.voters(3).await?;
    create_on(&cluster, "3").await?;
    let start_empty = async |cluster: &mut Cluster| {
        cluster.node_mut(3).kill().await?;
        swap_volume(cluster.node(3))?;
        cluster.node_mut(3).start().await?;
        wait::until("the node to say why it waits", HANG_TIMEOUT, || async {
            let (status, body) = http::get(&cluster.node(3).http_address(), "/readyz").await?;
            ensure!(status == 503 && body.contains("of keyspace shop would keep 0 of 1"), "{status}: {body}");
            Ok(())
        })
        .await
    };
    start_empty(&mut cluster).await?;
    cluster.node_mut(3).kill().await?;
    swap_volume(cluster.node(3))?;
    cluster.node_mut(3).start().await?;
    await_order(&cluster).await?;

    // If the volume is really lost, deleting the keyspace lets the new node in.
    start_empty(&mut cluster).await?;
    expect(&[cluster.node(1).address()], &["keyspace", "delete", "shop", "--yes"], 0).await?;
    await_state(&cluster, 3, NodeState::Removed).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_node_that_returns_is_readmitted_once_a_shard_needs_it() -> Result<()> {
    let settings = Settings::default().nodes(5).shards(1).expect("this node is no longer a member");
    let mut cluster = Cluster::start(settings).await?;
    let endpoint = [cluster.node(1).address()];
    cluster.voters(3).await?;
    expect(&endpoint, &["balance", "pause"], 0).await?;
    expect(&endpoint, &["--timeout", "60s", "shard", "change-voters", "1", "--nodes", "1,2,3"], 0).await?;
    // No node is free to take over a replica of this shard.
    create_on(&cluster, "1,2,3,4,5").await?;
    cluster.node_mut(5).kill().await?;
    let remove = ["node", "remove", "5", "--force", "not-drained", "--no-wait"];
    wait::until("node 5 to be given up", HANG_TIMEOUT, || expect(&endpoint, &remove, 0)).await?;
    cluster.node_mut(5).start().await?;
    cluster.node(5).await_log("declared lost").await?;

    for node in [3, 4] {
        cluster.node_mut(node).kill().await?;
    }
    await_state(&cluster, 5, NodeState::Active).await?;
    await_order(&cluster).await?;
    cluster.start_missing().await?;
    cluster.finish().await
}
