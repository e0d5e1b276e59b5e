//! An interrupted restore resumes when the same command runs again, and never mixes two backups.
//!
//! Until then, doctor, the console and new backups warn about the unfinished restore.

use std::collections::BTreeMap;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use kv_client::{Client, Entry};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::command_output::CommandOutput;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::time::timeout;

/// A large keyspace takes several write requests. Its values compress well, so its files are verified quickly.
const LARGE_KEYS: usize = 30;
const VALUE_BYTES: usize = 100_000;

/// Lets the first large write request through, and delays the second one for many seconds.
const SLOW_RATE: &str = "30KiB";

/// A cluster of one node, and a backup target.
struct Fixture {
    cluster: Cluster,
    client: Client,
    target: tempfile::TempDir,
}

impl Fixture {
    async fn start(settings: Settings) -> Result<Self> {
        let cluster = Cluster::start(settings.nodes(1).shards(1)).await?;
        Ok(Self { client: cluster.client().await?, cluster, target: tempfile::tempdir()? })
    }

    /// Splits a command line. `@` stands for the target.
    fn words(&self, line: &str) -> Vec<String> {
        line.split(' ').map(|word| word.replace('@', &self.target.path().display().to_string())).collect()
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

    async fn fill(&self, keyspace: &str, keys: usize) -> Result<()> {
        self.expect(&format!("keyspace create {keyspace} --shards 1 --retention 1h"), 0).await?;
        let bytes = if keys == LARGE_KEYS { VALUE_BYTES } else { 1 };
        for number in 0..keys {
            self.client.keyspace(keyspace).put(format!("k{number:02}"), vec![b'x'; bytes]).await?;
        }
        Ok(())
    }

    async fn entries(&self, keyspace: &str) -> Result<Vec<Entry>> {
        // A Redis database also has the pages of its lists.
        let prefix = if keyspace.starts_with("redis") { "list" } else { "" };
        Ok(self.client.keyspace(keyspace).scan().prefix(prefix).stream().try_collect().await?)
    }

    async fn content(&self, keyspace: &str) -> Result<BTreeMap<Bytes, Bytes>> {
        Ok(self.entries(keyspace).await?.into_iter().map(|entry| (entry.key, entry.value)).collect())
    }

    /// Signals a slow restore once `keyspace` has two keys. Returns the command's standard error.
    async fn interrupt(&self, line: &str, keyspace: &str, signal: Signal) -> Result<String> {
        let mut command = kvctl::command(&self.cluster.endpoints(), &[])?;
        if let Some(secured) = self.cluster.secured() {
            command.arg("--cluster-secret").arg(secured.file);
        }
        let child = command.args(self.words(line)).args(["--rate", SLOW_RATE]).stderr(Stdio::piped()).spawn()?;
        wait::until("the first restored keys", HANG_TIMEOUT, || async {
            ensure!(self.entries(keyspace).await?.len() >= 2, "{keyspace} has too few keys");
            Ok(())
        })
        .await?;
        let pid = child.id().and_then(|pid| Pid::from_raw(pid.try_into().ok()?)).context("the restore has ended")?;
        kill_process(pid, signal)?;
        let output = child.wait_with_output().await?;
        ensure!(!output.status.success(), "the restore finished before the signal");
        Ok(String::from_utf8(output.stderr)?)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_restore_of_an_encrypted_chain_continues_with_its_own_backup() -> Result<()> {
    let fixture = Fixture::start(Settings::default().encrypted()).await?;
    for (keyspace, keys) in [("a", 2), ("b", LARGE_KEYS), ("c", 2)] {
        fixture.fill(keyspace, keys).await?;
    }
    let source = fixture.client.keyspace("b");
    fixture.expect("backup create @", 0).await?;
    source.delete("k28").await?;
    source.put("k29", "changed").await?;
    let own = fixture.json("backup create @ --incremental").await?["backup"].take();
    ensure!(own["base"].is_string(), "{own}");
    let mut expected = fixture.content("b").await?;
    let restore = "backup restore @ --only a,b,c --rename a=a2 --rename b=b2 --rename c=c2";
    fixture.interrupt(restore, "b2", Signal::KILL).await?;
    let mut written = fixture.entries("b2").await?;
    ensure!(written.len() < expected.len(), "nothing is left to restore");
    ensure!(written.iter().all(|entry| expected.contains_key(&entry.key)), "a scan lists an internal row");

    let diagnosis = kvctl::expect(&fixture.cluster.endpoints(), &["doctor", "-o", "json"], 5).await?.stdout;
    ensure!(diagnosis.contains("keyspaces b2 and c2") && diagnosis.contains("--rename c=c2"), "{diagnosis}");
    let elsewhere = tempfile::tempdir()?;
    // Doctor must not try to read the keyspaces for a user that may not, because the refusals would be audited.
    let key = elsewhere.path().join("observer.key").display().to_string();
    fixture.expect("role create observer --grant observe", 0).await?;
    fixture.expect("user create observer --role observer --no-password", 0).await?;
    fixture.expect(&format!("api-key create observer --out {key}"), 0).await?;
    let ca = fixture.cluster.secured().context("no secret")?.fingerprint.to_string();
    let mut doctor = kvctl::command(&fixture.cluster.endpoints(), &[])?;
    let observed = CommandOutput::of(doctor.env("KV_TLS_CA", ca).env("KV_TOKEN_FILE", key).arg("doctor")).await?;
    ensure!(observed.stdout.contains("found (1 node"), "{observed:?}");
    fixture.expect("balance resume", 0).await?;
    let events = fixture.json("audit query").await?["events"].take();
    ensure!(events.as_array().context("no events")?.iter().all(|event| event["outcome"] == "ok"), "{events}");
    let other_target = elsewhere.path().display().to_string();
    let back_up = ["backup", "create", &other_target, "--only", "b2"];
    let partial = kvctl::expect(&fixture.cluster.endpoints(), &back_up, 0).await?.stderr;
    ensure!(partial.contains("is running or was interrupted"), "{partial}");
    fixture.expect("keyspace create sorted --range", 0).await?;
    fixture.expect(&format!("backup create {other_target} --only sorted"), 0).await?;
    let refusal =
        fixture.expect(&format!("backup restore {other_target} --only sorted --rename sorted=redis7"), 1).await?;
    ensure!(refusal.contains("stores a Redis database"), "{refusal}");

    source.put("newer", "1").await?;
    let newer = fixture.json("backup create @").await?["backup"]["id"].take();
    let other = format!("backup restore @ --backup {} --only b --rename b=b2", newer.as_str().context("an ID")?);
    let refusal = fixture.expect(&other, 1).await?;
    ensure!(refusal.contains("unfinished restore") && refusal.contains("--rename c=c2"), "{refusal}");
    // The older backup of a forgotten restore must not replace newer values.
    let overwritten = fixture.json(&format!("{restore} --overwrite --dry-run")).await?;
    ensure!(overwritten["backup"] == newer && overwritten["warnings"].to_string().contains("b2"), "{overwritten}");

    // Applications already use the keyspaces: their writes stay, and the complete keyspace is left alone.
    let changed = written.pop().context("a key")?.key;
    fixture.client.keyspace("b2").put(changed.clone(), "by an application").await?;
    expected.insert(changed, "by an application".into());
    fixture.client.keyspace("a2").delete("k00").await?;
    let mut watch = fixture.client.keyspace("c2").watch().await?;
    let report = fixture.json(restore).await?;
    ensure!(report["backup"] == own["id"] && report["resumed"] == json!(["a2", "b2"]), "{report}");
    ensure!(report["keyspaces"][1]["entries"] == expected.len(), "{report}");
    ensure!(fixture.content("b2").await? == expected, "b2 differs from its backup");
    let now = fixture.entries("b2").await?;
    ensure!(written.iter().all(|entry| now.contains(entry)), "a restored key was written again");
    ensure!(fixture.entries("a2").await?.len() == 1 && fixture.content("c2").await? == fixture.content("c").await?);
    fixture.client.keyspace("c2").put("kend", "1").await?;
    loop {
        let event = timeout(HANG_TIMEOUT, watch.next()).await?.context("the watch has ended")??;
        let keys: Vec<_> = event.changes.iter().filter_map(|change| Some(&change.entry.as_ref()?.key)).collect();
        ensure!(keys.iter().all(|key| key.starts_with(b"k")), "a watch delivers an internal row: {keys:?}");
        if keys.iter().any(|key| *key == "kend") {
            break;
        }
    }
    let settings = fixture.expect("keyspace list", 0).await?;
    ensure!(settings.matches("1h 0m").count() == 6, "the retention was not restored: {settings}");
    let refusal = fixture.expect(restore, 1).await?;
    ensure!(refusal.contains("is not empty"), "{refusal}");
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_point_in_time_restore_keeps_its_time_while_the_archive_grows() -> Result<()> {
    let fixture = Fixture::start(Settings::default()).await?;
    fixture.fill("b", LARGE_KEYS).await?;
    let words = fixture.words("backup archive @ --interval 200ms");
    let mut archiver =
        kvctl::start(&fixture.cluster.endpoints(), &words.iter().map(String::as_str).collect::<Vec<_>>())?;
    let has_started = || async { fixture.target.path().join("archive").exists().then_some(()).context("no archive") };
    wait::until("the archive to start", HANG_TIMEOUT, has_started).await?;
    fixture.expect("backup create @", 0).await?;
    let archive_key = async |key: &'static str| {
        fixture.client.keyspace("b").put(key, "1").await?;
        let keys = fixture.entries("b").await?.len();
        wait::until("the archive to have the key", HANG_TIMEOUT, || async {
            let report = fixture.json("backup restore @ --only b --rename b=dry --at latest --dry-run").await?;
            ensure!(report["keyspaces"][0]["entries"] == keys, "{report}");
            Ok(())
        })
        .await
    };
    archive_key("archived").await?;
    let expected = fixture.content("b").await?;
    let restore = "backup restore @ --only b --rename b=b2 --at latest";
    let message = fixture.interrupt(restore, "b2", Signal::INT).await?;
    ensure!(message.contains("run the same command again"), "{message}");
    archive_key("later").await?;
    fixture.expect("backup create @", 0).await?;
    ensure!(fixture.json(restore).await?["resumed"] == json!(["b2"]));
    ensure!(fixture.content("b2").await? == expected, "b2 is not the state at the first attempt");
    archiver.kill().await?;
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_restore_writes_the_missing_redis_values_whole() -> Result<()> {
    const LISTS: usize = 12;
    let fixture = Fixture::start(Settings::default()).await?;
    let redis = async |database, line: String| {
        fixture.client.redis(database).timeout(HANG_TIMEOUT).execute(line.split(' ')).await
    };
    let elements: String = (0..50).map(|number| format!(" {number:05000}")).collect();
    for list in 0..LISTS {
        redis(0, format!("RPUSH list{list}{elements}")).await?;
    }
    fixture.expect("backup create @", 0).await?;
    let restore = "backup restore @ --only redis0 --rename redis0=redis1";
    fixture.interrupt(restore, "redis1", Signal::KILL).await?;
    let mut written = fixture.entries("redis1").await?;
    ensure!(written.len() < LISTS, "nothing is left to restore");
    // The restore records no position, so it also brings back a key that it had already written.
    let deleted = written.pop().context("a key")?.key;
    redis(1, format!("DEL {}", std::str::from_utf8(&deleted)?)).await?;
    let report = fixture.json(restore).await?;
    ensure!(report["keyspaces"][0]["entries"] == LISTS, "{report}");
    for list in 0..LISTS {
        let read = format!("LRANGE list{list} 0 -1");
        ensure!(redis(1, read.clone()).await? == redis(0, read).await?, "list{list} differs");
    }
    let now = fixture.entries("redis1").await?;
    ensure!(written.iter().all(|entry| now.contains(entry)), "a restored value was written again");
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_warns_when_it_backs_up_an_unfinished_restore() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let settings = Settings::default().line(format!("backup_folder = {:?}", directory.path()));
    let fixture = Fixture::start(settings.expect("a backup has copied an unfinished restore")).await?;
    fixture.fill("b", LARGE_KEYS).await?;
    fixture.expect("backup create @", 0).await?;
    let restore = "backup restore @ --only b --rename b=b2";
    fixture.interrupt(restore, "b2", Signal::KILL).await?;
    fixture.expect(&format!("backup schedule create nightly {}", directory.path().display()), 0).await?;
    let (endpoints, address) = (fixture.cluster.endpoints(), fixture.cluster.node(1).http_address());

    let warning = "a restore into b2 was running or had been interrupted";
    let run = kvctl::expect(&endpoints, &["backup", "schedule", "run", "nightly"], 0).await?;
    ensure!(run.stderr.contains(warning), "{run:?}");
    wait::until("the catalog to have the warning", HANG_TIMEOUT, || async {
        ensure!(fixture.json("backup schedule list").await?["schedules"][0]["warning"].to_string().contains(warning));
        Ok(())
    })
    .await?;
    let diagnosis = kvctl::expect(&endpoints, &["doctor", "--quick", "-o", "json"], 5).await?.stdout;
    ensure!(diagnosis.contains("backup-incomplete"), "{diagnosis}");
    let (_, page) = http::get(&address, "/console/backups").await?;
    ensure!(page.contains(warning), "{page}");

    fixture.expect(restore, 0).await?;
    ensure!(fixture.json("backup schedule run nightly").await?["warning"] == "");
    wait::until("the next backup to clear the warning", HANG_TIMEOUT, || async {
        ensure!(fixture.json("backup schedule list").await?["schedules"][0]["warning"] == "");
        Ok(())
    })
    .await?;
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_console_reports_an_unfinished_restore() -> Result<()> {
    let fixture = Fixture::start(Settings::default()).await?;
    fixture.fill("b", LARGE_KEYS).await?;
    fixture.expect("backup create @", 0).await?;
    fixture.interrupt("backup restore @ --only b --rename b=b2", "b2", Signal::KILL).await?;
    let address = fixture.cluster.node(1).http_address();
    wait::until("the alert", HANG_TIMEOUT, || async {
        let (_, page) = http::get(&address, "/console/alerts").await?;
        ensure!(page.contains("restore-unfinished") && page.contains("a restore into keyspace b2 is"), "{page}");
        Ok(())
    })
    .await?;
    fixture.cluster.finish().await
}
