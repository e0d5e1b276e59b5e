//! `prune` and `delete` leave a target whose listed times can be restored, and without values that no restore needs.
//!
//! Not here: random histories of a target, which are a unit test of kv-backup.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::{Client, Timestamp};
use kv_proto::datetime::format_unix_millis;
use kv_proto::levels::MERGED_JOURNALS;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::files::files_below;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use serde_json::Value;
use tokio::process::Child;

/// The pause before each listing, which starts a process.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A cluster of one node whose default keyspace has a retention, and a target with one backup.
struct Site {
    cluster: Cluster,
    client: Client,
    target: String,
    directory: tempfile::TempDir,
}

impl Site {
    async fn start() -> Result<Self> {
        Self::of(Cluster::start(Settings::default().nodes(1).shards(1)).await?).await
    }

    async fn of(cluster: Cluster) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let site = Self {
            client: cluster.client().await?,
            cluster,
            target: directory.path().display().to_string(),
            directory,
        };
        site.run("keyspace update default --retention 1h").await?;
        site.run("backup create TARGET").await?;
        Ok(site)
    }

    async fn run(&self, command: &str) -> Result<Value> {
        let command = format!("-o json {}", command.replace("TARGET", &self.target));
        let output = kvctl::expect(&self.cluster.endpoints(), &command.split(' ').collect::<Vec<_>>(), 0).await?;
        Ok(serde_json::from_str(&output.stdout)?)
    }

    fn archive(&self) -> Result<Child> {
        kvctl::start(&self.cluster.endpoints(), &["backup", "archive", &self.target, "--interval", "100ms"])
    }

    /// Returns the row of a keyspace in the list of restorable times.
    async fn listed(&self, keyspace: &str) -> Result<Value> {
        let listed = self.run("backup list TARGET").await?;
        let rows = listed.pointer("/clusters/0/restorable").and_then(Value::as_array).context("no ranges")?;
        rows.iter().find(|row| row["keyspace"] == keyspace).cloned().with_context(|| listed.to_string())
    }

    /// Writes a key, and waits until the list shows its time.
    async fn put_archived(&self, keyspace: &str, key: &str, value: &str) -> Result<Timestamp> {
        let written = self.client.keyspace(keyspace).put(key.to_owned(), value.to_owned()).await?;
        self.await_archived(keyspace, written.millis()).await.map(|()| Timestamp::from_millis(written.millis()))
    }

    async fn await_archived(&self, keyspace: &str, at_ms: u64) -> Result<()> {
        wait::until("the archive to have the write", HANG_TIMEOUT, || async {
            tokio::time::sleep(POLL_INTERVAL).await;
            let row = self.listed(keyspace).await?;
            ensure!(row.get("until_ms").and_then(Value::as_u64) >= Some(at_ms), "{row}");
            Ok(())
        })
        .await
    }
}

fn holds(directory: &Path, value: &str) -> Result<bool> {
    let files: Vec<Vec<u8>> = files_below(directory)?.iter().map(std::fs::read).collect::<Result<_, _>>()?;
    Ok(files.iter().any(|file| file.windows(value.len()).any(|window| window == value.as_bytes())))
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_keeps_the_changes_after_a_baseline_that_later_backups_omit() -> Result<()> {
    let site = Site::start().await?;
    let mut archiver = site.archive()?;
    site.run("keyspace create shop --retention 1h --shards 1").await?;
    site.await_archived("shop", 1).await?;
    for number in 0..7 {
        site.put_archived("shop", &format!("order{number}"), "paid").await?;
    }
    archiver.kill().await?;
    site.run("backup create TARGET --only default").await?;
    site.run("backup prune TARGET --keep 0s").await?;
    let restored = site.run("backup restore TARGET --at latest --only shop --rename shop=copy").await?;
    ensure!(restored.pointer("/keyspaces/0/entries") == Some(&7.into()), "{restored}");
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_removes_the_old_values_of_a_keyspace_that_is_rarely_written() -> Result<()> {
    const CARD: &str = "4929-1867-0351-7724";
    let site = Site::start().await?;
    let mut archiver = site.archive()?;
    site.put_archived("default", "card", CARD).await?;
    site.put_archived("default", "card", "removed").await?;
    archiver.kill().await?;
    ensure!(holds(site.directory.path(), CARD)?, "the value was not archived");
    site.run("backup create TARGET").await?;
    site.run("backup prune TARGET --keep 0s").await?;
    ensure!(!holds(site.directory.path(), CARD)?, "the value is still in the target");

    // The archive goes on from the backup.
    let _archiver = site.archive()?;
    site.put_archived("default", "later", "1").await?;
    let restored = site.run("backup restore TARGET --at latest --rename default=copy").await?;
    ensure!(restored.pointer("/keyspaces/0/entries") == Some(&2.into()), "{restored}");
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_the_backup_from_which_an_archiver_resumed_shows_the_gap() -> Result<()> {
    // At this level a merge carries no journal over, so the archiver's position is lost.
    let mut cluster = Cluster::start(Settings::default().nodes(1).shards(2)).await?;
    cluster.node_mut(1).kill().await?;
    cluster.node(1).wipe()?;
    cluster.node_mut(1).set_known_level(Some(MERGED_JOURNALS - 1));
    cluster.restart(1).await?;
    let mut site = Site::of(cluster).await?;
    let mut archiver = site.archive()?;
    let before = site.put_archived("default", "before", "1").await?;
    archiver.kill().await?;
    let missed = site.client.put("missed", "1").await?;
    let shard = *site.cluster.admin().await?.shard_ids("default").await?.first().context("a shard")?;
    // A merge fails while the archiver's last barrier is pinned.
    wait::until("the merge", HANG_TIMEOUT, || async { site.cluster.admin().await?.merge_and_wait(shard).await })
        .await?;
    site.cluster.node_mut(1).kill().await?;
    site.cluster.restart(1).await?;
    site.client.get("missed").await?;
    let created = site.run("backup create TARGET").await?;
    let id = created.pointer("/backup/id").and_then(Value::as_str).context("no ID")?;
    let mut archiver = site.archive()?;
    let after = site.put_archived("default", "after", "1").await?;
    archiver.kill().await?;

    let deleted = site.run(&format!("backup delete TARGET {id} --yes")).await?;
    let row = site.listed("default").await?;
    let until_ms = row["until_ms"].as_u64().context("no end")?;
    ensure!((before.millis()..missed.millis()).contains(&until_ms), "{row}");
    ensure!(row.pointer("/periods/0/ends_in_gap") == Some(&true.into()), "{row}");
    ensure!(deleted.pointer("/lost_times/0/until_ms").and_then(Value::as_u64) >= Some(after.millis()), "{deleted}");
    site.run(&format!("backup restore TARGET --at {} --dry-run --overwrite", format_unix_millis(until_ms))).await?;

    // The next archiver closes the gap with a baseline.
    let _archiver = site.archive()?;
    site.await_archived("default", after.millis()).await?;
    site.cluster.finish().await
}
