//! SIGHUP reloads a node's certificates and key files. A failed reload keeps the previous ones.
//!
//! Replacing the secret of a cluster under load is tested in `secret_rotation`.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use kv_client::tls::secret::ClusterSecret;
use kv_proto::pb::admin::v1::ListNodesRequest;
use kv_proto::pb::admin::v1::admin_service_client::AdminServiceClient;
use kv_tests::clients::raw;
use kv_tests::clients::secured::ClusterCredentials;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::logs;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;

#[tokio::test]
async fn sighup_reloads_the_secret_and_keeps_it_if_the_file_is_invalid() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(1).shards(1).secure()).await?;
    let file = cluster.secured().context("the cluster has no secret")?.file;
    let node = cluster.node(1);
    let hang_up = async |expected: &str| {
        node.hang_up()?;
        wait::until(expected, HANG_TIMEOUT, || async {
            ensure!(logs::contains(&node.log(), expected)?);
            Ok(())
        })
        .await
    };
    let connect = async |secured: &ClusterCredentials| {
        let channel = raw::tls_channel(&node.address(), &secured.operator).await?;
        AdminServiceClient::new(channel).list_nodes(ListNodesRequest::default()).await?;
        anyhow::Ok(())
    };

    let secrets = format!("{}\n{}", ClusterSecret::generate()?.reveal(), fs::read_to_string(&file)?);
    fs::write(&file, &secrets)?;
    let new = ClusterCredentials::of_file(&file)?;
    hang_up("SIGHUP: certificates and key files were reloaded").await?;
    connect(&new).await.context("the new secret is not in use")?;

    fs::write(&file, "not a secret")?;
    hang_up("SIGHUP: the reload failed").await?;
    connect(&new).await.context("the previous secret is not in use")?;
    fs::write(&file, &secrets)?;
    ensure!(!cluster.node_mut(1).has_ended()?);
    cluster.finish_storm().await
}
