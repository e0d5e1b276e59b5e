//! Point-in-time recovery from backups and the change archive.
//!
//! A keyspace that is created, deleted or stalled does not hold back the recovery of the others. A shard merge while
//! the archiver is down loses no write. A key keeps its exact expiry time through restore, import and replication.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use futures::TryStreamExt as _;
use kv_backup::baseline::Baselines;
use kv_backup::error::BackupError;
use kv_backup::keyspaces::serving;
use kv_backup::listing::Listed;
use kv_backup::manifest::Manifest;
use kv_backup::target::Target;
use kv_client::{Client, Keyspace, Timestamp};
use kv_proto::datetime;
use kv_proto::levels::MERGED_JOURNALS;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::files::files_below;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use serde_json::Value;
use tokio::process::Child;
use tokio::sync::SetOnce;
use tokio::time::timeout;

/// The pause before each dry run, which starts a process and reads the whole target.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A cluster of one node and a backup target.
struct Fixture {
    cluster: Cluster,
    client: Client,
    target: String,
    _directory: tempfile::TempDir,
}

/// The result of a restore: the number of keys and the timestamp of each keyspace.
#[derive(Debug)]
struct Restored {
    keys: BTreeMap<String, u64>,
    timestamps: Vec<String>,
    warnings: String,
}

impl Fixture {
    async fn start() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
        let target = directory.path().join("backups").display().to_string();
        Ok(Self { client: cluster.client().await?, cluster, target, _directory: directory })
    }

    /// A cluster whose node knows only this feature level.
    async fn start_at_level(level: u32) -> Result<Self> {
        let mut fixture = Self::start().await?;
        fixture.cluster.node_mut(1).kill().await?;
        fixture.cluster.node(1).wipe()?;
        fixture.cluster.node_mut(1).set_known_level(Some(level));
        fixture.cluster.restart(1).await?;
        fixture.client = fixture.cluster.client().await?;
        Ok(fixture)
    }

    async fn run(&self, arguments: &[&str]) -> Result<String> {
        Ok(kvctl::expect(&self.cluster.endpoints(), arguments, 0).await?.stdout)
    }

    async fn create(&self, name: &str, shards: &str) -> Result<Keyspace> {
        self.run(&["keyspace", "create", name, "--retention", "1h", "--shards", shards]).await?;
        Ok(self.client.keyspace(name))
    }

    fn archive(&self, options: &[&str]) -> Result<Child> {
        let arguments = [&["backup", "archive", &self.target, "--interval", "300ms"], options].concat();
        kvctl::start(&self.cluster.endpoints(), &arguments)
    }

    async fn restore(&self, target: &str, options: &[&str]) -> Result<Restored> {
        let output = self.run(&[&["-o", "json", "backup", "restore", target], options].concat()).await?;
        let output: Value = serde_json::from_str(&output)?;
        let keyspaces = output.get("keyspaces").and_then(Value::as_array).context("keyspaces")?;
        let keys = |one: &Value| Some((one["from"].as_str()?.to_owned(), one["entries"].as_u64()?));
        let archived = keyspaces.iter().filter(|one| one["from"] != "default");
        Ok(Restored {
            keys: archived.clone().filter_map(keys).collect(),
            timestamps: archived.map(|one| one["timestamp"].to_string()).collect(),
            warnings: output.get("warnings").map(Value::to_string).unwrap_or_default(),
        })
    }

    /// Waits until the latest state has these numbers of keys, besides the default keyspace, and satisfies `check`.
    async fn await_latest(&self, keys: &[(&str, u64)], check: impl Fn(&Restored) -> bool) -> Result<Restored> {
        let keys: BTreeMap<_, _> = keys.iter().map(|(name, keys)| ((*name).to_owned(), *keys)).collect();
        wait::until(&format!("the archive to hold {keys:?}"), HANG_TIMEOUT, || async {
            tokio::time::sleep(POLL_INTERVAL).await;
            let restored = self.restore(&self.target, &["--at", "latest", "--dry-run", "--overwrite"]).await?;
            ensure!(restored.keys == keys && check(&restored), "{restored:?}");
            Ok(restored)
        })
        .await
    }
}

/// The default keyspace has no retention in these tests, so every restore of the latest state names it.
fn warns_only_of_default(restored: &Restored) -> bool {
    let warnings: Vec<String> = serde_json::from_str(&restored.warnings).unwrap_or_default();
    matches!(warnings.as_slice(), [only] if only.starts_with("keyspace default has no archive"))
}

async fn put(keyspace: &Keyspace, keys: std::ops::Range<u32>) -> Result<()> {
    for key in keys {
        keyspace.put(format!("k{key}"), "value").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_recreated_new_and_stalled_keyspaces_do_not_delay_recovery_of_others() -> Result<()> {
    let fixture = Fixture::start().await?;
    let orders = fixture.create("orders", "1").await?;
    put(&fixture.create("scratch", "1").await?, 0..1).await?;
    put(&fixture.create("again", "1").await?, 0..7).await?;
    fixture.run(&["backup", "create", &fixture.target]).await?;
    let mut archive = fixture.archive(&[])?;
    put(&orders, 0..1).await?;
    let is_one_time = |restored: &Restored| restored.timestamps.windows(2).all(|pair| pair.first() == pair.last());
    fixture.await_latest(&[("again", 7), ("orders", 1), ("scratch", 1)], is_one_time).await?;

    for name in ["scratch", "again"] {
        fixture.run(&["keyspace", "delete", name, "--yes"]).await?;
    }
    put(&fixture.create("fresh", "1").await?, 0..3).await?;
    wait::until("the name to be free", HANG_TIMEOUT, || fixture.create("again", "1")).await?;
    put(&fixture.cluster.client().await?.keyspace("again"), 10..12).await?;
    put(&orders, 1..4).await?;
    let latest = fixture.await_latest(&[("again", 2), ("fresh", 3), ("orders", 4)], |_| true).await?;
    ensure!(latest.warnings.contains("keyspace scratch was deleted"), "{latest:?}");
    let listed = fixture.run(&["backup", "list", &fixture.target]).await?;
    ensure!(listed.matches("done").count() == 1, "baselines are listed: {listed}");

    // From here on the archives of `again` and `fresh` are stalled.
    archive.kill().await?;
    let mut archive = fixture.archive(&["--only", "orders"])?;
    put(&orders, 4..6).await?;
    let latest = fixture.await_latest(&[("again", 2), ("fresh", 3), ("orders", 6)], |_| true).await?;
    ensure!(latest.warnings.contains("keyspace fresh is restored only up to"), "{latest:?}");
    archive.kill().await?;

    let other = Fixture::start().await?;
    let late = ["backup", "restore", &fixture.target, "--only", "orders,fresh", "--at", "0s"];
    let refused = kvctl::expect(&other.cluster.endpoints(), &late, 1).await?.stderr;
    let last = refused.split_whitespace().find_map(|word| word.strip_suffix("Z:")).context(refused.clone())?;
    other.restore(&fixture.target, &["--only", "orders,fresh", "--at", &format!("{last}Z"), "--dry-run"]).await?;
    ensure!(other.restore(&fixture.target, &["--at", "latest"]).await?.keys == latest.keys);
    let again = other.client.keyspace("again").batch_get(["k0", "k10"]).await?;
    ensure!(matches!(again.as_slice(), [None, Some(_)]), "{again:?}");
    other.restore(&fixture.target, &["--at", "latest", "--only", "scratch"]).await?;
    ensure!(
        other.client.keyspace("scratch").get("k0").await?.is_some(),
        "the deleted keyspace was not restored by name"
    );
    fixture.cluster.finish().await?;
    other.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_needs_a_deleted_base_backup_names_it_and_an_earlier_time() -> Result<()> {
    let fixture = Fixture::start().await?;
    let orders = fixture.create("orders", "1").await?;
    for (keys, options) in [(0..1, &[][..]), (1..2, &[]), (2..3, &["--incremental"])] {
        put(&orders, keys).await?;
        fixture.run(&[&["backup", "create", &fixture.target, "--only", "orders"], options].concat()).await?;
    }
    let backups = kv_backup::listing::list(&Target::open(&fixture.target, false)?).await?;
    let [_, Listed::Done(base), Listed::Done(_)] = &backups[..] else { bail!("{backups:?}") };
    fixture.run(&["backup", "delete", &fixture.target, &base.id, "--yes"]).await?;

    let restore = ["backup", "restore", &fixture.target, "--rename", "orders=copy", "--at"];
    let refusal = kvctl::expect(&fixture.cluster.endpoints(), &[&restore[..], &["latest"]].concat(), 5).await?.stderr;
    ensure!(refusal.contains(&format!("its base backup {} was deleted", base.id)), "{refusal}");
    let advice = refusal.split_once("--only orders --at ").and_then(|(_, rest)| rest.split_whitespace().next());
    fixture.run(&[&restore[..], &[advice.with_context(|| refusal.clone())?, "--only", "orders"]].concat()).await?;
    ensure!(fixture.client.keyspace("copy").scan().count().await? == 1);
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_baseline_of_a_deleted_keyspace_is_not_reported_as_failed() -> Result<()> {
    let fixture = Fixture::start().await?;
    fixture.run(&["backup", "create", &fixture.target]).await?;
    let baselines = Baselines::default();
    for name in ["deleted", "kept"] {
        put(&fixture.create(name, "1").await?, 0..1).await?;
        baselines.request(name, Timestamp::from_millis(1));
    }
    // The request is not cancelled, as if the archiver had not yet noticed the deletion.
    fixture.run(&["keyspace", "delete", "deleted", "--yes"]).await?;
    wait::until("the keyspace to be deleted", HANG_TIMEOUT, || async {
        ensure!(serving(&fixture.client).await?.iter().all(|keyspace| keyspace.name != "deleted"));
        Ok(())
    })
    .await?;

    let target = Target::open(&fixture.target, true)?;
    let first_report = SetOnce::new();
    let report = |made: Result<Manifest, BackupError>| drop(first_report.set(made));
    let made = tokio::select! {
        never = baselines.run(&fixture.client, &target, &report) => match never {},
        made = timeout(HANG_TIMEOUT, first_report.wait()) => made?,
    };
    // Baselines are made in the order of their names, so a report for the deleted keyspace would come first.
    ensure!(made.as_ref().is_ok_and(|manifest| manifest.keyspaces.contains_key("kept")), "{made:?}");
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_merge_while_the_archiver_and_a_watcher_are_down_leaves_no_gap() -> Result<()> {
    let mut fixture = Fixture::start().await?;
    let orders = fixture.create("orders", "3").await?;
    fixture.run(&["backup", "create", &fixture.target]).await?;
    let mut archive = fixture.archive(&[])?;
    put(&orders, 0..5).await?;
    fixture.await_latest(&[("orders", 5)], |_| true).await?;
    archive.kill().await?;
    let position = orders.watch().await?.position();

    put(&orders, 5..12).await?;
    // A transaction's journal entries are later than its commit timestamp.
    let batch = (12..20).fold(orders.batch(), |batch, key| batch.put(format!("k{key}"), "value"));
    batch.await?;
    let between = datetime::format_unix_millis(orders.put("k20", "value").await?.millis());
    // `--at` has a resolution of one millisecond.
    tokio::time::sleep(Duration::from_millis(2)).await;
    orders.delete("k0").await?;
    let mut admin = fixture.cluster.admin().await?;
    let shards = admin.shard_ids("orders").await?;
    for left_shard in shards.iter().rev().skip(1) {
        admin.merge_and_wait(*left_shard).await?;
    }
    ensure!(admin.shard_ids("orders").await?.len() == 1);
    // Only the disk has the changes now.
    fixture.cluster.node_mut(1).kill().await?;
    fixture.cluster.restart(1).await?;

    let mut watch = orders.watch().after(position).await?;
    let mut changed = Vec::new();
    while changed.len() < 17 {
        let commit = timeout(HANG_TIMEOUT, watch.try_next()).await??.context("the watch ended")?;
        changed.extend(commit.events.iter().map(|event| String::from_utf8_lossy(event.key()).into_owned()));
    }
    let expected: BTreeSet<_> = (5..=20).chain([0]).map(|key| format!("k{key}")).collect();
    ensure!(BTreeSet::from_iter(changed.clone()) == expected, "{changed:?}");

    let _archive = fixture.archive(&[])?;
    fixture.await_latest(&[("orders", 20)], warns_only_of_default).await?;
    let options = ["--only", "orders", "--at", &between, "--dry-run", "--overwrite"];
    let restored = fixture.restore(&fixture.target, &options).await?;
    ensure!(restored.keys.get("orders") == Some(&21), "{restored:?}");
    ensure!(!Path::new(&fixture.target).join("baselines").exists(), "the archiver needed a baseline");
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_larger_than_one_archive_file_is_restored_completely() -> Result<()> {
    let fixture = Fixture::start().await?;
    let large = fixture.create("large", "1").await?;
    fixture.run(&["backup", "create", &fixture.target]).await?;
    // A file is full at 16 MiB. This value cannot be compressed, and is longer than a compression block.
    let mut value = vec![0_u8; 500_000];
    rand::fill(value.as_mut_slice());
    for key in 0..36 {
        large.put(format!("k{key}"), value.clone()).await?;
    }
    large.delete("k0").await?;
    // The archive starts at the backup's position, so its first segment has all of these changes.
    let mut archive = fixture.archive(&[])?;
    wait::until("the segment's second file", HANG_TIMEOUT, || async {
        let files = files_below(&Path::new(&fixture.target).join("archive"))?;
        ensure!(files.iter().any(|file| file.display().to_string().ends_with("-0002")), "{files:?}");
        Ok(())
    })
    .await?;
    archive.kill().await?;
    let options = ["--at", "latest", "--only", "large", "--rename", "large=copy"];
    let restored = fixture.restore(&fixture.target, &options).await?;
    ensure!(restored.keys.get("large") == Some(&35), "{restored:?}");
    let copy = fixture.client.keyspace("copy");
    ensure!(copy.get("k0").await?.is_none(), "the deleted key is restored");
    for key in ["k1", "k35"] {
        ensure!(copy.get(key).await?.is_some_and(|entry| entry.value == value), "{key} differs");
    }
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_around_a_merge_that_the_archiver_missed_are_restored() -> Result<()> {
    // This merge carries no journal, so the archive gets a gap and a baseline.
    let mut fixture = Fixture::start_at_level(MERGED_JOURNALS - 1).await?;
    let orders = fixture.create("orders", "2").await?;
    fixture.run(&["backup", "create", &fixture.target]).await?;
    let mut archive = fixture.archive(&[])?;
    put(&orders, 0..5).await?;
    fixture.await_latest(&[("orders", 5)], |_| true).await?;
    archive.kill().await?;

    put(&orders, 5..20).await?;
    orders.delete("k0").await?;
    let mut admin = fixture.cluster.admin().await?;
    let shard = *admin.shard_ids("orders").await?.first().context("a shard")?;
    admin.merge_and_wait(shard).await?;
    fixture.cluster.node_mut(1).kill().await?;
    fixture.cluster.restart(1).await?;

    let _archive = fixture.archive(&[])?;
    fixture.await_latest(&[("orders", 19)], |_| true).await?;
    put(&orders, 20..22).await?;
    fixture.await_latest(&[("orders", 21)], warns_only_of_default).await?;
    // The next backup replaces the baseline.
    fixture.run(&["backup", "create", &fixture.target]).await?;
    fixture.run(&["backup", "prune", &fixture.target, "--keep", "0s"]).await?;
    let baselines = Path::new(&fixture.target).join("baselines");
    ensure!(!baselines.exists() || files_below(&baselines)?.is_empty(), "the baseline is not pruned");
    fixture.await_latest(&[("orders", 21)], |_| true).await?;
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expiry_time_is_the_same_after_restore_import_and_replication() -> Result<()> {
    let (fixture, standby) = tokio::try_join!(Fixture::start(), Fixture::start())?;
    let expires_ms = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis())? + 86_400_000;
    let source = fixture.create("source", "1").await?;
    let write = async |key: &str| {
        // A large value takes long enough to read that a time computed from its TTL is late.
        source.put(key, vec![b'v'; 500_000]).expires_at(UNIX_EPOCH + Duration::from_millis(expires_ms)).await
    };
    let check = async |copy: Keyspace, keys: &[&str]| {
        let entries = copy.batch_get(keys.iter().copied()).in_full().await?;
        let times: Vec<_> = entries.iter().map(|entry| entry.as_ref().map(|entry| entry.expires_ms)).collect();
        ensure!(times.iter().all(|time| *time == Some(expires_ms)), "{}: {times:?}, not {expires_ms}", copy.name());
        Ok(())
    };
    write("early").await?;
    fixture.run(&["backup", "create", &fixture.target]).await?;
    let _archive = fixture.archive(&[])?;
    let from = fixture.cluster.endpoints().join(",");
    let replicate = ["replicate", "run", "--from", &from, "--only", "source", "--interval", "300ms"];
    let _replication = kvctl::start(&standby.cluster.endpoints(), &replicate)?;
    wait::until("the first copy", HANG_TIMEOUT, || check(standby.client.keyspace("source"), &["early"])).await?;
    write("late").await?;
    wait::until("the replicated write", HANG_TIMEOUT, || check(standby.client.keyspace("source"), &["late"])).await?;

    fixture.await_latest(&[("source", 2)], |_| true).await?;
    fixture.restore(&fixture.target, &["--at", "latest", "--only", "source", "--rename", "source=restored"]).await?;
    check(fixture.client.keyspace("restored"), &["early", "late"]).await?;

    let file = format!("{}.jsonl", fixture.target);
    fixture.run(&["-k", "source", "export", &file]).await?;
    fixture.run(&["import", &file]).await?;
    check(fixture.client.keyspace("default"), &["early", "late"]).await?;
    for command in ["batch", "txn"] {
        fixture.run(&["del", "early"]).await?;
        fixture.run(&[command, &file]).await?;
        check(fixture.client.keyspace("default"), &["early", "late"]).await.context(command)?;
    }
    fixture.cluster.finish().await?;
    standby.cluster.finish().await
}
