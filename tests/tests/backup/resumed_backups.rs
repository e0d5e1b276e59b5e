//! An interrupted backup continues from its own snapshot, and only on its own cluster.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::files::files_below;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;

/// Fills a keyspace, starts a backup of it and stops the backup. Returns the path of the plan.
async fn interrupt_backup(cluster: &Cluster, target: &Path, name: &str) -> Result<PathBuf> {
    let keyspace = cluster.client().await?.keyspace(name);
    for group in 0..3 {
        (0..500).fold(keyspace.batch(), |batch, key| batch.put(format!("k{group}/{key}"), vec![7; 300])).await?;
    }
    // At this rate, each of the three pages takes minutes.
    let address = target.display().to_string();
    let running =
        kvctl::start(&cluster.endpoints(), &["backup", "create", &address, "--only", name, "--rate", "1KiB"])?;
    let plan = wait::until("the backup to start", HANG_TIMEOUT, || async {
        files_below(target)?.into_iter().find(|file| file.ends_with("plan.json")).context("no plan")
    })
    .await?;
    ensure!(kvctl::stop(running).await?.code() == Some(143));
    Ok(plan)
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_unfinished_backup_of_this_cluster_is_resumed_from_its_snapshot() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let target = directory.path().display().to_string();
    let start = || Cluster::start(Settings::default().nodes(1).shards(1));
    let (cluster, other) = tokio::try_join!(start(), start())?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    let resume = ["backup", "create", &target, "--resume"];
    let refused = async |cluster: &Cluster, why: &str| {
        let ran = kvctl::expect(&cluster.endpoints(), &resume, 1).await?;
        ensure!(ran.stderr.contains(why) && ran.stderr.contains("create a new backup"), "{ran:?}");
        Ok(())
    };
    refused(&cluster, "there is no backup to resume").await?;

    let plan = interrupt_backup(&cluster, directory.path(), "default").await?;
    client.batch().put("k2/499", "later").delete("k2/498").put("new", "later").await?;
    let later = client.get("new").await?.context("the key is missing")?.version;

    refused(&other, "belongs to another cluster").await?;
    let hidden = plan.with_extension("hidden");
    fs::rename(&plan, &hidden)?;
    refused(&cluster, "has no plan to resume from").await?;
    fs::rename(&hidden, &plan)?;
    kvctl::expect(&endpoints, &resume, 0).await?;
    refused(&cluster, "the last backup was finished").await?;
    wait::until("the pins of both runs to be released", HANG_TIMEOUT, || async {
        ensure!(client.keyspace("default").as_of(later).get("new").await.is_err());
        Ok(())
    })
    .await?;

    kvctl::expect(&other.endpoints(), &["backup", "restore", &target], 0).await?;
    let restored = other.client().await?.keyspace("default").batch_get(["k0/0", "k2/498", "k2/499", "new"]).await?;
    let lengths: Vec<_> = restored.iter().map(|entry| entry.as_ref().map(|entry| entry.value.len())).collect();
    ensure!(lengths == [Some(300), Some(300), Some(300), None], "{lengths:?}");
    cluster.finish().await?;
    other.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_a_recreated_keyspace_is_not_resumed_as_an_empty_one() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let target = directory.path().display().to_string();
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let endpoints = cluster.endpoints();
    kvctl::expect(&endpoints, &["keyspace", "create", "orders", "--shards", "1"], 0).await?;
    let plan = interrupt_backup(&cluster, directory.path(), "orders").await?;
    kvctl::recreate_keyspace(&endpoints, "orders").await?;

    let refused = kvctl::expect(&endpoints, &["backup", "create", &target, "--resume"], 1).await?;
    ensure!(refused.stderr.contains("keyspace orders was deleted and created again"), "{refused:?}");
    ensure!(!plan.with_file_name("manifest.json").exists(), "the backup counts as finished");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_not_resumed_after_a_restore_of_the_disks() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let target = directory.path().display().to_string();
    let mut cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let plan = interrupt_backup(&cluster, directory.path(), "default").await?;
    cluster.node_mut(1).kill().await?;
    fs::remove_file(cluster.node(1).data_dir().join("starts.json"))?;
    cluster.restart(1).await?;

    let refused = kvctl::expect(&cluster.endpoints(), &["backup", "create", &target, "--resume"], 1).await?;
    ensure!(refused.stderr.contains("keyspace default was restored"), "{refused:?}");
    ensure!(!plan.with_file_name("manifest.json").exists(), "the backup counts as finished");
    cluster.finish().await
}
