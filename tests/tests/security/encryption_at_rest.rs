//! With `encrypt_at_rest`, no file of a node or a backup holds a key name or a value, and all data stays readable.
//!
//! Encrypted tenants are tested in `tenants`, `tenant_keys` and the tests of backups, and the file formats in kv-raft.

mod backups;
mod markers;
mod sorted_files;

use std::collections::BTreeSet;
use std::fs;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::Reply;
use kv_client::tls::secret::ClusterSecret;
use kv_proto::levels::ENCRYPTION_AT_REST;
use kv_tests::clients::admin::Admin;
use kv_tests::clients::kvctl::{expect, kvctl};
use kv_tests::clients::secured;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::files::files_below;
use kv_tests::load::mixed::MixedLoad;
use kv_tests::nemesis::schedule::Schedule;
use kv_tests::nemesis::storm;
use kv_tests::servers::node::NodeProcess;
use kv_tests::{http, wait};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::{sleep, timeout};

use self::markers::{EARLY, ensure_none, marker, search};

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
const ENABLE: &str = "settings set encrypt_at_rest=true";
const DISABLE: &str = "settings set encrypt_at_rest=false";
const ENABLED_AT_START: &str = "encrypt_at_rest = true";

fn one_secure_node() -> Settings {
    Settings::default().nodes(1).shards(1).secure()
}

async fn run(cluster: &Cluster, command: &str, code: i32) -> Result<String> {
    let ran = expect(&cluster.endpoints(), &command.split(' ').collect::<Vec<_>>(), code).await?;
    Ok(ran.stdout + &ran.stderr)
}

/// Retries, because a node that responds late counts as unreachable.
async fn enable(cluster: &Cluster) -> Result<()> {
    wait::until("encryption to be turned on", TIMEOUT, async || run(cluster, ENABLE, 0).await.map(drop)).await
}

/// Waits until the status has a value at a JSON pointer, and returns the status.
async fn status_with(cluster: &Cluster, pointer: &str, value: Value) -> Result<Value> {
    wait::until(&format!("{pointer} to be {value}"), TIMEOUT, async || {
        sleep(POLL_INTERVAL).await;
        let ran = expect(&cluster.endpoints(), &["encryption", "status", "-o", "json"], 0).await?;
        let status: Value = serde_json::from_str(&ran.stdout)?;
        ensure!(status.pointer(pointer) == Some(&value), "{status}");
        Ok(status)
    })
    .await
}

/// Waits until all files use a key generation, or are plaintext.
async fn finished(cluster: &Cluster, generation: Option<u64>) -> Result<()> {
    status_with(cluster, "/nodes/0/key_generation", json!(generation)).await?;
    status_with(cluster, "/finished", json!(true)).await.map(drop)
}

/// Writes all early markers.
async fn fill(cluster: &Cluster) -> Result<()> {
    run(cluster, &format!("keyspace create history --range --retention 1h --split {}", marker("split key")), 0).await?;
    let client = cluster.client().await?;
    let history = client.keyspace("history");
    wait::until("the keyspace to serve", TIMEOUT, async || Ok(history.put("k", marker("old version")).await?)).await?;
    history.put("k", marker("new version")).await?;
    client.put(marker("key"), marker("value")).await?;
    client.put(marker("deleted key"), marker("deleted value")).await?;
    client.delete(marker("deleted key")).await?;
    for command in [
        format!("HSET {} {} {}", marker("hash"), marker("field"), marker("hash value")),
        format!("RPUSH list {}", marker("list element")),
        format!("ZADD sorted 1 {}", marker("sorted set member")),
        format!("XADD stream * f {}", marker("stream value")),
    ] {
        client.redis(0).execute(command.split(' ').map(str::to_owned)).await?;
    }
    Ok(())
}

async fn ensure_readable(cluster: &Cluster) -> Result<()> {
    let client = cluster.client().await?;
    ensure!(client.get(marker("key")).await?.context("the key is lost")?.value == marker("value"));
    ensure!(client.get(marker("deleted key")).await?.is_none());
    ensure!(client.keyspace("history").get("k").await?.context("k is lost")?.value == marker("new version"));
    let reply = client.redis(0).execute(["HGET".to_owned(), marker("hash"), marker("field")]).await?;
    ensure!(reply == Reply::Bulk(marker("hash value").into()), "{reply:?}");
    Ok(())
}

fn ensure_no_plaintext(cluster: &Cluster) -> Result<()> {
    cluster.nodes().try_for_each(|node| ensure_none(&node.data_dir()))
}

#[tokio::test(flavor = "multi_thread")]
async fn no_file_holds_a_key_or_value_once_a_running_cluster_is_encrypted() -> Result<()> {
    let settings = Settings::default().shards(1).secure().line("flush_interval = \"500ms\"").expect("WARN");
    let mut cluster = Cluster::start(settings).await?;
    fill(&cluster).await?;
    wait::until("all markers to be on disk", TIMEOUT, async || {
        let found = search(&cluster.node(2).data_dir())?;
        ensure!(found.values().flatten().copied().collect::<BTreeSet<_>>() == BTreeSet::from(EARLY), "{found:?}");
        for suffix in [".sst", ".log", "catalog.bin"] {
            ensure!(found.keys().any(|file| file.to_string_lossy().ends_with(suffix)), "none in {suffix}");
        }
        Ok(())
    })
    .await?;

    enable(&cluster).await?;
    cluster.node_mut(3).kill().await?;
    let status = status_with(&cluster, "/nodes/2/state", json!("unreachable")).await?;
    ensure!(status.get("finished") == Some(&json!(false)), "{status}");
    cluster.client().await?.put(marker("late key"), marker("late value")).await?;
    cluster.restart(3).await?;
    finished(&cluster, Some(0)).await?;
    ensure_no_plaintext(&cluster)?;

    // All nodes crash during a rotation. Afterwards they open their files with the new key alone.
    let key_file = cluster.node(1).data_dir().join("storage-keys");
    let one_key = fs::read(&key_file)?;
    run(&cluster, "encryption rotate", 0).await?;
    cluster.kill_all().await?;
    cluster.start_all().await?;
    finished(&cluster, Some(1)).await?;
    let rotated = fs::read(&key_file)?;
    ensure!(rotated != one_key && rotated.len() < one_key.len() * 3 / 2, "the old key was kept");
    cluster.kill_all().await?;
    ensure_no_plaintext(&cluster)?;
    cluster.start_all().await?;
    ensure_readable(&cluster).await?;
    let audit = run(&cluster, "audit query -o json", 0).await?;
    for event in ["encrypt_at_rest", "RotateStorageKeys", "FinishReencryption"] {
        ensure!(audit.contains(event), "no {event} in {audit}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_joined_by_token_encrypts_its_snapshot_and_is_reported_as_unprotected() -> Result<()> {
    let lines = [ENABLED_AT_START, "flush_interval = \"200ms\"", "log_entries_kept = 1"];
    let cluster = Cluster::start(lines.into_iter().fold(one_secure_node().expect("WARN"), Settings::line)).await?;
    fill(&cluster).await?;
    ensure_no_plaintext(&cluster)?;
    let shard = *cluster.admin().await?.shard_ids("default").await?.first().context("no shard")?;
    let client = cluster.client().await?;
    wait::until("the log to be compacted", TIMEOUT, async || {
        // A small log is not worth compacting.
        sleep(POLL_INTERVAL).await;
        client.put("filler", "x".repeat(300 << 10)).await?;
        ensure!(cluster.admin().await?.shard(shard).await?.replicas.iter().any(|replica| replica.purged_index > 0));
        Ok(())
    })
    .await?;

    let directory = tempfile::tempdir()?;
    let token = directory.path().join("token");
    fs::write(&token, expect(&cluster.endpoints(), &["node", "token"], 0).await?.stdout)?;
    let lines = [format!("join = [{:?}]", cluster.node(1).address()), format!("join_token_file = {token:?}")];
    let mut node = NodeProcess::new(2, directory.path(), &lines)?;
    secured::register(node.address(), cluster.secured().context("no secret")?);
    node.start().await?;
    status_with(&cluster, "/nodes/1/secret_in_data_dir", json!(true)).await?;
    wait::until("the snapshot to be installed", TIMEOUT, async || {
        // The controller may have added the replica already.
        let added = kvctl(&cluster.endpoints(), &["shard", "add-learner", &shard.to_string(), "--node", "2"]).await?;
        let replicas = Admin::to(&node.address()).await?.node_status().await?.replicas;
        ensure!(replicas.iter().any(|replica| replica.shard_id == shard && replica.applied_index > 0), "{added:?}");
        Ok(())
    })
    .await?;
    ensure_none(&node.data_dir())?;
    let status = run(&cluster, "encryption status --wait", 0).await?;
    ensure!(status.contains("in the data directory of node 2."), "{status}");
    // A finished node reports the current size of its files. Its own job measures them only every ten minutes.
    let added = node.data_dir().join("log/sparse");
    fs::File::create(&added)?.set_len(1 << 32)?;
    wait::until("the status to include a new file", TIMEOUT, async || {
        let status = status_with(&cluster, "/finished", json!(true)).await?;
        ensure!(status.pointer("/nodes/1/total_bytes").and_then(Value::as_u64) >= Some(1 << 32), "{status}");
        Ok(())
    })
    .await?;
    fs::remove_file(added)?;
    let audit = run(&cluster, "audit query -o json", 0).await?;
    ensure!(!audit.contains("FinishReencryption"), "a node wrote plaintext first: {audit}");
    node.kill().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_with_wrong_keys_changes_nothing_and_decrypted_data_needs_no_keys() -> Result<()> {
    let settings = one_secure_node().line(ENABLED_AT_START).expect("storage-keys").expect("WARN");
    let mut cluster = Cluster::start(settings).await?;
    fill(&cluster).await?;
    let shard = cluster.admin().await?.shard_ids("default").await?.first().context("no shard")?.to_string();
    cluster.node_mut(1).stop().await?;
    let directory = cluster.node(1).data_dir();
    let contents = || files_below(&directory)?.iter().map(|file| Ok(fs::read(file)?)).collect::<Result<Vec<_>>>();
    let key_file = directory.join("storage-keys");
    let secret_file = cluster.secured().context("no secret")?.file;
    for (file, wrong, why) in [
        (&secret_file, Some(ClusterSecret::generate()?.reveal()), "cannot be decrypted with the cluster secret"),
        (&key_file, None, "is not in the file storage-keys"),
        (&key_file, Some("damaged".to_owned()), "storage-keys is damaged"),
    ] {
        let right = fs::read(file)?;
        wrong.map_or_else(|| fs::remove_file(file), |wrong| fs::write(file, wrong))?;
        let before = contents()?;
        let (status, log) = cluster.node_mut(1).start_refused().await?;
        ensure!(!status.success() && log.contains(why), "{log}");
        ensure!(contents()? == before, "the refused start changed a file");
        fs::write(file, right)?;
    }
    let recovered = cluster.node(1).run(&["unsafe-recover-shard", "--shard", &shard, "--accept-data-loss"]).await?;
    ensure!(recovered.code == Some(0), "{recovered:?}");
    ensure_no_plaintext(&cluster)?;

    cluster.start_all().await?;
    run(&cluster, DISABLE, 0).await?;
    finished(&cluster, None).await?;
    cluster.node_mut(1).kill().await?;
    fs::remove_file(key_file)?;
    cluster.start_all().await?;
    ensure_readable(&cluster).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manual_split_leaves_its_key_in_no_file() -> Result<()> {
    let cluster = Cluster::start(one_secure_node().line(ENABLED_AT_START)).await?;
    fill(&cluster).await?;
    let mut admin = cluster.admin().await?;
    let shard = *admin.shard_ids("history").await?.last().context("no shard")?;
    admin.split_and_wait(shard, &format!("~{}", marker("late key"))).await?;
    ensure!(run(&cluster, "audit query -o json", 0).await?.contains("SplitShard"));
    ensure_no_plaintext(&cluster)?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn encryption_is_refused_without_a_cluster_secret_or_the_feature_level() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    ensure!(run(&cluster, ENABLE, 1).await?.contains("cluster_secret_file"));
    ensure!(run(&cluster, "encryption rotate", 1).await?.contains(ENABLE));
    cluster.finish().await?;

    let mut cluster = Cluster::start(one_secure_node().expect("requires feature level")).await?;
    cluster.node_mut(1).kill().await?;
    cluster.node(1).wipe()?;
    cluster.node_mut(1).set_known_level(Some(ENCRYPTION_AT_REST - 1));
    cluster.start_all().await?;
    ensure!(run(&cluster, DISABLE, 1).await?.contains("kvctl upgrade finish"));
    cluster.node_mut(1).stop().await?;
    cluster.node(1).add_line(ENABLED_AT_START)?;
    ensure!(cluster.node_mut(1).start_refused().await?.1.contains("kvctl upgrade finish"));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn rest_and_metrics_show_encryption_and_a_node_without_the_secret_cannot_join() -> Result<()> {
    let cluster = Cluster::start(one_secure_node().line(ENABLED_AT_START)).await?;
    run(&cluster, "security disable", 0).await?;
    let address = cluster.node(1).http_address();
    http::send(&address, "POST", "/v1/encryption/rotate", "{}").await?;
    finished(&cluster, Some(1)).await?;
    let (_, body) = http::get(&address, "/v1/encryption").await?;
    ensure!(serde_json::from_str::<Value>(&body)?.get("enabled") == Some(&json!(true)), "{body}");
    ensure!(http::get(&address, "/metrics").await?.1.contains("kv_encryption_pending_bytes 0"));

    let directory = tempfile::tempdir()?;
    let mut node = NodeProcess::new(2, directory.path(), &[format!("join = [{:?}]", cluster.node(1).address())])?;
    let (_, log) = node.start_refused().await?;
    ensure!(log.contains("encrypt_at_rest is on"), "{log}");
    ensure!(cluster.admin().await?.nodes().await?.len() == 1);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: a storm of a minute"]
async fn a_storm_violates_no_guarantee_while_encryption_is_enabled_and_keys_rotate() -> Result<()> {
    const CHANGE_INTERVAL: Duration = Duration::from_secs(7);

    let schedule = Schedule::random(kv_tier::seed(), 4, Duration::from_secs(60));
    let mut campaign = storm::campaign("encryption", &schedule);
    let mut cluster = Cluster::start(storm::settings(schedule.nodes).secure()).await?;
    // The storm's clients have no credentials.
    run(&cluster, "security disable", 0).await?;
    fill(&cluster).await?;
    let endpoints = cluster.endpoints();
    let started = std::time::Instant::now();
    let mut changes = Vec::new();
    let change = async {
        sleep(CHANGE_INTERVAL / 2).await;
        loop {
            let command: Vec<_> = if changes.is_empty() { ENABLE } else { "encryption rotate" }.split(' ').collect();
            if expect(&endpoints, &command, 0).await.is_ok() {
                changes.push(started.elapsed());
                sleep(CHANGE_INTERVAL).await;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let after = tokio::select! {
        after = storm::run(&mut cluster, &schedule, MixedLoad::of_storm(schedule.seed, schedule.length)) => after?,
        never = change => never,
    };
    println!("turned on, then rotated, after {changes:.0?}");
    after.storm.conclude(&mut campaign)?;
    ensure!(changes.len() >= 2, "no key was rotated");
    status_with(&cluster, "/finished", json!(true)).await?;
    ensure_no_plaintext(&cluster)?;
    ensure_readable(&cluster).await?;
    cluster.finish_storm().await?;
    campaign.finish()
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_for_the_status_outlasts_an_outage() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1).expect("WARN")).await?;
    cluster.node_mut(3).kill().await?;
    let endpoints = cluster.endpoints();
    // Retries, because a slow machine may miss the short timeout.
    let (mut waiter, mut messages) = wait::until("kvctl to start waiting", TIMEOUT, || async {
        let arguments = ["encryption", "status", "--wait", "--timeout=3s"];
        let mut command = kv_tests::clients::kvctl::command(&endpoints, &arguments)?;
        let mut waiter = command.args(arguments).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        let mut messages = BufReader::new(waiter.stderr.take().context("no standard error")?).lines();
        let first = messages.next_line().await?.unwrap_or_default();
        ensure!(first.starts_with("Encryption at rest"), "{first}");
        Ok((waiter, messages))
    })
    .await?;

    for node in [1, 2] {
        cluster.node_mut(node).kill().await?;
    }
    while !timeout(TIMEOUT, messages.next_line()).await??.context("kvctl gave up")?.starts_with("Waiting") {}
    cluster.start_all().await?;
    ensure!(timeout(TIMEOUT, waiter.wait()).await??.success());
    cluster.finish().await
}
