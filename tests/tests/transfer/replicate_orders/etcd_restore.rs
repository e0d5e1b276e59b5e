//! The restore of an etcd keyspace outlasts a lost response, and opens the keyspace only once.

use std::sync::atomic::Ordering;

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::admin::v1::UpdateKeyspaceRequest;
use kv_tests::clients::admin::with_change_timeout;
use kv_tests::cluster::settings::Settings;
use prost::Message as _;

use super::{Relay, Site, spawn};

/// The test opens the keyspace itself, so that to the restore only the response is lost.
#[tokio::test(flavor = "multi_thread")]
async fn an_opening_with_an_unknown_outcome_raises_the_generation_once() -> Result<()> {
    let site = Site::start(Settings::default()).await?;
    let directory = tempfile::tempdir()?;
    let target = directory.path().display();
    site.run("keyspace create store --etcd", 0).await?;
    site.run(&format!("backup create {target}"), 0).await?;
    let open = UpdateKeyspaceRequest { name: "copy".into(), is_restoring: Some(false), ..Default::default() };
    let relay = Relay::holding(&site, open.encode_to_vec()).await?;
    let restoring = spawn(&relay.address, &format!("backup restore {target} --only store --rename store=copy"));
    relay.held().await?;
    let mut admin = site.cluster.admin().await?;
    let opened = admin.service().update_keyspace(with_change_timeout(open)).await?.into_inner().keyspace;
    let opened = opened.context("the response has no keyspace")?.etcd;

    relay.hold.is_lost.store(true, Ordering::Relaxed);
    let restored = relay.release(restoring).await?;
    ensure!(restored.code == Some(0), "{restored:?}");
    let keyspaces = admin.catalog().await?.keyspaces;
    let current = keyspaces.iter().find(|keyspace| keyspace.name == "copy").context("the copy is missing")?.etcd;
    ensure!(current.is_some() && current == opened, "{opened:?} has become {current:?}");
    site.cluster.finish().await
}
