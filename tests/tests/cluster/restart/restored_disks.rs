//! A cluster that is restored from copies of its disks ends the positions, cursors and etcd revisions of the undone
//! history. It does so once, whichever nodes crash or start late.
//!
//! Not here: the rejection of a single restored node (`node_identity`).

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use futures::{StreamExt as _, stream};
use kv_client::{Keyspace, ServiceError, WatchPosition};
use kv_proto::pb::v1::{ScanRequest, StartWatch, WatchRequest, watch_request, watch_response};
use kv_tests::clients::admin::Admin;
use kv_tests::clients::{kvctl, raw};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::files::copy_directory;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use tokio::time::timeout;

const STORE: &str = "store";

/// Restores a stopped node as the manual says.
fn restore(cluster: &Cluster, number: usize, copies: &Path) -> Result<()> {
    let node = cluster.node(number);
    node.wipe()?;
    copy_directory(&copies.join(number.to_string()), &node.data_dir())?;
    Ok(fs::remove_file(node.data_dir().join("starts.json"))?)
}

async fn position(keyspace: &Keyspace) -> Result<WatchPosition> {
    Ok(keyspace.watch().await?.position())
}

/// Returns the cluster's first verdict on a position.
async fn is_accepted(keyspace: &Keyspace, position: &WatchPosition) -> Result<bool> {
    wait::until("a watch to start or be refused", HANG_TIMEOUT, || async {
        match keyspace.watch().after(position.clone()).await {
            Err(error) if error.is_position_collected() && error.to_string().contains("disks were restored") => {
                Ok(false)
            }
            started => Ok(started.map(|_| true)?),
        }
    })
    .await
}

/// Requires that a node refuses a scan and a watch because it is marked as restored.
async fn check_refuses_positions(address: &str) -> Result<()> {
    let mut service = raw::kv(address).await?;
    let scan = ScanRequest { header: raw::header(), page_size: 10, ..Default::default() };
    let error = raw::refusal(service.scan(scan).await)?;
    ensure!(error.to_string().contains("was restored"), "{error}");

    let start = WatchRequest { watch_id: 1, request: Some(watch_request::Request::Start(StartWatch::default())) };
    let mut responses = service.watch(stream::iter([start]).chain(stream::pending())).await?.into_inner();
    let first = timeout(HANG_TIMEOUT, responses.message()).await??.and_then(|message| message.response);
    let Some(watch_response::Response::Ended(failure)) = first else { bail!("the watch was not refused") };
    let error = kv_proto::errors::ServiceError::from_failure(failure);
    ensure!(error.to_string().contains("was restored"), "{error}");
    Ok(())
}

/// Returns the new keyspace's id.
async fn create_keyspace(cluster: &Cluster, name: &str) -> Result<u32> {
    kvctl::expect(&cluster.endpoints(), &["keyspace", "create", name, "--shards", "1"], 0).await?;
    Ok(cluster.client().await?.keyspace(name).routes().await?.keyspace().0)
}

async fn etcd_put(cluster: &Cluster) -> Result<i64> {
    let put = || async { Ok(cluster.etcd_client(1, STORE).await?.put("key", "v").await?) };
    wait::until("an etcd write", HANG_TIMEOUT, put).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_is_restored_from_its_disks_ends_earlier_positions_once() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1).etcd_port(STORE)).await?;
    kvctl::expect(&cluster.endpoints(), &["keyspace", "create", STORE, "--etcd"], 0).await?;
    kvctl::expect(&cluster.endpoints(), &["keyspace", "update", "default", "--retention", "1h"], 0).await?;
    cluster.voters(3).await?;
    let keyspace = cluster.client().await?.keyspace("default");
    keyspace.batch().put("a", "v").put("b", "v").await?;
    let before_copy = position(&keyspace).await?;
    cluster.kill_all().await?;
    let copies = tempfile::tempdir()?;
    for node in cluster.nodes() {
        copy_directory(&node.data_dir(), &copies.path().join(node.number().to_string()))?;
    }
    cluster.start_all().await?;
    ensure!(is_accepted(&keyspace, &before_copy).await?, "a restart has ended a position");

    let cursor = keyspace.scan().page_size(1).page(None).await?.next.context("the scan has one page")?;
    // The client caches the routes of a split that is then undone.
    let shard = keyspace.routes().await?.shards().first().context("the keyspace has no shard")?.shard().0.to_string();
    kvctl::expect(&cluster.endpoints(), &["shard", "split", &shard, "--at", "b"], 0).await?;
    keyspace.batch().put("a", "v").put("b", "v").await?;
    let undone_id = create_keyspace(&cluster, "undone").await?;
    keyspace.put("undone", "v").await?;
    let undone = position(&keyspace).await?;
    etcd_put(&cluster).await?;
    let undone_revision = etcd_put(&cluster).await?;
    cluster.kill_all().await?;
    (1..=3).try_for_each(|number| restore(&cluster, number, copies.path()))?;

    // Both nodes crash after they have written a new `starts.json`, and before they have had a quorum.
    for number in [1, 2] {
        cluster.node_mut(number).start().await?;
        cluster.node(number).await_log("counts as restored").await?;
        let export = ["export", "-", "--no-snapshot", "--consistency", "stale"];
        let endpoints = [cluster.node(number).address()];
        wait::until("an export without a quorum", HANG_TIMEOUT, || kvctl::expect(&endpoints, &export, 0)).await?;
        check_refuses_positions(&cluster.node(number).address()).await?;
        cluster.node_mut(number).kill().await?;
    }
    cluster.node_mut(1).start().await?;
    cluster.node_mut(2).start().await?;
    ensure!(!is_accepted(&keyspace, &undone).await?, "the position of an undone write is accepted");
    ensure!(etcd_put(&cluster).await? > undone_revision, "an etcd revision is used again");
    wait::until("the cursor to be refused", HANG_TIMEOUT, || async {
        let error = keyspace.scan().page_size(1).page(cursor.clone()).await.err().context("it is accepted")?;
        ensure!(matches!(error.service(), Some(ServiceError::CursorMismatch)), "{error}");
        Ok(())
    })
    .await?;

    wait::until("a write by the undone routes", HANG_TIMEOUT, || async { Ok(keyspace.put("b", "v").await?) }).await?;
    let after_restore = position(&keyspace).await?;
    cluster.node_mut(3).start().await?;
    wait::until("the last node to learn of the new generation", HANG_TIMEOUT, || async {
        ensure!(Admin::to(&cluster.node(3).address()).await?.node_status().await?.is_restored == Some(false));
        Ok(())
    })
    .await?;
    ensure!(is_accepted(&keyspace, &after_restore).await?, "a node that started late has ended a position");
    ensure!(create_keyspace(&cluster, "later").await? > undone_id, "a keyspace id is used again");

    cluster.kill_all().await?;
    cluster.start_all().await?;
    cluster.node_mut(3).kill().await?;
    restore(&cluster, 3, copies.path())?;
    cluster.node_mut(3).start().await?;
    cluster.node(3).await_log("this process is excluded from the cluster").await?;
    cluster.node_mut(3).kill().await?;
    ensure!(is_accepted(&keyspace, &after_restore).await?, "a restart or one restored node has ended a position");
    cluster.finish_storm().await
}
