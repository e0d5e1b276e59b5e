//! Backup and restore, end to end.
//!
//! A backup is a consistent snapshot at one timestamp, even while nodes crash and shards split, and can be restored
//! into a cluster with other numbers of nodes and shards. Incremental backups and point-in-time restores reproduce the
//! exact state. A damaged backup is refused before any write, with the name of the damaged file.

mod shards;
mod unknown_outcomes;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use kv_client::latest::changefeed::ChangeFeed;
use kv_client::{BatchResult, Client, Timestamp};
use kv_proto::datetime;
use kv_proto::pb::v1::KeyChange;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::files::files_below;
use kv_tests::load::bank::{Bank, Placement};
use kv_tests::servers::bucket::Bucket;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose};
use kv_workloads::recorder::Recorder;
use serde_json::Value;
use tokio::task::JoinSet;

/// Runs `kvctl backup create`, and returns the JSON description of the new backup.
async fn create(endpoints: &[String], target: &str, options: &[&str]) -> Result<Value> {
    let arguments = [&["-o", "json", "backup", "create", target], options].concat();
    let made = kvctl::expect(endpoints, &arguments, 0).await?;
    let mut made: Value = serde_json::from_str(&made.stdout)?;
    Ok(made.get_mut("backup").context("a backup")?.take())
}

fn digest<'b>(backup: &'b Value, keyspace: &str) -> Result<&'b str> {
    let keyspaces = backup["keyspaces"].as_array().context("keyspaces")?;
    let found = keyspaces.iter().find(|found| found["name"] == keyspace).with_context(|| format!("no {keyspace}"))?;
    found["digest"].as_str().context("a digest")
}

async fn count(client: &Client, keyspace: &str) -> Result<usize> {
    Ok(client.keyspace(keyspace).scan().keys_only().stream().try_collect::<Vec<_>>().await?.len())
}

/// Transactions move money between accounts in all shards. The total is constant, so it is correct in a restored backup
/// only if that backup is a consistent snapshot (`Bank::check`).
#[tokio::test(flavor = "multi_thread")]
async fn a_backup_during_crashes_and_splits_is_consistent_and_restores_into_another_cluster() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let target = dir.path().join("backups").display().to_string();
    let mut cluster = Cluster::start(Settings::default().shards(2)).await?;
    let client = cluster.client().await?;
    let (recorder, ended) = (Arc::new(Recorder::new(kv_tier::seed())), Arc::new(AtomicBool::new(false)));
    let bank = Bank::open(&client, &recorder, Placement::AllShards, 8).await?;
    for group in 0..choose(4, 20) {
        let batch = (0..500).fold(client.batch(), |batch, key| {
            batch.put(format!("k{group}/{key}"), vec![u8::try_from(key % 251).unwrap_or_default(); 300])
        });
        for part in batch.spread().await? {
            part.result?;
        }
    }
    let mut running = JoinSet::new();
    let pace = choose(Duration::from_millis(100), Duration::ZERO);
    for _ in 0..3 {
        running.spawn(bank.clone().work(client.clone(), Arc::clone(&recorder), pace, Arc::clone(&ended)));
    }
    let victims = choose(vec![usize::try_from(kv_tier::seed() % 3)? + 1], vec![1, 2, 3]);
    // At this rate a backup takes more than a second.
    let rate = ["--rate", choose("256KiB", "2MiB")];
    for &victim in &victims {
        let endpoints = cluster.endpoints();
        let slowly = create(&endpoints, &target, &rate);
        let faults = async {
            tokio::time::sleep(Duration::from_millis(300)).await;
            let mut admin = cluster.admin().await?;
            let shard = *admin.shard_ids("default").await?.first().context("the keyspace has no shard")?;
            admin.split_and_wait(shard, "").await?;
            cluster.node_mut(victim).kill().await?;
            tokio::time::sleep(Duration::from_millis(500)).await;
            cluster.restart(victim).await
        };
        tokio::try_join!(slowly, faults)?;
    }
    ended.store(true, Ordering::Relaxed);
    while let Some(one) = running.join_next().await {
        one?;
    }
    let other = Cluster::start(Settings::default().nodes(1).shards(3)).await?;
    let (there, endpoints) = (other.client().await?, other.endpoints());
    let listed = kvctl::expect(&endpoints, &["-o", "json", "backup", "list", &target], 0).await?;
    let listed: Value = serde_json::from_str(&listed.stdout)?;
    let backups = listed["backups"].as_array().context("backups")?;
    ensure!(backups.len() == victims.len(), "{listed}");
    for (number, backup) in backups.iter().enumerate() {
        let (id, name) = (backup["id"].as_str().context("an id")?, format!("copy{number}"));
        let renamed = format!("default={name}");
        kvctl::expect(&endpoints, &["backup", "restore", &target, "--backup", id, "--rename", &renamed], 0).await?;
        let restored = there.keyspace(&name);
        bank.check(&restored.batch_get(bank.keys()).await?).with_context(|| format!("backup {id}"))?;
        let again = create(&endpoints, &format!("{target}-again"), &["--only", &name]).await?;
        ensure!(digest(&again, &name)? == digest(backup, "default")?, "the restored data differs from backup {id}");
    }
    cluster.finish().await?;
    other.finish().await
}

/// Writes 3 MB, of which a backup with a rate reads many pages.
async fn fill(client: &Client) -> Result<()> {
    for group in 0..20 {
        (0..500).fold(client.batch(), |batch, key| batch.put(format!("k{group}/{key}"), vec![7; 300])).await?;
    }
    Ok(())
}

/// Returns the `plan.json` of the running backup.
async fn planned(target: &Path) -> Result<Value> {
    wait::until("the backup to start", HANG_TIMEOUT, || async {
        let plan = files_below(target)?.into_iter().find(|file| file.ends_with("plan.json")).context("no plan")?;
        Ok(serde_json::from_slice(&std::fs::read(plan)?)?)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: waits for a snapshot to be renewed and to expire"]
async fn a_backups_snapshot_survives_an_election_and_an_interruption_and_then_expires() -> Result<()> {
    let directories = [tempfile::tempdir()?, tempfile::tempdir()?, tempfile::tempdir()?];
    let [first, stopped, slow] = directories.each_ref().map(|directory| directory.path().display().to_string());
    let mut cluster = Cluster::start(Settings::default().shards(1)).await?;
    let other = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let (client, other_client) = (cluster.client().await?, other.client().await?);
    tokio::try_join!(fill(&client), fill(&other_client))?;
    let original = create(&other.endpoints(), &first, &[]).await?;

    let running = kvctl::start(&other.endpoints(), &["backup", "create", &stopped, "--rate", "1KiB"])?;
    planned(Path::new(&stopped)).await?;
    other_client.put("k9/499", "later").await?;
    ensure!(kvctl::stop(running).await?.code() == Some(143));

    let endpoints = cluster.endpoints();
    let election = async {
        let at = Timestamp(planned(Path::new(&slow)).await?["content"]["at"].as_u64().context("a timestamp")?);
        client.put("k9/499", "later").await?;
        let mut admin = cluster.admin().await?;
        let shard = *admin.shard_ids("default").await?.first().context("a shard")?;
        let leader = usize::try_from(admin.leader(shard).await?)?;
        cluster.node_mut(leader).kill().await?;
        client.put("k9/498", "later").await?;
        cluster.restart(leader).await?;
        anyhow::Ok(at)
    };
    // At this rate, the backup takes longer than its first pin lasts.
    let (made, at) = tokio::try_join!(create(&endpoints, &slow, &["--rate", "64KiB"]), election)?;
    assert_eq!(digest(&made, "default")?, digest(&original, "default")?);
    wait::until("the snapshot to expire", Duration::from_secs(100), || async {
        client.put("k0/0", "later").await?;
        let error =
            client.keyspace("default").as_of(at).get("k0/0").await.err().context("the snapshot is still readable")?;
        ensure!(error.service().is_some_and(|error| error.reason() == "SNAPSHOT_UNAVAILABLE"), "{error}");
        Ok(())
    })
    .await?;

    other_client.put("k9/498", "later").await?;
    let resumed = create(&other.endpoints(), &stopped, &["--resume"]).await?;
    assert_eq!(digest(&resumed, "default")?, digest(&original, "default")?);
    other.finish().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: waits for a snapshot to expire"]
async fn a_killed_backup_with_a_long_pin_is_resumed_after_a_default_pin_has_expired() -> Result<()> {
    let directories = [tempfile::tempdir()?, tempfile::tempdir()?];
    let [killed, other] = directories.each_ref().map(|directory| directory.path().display().to_string());
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    fill(&client).await?;
    kvctl::expect(&endpoints, &["keyspace", "create", "other"], 0).await?;
    kvctl::expect(&endpoints, &["backup", "create", &killed, "--pin", "11m"], 2).await?;
    let arguments = ["backup", "create", &killed, "--only", "default", "--rate", "1KiB", "--pin", "10m"];
    let mut running = kvctl::start(&endpoints, &arguments)?;
    planned(Path::new(&killed)).await?;
    running.kill().await?;

    create(&endpoints, &other, &["--only", "other"]).await?;
    let manifest = files_below(Path::new(&other))?.into_iter().find(|file| file.ends_with("manifest.json"));
    let manifest: Value = serde_json::from_slice(&std::fs::read(manifest.context("no manifest")?)?)?;
    let at = Timestamp(manifest["content"]["at"].as_u64().context("a timestamp")?);
    wait::until("the default pin to expire", Duration::from_secs(100), || async {
        client.keyspace("other").put("key", "later").await?;
        let error =
            client.keyspace("other").as_of(at).get("key").await.err().context("the snapshot is still readable")?;
        ensure!(error.service().is_some_and(|error| error.reason() == "SNAPSHOT_UNAVAILABLE"), "{error}");
        Ok(())
    })
    .await?;
    client.put("k9/later", "later").await?;
    let resumed = create(&endpoints, &killed, &["--resume"]).await?;
    ensure!(resumed["keyspaces"][0]["entries"] == 10_000, "{resumed}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncated_modified_or_missing_file_is_refused_by_name_before_any_write() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let target = dir.path().display().to_string();
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    client.put("a", "one").await?;
    create(&endpoints, &target, &[]).await?;
    let files = files_below(Path::new(&target))?;
    ensure!(files.len() == 2, "{files:?}");
    for file in &files {
        let name = file.file_name().and_then(|name| name.to_str()).context("a name")?;
        let whole = std::fs::read(file)?;
        let mut changed = whole.clone();
        *changed.get_mut(whole.len() / 2).context("the file is empty")? ^= 1;
        let torn = whole.get(..whole.len() - 1).context("the file is empty")?;
        for damaged in [Some(changed.as_slice()), Some(torn), None] {
            match damaged {
                Some(bytes) => std::fs::write(file, bytes)?,
                None => std::fs::remove_file(file)?,
            }
            let id = id(file)?;
            let restore = ["backup", "restore", &target, "--backup", &id, "--rename", "default=new"];
            for command in [&["backup", "verify", &target, "--backup", &id], restore.as_slice()] {
                let ran = kvctl::kvctl(&endpoints, command).await?;
                let is_named = ran.stderr.contains(name) || name == "manifest.json" && damaged.is_none();
                ensure!(ran.code != Some(0) && is_named, "{command:?} with a damaged {name}: {ran:?}");
            }
        }
        std::fs::write(file, &whole)?;
    }
    let refused = kvctl::expect(&endpoints, &["backup", "restore", &target], 1).await?;
    ensure!(refused.stderr.contains("is not empty") && refused.stderr.contains("--rename"), "{refused:?}");
    kvctl::expect(&endpoints, &["backup", "restore", &target, "--rename", "default=new", "--dry-run"], 0).await?;
    let listed = kvctl::expect(&endpoints, &["keyspace", "list"], 0).await?;
    ensure!(!listed.stdout.contains("new"), "{listed:?}");
    kvctl::expect(&endpoints, &["backup", "verify", &target], 0).await?;
    kvctl::expect(&endpoints, &["backup", "restore", &target, "--rename", "default=new"], 0).await?;
    ensure!(count(&client, "new").await? == 1);
    cluster.finish().await
}

/// Returns the ID of the backup that a file belongs to.
fn id(file: &Path) -> Result<String> {
    let mut names = file.iter().skip_while(|name| *name != "backups");
    Ok(names.nth(1).and_then(|name| name.to_str()).context("a backup")?.to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_incremental_backup_holds_only_changes_and_its_chain_restores_everything() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let target = dir.path().display().to_string();
    let cluster = Cluster::start(Settings::default()).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    kvctl::expect(&endpoints, &["keyspace", "create", "orders", "--range", "--retention", "1h"], 0).await?;
    let orders = client.keyspace("orders");
    for number in 0..300 {
        orders.put(format!("{number:03}"), "first").await?;
    }
    client.put("a", "one").await?;
    let first = create(&endpoints, &target, &[]).await?;
    orders.delete("007").await?;
    orders.put("008", "second").await?;
    orders.put("new", "second").await?;
    orders.put("brief", "second").ttl(Duration::from_secs(3600)).await?;
    client.put("b", "two").await?;
    let made = create(&endpoints, &target, &["--incremental"]).await?;
    let entries =
        |name: &str| made["keyspaces"].as_array()?.iter().find(|one| one["name"] == name)?["entries"].as_u64();
    ensure!((entries("orders"), entries("default")) == (Some(4), Some(2)), "{made}");
    orders.put("009", "third").await?;
    // A date that applications use for "never". It is further away than the maximum TTL.
    let never = UNIX_EPOCH + Duration::from_secs(253_370_764_800);
    ensure!(orders.batch().put_expiring("late", "third", never).await?.applied());
    create(&endpoints, &target, &["--incremental"]).await?;
    // A restore of all keyspaces must not choose this newer backup, which has only one.
    create(&endpoints, &target, &["--only", "default"]).await?;
    let renamed = ["--rename", "orders=o2", "--rename", "default=d2"];
    kvctl::expect(&endpoints, &[&["backup", "restore", &target], renamed.as_slice()].concat(), 0).await?;
    let restored = client.keyspace("o2");
    let read = restored.batch_get(["007", "008", "009", "new", "010"]).await?;
    let values: Vec<_> = read.into_iter().map(|entry| entry.map(|entry| entry.value)).collect();
    ensure!(
        values == [None, Some("second".into()), Some("third".into()), Some("second".into()), Some("first".into())],
        "{values:?}"
    );
    ensure!((count(&client, "o2").await?, count(&client, "d2").await?) == (302, 2));
    ensure!(restored.ttl("brief").await? != Some(kv_client::TimeToLive::Forever));
    let settings = kvctl::expect(&endpoints, &["-o", "json", "keyspace", "list"], 0).await?;
    let settings: Value = serde_json::from_str(&settings.stdout)?;
    let settings = settings["keyspaces"].as_array().and_then(|all| all.iter().find(|one| one["name"] == "o2"));
    ensure!(settings.is_some_and(|one| one["kind"] == "range" && one["retention_seconds"] == 3600), "{settings:?}");
    // Once the base of the chain is deleted, `--incremental` makes a full backup.
    let first = first["id"].as_str().context("an id")?;
    kvctl::expect(&endpoints, &["backup", "delete", &target, first, "--yes"], 0).await?;
    let whole = create(&endpoints, &target, &["--incremental"]).await?;
    ensure!(whole["base"].is_null() && whole["entries"].as_u64() > Some(600), "{whole}");
    kvctl::expect(&endpoints, &["backup", "prune", &target, "--keep", "0s"], 0).await?;
    let left = kvctl::expect(&endpoints, &["backup", "list", &target], 0).await?;
    ensure!(left.stdout.lines().count() == 2, "{left:?}");
    kvctl::expect(&endpoints, &["backup", "restore", &target, "--only", "orders", "--rename", "orders=o3"], 0).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_with_a_high_rate_reads_larger_pages_and_has_the_same_content() -> Result<()> {
    const GROUPS: u64 = 40;
    const GROUP_KEYS: u64 = 500;
    let dir = tempfile::tempdir()?;
    let target = dir.path().display().to_string();
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    for group in 0..GROUPS {
        let batch = (0..GROUP_KEYS).fold(client.batch(), |batch, key| batch.put(format!("{group}/{key}"), "value"));
        for part in batch.spread().await? {
            part.result?;
        }
    }
    let scans = || cluster.counter_total("kv_requests_served_total{call=\"scan\"}");
    let before = scans().await?;
    let gentle = create(&endpoints, &target, &[]).await?;
    let between = scans().await?;
    let fast = create(&endpoints, &target, &["--rate", "10GiB"]).await?;
    let (gentle_pages, fast_pages) = (between - before, scans().await? - between);
    ensure!(gentle_pages >= GROUPS && fast_pages < GROUPS * 3 / 4, "{gentle_pages} and {fast_pages} pages");
    ensure!(fast["entries"] == GROUPS * GROUP_KEYS, "{fast}");
    ensure!(digest(&fast, "default")? == digest(&gentle, "default")?, "{fast} and {gentle}");
    kvctl::expect(&endpoints, &["backup", "verify", &target], 0).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_in_s3_are_created_verified_and_restored_despite_failed_requests() -> Result<()> {
    let bucket = Bucket::serve().await?;
    let variables = bucket.variables();
    let variables: Vec<_> = variables.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let cluster = Cluster::start(Settings::default().nodes(1).shards(4)).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    for number in 0..500 {
        client.put(format!("k{number}"), vec![7; 1000]).await?;
    }
    let run = |arguments: &'static [&'static str], code| {
        kvctl::expect_without_secret(&endpoints, &variables, arguments, code)
    };
    run(&["backup", "create", "s3://bucket/some/where"], 0).await?;
    run(&["backup", "create", "s3://bucket/some/where"], 0).await?;
    let names = bucket.names();
    ensure!(names.len() > 4 && names.iter().all(|name| name.starts_with("some/where/backups/")), "{names:?}");
    let listed = run(&["backup", "list", "s3://bucket/some/where"], 0).await?;
    ensure!(listed.matches("done").count() == 2, "{listed}");
    run(&["backup", "verify", "s3://bucket/some/where"], 0).await?;
    run(&["backup", "restore", "s3://bucket/some/where", "--rename", "default=new"], 0).await?;
    ensure!(count(&client, "new").await? == 500);
    let part = names.iter().rfind(|name| name.contains("/parts/")).context("a part")?;
    bucket.change(part, |_| None);
    let output = run(&["backup", "verify", "s3://bucket/some/where"], 5).await?;
    let name = part.strip_prefix("some/where/").context("a name")?;
    ensure!(output.contains(&format!("{name} is missing")), "{output}");
    let unset =
        kvctl::expect_without_secret(&endpoints, &[("AWS_ACCESS_KEY_ID", "")], &["backup", "list", "s3://bucket"], 2)
            .await?;
    ensure!(unset.contains("set AWS_ACCESS_KEY_ID"), "{unset}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_to_a_time_between_two_writes_has_only_the_first() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let target = dir.path().display().to_string();
    let cluster = Cluster::start(Settings::default().shards(3)).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    let refused = kvctl::expect(&endpoints, &["backup", "archive", &target], 1).await?;
    ensure!(refused.stderr.contains("--retention"), "{refused:?}");
    kvctl::expect(&endpoints, &["keyspace", "update", "default", "--retention", "1h"], 0).await?;
    for number in 0..50 {
        client.put(format!("k{number}"), "before").await?;
    }
    // Once one shard accepts a watch from a position, the retention applies on all shards.
    let arguments = ["backup", "archive", &target, "--interval", "300ms"];
    let mut archiving = kvctl::start(&endpoints, &arguments)?;
    wait::until("the archive to start", HANG_TIMEOUT, || async {
        ensure!(!files_below(Path::new(&target))?.is_empty(), "the archive has no file");
        Ok(())
    })
    .await?;
    create(&endpoints, &target, &[]).await?;
    client.put("k1", "first").await?;
    client.delete("k2").await?;
    let first = client.batch().put("{a}1", "moved").delete("k3").put("k4", "first").await?;
    let BatchResult::Applied { version: first, .. } = first else { anyhow::bail!("the batch was refused") };
    tokio::time::sleep(Duration::from_millis(20)).await;
    let second = client.put("k1", "second").await?;
    client.put("k2", "second").await?;
    let at = datetime::format_unix_millis(first.millis() + 10);
    let restore = ["backup", "restore", &target, "--rename", "default=then", "--at"];
    let later = datetime::format_unix_millis(second.millis() + 1);
    let dry = [&restore[..], &[&later, "--dry-run"]].concat();
    wait::until("the archive to have both writes", HANG_TIMEOUT, || kvctl::expect(&endpoints, &dry, 0)).await?;
    kvctl::expect(&endpoints, &[&restore[..], &[&at]].concat(), 0).await?;
    let then = client.keyspace("then").batch_get(["k1", "k2", "k3", "k4", "k5", "{a}1"]).await?;
    let values: Vec<_> = then.into_iter().map(|entry| entry.map(|entry| entry.value)).collect();
    let text = |text: &'static str| Some(text.into());
    ensure!(values == [text("first"), None, None, text("first"), text("before"), text("moved")], "{values:?}");
    archiving.kill().await?;
    let late =
        kvctl::expect(&endpoints, &["backup", "restore", &target, "--at", "0s", "--rename", "default=late"], 1).await?;
    ensure!(late.stderr.contains("complete only up to"), "{late:?}");
    let restore = ["backup", "restore", &target, "--at", "latest", "--rename", "default=late"];
    kvctl::expect(&endpoints, &restore, 0).await?;
    ensure!(client.keyspace("late").get("k1").await?.is_some_and(|entry| entry.value == "second"));
    // `--overwrite` keeps keys that are not in the backup. That includes `k3`, which was deleted at the restored time
    // and has been written again since.
    client.put("k3", "again").await?;
    let over = ["backup", "restore", &target, "--at", &at, "--overwrite"];
    kvctl::expect(&endpoints, &over, 0).await?;
    let now = client.batch_get(["k1", "k3"]).await?;
    let now: Vec<_> = now.into_iter().map(|entry| entry.map(|entry| entry.value)).collect();
    ensure!(now == [text("first"), text("again")], "{now:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_through_any_node_includes_a_keyspace_that_was_just_created() -> Result<()> {
    let (cluster, directory) = (Cluster::of_three().await?, tempfile::tempdir()?);
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    for (number, endpoint) in endpoints.chunks(1).cycle().take(choose(3, 6)).enumerate() {
        let name = format!("new{number}");
        kvctl::expect(&endpoints, &["keyspace", "create", &name], 0).await?;
        client.keyspace(&name).put("a", "x").await?;
        digest(&create(endpoint, &directory.path().display().to_string(), &[]).await?, &name)?;
    }
    cluster.finish().await
}

/// An incremental backup reopens its feed instead of waiting for the nodes' periodic progress messages.
#[tokio::test(flavor = "multi_thread")]
async fn a_change_feed_that_is_reopened_after_each_poll_delivers_each_change_once() -> Result<()> {
    const KEYS: usize = 200;
    let cluster = Cluster::start(Settings::default().shards(1)).await?;
    let create = ["keyspace", "create", "history", "--shards", "6", "--retention", "1h"];
    kvctl::expect(&cluster.endpoints(), &create, 0).await?;
    let keyspace = cluster.client().await?.keyspace("history");
    let since = keyspace.watch().await?.position();
    let written: Vec<String> = (0..KEYS).map(|number| format!("key{number:03}")).collect();
    futures::future::try_join_all(written.iter().map(|key| keyspace.put(key.clone(), "x").into_future())).await?;

    let mut feed = ChangeFeed::keys_until_now(keyspace, since).await?;
    let mut delivered = Vec::new();
    let follow = async {
        let mut poll_timeout = Duration::from_millis(1);
        while feed.resolved().is_none() {
            feed.reopen().await?;
            let keys = |changes: Vec<KeyChange>| changes.into_iter().filter_map(|change| Some(change.entry?.key));
            feed.poll(poll_timeout, |changes| delivered.extend(keys(changes))).await?;
            poll_timeout *= 2;
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(HANG_TIMEOUT, follow).await??;
    delivered.sort();
    ensure!(delivered == written, "{} of {KEYS} changes were delivered", delivered.len());
    cluster.finish().await
}
