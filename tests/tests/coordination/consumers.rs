//! Consumer groups deliver each change until a member acknowledges it, and a write that is made with the
//! acknowledgement is applied exactly once.
//!
//! This holds while members join, crash or pause, nodes fail, and shards split and merge. A member whose lease has
//! expired cannot acknowledge. A restore does not rewind a consumer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::TryStreamExt as _;
use kv_client::{Client, Consumer, Delivery, Keyspace, TimeToLive, Transaction};
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const WRITERS: u64 = 4;
const KEYS: u64 = 8;

/// Leaves CPU time to the tests that run beside this one.
const GATE_WRITE_PAUSE: Duration = Duration::from_millis(100);

/// The lease TTL of a member that dies or pauses, after which its parts are reassigned.
const LEASE: Duration = Duration::from_secs(1);

/// The last number that was written to each key.
type Numbers = BTreeMap<String, u64>;

/// Writes increasing numbers to each of the writer's keys until `ended` is set.
async fn count(keys: Keyspace, writer: u64, ended: Arc<AtomicBool>) -> Result<Numbers> {
    let mut numbers = Numbers::new();
    while !ended.load(Ordering::Relaxed) {
        for key in 0..KEYS {
            let key = format!("count/{writer}/{key}");
            let number = numbers.entry(key.clone()).or_default();
            *number += 1;
            keys.put(&key, number.to_string()).timeout(HANG_TIMEOUT).await?;
            if !kv_tier::is_long() {
                sleep(GATE_WRITE_PAUSE).await;
            }
        }
    }
    Ok(numbers)
}

/// Returns how many changes of a key were processed, and the number in the last one.
async fn seen(keys: &Keyspace, key: &str) -> Result<(u64, u64)> {
    let Some(entry) = keys.get(format!("seen/{key}")).timeout(HANG_TIMEOUT).await? else { return Ok((0, 0)) };
    let (changes, last) = std::str::from_utf8(&entry.value)?.split_once(' ').context("the value is not two numbers")?;
    Ok((changes.parse()?, last.parse()?))
}

/// Acknowledges a delivery together with a write of each key's progress. Returns whether the acknowledgement succeeded.
async fn process_delivery(keys: &Keyspace, mut delivery: Delivery) -> Result<bool> {
    let (mut all, mut gap) = (BTreeMap::new(), None);
    for event in delivery.events() {
        let key = String::from_utf8(event.key().to_vec())?;
        let number: u64 = std::str::from_utf8(event.value().context("a deletion was delivered")?)?.parse()?;
        let (changes, last) = match all.get(&key) {
            Some(seen) => *seen,
            None => seen(keys, &key).await?,
        };
        if number != last + 1 {
            gap = Some(format!("{key} was delivered as {number} after {last}"));
        }
        all.insert(key, (changes + 1, number));
    }
    let put = |batch: kv_client::Batch, (key, (changes, last)): (&String, &(u64, u64))| {
        batch.put(format!("seen/{key}"), format!("{changes} {last}"))
    };
    match delivery.acknowledge_with(all.iter().fold(keys.batch(), put)).await {
        // A gap is an error only if the acknowledgement succeeds. A member that has lost the part may have read the
        // progress of its successor.
        Ok(_) => gap.map_or(Ok(true), |gap| bail!(gap)),
        Err(_) => Ok(false),
    }
}

async fn work(keys: Keyspace, consumer: Arc<Consumer>, taken: Arc<AtomicBool>) -> Result<()> {
    loop {
        if process_delivery(&keys, consumer.next().await?).await? {
            taken.store(true, Ordering::Relaxed);
        }
    }
}

/// Starts a member that runs until its task is aborted. The returned flag is set once it has acknowledged a delivery.
async fn start_member(keys: &Keyspace, workers: &mut JoinSet<Result<()>>) -> Result<(Arc<Consumer>, Arc<AtomicBool>)> {
    let consumer = Arc::new(keys.consumer("counts").prefix("count/").lease(LEASE * 5).await?);
    let taken = Arc::new(AtomicBool::new(false));
    workers.spawn(work(keys.clone(), Arc::clone(&consumer), Arc::clone(&taken)));
    Ok((consumer, taken))
}

async fn await_all_processed(keys: &Keyspace, last: &Numbers) -> Result<()> {
    wait::until("all changes to be processed exactly once", HANG_TIMEOUT, || async {
        for (key, number) in last {
            let seen = seen(keys, key).await?;
            ensure!(
                seen == (*number, *number),
                "{key} was written {number} times, but its processed count and last number are {seen:?}"
            );
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_change_is_processed_once_in_order_despite_member_node_and_shard_changes() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(2)).await?;
    let (client, ended) = (cluster.client().await?, Arc::new(AtomicBool::new(false)));
    let (keys, mut workers) = (client.keyspace("default"), JoinSet::new());
    let (_first, first_has_acknowledged) = start_member(&keys, &mut workers).await?;
    // A shard needs keys to choose a split point.
    (0..32).fold(client.batch(), |batch, key| batch.put(format!("other/{key}"), "")).await?;
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        writers.spawn(count(keys.clone(), writer, Arc::clone(&ended)));
    }
    // A member joins, and then crashes without leaving the group.
    let dying = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let client = cluster.client().await?;
    let died = dying.spawn(async move {
        let (keys, mut workers) = (client.keyspace("default"), JoinSet::new());
        let consumer = Arc::new(keys.consumer("counts").lease(LEASE).await?);
        let taken = Arc::new(AtomicBool::new(false));
        workers.spawn(work(keys, consumer, Arc::clone(&taken)));
        while !taken.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(10)).await;
        }
        Ok::<_, anyhow::Error>(workers)
    });
    let _workers = timeout(HANG_TIMEOUT, died).await.context("the crashing member received no delivery")???;
    dying.shutdown_background();
    let mut admin = cluster.admin().await?;
    let shard = *admin.shard_ids("default").await?.first().context("the keyspace has no shard")?;
    admin.split_and_wait(shard, "").await?;
    // Another member joins and leaves gracefully while a node is down.
    let mut second_workers = JoinSet::new();
    let (second, second_has_acknowledged) = start_member(&keys, &mut second_workers).await?;
    cluster.node_mut(2).kill().await?;
    wait::until("the second member to process a delivery", HANG_TIMEOUT, || async {
        ensure!(second_has_acknowledged.load(Ordering::Relaxed), "it has acknowledged none");
        Ok(())
    })
    .await?;
    second_workers.shutdown().await;
    Arc::into_inner(second).context("the consumer is still shared")?.leave().await;
    cluster.start_missing().await?;
    cluster.ready().await?;
    cluster.admin().await?.merge_and_wait(shard).await?;
    ended.store(true, Ordering::Relaxed);
    let mut last = Numbers::new();
    while let Some(written) = writers.join_next().await {
        last.extend(written??);
    }
    let all = await_all_processed(&keys, &last).await;
    if let Some(ended) = workers.try_join_next() {
        ended??;
        bail!("a member stopped unexpectedly");
    }
    all?;
    ensure!(first_has_acknowledged.load(Ordering::Relaxed));
    println!("{} changes", last.values().sum::<u64>());
    workers.shutdown().await;
    cluster.finish().await
}

/// The old member's runtime is paused, so it neither renews its lease nor learns that its part was reassigned.
#[test]
fn a_member_paused_beyond_its_lease_cannot_acknowledge_a_reassigned_delivery() -> Result<()> {
    let runtime = || tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let (others, paused) = (runtime()?, tokio::runtime::Builder::new_current_thread().enable_all().build()?);
    let cluster = others.block_on(Cluster::of_three())?;
    let endpoints = cluster.endpoints();
    let connect = || Client::builder().endpoints(endpoints.clone()).timeout(HANG_TIMEOUT).connect();
    let (_old, mut late, client) = paused.block_on(async {
        let client = connect().await?;
        let old = client.consumer("jobs").prefix("job/").lease(LEASE).owner("old").await?;
        client.put("job/1", "a").await?;
        let delivery = timeout(HANG_TIMEOUT, old.next()).await??;
        Ok::<_, anyhow::Error>((old, delivery, client))
    })?;
    others.block_on(async {
        let client = connect().await?;
        let new = client.consumer("jobs").prefix("job/").owner("new").await?;
        let mut again = timeout(HANG_TIMEOUT, new.next()).await??;
        ensure!(again.events() == late.events(), "{again:?}");
        let elsewhere = client.keyspace("other").batch().put("result", "new");
        ensure!(
            again
                .acknowledge_with(elsewhere)
                .await
                .is_err_and(|error| error.to_string().contains("belongs to keyspace"))
        );
        let refused = again.acknowledge_with(client.batch().require_exists("no such key").put("result", "x")).await?;
        ensure!(!refused.applied(), "a batch with a failed condition was applied");
        ensure!(again.acknowledge_with(client.batch().put("result", "new")).await?.applied());
        new.leave().await;
        Ok(())
    })?;
    paused.block_on(async {
        let refused = late.acknowledge_with(client.batch().put("result", "old")).await;
        let error = refused.err().context("the late acknowledgement succeeded")?;
        ensure!(error.to_string().contains("moved to another member"), "{error}");
        ensure!(client.get("result").await?.context("the result is missing")?.value == "new");
        Ok(())
    })?;
    others.block_on(cluster.finish())
}

/// Adds the number of delivered events to `sum`, in a transaction that also acknowledges the delivery.
async fn add_up(client: &Client, delivery: Delivery) -> Result<()> {
    let delivery = Arc::new(delivery);
    let added = client.transaction(move |transaction: Transaction| {
        let delivery = Arc::clone(&delivery);
        async move {
            let before = transaction.get("sum").await?.map_or(0, |entry| entry.value.len());
            transaction.put("sum", vec![b'|'; before + delivery.events().len()]);
            delivery.acknowledge_in(&transaction).await
        }
    });
    Ok(added.await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_divide_a_range_keyspace_and_transactions_acknowledge_their_deliveries() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let request =
        CreateKeyspaceRequest { name: "ordered".into(), kind: KeyspaceKind::Range.into(), ..Default::default() };
    cluster.admin().await?.create_keyspace(request).await?;
    let client =
        Client::builder().endpoints(cluster.endpoints()).keyspace("ordered").timeout(HANG_TIMEOUT).connect().await?;
    let everything = client.consumer("everything").await?;
    let consumer = client.consumer("sums").prefix("{").parts(4).full_at(3).await?;
    let names: Vec<String> = (0..40).map(|number| format!("{{{}}}/{number}", number % 10)).collect();
    for name in &names {
        client.put(name, "1").await?;
    }
    let (mut parts, mut received, mut has_dropped_one) = (BTreeMap::new(), Vec::new(), false);
    while received.len() < names.len() {
        let delivery = timeout(HANG_TIMEOUT, consumer.next()).await.context("no further delivery arrived")??;
        if received.len() >= 20 && !has_dropped_one {
            // A delivery that is dropped without an acknowledgement is delivered again.
            has_dropped_one = true;
            continue;
        }
        for event in delivery.events() {
            let key = String::from_utf8(event.key().to_vec())?;
            let tag = key.split('/').next().unwrap_or_default().to_owned();
            ensure!(
                *parts.entry(tag).or_insert(delivery.part()) == delivery.part(),
                "the keys of one hash tag are in different parts"
            );
            received.push(key);
        }
        add_up(&client, delivery).await?;
    }
    consumer.leave().await;
    ensure!(received.iter().collect::<BTreeSet<_>>() == names.iter().collect(), "{received:?}");
    ensure!(
        received.len() == names.len() && parts.values().collect::<BTreeSet<_>>().len() > 1,
        "{received:?} in {parts:?}"
    );
    let sum = client.get("sum").await?.context("the sum is missing")?.value.len();
    ensure!(sum == names.len(), "{sum} changes were added up");
    let left = client.consumer("sums").state().await?.context("the consumer ended with its last member")?;
    ensure!(left.members.is_empty() && left.parts.iter().all(|part| part.reader.is_none() && part.waiting.is_none()));

    // The writes of acknowledgements are not delivered. Otherwise each acknowledgement would cause another delivery.
    let mut changes = 0;
    let next_timeout = |changes| if changes > names.len() { Duration::from_secs(2) } else { HANG_TIMEOUT };
    while let Ok(delivery) = timeout(next_timeout(changes), everything.next()).await {
        let delivery = delivery?;
        ensure!(delivery.events().iter().all(|event| !event.key().starts_with(b"consumer:")), "{delivery:?}");
        changes += delivery.events().len();
        delivery.acknowledge().await?;
    }
    ensure!(changes > names.len(), "only {changes} changes were delivered");
    everything.leave().await;
    cluster.finish().await
}

/// Deletes the claims of a consumer's members, as the end of their leases does.
async fn end_claims(client: &Client, consumer: &str) -> Result<()> {
    let keys = client.scan().prefix(format!("consumer:{{{consumer}}}:")).stream().try_collect::<Vec<_>>().await?;
    for entry in keys {
        if matches!(client.ttl(&entry.key).await?, Some(TimeToLive::Left(_))) {
            client.delete(&entry.key).await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn consumer_read_runs_its_command_for_each_change_until_it_succeeds_despite_crashes() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let (client, endpoints, directory) = (cluster.client().await?, cluster.endpoints(), tempfile::tempdir()?);
    let log = directory.path().join("log");
    let lines = || -> BTreeSet<String> {
        std::fs::read_to_string(&log).unwrap_or_default().lines().map(str::to_owned).collect()
    };
    let note = |who: &str, then: &str| format!("echo {who} $KV_CHANGE $KV_KEY $(cat) >> {}; {then}", log.display());
    // In the gate the lease must outlast any stall, so the test ends it after the kill.
    let lease = choose("1h", "5s");
    let read = ["consumer", "read", "jobs", "--prefix", "job/", "--owner", "first", "--lease", lease, "--", "sh", "-c"];
    // This command does not finish while its kvctl is alive.
    let slow = note("first", "while kill -0 $PPID; do sleep 0.1; done");
    let mut first = kvctl::start(&endpoints, &[&read[..], &[slow.as_str()]].concat())?;
    let show = || async {
        let shown = kvctl::expect(&endpoints, &["-o", "json", "consumer", "show", "jobs"], 0).await?;
        Ok::<_, anyhow::Error>(serde_json::from_str::<Value>(&shown.stdout)?)
    };
    wait::until("all parts to be read", HANG_TIMEOUT, || async {
        let shown = show().await?;
        let parts = shown["parts"].as_array().context("the output has no parts")?;
        ensure!(parts.len() == 8 && parts.iter().all(|part| part["reader"] == "first"), "{shown}");
        Ok(())
    })
    .await?;
    kvctl::expect(&endpoints, &["keyspace", "update", "default", "--retention", "0s", "--yes"], 0).await?;
    client.put("job/1", "a").await?;
    wait::until("the first member's command to start", HANG_TIMEOUT, || async {
        ensure!(lines().contains("first put job/1 a"), "{:?}", lines());
        Ok(())
    })
    .await?;
    let waiting = show().await?;
    let waits = waiting["parts"].as_array().context("parts")?.iter().filter(|part| part["waiting_since_ms"].is_u64());
    ensure!(waits.count() == 1, "{waiting}");
    kvctl::expect(&endpoints, &["consumer", "delete", "jobs"], 1).await?;
    first.kill().await?;
    if !kv_tier::is_long() {
        end_claims(&client, "jobs").await?;
    }
    client.delete("job/1").await?;
    client.put("job/2", "b").await?;
    client.put("other", "c").await?;
    let failing = note("failing", "exit 7");
    let read = ["consumer", "read", "jobs", "--idle", "60s", "-n"];
    kvctl::expect(&endpoints, &[&read[..], &["1", "--", "sh", "-c", failing.as_str()]].concat(), 7).await?;
    let second = note("second", "true");
    kvctl::expect(&endpoints, &[&read[..], &["3", "--", "sh", "-c", second.as_str()]].concat(), 0).await?;
    let taken: Vec<String> = lines().into_iter().filter(|line| line.starts_with("second")).collect();
    ensure!(taken == ["second delete job/1", "second put job/1 a", "second put job/2 b"], "{taken:?}");
    ensure!(show().await?["parts"].as_array().context("parts")?.iter().all(|part| part["waiting_since_ms"].is_null()));

    let other = kvctl::expect(&endpoints, &["consumer", "read", "jobs", "--prefix", "other"], 2).await?;
    ensure!(other.stderr.contains("watches keys that begin with \"job/\""), "{}", other.stderr);
    for node in 1..=3 {
        // Without retention, changes exist only in memory and in the remaining log, so the restarts discard them.
        cluster.node_mut(node).stop().await?;
        cluster.restart(node).await?;
    }
    let lost = kvctl::expect(&endpoints, &["consumer", "read", "jobs", "--idle", "60s"], 1).await?;
    ensure!(lost.stderr.contains("kvctl consumer reset jobs"), "{}", lost.stderr);
    kvctl::expect(&endpoints, &["consumer", "reset", "jobs"], 0).await?;
    client.put("job/3", "d").await?;
    let printed = kvctl::expect(&endpoints, &["consumer", "read", "jobs", "-n", "1", "--idle", "60s"], 0).await?;
    ensure!(printed.stdout == "put  job/3  d\n", "{}", printed.stdout);
    let listed = kvctl::expect(&endpoints, &["consumer", "list"], 0).await?;
    ensure!(listed.stdout.contains("jobs") && listed.stdout.contains("job/*"), "{}", listed.stdout);
    kvctl::expect(&endpoints, &["consumer", "delete", "jobs"], 0).await?;
    kvctl::expect(&endpoints, &["consumer", "delete", "jobs"], 1).await?;
    ensure!(client.keyspace("default").consumers().await?.is_empty());
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_over_a_keyspace_does_not_rewind_its_consumers() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let target = directory.path().join("backups").display().to_string();
    let cluster = Cluster::start(Settings::default().nodes(1)).await?;
    let client = cluster.client().await?;
    let endpoints = cluster.endpoints();
    let consumer_keys = async || {
        let entries: Vec<_> = client.scan().prefix("consumer:{mails}:part:").stream().try_collect().await?;
        anyhow::Ok(entries.into_iter().map(|entry| (entry.key, entry.version)).collect::<Vec<_>>())
    };
    let read = ["consumer", "read", "mails", "--prefix", "order/", "--idle", "1s"];
    kvctl::expect(&endpoints, &read, 0).await?;
    client.put("setting", "good").await?;
    kvctl::expect(&endpoints, &["backup", "create", &target], 0).await?;
    client.put("setting", "bad").await?;
    let positions = consumer_keys().await?;
    ensure!(!positions.is_empty(), "the consumer stored no position");

    kvctl::expect(&endpoints, &["backup", "restore", &target, "--overwrite"], 0).await?;
    ensure!(client.get("setting").await?.is_some_and(|entry| entry.value == "good"));
    ensure!(consumer_keys().await? == positions, "the restore wrote the consumer's positions");
    cluster.finish().await
}
