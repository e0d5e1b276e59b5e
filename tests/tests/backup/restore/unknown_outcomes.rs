//! A restore repeats a change of its keyspace's settings whose outcome is unknown.
//!
//! Not here: continuing a restore that has failed (`resumed_restores`).

use std::pin::pin;
use std::time::Duration;

use anyhow::{Result, ensure};
use kv_backup::create::{self, create};
use kv_backup::progress::Progress;
use kv_backup::restore::{self, restore};
use kv_backup::target::Target;
use kv_client::Client;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use tokio::time::timeout;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// The runtime has one thread, so no response can arrive while the restore is being polled.
#[tokio::test]
async fn a_restore_outlasts_a_node_that_hangs_while_it_restores_the_settings() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let target = Target::open(&directory.path().display().to_string(), true)?;
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let client = Client::builder().endpoints(cluster.endpoints()).timeout(REQUEST_TIMEOUT).connect().await?;
    client.put("a", "v").await?;
    let manifest = create(&client, &target, &create::Options::default(), &Progress::default()).await?;
    let renamed = [("default".to_owned(), "orders".to_owned())].into();
    let options = restore::Options { renamed, ..restore::Options::default() };
    let progress = Progress::default();
    let mut restoring = pin!(restore(&client, &target, manifest, &options, &progress));
    wait::suspend_when(restoring.as_mut(), || progress.has_written() && progress.entries() > 0).await?;

    cluster.node(1).pause()?;
    let ended = timeout(REQUEST_TIMEOUT + REQUEST_TIMEOUT / 8, restoring.as_mut()).await;
    cluster.node(1).resume()?;
    ensure!(ended.is_err(), "the restore has given up: {ended:?}");
    timeout(HANG_TIMEOUT, restoring).await??;
    ensure!(client.keyspace("orders").get("a").await?.is_some_and(|entry| entry.value == "v"), "the key is missing");
    cluster.finish().await
}
