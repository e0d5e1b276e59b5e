//! Restores and imports fill an empty keyspace by ingesting sorted files, and lose nothing when they are interrupted.
//!
//! The encryption of those files is tested in `security::encryption_at_rest`, and the rules for resuming a restore in
//! `backup`.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use kv_client::latest::bulk::{Limiter, SortedWriter};
use kv_client::{Batch, Client, TimeToLive};
use kv_proto::levels::INGESTION;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::replicas;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::recorder::Recorder;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::process::Child;

/// A sorted file starts when the write buffer is full.
pub(crate) const SMALL_WRITE_BUFFER: &str = "data_write_buffer = \"4MiB\"";
pub(crate) const INGESTED_FILES: &str = "kv_data_ingested_files_total";

/// Each value has a kibibyte.
const RESTORED_KEYS: usize = 6000;

/// Enough for a file that `import` sorts.
const IMPORTED_KEYS: usize = 17_000;

const KINDS: [(&str, &str); 2] = [("hash", "--shards 3"), ("range", "--range")];

type Content = BTreeMap<Bytes, Bytes>;

fn content(keys: usize) -> Content {
    (0..keys).map(|number| (format!("k{number:06}").into(), format!("{number:08}").repeat(128).into())).collect()
}

fn size((key, value): &(&Bytes, &Bytes)) -> usize {
    key.len() + value.len()
}

fn put(batch: Batch, (key, value): &(&Bytes, &Bytes)) -> Batch {
    batch.put(*key, *value)
}

/// A cluster, and a directory for its backups and import files.
struct Site {
    cluster: Cluster,
    client: Client,
    directory: tempfile::TempDir,
}

impl Site {
    async fn start(settings: Settings) -> Result<Self> {
        let cluster = Cluster::start(settings.line(SMALL_WRITE_BUFFER)).await?;
        Ok(Self { client: cluster.client().await?, cluster, directory: tempfile::tempdir()? })
    }

    /// Splits a command line. `@` stands for the directory.
    fn words(&self, line: &str) -> Vec<String> {
        line.split(' ').map(|word| word.replace('@', &self.directory.path().display().to_string())).collect()
    }

    /// Runs kvctl and returns its standard output, or its standard error if it is expected to fail.
    async fn expect(&self, line: &str, code: i32) -> Result<String> {
        let words = self.words(line);
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let ran = kvctl::expect(&self.cluster.endpoints(), &words, code).await?;
        Ok(if code == 0 { ran.stdout } else { ran.stderr })
    }

    async fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.expect(&format!("-o json {line}"), 0).await?)?)
    }

    fn spawn(&self, line: &str) -> Result<Child> {
        let mut command = kvctl::command(&self.cluster.endpoints(), &[])?;
        Ok(command.args(self.words(line)).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?)
    }

    /// Creates a keyspace with ordinary writes.
    async fn fill(&self, name: &str, options: &str) -> Result<Content> {
        self.expect(&format!("keyspace create {name} {options}"), 0).await?;
        let content = content(RESTORED_KEYS);
        let entries: Vec<_> = content.iter().collect();
        let report = Limiter::new(HANG_TIMEOUT).write_all(&self.client.keyspace(name), &entries, size, put).await;
        ensure!(report.failure.is_none(), "{report:?}");
        Ok(content)
    }

    /// Writes `@/data.csv` in descending key order, with a TTL for every key. The last line replaces the first key.
    fn write_file(&self) -> Result<Content> {
        let mut content = content(IMPORTED_KEYS);
        let mut text = "key,value,ttl\n".to_owned();
        for (key, value) in content.iter().rev() {
            writeln!(text, "{},{},1h", str::from_utf8(key)?, str::from_utf8(value)?)?;
        }
        fs::write(self.directory.path().join("data.csv"), text + "k000000,later,1h\n")?;
        content.insert("k000000".into(), "later".into());
        Ok(content)
    }

    async fn content(&self, name: &str) -> Result<Content> {
        let entries = self.client.keyspace(name).scan().stream();
        Ok(entries.map_ok(|entry| (entry.key, entry.value)).try_collect().await?)
    }

    /// Checks every key, and returns the number of files ingested so far. The scan ends unfinished files.
    async fn verify(&self, name: &str, expected: &Content) -> Result<u64> {
        let found = self.content(name).await?;
        ensure!(found == *expected, "{name} has {} keys instead of {}, or wrong values", found.len(), expected.len());
        self.cluster.counter_total(INGESTED_FILES).await
    }

    async fn ensure_expires(&self, name: &str, key: &'static str) -> Result<()> {
        let ttl = self.client.keyspace(name).ttl(key).await?;
        ensure!(matches!(ttl, Some(TimeToLive::Left(_))), "{key} in {name}: {ttl:?}");
        Ok(())
    }

    async fn first_keys(&self, name: &str) -> Result<()> {
        wait::until("the first keys", HANG_TIMEOUT, || async {
            self.client.keyspace(name).get("k000000").await?.map(drop).context("the first key is missing")
        })
        .await
    }

    /// Kills all nodes, and starts them with these failpoints.
    async fn restart(&mut self, failpoints: Option<String>) -> Result<()> {
        self.cluster.kill_all().await?;
        for number in 1..=self.cluster.nodes().count() {
            self.cluster.node_mut(number).set_failpoints(failpoints.clone());
            self.cluster.node(number).forget_failpoints_seen()?;
        }
        self.cluster.start_all().await
    }
}

/// Waits until any node has reached a failpoint.
pub(crate) async fn reached(cluster: &Cluster, failpoint: &str) -> Result<()> {
    wait::until(failpoint, HANG_TIMEOUT, || async {
        let seen = cluster.nodes().map(|node| node.failpoints_seen()).collect::<Result<Vec<_>>>()?;
        ensure!(seen.iter().any(|seen| seen.contains(failpoint)), "no node has reached the failpoint");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_of_an_incremental_chain_ingests_both_kinds_of_keyspace() -> Result<()> {
    let site = Site::start(Settings::default().nodes(1)).await?;
    let mut ingested = 0;
    for (name, options) in KINDS {
        let mut expected = site.fill(name, &format!("{options} --retention 1h")).await?;
        let source = site.client.keyspace(name);
        source.batch().put_for("k000001", "expiring", Duration::from_secs(3600)).await?;
        expected.insert("k000001".into(), "expiring".into());
        site.expect(&format!("backup create @/{name} --only {name}"), 0).await?;
        // If these keys were restored first, every batch of the full backup would overlap one of them.
        let changed: Content = expected.keys().step_by(20).map(|key| (key.clone(), "changed".into())).collect();
        changed.iter().fold(source.batch(), |batch, entry| put(batch, &entry)).delete("k000002").await?;
        expected.extend(changed);
        expected.remove(b"k000002".as_slice());
        let increment = site.json(&format!("backup create @/{name} --only {name} --incremental")).await?;
        ensure!(increment["backup"]["base"].is_string(), "{increment}");
        ensure!(site.verify(name, &expected).await? == ingested, "ordinary writes were ingested");

        let copy = format!("{name}-copy");
        let report = site.json(&format!("backup restore @/{name} --rename {name}={copy}")).await?;
        ensure!(report["keyspaces"][0]["entries"] == expected.len(), "{report}");
        let before = std::mem::replace(&mut ingested, site.verify(&copy, &expected).await?);
        ensure!(ingested > before, "the {name} keyspace was not ingested");
        site.ensure_expires(&copy, "k000001").await?;
    }
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_restore_ingests_the_missing_keys() -> Result<()> {
    let site = Site::start(Settings::default().nodes(1)).await?;
    let expected = site.fill("source", "--range").await?;
    site.expect("backup create @ --only source", 0).await?;
    let restore = "backup restore @ --rename source=copy";
    let mut slow = site.spawn(&format!("{restore} --rate 100KiB"))?;
    site.first_keys("copy").await?;
    slow.kill().await?;
    ensure!(site.content("copy").await?.len() < expected.len(), "nothing is left to restore");
    let before = site.cluster.counter_total(INGESTED_FILES).await?;
    ensure!(site.json(restore).await?["resumed"][0] == "copy");
    ensure!(site.verify("copy", &expected).await? > before, "the remaining keys were not ingested");
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_continues_through_a_split_and_a_failover() -> Result<()> {
    let mut site = Site::start(Settings::default().shards(1)).await?;
    let expected = site.fill("source", "--range").await?;
    site.expect("backup create @ --only source", 0).await?;
    let restore = site.spawn("backup restore @ --rename source=copy --rate 1MiB")?;
    site.first_keys("copy").await?;
    let mut admin = site.cluster.admin().await?;
    let shard = *admin.shard_ids("copy").await?.first().context("no shard")?;
    let leader = usize::try_from(admin.leader(shard).await?)?;
    // The split key falls inside a later batch.
    admin.split_and_wait(shard, "k004500").await?;
    site.cluster.node_mut(leader).kill().await?;
    let output = restore.wait_with_output().await?;
    ensure!(output.status.success(), "{output:?}");
    site.cluster.restart(leader).await?;
    ensure!(site.verify("copy", &expected).await? > 0, "nothing was ingested");
    replicas::check_all(&site.cluster, &Recorder::new(0)).await?;
    site.cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_sorts_a_large_file_and_ingests_it_into_both_kinds_of_keyspace() -> Result<()> {
    let site = Site::start(Settings::default().nodes(1)).await?;
    let expected = site.write_file()?;
    let mut ingested = 0;
    for (name, options) in KINDS {
        site.expect(&format!("keyspace create {name} {options}"), 0).await?;
        let refusal = site.expect(&format!("-k {name} import @/data.csv --temp-dir @/missing"), 6).await?;
        ensure!(refusal.contains("/missing") && refusal.contains("nothing was written"), "{refusal}");
        let report = site.json(&format!("-k {name} import @/data.csv --temp-dir @")).await?;
        ensure!(report["entries"] == IMPORTED_KEYS + 1, "{report}");
        let before = std::mem::replace(&mut ingested, site.verify(name, &expected).await?);
        ensure!(ingested > before, "the {name} keyspace was not ingested");
        site.ensure_expires(name, "k000001").await?;
    }
    ensure!(site.directory.path().read_dir()?.count() == 1, "a temporary file is left");

    // A keyspace with keys needs no temporary file.
    site.client.put("earlier", "1").await?;
    site.expect("import @/data.csv --temp-dir @/missing", 0).await?;

    let file = site.directory.path().join("data.csv");
    fs::write(&file, fs::read_to_string(&file)? + "late,value,never ever\n")?;
    site.expect("keyspace create empty", 0).await?;
    let refusal = site.expect("-k empty import @/data.csv --temp-dir @", 2).await?;
    ensure!(refusal.contains(&format!("line {}", IMPORTED_KEYS + 3)), "{refusal}");
    ensure!(site.content("empty").await?.is_empty(), "an invalid file was written in part");
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_import_resumes_at_the_key_that_it_names() -> Result<()> {
    let mut site = Site::start(Settings::default().nodes(1).shards(1)).await?;
    let expected = site.write_file()?;
    // The expiry index of a few thousand keys ends a sorted file. From then on, the node accepts no more writes.
    site.restart(Some("data.ingested=1*off->pause".to_owned())).await?;
    let import = site.spawn("import @/data.csv --temp-dir @")?;
    wait::until("the first file", HANG_TIMEOUT, || async {
        ensure!(site.cluster.counter_total(INGESTED_FILES).await? > 0, "none was ingested");
        Ok(())
    })
    .await?;
    let pid = import.id().and_then(|pid| Pid::from_raw(pid.try_into().ok()?)).context("the import has ended")?;
    kill_process(pid, Signal::INT)?;
    let message = String::from_utf8(import.wait_with_output().await?.stderr)?;
    let (_, rest) = message.split_once("resume with --from-key ").with_context(|| message.clone())?;
    let resume = format!("import @/data.csv --temp-dir @ --from-key {}", rest.trim());
    site.restart(None).await?;
    ensure!(site.content("default").await?.len() < expected.len(), "nothing is left to import");
    let before = site.cluster.counter_total(INGESTED_FILES).await?;
    let refusal = site.expect(&format!("{resume} --prefix other/"), 1).await?;
    ensure!(refusal.contains("has changed"), "{refusal}");
    site.expect(&resume, 0).await?;
    ensure!(site.verify("default", &expected).await? > before, "the remaining keys were not ingested");

    site.expect("keyspace create range --range", 0).await?;
    // The hexadecimal form of k016990.
    site.expect("-k range import @/data.csv --temp-dir @ --from-key 6b303136393930", 0).await?;
    site.verify("range", &expected.into_iter().skip(16_990).collect()).await?;
    site.cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_power_cut_during_an_ingestion_loses_nothing_acknowledged() -> Result<()> {
    let mut site = Site::start(Settings::default().shards(1).power_cuts()).await?;
    let content = content(RESTORED_KEYS / 2);
    let entries: Vec<_> = content.iter().collect();
    for (name, failpoint) in [("before", "data.ingest"), ("after", "data.ingested")] {
        site.expect(&format!("keyspace create {name} --range"), 0).await?;
        site.restart(Some(format!("{failpoint}=pause"))).await?;
        let keyspace = site.client.keyspace(name);
        let writer = SortedWriter::new(Limiter::new(HANG_TIMEOUT), keyspace.clone());
        let acknowledged = Cell::new(0);
        let load = async {
            for group in entries.chunks(500) {
                let report = writer.write(group, size, put).await;
                ensure!(report.failure.is_none(), "{report:?}");
                acknowledged.set(acknowledged.get() + group.len());
            }
            // The scan makes the leader ingest its file, while those of the followers are unfinished.
            site.content(name).await
        };
        tokio::select! {
            loaded = load => anyhow::bail!("no node stopped at {failpoint}: {:?}", loaded.map(|found| found.len())),
            reached = reached(&site.cluster, failpoint) => reached?,
        }
        // Without such disks, the harness has reported the skip, and the nodes are only killed.
        if site.cluster.can_cut_power() {
            site.cluster.cut_power().await?;
        }
        site.restart(None).await?;
        let found = site.content(name).await?;
        ensure!(acknowledged.get() > 0 && found.len() >= acknowledged.get(), "{} of {acknowledged:?}", found.len());
        ensure!(found.iter().eq(content.iter().take(found.len())), "keys are missing or wrong after {failpoint}");
        replicas::check_all(&site.cluster, &Recorder::new(0)).await?;
    }
    site.cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn below_the_feature_level_a_restore_and_an_import_are_ordinary_writes() -> Result<()> {
    let mut site = Site::start(Settings::default().nodes(1).shards(1)).await?;
    site.cluster.kill_all().await?;
    site.cluster.node(1).wipe()?;
    site.cluster.node_mut(1).set_known_level(Some(INGESTION - 1));
    site.cluster.start_all().await?;
    site.client = site.cluster.client().await?;
    let expected = site.fill("source", "--range").await?;
    site.expect("backup create @/backups --only source", 0).await?;
    site.expect("backup restore @/backups --rename source=copy", 0).await?;
    site.verify("copy", &expected).await?;
    let expected = site.write_file()?;
    site.expect("import @/data.csv --temp-dir @/missing", 0).await?;
    ensure!(site.verify("default", &expected).await? == 0, "a file was ingested");
    site.cluster.finish().await
}
