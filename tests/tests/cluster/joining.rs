//! Nodes that are about to join: they refuse work until then, and a join damages no member and no data.
//!
//! Not here: the order in which seeds start (`seed_addresses`).

use anyhow::{Result, ensure};
use kv_client::Client;
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, NodeState};
use kv_proto::pb::raft::v1 as pb;
use kv_proto::pb::raft::v1::peer_service_client::PeerServiceClient;
use kv_tests::clients::admin::Admin;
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
