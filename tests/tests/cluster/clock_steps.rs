//! Nodes that boot with a wrong wall clock, which is later stepped to the right time while they run.
//!
//! A node whose clock disagrees with the cluster's refuses to lead, and its commit timestamps and TTLs stay correct. A
//! single node cannot detect the error, so doctor reports the shards whose timestamps are ahead, with a remedy. A step
//! of all clocks moves no leader and leaves owners time to renew their leases.
//!
//! Not here: clocks that stay wrong (`clocks`).

use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use kv_client::{Client, TimeToLive};
use kv_proto::pb::admin::v1::CreateKeyspaceRequest;
use kv_proto::pb::redis::v1::redis_peer_service_client::RedisPeerServiceClient;
use kv_proto::pb::redis::v1::{Command, EvaluateRequest, Job};
use kv_proto::pb::v1 as pb;
use kv_proto::redis_rows::Sort;
use kv_proto::slot::Slot;
use kv_proto::timestamp::Timestamp;
use kv_tests::clients::admin::Admin;
use kv_tests::clients::kvctl::{expect, kvctl};
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::clock::{self, ClockFault};
use kv_tests::ports::free_port;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use serde_json::Value;

const DAY_MS: i64 = 86_400_000;
const TTL: Duration = Duration::from_secs(12 * 3600);
/// Distinguishes the right time from one that is off by a day, however slowly the test runs.
const TOLERANCE: Duration = Duration::from_secs(3600);
/// No lease expires for this long after a forward step.
const GRACE: Duration = Duration::from_secs(5);
/// Enough keys for every shard to hold some.
const KEYS: usize = 24;

async fn boot(cluster: &mut Cluster, node: usize, offset_ms: i64, directory: &Path) -> Result<()> {
    let node = cluster.node_mut(node);
    node.kill().await?;
    node.preload(Some(clock::library(ClockFault::UntilStepped(offset_ms), directory)?));
    node.start().await
}

fn names(prefix: &str) -> impl Iterator<Item = String> {
    (0..KEYS).map(move |number| format!("{prefix} {number}"))
}

async fn write_keys(client: &Client, keyspace: &str, prefix: &str, ttl: Duration) -> Result<()> {
    for key in names(prefix) {
        client.keyspace(keyspace).put(key, "v").ttl(ttl).await?;
    }
    Ok(())
}

async fn check_keys(client: &Client, keyspace: &str, prefix: &str, ttl: Duration) -> Result<()> {
    for key in names(prefix) {
        let read = || async { Ok(client.keyspace(keyspace).ttl(&key).await?) };
        let left = wait::until("a TTL to be read", HANG_TIMEOUT, read).await?;
        let is_right = matches!(left, Some(TimeToLive::Left(left)) if left.abs_diff(ttl) < TOLERANCE);
        ensure!(is_right, "key {key:?} of keyspace {keyspace} has {left:?}, not about {ttl:?}");
    }
    Ok(())
}

/// Sends a batch over all shards to this node, and returns how far the commit timestamp is from the right time.
async fn batch_error(address: &str) -> Result<Duration> {
    let put = |key: String| {
        let put = pb::PutOperation { key: key.into(), ..Default::default() };
        pb::WriteOperation { operation: Some(pb::write_operation::Operation::Put(put)) }
    };
    let header = raw::header();
    let request =
        pb::BatchWriteRequest { header, conditions: Vec::new(), operations: names("batch").map(put).collect() };
    let commit = raw::kv(address).await?.batch_write(request).await?.into_inner().commit_timestamp;
    Ok(UNIX_EPOCH.elapsed()?.abs_diff(Duration::from_millis(Timestamp(commit).millis())))
}

async fn batch_commits_at_the_right_time(address: &str) -> Result<()> {
    let error = wait::until("a batch over all shards to commit", HANG_TIMEOUT, || batch_error(address)).await?;
    ensure!(error < TOLERANCE, "the commit timestamp is off by {error:?}");
    Ok(())
}

/// Sets keys of several shards in one Redis pipeline and returns their TTLs in seconds.
fn pipeline_ttls(address: &str, prefix: &str) -> Result<Vec<i64>> {
    let mut connection = redis::Client::open(format!("redis://{address}"))?.get_connection()?;
    let mut pipeline = redis::pipe();
    for key in names(prefix) {
        pipeline.set_ex(key, "v", TTL.as_secs());
    }
    pipeline.exec(&mut connection)?;
    names(prefix).map(|key| Ok(redis::cmd("TTL").arg(key).query(&mut connection)?)).collect()
}

async fn pipeline_keeps_its_ttls(address: &str, prefix: &str) -> Result<()> {
    let attempt = || async { tokio::task::block_in_place(|| pipeline_ttls(address, prefix)) };
    let ttls = wait::until("a Redis pipeline to be served", HANG_TIMEOUT, attempt).await?;
    let is_right = |ttl: &i64| ttl.abs_diff(TTL.as_secs().cast_signed()) < TOLERANCE.as_secs();
    ensure!(ttls.iter().all(is_right), "keys that were set with {TTL:?} have TTLs of {ttls:?} s");
    Ok(())
}

/// Checks the TTL of a stale read, which the node serves locally with its own clock.
async fn stale_read_shows_the_right_ttl(address: &str, key: &str) -> Result<()> {
    let entry = wait::until("a stale read to be served", HANG_TIMEOUT, || async {
        let header = raw::header();
        let read = Some(pb::ReadOptions { consistency: pb::Consistency::Stale.into(), ..Default::default() });
        let request = pb::GetRequest { header, key: key.to_owned().into(), read };
        Ok(raw::kv(address).await?.get(request).await?.into_inner().entry)
    });
    let left = entry.await?.and_then(|entry| entry.ttl_ms).map(Duration::from_millis);
    ensure!(left.is_some_and(|left| left.abs_diff(TTL) < TOLERANCE), "a stale read of {key:?} shows a TTL of {left:?}");
    Ok(())
}

async fn lead_default_keyspace(cluster: &Cluster, node: u64) -> Result<()> {
    wait::until(&format!("node {node} to lead all shards"), HANG_TIMEOUT, || async {
        let mut admin = cluster.admin().await?;
        admin.lead_all(node).await;
        for shard in admin.shard_ids("default").await? {
            ensure!(admin.leader(shard).await? == node, "node {node} does not lead shard {shard}");
        }
        Ok(())
    })
    .await
}

fn listen_for_redis(cluster: &Cluster, node: usize) -> Result<String> {
    let address = format!("127.0.0.1:{}", free_port()?);
    cluster.node(node).add_line(format!("redis_listen = {address:?}"))?;
    Ok(address)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_wrong_clock_uses_cluster_time_and_leads_once_corrected() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut cluster = Cluster::start(Settings::default().expect("clock")).await?;
    cluster.voters(3).await?;
    let client = cluster.client().await?;
    // Node 3 is the only voter of one of these shards, so it needs no election to lead.
    for (name, replicas) in [("unreplicated", 1), ("redis0", 3)] {
        let request = CreateKeyspaceRequest { name: name.to_owned(), replicas, shards: 3, ..Default::default() };
        cluster.admin().await?.create_keyspace(request).await?;
    }
    for keyspace in ["default", "unreplicated"] {
        write_keys(&client, keyspace, "old", TTL).await?;
    }
    let redis = listen_for_redis(&cluster, 3)?;
    let address = cluster.node(3).address();

    for (offset_ms, is_node_2_down) in [(DAY_MS, true), (-DAY_MS, false)] {
        lead_default_keyspace(&cluster, 1).await?;
        if is_node_2_down {
            cluster.node_mut(2).stop().await?;
        }
        boot(&mut cluster, 3, offset_ms, directory.path()).await?;
        wait::until("node 3 to refuse to lead", HANG_TIMEOUT, || async {
            ensure!(!Admin::to(&address).await?.node_status().await?.may_lead, "node 3 may still lead");
            Ok(())
        })
        .await?;
        batch_commits_at_the_right_time(&address).await?;
        stale_read_shows_the_right_ttl(&address, "old 0").await?;
        pipeline_keeps_its_ttls(&redis, &format!("before the step from {offset_ms}")).await?;

        clock::step(directory.path())?;
        cluster.start_missing().await?;
        lead_default_keyspace(&cluster, 3).await?;
        batch_commits_at_the_right_time(&address).await?;
        pipeline_keeps_its_ttls(&redis, &format!("after the step from {offset_ms}")).await?;
        write_keys(&client, "default", "new", TTL).await?;
        for (keyspace, prefix) in [("default", "old"), ("default", "new"), ("unreplicated", "old")] {
            check_keys(&client, keyspace, prefix, TTL).await?;
        }
    }
    cluster.finish().await
}

/// Starts a cluster whose clocks agree on a wrong time. Each node is stepped through its entry in `directories`.
async fn start_with_offset(offset_ms: i64, directories: &[&Path]) -> Result<Cluster> {
    let mut cluster = Cluster::start(Settings::default().nodes(directories.len()).shards(1)).await?;
    cluster.voters(directories.len()).await?;
    cluster.kill_all().await?;
    for (node, directory) in (1..).zip(directories) {
        cluster.node_mut(node).preload(Some(clock::library(ClockFault::UntilStepped(offset_ms), directory)?));
    }
    cluster.start_all().await?;
    // A node that has led has a confirmed time.
    for node in (1..=directories.len() as u64).rev() {
        lead_default_keyspace(&cluster, node).await?;
    }
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_clock_is_stepped_alone_refuses_to_lead_until_its_peers_follow() -> Result<()> {
    let (first, others) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let mut cluster = start_with_offset(-2000, &[first.path(), others.path(), others.path()]).await?;
    cluster.expect("its clock differs");
    clock::step(first.path())?;
    cluster.node(1).await_log("this node refuses to lead").await?;
    clock::step(others.path())?;
    cluster.node(1).await_log("this node may lead again").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forward_step_of_all_clocks_leaves_time_to_renew_a_lease() -> Result<()> {
    tokio::try_join!(step_during_a_lease(1), step_during_a_lease(3)).map(drop)
}

async fn step_during_a_lease(nodes: usize) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let cluster = start_with_offset(-30_000, &vec![directory.path(); nodes]).await?;
    let client = cluster.client().await?;
    let put_leased = async |seconds| {
        let lease = client.lease(Duration::from_secs(seconds)).grant().await?;
        client.put("leased", "v").lease(lease).await
    };
    let await_expiry = || {
        wait::until("the lease to expire", HANG_TIMEOUT, || async {
            ensure!(client.get("leased").await?.is_none(), "its key exists");
            Ok(())
        })
    };
    // This lease outlasts the grace period of the new leader.
    wait::until("a leased key to be written", HANG_TIMEOUT, async || Ok(put_leased(2).await?)).await?;
    await_expiry().await?;

    let granted = Instant::now();
    wait::until("a leased key to be written", HANG_TIMEOUT, async || Ok(put_leased(10).await?)).await?;
    let renewed = client.lease(Duration::from_secs(10)).grant().await?;
    clock::step(directory.path())?;
    for node in 1..=nodes {
        cluster.node(node).await_log("the node's time follows a step of the clocks").await?;
    }
    let is_renewed = client.keyspace("default").renew_lease(renewed).await?.is_some();
    ensure!(is_renewed || granted.elapsed() >= GRACE, "a renewal within the grace period was refused");
    await_expiry().await?;
    // A slow machine can only lengthen this time.
    let lifetime = granted.elapsed();
    ensure!(lifetime >= GRACE, "a lease of 10 s ended after {lifetime:?} in a cluster of {nodes}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_node_refuses_to_lead_when_all_clocks_are_stepped_together() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let cluster = start_with_offset(-2000, &[directory.path(); 3]).await?;

    // The pause makes node 1 compare its stepped clock with samples from before the step.
    [2, 3].into_iter().try_for_each(|node| cluster.node(node).pause())?;
    clock::step(directory.path())?;
    cluster.node(1).await_log("the node uses the cluster's time").await?;
    [2, 3].into_iter().try_for_each(|node| cluster.node(node).resume())?;

    for node in 1..=3 {
        cluster.node(node).await_log("the node's time follows a step of the clocks").await?;
        let log = std::fs::read_to_string(cluster.node(node).log())?;
        ensure!(!log.contains("refuses to lead"), "node {node} refused to lead");
    }
    cluster.finish().await
}

/// Doctor's findings of shards whose timestamps are ahead.
async fn timestamps_ahead(endpoints: &[String]) -> Result<Vec<Value>> {
    let diagnosis: Value = serde_json::from_str(&kvctl(endpoints, &["-o", "json", "doctor", "--quick"]).await?.stdout)?;
    let findings = diagnosis.get("findings").and_then(Value::as_array).context("no findings")?;
    let is_wanted = |found: &&Value| found["problem"] == "timestamps-ahead" && found["severity"] == "critical";
    Ok(findings.iter().filter(is_wanted).cloned().collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_follows_a_clock_step_and_doctors_remedy_repairs_future_timestamps() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut cluster = Cluster::start(Settings::default().nodes(1)).await?;
    let redis = listen_for_redis(&cluster, 1)?;
    let address = cluster.node(1).address();
    let endpoints = cluster.endpoints();
    let client = cluster.client().await?;

    boot(&mut cluster, 1, -DAY_MS, directory.path()).await?;
    cluster.ready().await?;
    clock::step(directory.path())?;
    batch_commits_at_the_right_time(&address).await?;
    write_keys(&client, "default", "kept", TTL * 10).await?;

    // A single node cannot know that its clock is ahead.
    boot(&mut cluster, 1, DAY_MS, directory.path()).await?;
    wait::until("a batch over all shards to commit", HANG_TIMEOUT, || batch_error(&address)).await?;
    pipeline_keeps_its_ttls(&redis, "while it is ahead").await?;
    clock::step(directory.path())?;
    let findings = wait::until("doctor to name both keyspaces", HANG_TIMEOUT, || async {
        let findings = timestamps_ahead(&endpoints).await?;
        ensure!(findings.len() == 2, "{findings:?}");
        Ok(findings)
    })
    .await?;
    // Doctor sees the step at once, but the hybrid clock is set back only at the next comparison of clocks.
    wait::until("a batch over shards that are ahead to be refused", HANG_TIMEOUT, || async {
        ensure!(batch_error(&address).await.is_err(), "the batch committed");
        Ok(())
    })
    .await?;
    pipeline_keeps_its_ttls(&redis, "on shards that are ahead").await?;
    let mut admin = cluster.admin().await?;
    let first = admin.shard_ids("default").await?.first().copied().context("no shard")?;
    let refusal = admin.merge_and_wait(first).await.err().context("shards that are ahead were merged")?;
    ensure!(refusal.to_string().contains("ahead of the clocks"), "{refusal}");

    for finding in findings {
        let remedy = finding["help"][2]["command"].as_str().context("no remedy")?;
        for command in remedy.split(" && ") {
            let file = |word: &str| directory.path().join(word).display().to_string();
            let argument = |word: &str| if word.ends_with(".jsonl") { file(word) } else { word.to_owned() };
            let arguments: Vec<String> = command.split(' ').skip(1).map(argument).collect();
            expect(&endpoints, &arguments.iter().map(String::as_str).collect::<Vec<_>>(), 0).await?;
        }
    }
    ensure!(timestamps_ahead(&endpoints).await?.is_empty(), "doctor still names shards");
    batch_commits_at_the_right_time(&address).await?;
    check_keys(&cluster.client().await?, "default", "kept", TTL * 10).await?;
    let copied = expect(&endpoints, &["redis", "DBSIZE"], 0).await?.stdout;
    ensure!(copied.trim().parse::<usize>()? == 2 * KEYS, "the Redis database has {copied} keys after the remedy");
    let backups = directory.path().join("backups").display().to_string();
    expect(&endpoints, &["backup", "create", &backups], 0).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redis_key_keeps_its_ttl_in_an_encrypted_shard_whose_timestamps_are_ahead() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut cluster = Cluster::start(Settings::default().nodes(1).secure()).await?;
    let endpoints = cluster.endpoints();
    expect(&endpoints, &["tenant", "create", "acme", "--sealed"], 0).await?;
    expect(&endpoints, &["keyspace", "create", "redis0", "--tenant", "acme", "--shards", "1"], 0).await?;
    boot(&mut cluster, 1, DAY_MS, directory.path()).await?;
    cluster.ready().await?;
    expect(&endpoints, &["redis", "SET", "ahead", "v"], 0).await?;
    clock::step(directory.path())?;
    wait::until("doctor to name the keyspace", HANG_TIMEOUT, || async {
        ensure!(!timestamps_ahead(&endpoints).await?.is_empty(), "doctor reports no shard");
        Ok(())
    })
    .await?;

    expect(&endpoints, &["redis", "SET", "key", "v", "EX", &TTL.as_secs().to_string()], 0).await?;
    let left: i64 = expect(&endpoints, &["redis", "TTL", "key"], 0).await?.stdout.trim().parse()?;
    ensure!(left.abs_diff(TTL.as_secs().cast_signed()) < TOLERANCE.as_secs(), "the key has a TTL of {left} s");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_redis_write_is_applied_once_in_a_shard_whose_timestamps_are_ahead() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut cluster = Cluster::start(Settings::default().nodes(1)).await?;
    let endpoints = cluster.endpoints();
    expect(&endpoints, &["keyspace", "create", "redis0", "--shards", "1"], 0).await?;
    boot(&mut cluster, 1, DAY_MS, directory.path()).await?;
    cluster.ready().await?;
    expect(&endpoints, &["redis", "SET", "count", "0"], 0).await?;
    clock::step(directory.path())?;
    wait::until("doctor to name the keyspace", HANG_TIMEOUT, || async {
        ensure!(!timestamps_ahead(&endpoints).await?.is_empty(), "doctor reports no shard");
        Ok(())
    })
    .await?;

    // The request is what a node with the right time sends to the leader.
    let request = EvaluateRequest {
        shard_id: cluster.admin().await?.first_shard("redis0").await?,
        timeout_ms: 10_000,
        jobs: vec![Job { commands: vec![Command { words: vec!["INCR".into(), "count".into()] }], ..Job::default() }],
        bundle: Sort::Answers.key(Slot::of(b"count"), &[b"forwarded".as_slice()]),
        expires_ms: u64::try_from(UNIX_EPOCH.elapsed()?.as_millis())? + 180_000,
        ..EvaluateRequest::default()
    };
    let mut leader = RedisPeerServiceClient::new(raw::channel(&endpoints[0]).await?);
    leader.evaluate(request.clone()).await?;
    leader.evaluate(request).await?;
    let count: i64 = expect(&endpoints, &["redis", "INCR", "count"], 0).await?.stdout.trim().parse()?;
    ensure!(count == 2, "the forwarded write was applied {} times", count - 1);
    cluster.finish().await
}
