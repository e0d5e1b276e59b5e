//! Old versions become unreadable, and thus garbage, when their snapshot is released or expires, or when they leave the
//! retention. None of this needs a further write.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::{Keyspace, Snapshot};
use kv_tests::clients::admin::Admin;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::{http, wait};
use kv_tier::{HANG_TIMEOUT, limit};
use serde_json::Value;

use crate::combinations::site::{HOUR, Site};

/// Less than the shortest pin of a tool, so that an expiry does not pass for a release.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);

async fn is_readable(snapshot: &Snapshot, key: &'static str) -> Result<bool> {
    match snapshot.get(key).await {
        Err(error) if error.service().is_some_and(|error| error.reason() == "SNAPSHOT_UNAVAILABLE") => Ok(false),
        read => {
            ensure!(read?.is_some_and(|entry| entry.value == "old"), "the snapshot has lost {key}");
            Ok(true)
        }
    }
}

async fn await_release(snapshot: &Snapshot, key: &'static str) -> Result<()> {
    wait::until("the old version to be released", limit(RELEASE_TIMEOUT), || async {
        ensure!(!is_readable(snapshot, key).await?, "{key} is still readable");
        Ok(())
    })
    .await
}

/// Writes `a` twice, and returns the view in between, which pins nothing.
async fn overwrite(keyspace: &Keyspace) -> Result<Snapshot> {
    keyspace.put("a", "old").await?;
    let at = keyspace.get("a").await?.context("the key is missing")?.version;
    keyspace.put("a", "new").await?;
    Ok(keyspace.as_of(at))
}

#[tokio::test(flavor = "multi_thread")]
async fn only_its_holder_releases_a_snapshot_through_splits_merges_and_full_disks() -> Result<()> {
    let site = Site::start(Settings::default().secure().shards(1).expect("WARN").expect("ERROR*disk")).await?;
    let keys = site.keyspace("shop", "--range").await?;
    let ann = site.user("ann", "shop", &["read:shop"]).await?;
    let bob = site.user("bob", "shop", &["read:shop"]).await?;
    keys.batch().put("a", "old").put("n", "old").put("z", "old").await?;
    let first = ann.client.keyspace("shop").snapshot().keep(HOUR / 2).await?;
    let mut admin = site.cluster.admin().await?;
    let shard = admin.first_shard("shop").await?;
    admin.split_and_wait(shard, "t").await?;
    admin.split_and_wait(shard, "m").await?;
    first.renew(HOUR / 2).await?;
    let second = ann.client.keyspace("shop").snapshot().keep(HOUR).await?;
    keys.batch().put("a", "new").put("n", "new").put("z", "new").await?;
    admin.merge_and_wait(shard).await?;

    let other = bob.client.keyspace("shop");
    other.release_snapshot(first.pin_id()).await?;
    other.as_of(first.timestamp()).renew(HOUR).await?.release().await?;
    site.refuses(Some(&bob), "-k shop pin release --all --yes", "may not").await?;
    for key in ["a", "n", "z"] {
        ensure!(is_readable(&first, key).await?, "another user released the snapshot");
    }

    site.run("settings set disk_free_min=1000TiB").await?;
    wait::until("the nodes to become read-only", HANG_TIMEOUT, || async {
        // A leader that has not yet noticed its own shortage refuses even a release, because its followers are full.
        for node in site.cluster.nodes() {
            ensure!(Admin::to(&node.address()).await?.node_status().await?.read_only, "a node is writable");
        }
        let error = keys.put("b", "").timeout(Duration::from_secs(1)).await.err().context("a put succeeded")?;
        ensure!(error.service().is_some_and(|error| error.reason() == "READ_ONLY"), "{error}");
        Ok(())
    })
    .await?;
    first.release().await?;
    first.release().await?;
    for key in ["a", "n", "z"] {
        await_release(&first, key).await?;
        ensure!(is_readable(&second, key).await?, "the user's other snapshot was released");
    }
    site.run("-k shop pin release --all --yes").await?;
    await_release(&second, "z").await?;
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn tools_release_their_snapshots_however_they_end() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(2)).await?;
    let (keys, endpoints) = (cluster.client().await?.keyspace("default"), cluster.endpoints());
    let directory = tempfile::tempdir()?;
    let backup = format!("backup create {} --pin 10m", directory.path().display());
    // More than a pipe holds.
    keys.put("large", "x".repeat(500_000)).await?;
    for (line, succeeds) in [
        ("export -", true),
        ("export /dev/full --format jsonl", false),
        (backup.as_str(), true),
        ("get large --consistency snapshot:now", true),
        ("watch a --list --idle 1ms", true),
    ] {
        let ran = kvctl::kvctl(&endpoints, &line.split(' ').collect::<Vec<_>>()).await?;
        ensure!((ran.code == Some(0)) == succeeds, "{line}: {}", ran.stderr);
        await_release(&overwrite(&keys).await?, "a").await.with_context(|| line.to_owned())?;
    }

    let mut export = kvctl::command(&endpoints, &[])?.args(["export", "-"]).stdout(Stdio::piped()).spawn()?;
    let _unread = export.stdout.take();
    let pinned = wait::until("the export to pin its snapshot", HANG_TIMEOUT, || async {
        let before = overwrite(&keys).await?;
        ensure!(is_readable(&before, "a").await?);
        Ok(before)
    })
    .await?;
    kvctl::stop(export).await?;
    await_release(&pinned, "a").await.context("an interrupted export")?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn kvctl_and_rest_release_a_snapshot_by_its_pin() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(2)).await?;
    let (keys, endpoints) = (cluster.client().await?.keyspace("default"), cluster.endpoints());
    let (address, path) = (cluster.node(1).http_address(), "/v1/keyspaces/default/snapshots");
    let field = |json: &str, name: &str| -> Result<String> {
        Ok(serde_json::from_str::<Value>(json)?[name].as_str().with_context(|| json.to_owned())?.to_owned())
    };
    let of_rest = http::send(&address, "POST", path, "{}").await?.body;
    let first = overwrite(&keys).await?;
    let of_kvctl = kvctl::expect(&endpoints, &["-o", "json", "pin", "create"], 0).await?.stdout;
    let second = overwrite(&keys).await?;
    for (name, status) in [("snapshot", 400), ("pin", 200)] {
        ensure!(is_readable(&first, "a").await?);
        let response = http::send(&address, "DELETE", &format!("{path}/{}", field(&of_rest, name)?), "").await?;
        ensure!(response.status == status, "{}", response.body);
    }
    ensure!(!is_readable(&first, "a").await? && is_readable(&second, "a").await?);
    kvctl::expect(&endpoints, &["pin", "release", &field(&of_kvctl, "pin")?], 0).await?;
    ensure!(!is_readable(&second, "a").await?);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_shard_follows_an_expired_pin_and_a_shorter_retention_after_a_restart() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    kvctl::expect(&endpoints, &["keyspace", "create", "plain", "--shards", "1", "--retention", "1h"], 0).await?;
    kvctl::expect(&endpoints, &["keyspace", "create", "store", "--etcd", "--retention", "1h"], 0).await?;
    let plain = overwrite(&client.keyspace("plain")).await?;
    let store = overwrite(&client.keyspace("store")).await?;
    client.snapshot().keep(Duration::from_secs(3)).await?;
    let pinned = overwrite(&client.keyspace("default")).await?;
    cluster.node_mut(1).stop().await?;
    cluster.restart(1).await?;
    cluster.ready().await?;
    await_release(&pinned, "a").await.context("an expired pin")?;
    for (name, retention, before) in [("plain", "0s", plain), ("store", "1s", store)] {
        ensure!(is_readable(&before, "a").await?, "{name} lost a version within its retention");
        kvctl::expect(&endpoints, &["keyspace", "update", name, "--retention", retention], 0).await?;
        await_release(&before, "a").await.context(name)?;
    }
    cluster.finish().await
}
