//! Bulk tools succeed over a slow link, and their data crosses the link about once.
//!
//! The batch sizes that they choose are tested in kv-client (`window`), and slow disks in `disks::slow_disks`.

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use kv_client::Client;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::network::rules::{Party, Rule};
use tempfile::TempDir;

const LINK_BYTES_PER_SECOND: u64 = 400_000;

/// The small values come first in key order, so that the size of one page does not predict the next.
const SMALL_VALUES: usize = 100;
const LARGE_VALUES: usize = 80;
const LARGE_VALUE_BYTES: usize = 16 << 10;

/// More than crosses the link in three seconds, and less than a full batch or page.
const DATA_BYTES: u64 = (LARGE_VALUES * LARGE_VALUE_BYTES) as u64;

/// One node behind a proxy, and a directory for files.
struct Fixture {
    cluster: Cluster,
    client: Client,
    directory: TempDir,
}

/// Returns the keys and values in scan order. The hash tag puts them into one slot.
fn entries() -> Vec<(String, String)> {
    let bytes = |number| if number < SMALL_VALUES { 8 } else { LARGE_VALUE_BYTES };
    (0..SMALL_VALUES + LARGE_VALUES).map(|number| (format!("{{slot}}{number:04}"), "v".repeat(bytes(number)))).collect()
}

impl Fixture {
    async fn start() -> Result<Self> {
        let cluster = Cluster::start(Settings::default().nodes(1).shards(1).breakable()).await?;
        let client = cluster.client().await?;
        Ok(Self { cluster, client, directory: tempfile::tempdir()? })
    }

    async fn with_data() -> Result<Self> {
        let fixture = Self::start().await?;
        entries().into_iter().fold(fixture.client.batch(), |batch, (key, value)| batch.put(key, value)).await?;
        Ok(fixture)
    }

    fn path(&self, name: &str) -> Result<String> {
        let path = self.directory.path().join(name);
        Ok(path.to_str().context("the path is not UTF-8")?.to_owned())
    }

    async fn run(&self, arguments: &[&str]) -> Result<()> {
        kvctl::expect(&self.cluster.endpoints(), arguments, 0).await.map(drop)
    }

    /// Runs kvctl over the slow link, and checks that the data crossed it about once.
    async fn run_slowly(&self, arguments: &[&str]) -> Result<()> {
        let network = self.cluster.network().context("the cluster has no proxies")?;
        let slow = Rule { bytes_per_second: LINK_BYTES_PER_SECOND, ..Rule::default() };
        network.rules().begin(vec![(Party::Clients, Party::Node(1), slow), (Party::Node(1), Party::Clients, slow)]);
        network.traffic().reset();
        self.run(arguments).await?;
        let sent = network.traffic().of_clients();
        network.rules().heal();
        ensure!((DATA_BYTES..DATA_BYTES * 3 / 2).contains(&sent), "{sent} bytes were sent for {DATA_BYTES}");
        Ok(())
    }

    /// Checks that the keyspace has exactly the test's entries, and stops the node.
    async fn finish(self, keyspace: &str) -> Result<()> {
        let found: Vec<_> = self.client.keyspace(keyspace).scan().stream().try_collect().await?;
        let found = found.into_iter().map(|entry| (entry.key, entry.value));
        ensure!(found.eq(entries().into_iter().map(|(key, value)| (key.into(), value.into()))), "the entries differ");
        self.cluster.finish().await
    }
}

async fn import(options: &[&str]) -> Result<()> {
    let fixture = Fixture::start().await?;
    let file = fixture.path("data.csv")?;
    let rows: Vec<_> = entries().into_iter().map(|(key, value)| format!("{key},{value}")).collect();
    std::fs::write(&file, format!("key,value\n{}\n", rows.join("\n")))?;
    fixture.run_slowly(&[&["import", file.as_str()], options].concat()).await?;
    fixture.finish("default").await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_sends_its_data_once() -> Result<()> {
    import(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_of_absent_keys_sends_its_data_once() -> Result<()> {
    import(&["--if-absent"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_receives_its_data_once() -> Result<()> {
    let fixture = Fixture::with_data().await?;
    let file = fixture.path("data.jsonl")?;
    fixture.run_slowly(&["export", &file]).await?;
    fixture.run(&["keyspace", "create", "copy", "--shards", "1"]).await?;
    fixture.run(&["-k", "copy", "import", &file]).await?;
    fixture.finish("copy").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_receives_its_data_once() -> Result<()> {
    let fixture = Fixture::with_data().await?;
    let target = fixture.path("backups")?;
    fixture.run_slowly(&["backup", "create", &target, "--rate", "1GiB"]).await?;
    fixture.run(&["backup", "restore", &target, "--rename", "default=copy"]).await?;
    fixture.finish("copy").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_sends_its_data_once() -> Result<()> {
    let fixture = Fixture::with_data().await?;
    let target = fixture.path("backups")?;
    fixture.run(&["backup", "create", &target]).await?;
    fixture.run_slowly(&["backup", "restore", &target, "--rename", "default=copy"]).await?;
    fixture.finish("copy").await
}
