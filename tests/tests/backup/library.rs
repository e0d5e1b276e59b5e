//! Backup and restore through the library, without kvctl.

use anyhow::{Context as _, Result, ensure};
use kv_backup::create::{self, create};
use kv_backup::progress::Progress;
use kv_backup::restore::{self, restore};
use kv_backup::target::Target;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;

#[tokio::test(flavor = "multi_thread")]
async fn a_library_restore_is_finished_and_its_keyspace_is_not_reused() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let target = Target::open(&directory.path().display().to_string(), true)?;
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let client = cluster.client().await?;
    client.put("a", "one").await?;
    let manifest = create(&client, &target, &create::Options::default(), &Progress::default()).await?;
    client.put("a", "two").await?;

    let renamed = [("default".to_owned(), "copy".to_owned())].into();
    let options = restore::Options { renamed, ..restore::Options::default() };
    let restored = restore(&client, &target, manifest.clone(), &options, &Progress::default()).await?;
    let summary: Vec<_> = restored.iter().map(|one| (one.to.as_str(), one.at, one.written.entries)).collect();
    ensure!(summary == [("copy", manifest.timestamp(), 1)], "{restored:?}");
    ensure!(client.keyspace("copy").get("a").await?.is_some_and(|entry| entry.value == "one"));

    // An unfinished restore would be continued instead.
    let again = restore(&client, &target, manifest.clone(), &options, &Progress::default()).await;
    ensure!(again.as_ref().is_err_and(|error| error.to_string().contains("is not empty")), "{again:?}");

    // Only a request with an unknown outcome may take an existing keyspace for its own.
    let settings = &manifest.keyspaces.get("default").context("the keyspace is not backed up")?.settings;
    let created = restore::create(&client, ("copy", ""), settings).await;
    ensure!(created.as_ref().is_err_and(|error| error.to_string().contains("already exists")), "{created:?}");
    cluster.finish().await
}
