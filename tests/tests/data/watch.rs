//! A watch delivers each change exactly once and in order, through splits, merges and node crashes.
//!
//! It resumes from a saved position, or reports that the position was collected. A stalled stream catches up, a dropped
//! watch ends on the nodes, and a client's cache converges on the cluster's state.

mod after_timestamp;

mod long_waits;

mod moved_keys;

mod shared_stream;

mod unread;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_client::{Client, Commit, Event, WatchStream};
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_proto::pb::v1::watch_request::Request;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::{StartWatch, WatchRequest};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::{gate, wait};
use kv_tier::{HANG_TIMEOUT, choose, limit};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

const KEYS: u64 = 16;

/// The time within which a write is delivered, even after an election.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The last number that was written to each key.
type Numbers = BTreeMap<String, u64>;

/// Writes increasing numbers to each of the writer's keys until `ended` is set. Deletes the key before every fifth.
async fn count(client: Client, writer: u64, ended: Arc<AtomicBool>, puts: Arc<AtomicU64>) -> Result<Numbers> {
    let mut numbers = Numbers::new();
    while !ended.load(Ordering::Relaxed) {
        for key in 0..KEYS {
            let key = format!("count/{writer}/{key}");
            let number = numbers.entry(key.clone()).or_default();
            *number += 1;
            if number.is_multiple_of(5) {
                client.delete(&key).timeout(limit(EVENT_TIMEOUT)).await?;
            }
            client.put(&key, number.to_string()).timeout(limit(EVENT_TIMEOUT)).await?;
            puts.fetch_add(1, Ordering::Relaxed);
            gate::throttle().await;
        }
    }
    Ok(numbers)
}

/// Records a commit's numbers in `seen`. Fails if a number is missing, duplicated or out of order.
fn check_commit(commit: &Commit, seen: &mut Numbers) -> Result<()> {
    for event in &commit.events {
        let Event::Put(entry) = event else { continue };
        let key = String::from_utf8(entry.key.to_vec())?;
        let number: u64 = std::str::from_utf8(&entry.value)?.parse()?;
        let before = seen.insert(key.clone(), number).unwrap_or(0);
        ensure!(number == before + 1, "{key} was delivered as {number} after {before}");
    }
    Ok(())
}

/// Checks changes until each key has reached its last number.
async fn follow(changes: &mut WatchStream, mut seen: Numbers, last: &Numbers) -> Result<Numbers> {
    let is_all = |seen: &Numbers| last.iter().all(|(key, number)| seen.get(key).is_some_and(|seen| seen >= number));
    while !is_all(&seen) {
        let next =
            timeout(limit(EVENT_TIMEOUT), changes.try_next()).await.context("no further change was delivered")?;
        check_commit(&next?.context("the watch ended")?, &mut seen)?;
    }
    Ok(seen)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_change_is_delivered_once_in_order_through_splits_merges_and_crashes() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(2)).await?;
    let (client, ended) = (cluster.client().await?, Arc::new(AtomicBool::new(false)));
    let changes = client.watch().prefix("count/").await?;
    // A shard needs keys to choose a split point.
    (0..32).fold(client.batch(), |batch, key| batch.put(format!("other/{key}"), "")).await?;
    let mut writers = JoinSet::new();
    let puts = Arc::new(AtomicU64::new(0));
    for writer in 0..choose(4, 8) {
        writers.spawn(count(client.clone(), writer, Arc::clone(&ended), Arc::clone(&puts)));
    }
    let (mut follower, (send_last, mut received)) = (JoinSet::new(), oneshot::channel::<Numbers>());
    follower.spawn(async move {
        let mut changes = changes;
        let mut seen = Numbers::new();
        // Reads continuously, so that the nodes' change buffers suffice while a node is down.
        let last = loop {
            tokio::select! {
                next = changes.try_next() => check_commit(&next?.context("the watch ended")?, &mut seen)?,
                last = &mut received => break last?,
            }
        };
        let seen = follow(&mut changes, seen, &last).await?;
        let more = timeout(Duration::from_secs(1), changes.try_next()).await;
        ensure!(more.is_err(), "{more:?} was delivered after the last change");
        Ok(seen)
    });
    let mut admin = cluster.admin().await?;
    for round in 0..3 {
        let first = *admin.shard_ids("default").await?.first().context("the keyspace has no shard")?;
        admin.split_and_wait(first, "").await?;
        let node = round + 1;
        cluster.node_mut(node).kill().await?;
        // More than one put for each key, so every shard takes writes without the node.
        let goal = puts.load(Ordering::Relaxed) + choose(100, 2_000);
        wait::until("writes to continue without the node", HANG_TIMEOUT, || async {
            ensure!(puts.load(Ordering::Relaxed) >= goal, "{puts:?} of {goal} puts were made");
            Ok(())
        })
        .await?;
        cluster.start_missing().await?;
        cluster.ready().await?;
        admin = cluster.admin().await?;
        admin.merge_and_wait(first).await?;
    }
    ended.store(true, Ordering::Relaxed);
    let mut last = Numbers::new();
    while let Some(written) = writers.join_next().await {
        last.extend(written??);
    }
    // The send fails only if the watcher task has failed, and the next line returns that error.
    let _ = send_last.send(last.clone());
    let seen = follower.join_next().await.context("the watcher task is missing")???;
    ensure!(seen == last, "delivered {seen:?}, written {last:?}");
    println!("{} numbers", last.values().sum::<u64>());
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_resumes_from_a_position_or_reports_that_it_was_collected() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let client = cluster.client().await?;
    let mut changes = client.watch().key("a").await?;
    client.put("a", "1").await?;
    client.put("b", "other").await?;
    let received = timeout(limit(EVENT_TIMEOUT), changes.try_next()).await??.context("the watch ended")?;
    ensure!(matches!(&received.events[..], [Event::Put(entry)] if entry.value == "1"), "{received:?}");
    let position = changes.position();
    drop(changes);
    client.delete("a").await?;
    client.put("a", "2").await?;
    let numbers = Numbers::from([("a".to_owned(), 2)]);
    let mut again = client.watch().key("a").after(position.clone()).await?;
    follow(&mut again, Numbers::from([("a".to_owned(), 1)]), &numbers).await?;
    drop(again);
    let other = client.watch().key("b").after(position.clone()).await;
    ensure!(other.is_err_and(|error| error.to_string().contains("position of a watch of other keys")));

    // Without retention, changes exist only in memory and in the remaining log, so the restarts discard them.
    for node in 1..=3 {
        cluster.node_mut(node).stop().await?;
        cluster.restart(node).await?;
    }
    let client = cluster.client().await?;
    wait::until("the position to be refused", limit(EVENT_TIMEOUT), || async {
        match client.watch().key("a").after(position.clone()).await {
            Err(error) if error.is_position_collected() => Ok(()),
            Err(error) => bail!("{error}"),
            Ok(_) => bail!("the watch resumed"),
        }
    })
    .await?;
    cluster.finish().await
}

/// The changes far exceed the stream's flow-control window, so all watches fall behind.
#[tokio::test(flavor = "multi_thread")]
async fn all_watches_of_a_stalled_stream_catch_up_in_order() -> Result<()> {
    const WATCHES: u64 = 20;
    const PUTS: u8 = 100;
    let cluster = Cluster::start(Settings::default().shards(1)).await?;
    let client = cluster.client().await?;
    let endpoint = cluster.endpoints().pop().context("the cluster has no nodes")?;
    let mut service = KvServiceClient::connect(format!("http://{endpoint}")).await?;
    let start = |watch_id| WatchRequest { watch_id, request: Some(Request::Start(StartWatch::default())) };
    let requests: Vec<_> = (1..=WATCHES).map(start).collect();
    let mut responses = service.watch(stream::iter(requests).chain(stream::pending())).await?.into_inner();
    let mut received = BTreeMap::new();
    while (1..=WATCHES).any(|id| !received.contains_key(&id)) {
        let message = timeout(limit(EVENT_TIMEOUT), responses.message()).await??.context("the stream ended")?;
        received.insert(message.watch_id, 0);
    }
    for number in 0..PUTS {
        client.put("key", vec![number; 8 << 10]).await?;
    }
    while received.values().any(|count| *count < PUTS) {
        let message = timeout(limit(EVENT_TIMEOUT), responses.message()).await??.context("the stream ended")?;
        let Some(Response::Changes(batch)) = &message.response else { bail!("unexpected {message:?}") };
        let count = received.entry(message.watch_id).or_default();
        for entry in batch.changes.iter().filter_map(|change| change.entry.as_ref()) {
            ensure!(entry.value.first().copied() == Some(*count), "watch {} lacks put {count}", message.watch_id);
            *count += 1;
        }
    }
    drop(responses);
    cluster.finish().await
}

/// The unread changes exceed the default flow-control window of a connection, which all its streams share.
#[tokio::test(flavor = "multi_thread")]
async fn unread_watches_do_not_block_the_other_requests_of_their_client() -> Result<()> {
    const PUTS: usize = 40;
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let client = cluster.client().await?;
    let mut watches = Vec::new();
    for _ in 0..8 {
        watches.push(client.watch().key("key").await?);
    }
    for _ in 0..PUTS {
        client.put("key", vec![0; 64 << 10]).timeout(limit(EVENT_TIMEOUT)).await?;
    }
    // Reading one watch must not depend on reading the others.
    for watch in watches {
        let commits = watch.take(PUTS).try_collect::<Vec<_>>();
        ensure!(timeout(limit(EVENT_TIMEOUT), commits).await??.len() == PUTS);
    }
    cluster.finish().await
}

/// Otherwise the nodes would keep watching keys for events that no client reads.
#[tokio::test(flavor = "multi_thread")]
async fn watches_that_a_client_drops_end_on_the_nodes() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let client = cluster.client().await?;
    let watches = "kv_watches";
    let mut all = Vec::new();
    for number in 0..50 {
        all.push(client.watch().key(format!("k{number}")).await?);
    }
    ensure!(cluster.counter_total(watches).await? >= 50);
    drop(all);
    wait::until("the watches to end", limit(EVENT_TIMEOUT), || async {
        let left = cluster.counter_total(watches).await?;
        ensure!(left == 0, "{left} watches are still open");
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_cache_converges_on_the_clusters_state_across_restarts() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let client = cluster.client().await?;
    client.put("set/a", "1").await?;
    client.put("other", "1").await?;
    let mut cached = client.cached().prefix("set/").await?;
    ensure!(cached.len() == 1 && cached.get("set/a").is_some_and(|entry| entry.value == "1"));
    client.batch().put("set/a", "2").put("set/b", "2").await?;
    client.delete("set/a").await?;
    client.put("set/c", "gone soon").ttl(Duration::from_millis(300)).await?;
    for node in 1..=3 {
        // Each restart discards the changes since the cache's last position.
        cluster.node_mut(node).stop().await?;
        cluster.restart(node).await?;
        client.put(format!("set/{node}"), "3").await?;
    }
    timeout(limit(EVENT_TIMEOUT), async {
        while !cached.with_prefix("").iter().map(|entry| &entry.key).eq(["set/1", "set/2", "set/3", "set/b"]) {
            cached.changed().await;
        }
    })
    .await
    .with_context(|| format!("the cache holds {:?}", cached.with_prefix("")))?;
    ensure!(cached.get("set/b").is_some_and(|entry| entry.value == "2"));
    wait::until("the cache to follow changes again", limit(EVENT_TIMEOUT), || async {
        ensure!(cached.behind().is_none(), "the cache is behind");
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_starts_although_opening_its_shards_takes_longer_than_one_attempt() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(8)).await?;
    let hasty = Client::builder().endpoints(cluster.endpoints()).attempt_timeout(Duration::from_micros(1));
    let hasty = hasty.timeout(limit(EVENT_TIMEOUT)).build_lazy()?;
    let mut changes = hasty.watch().await?;
    cluster.client().await?.put("a", "1").await?;
    let commit = timeout(limit(EVENT_TIMEOUT), changes.try_next()).await??.context("the watch ended")?;
    ensure!(commit.events.iter().map(Event::key).eq(["a"]), "{commit:?}");
    cluster.finish().await
}
