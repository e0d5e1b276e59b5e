//! Transactions prevent phantoms: a range that a transaction scanned, or a key that it found absent, is unchanged when
//! it commits. A transaction's scans also see its own writes.
//!
//! Not here: transactions on existing keys (`transactions`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use kv_client::{Entry, Error, Keyspace, Transaction};
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::{gate, wait};
use kv_tier::{HANG_TIMEOUT, choose, limit};
use tokio::task::JoinSet;

/// Longer than an election plus the recovery of a crashed coordinator's transactions.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(20);
const SEATS: usize = 3;

/// Creates a range keyspace of three shards.
async fn ordered(cluster: &Cluster) -> Result<Keyspace> {
    let request = CreateKeyspaceRequest {
        name: "ordered".to_owned(),
        kind: KeyspaceKind::Range.into(),
        shards: 3,
        split_keys: vec!["g".into(), "q".into()],
        ..CreateKeyspaceRequest::default()
    };
    cluster.admin().await?.create_keyspace(request).await?;
    Ok(cluster.client().await?.keyspace("ordered"))
}

/// Inserts a key if the keyspace has fewer than [`SEATS`], and otherwise deletes all keys. Returns the number of keys
/// that the scan found. A phantom would let that number exceed [`SEATS`].
async fn take_seat(room: Transaction, seat: String) -> Result<usize, Error> {
    let taken = room.scan().await?;
    if taken.len() < SEATS {
        room.put(seat, "taken");
    } else {
        taken.iter().for_each(|entry| room.delete(entry.key.clone()));
    }
    Ok(taken.len())
}

/// Waits until transactions have found all seats taken several more times.
async fn await_full_rooms(full: &AtomicU64) -> Result<()> {
    let goal = full.load(Ordering::Relaxed) + choose(5, 30);
    wait::until(&format!("the room to be full {goal} times"), HANG_TIMEOUT, || async {
        ensure!(full.load(Ordering::Relaxed) >= goal, "the room was full {full:?} times");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_inserts_into_a_scanned_range_cause_no_phantoms() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default()).await?;
    let room = ordered(&cluster).await?;
    let (ended, numbers, full) = <(Arc<AtomicBool>, Arc<AtomicU64>, Arc<AtomicU64>)>::default();
    let mut tasks = JoinSet::new();
    for _ in 0..4 {
        let (room, ended, numbers, full) = (room.clone(), ended.clone(), numbers.clone(), full.clone());
        tasks.spawn(async move {
            while !ended.load(Ordering::Relaxed) {
                let number = numbers.fetch_add(1, Ordering::Relaxed);
                let letter = char::from(b'a' + u8::try_from(number * 7 % 26)?);
                let taken = room
                    .transaction(move |t| take_seat(t, format!("{letter}{number}")))
                    .timeout(limit(TRANSACTION_TIMEOUT))
                    .await?;
                ensure!(taken <= SEATS, "{taken} of {SEATS} seats are taken");
                full.fetch_add(u64::from(taken == SEATS), Ordering::Relaxed);
                gate::throttle().await;
            }
            Ok(())
        });
    }
    let filled = async {
        await_full_rooms(&full).await?;
        cluster.node_mut(1).kill().await?;
        cluster.restart(1).await?;
        await_full_rooms(&full).await
    }
    .await;
    ended.store(true, Ordering::Relaxed);
    while let Some(one) = tasks.join_next().await {
        one??;
    }
    // Checked last, because a task's error may be the cause.
    filled?;
    cluster.finish().await
}

/// A writer atomically deletes one key and writes the other, so exactly one of them exists at any timestamp.
#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_sees_exactly_one_of_two_alternating_keys() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(4)).await?;
    let client = cluster.client().await?;
    client.put("turn/0", "").await?;
    let (ended, moved) = <(Arc<AtomicBool>, Arc<AtomicU64>)>::default();
    let (mover, stop, count) = (client.clone(), Arc::clone(&ended), Arc::clone(&moved));
    let mut moves = JoinSet::new();
    moves.spawn(async move {
        while !stop.load(Ordering::Relaxed) {
            let number = count.fetch_add(1, Ordering::Relaxed);
            let (from, to) = (format!("turn/{}", number % 2), format!("turn/{}", (number + 1) % 2));
            mover.batch().delete(from).put(to, "").await?;
        }
        Ok::<_, Error>(())
    });
    let mut reads = 0;
    while reads < 60 || moved.load(Ordering::Relaxed) < 50 {
        reads += 1;
        let read = |t: Transaction| async move { Ok::<_, Error>((t.get("turn/0").await?, t.get("turn/1").await?)) };
        let (one, other) = client.transaction(read).timeout(limit(TRANSACTION_TIMEOUT)).await?;
        ensure!(one.is_some() != other.is_some(), "{one:?} {other:?}");
    }
    ended.store(true, Ordering::Relaxed);
    moves.join_next().await.context("the writer task is missing")???;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_job_of_a_queue_is_taken_once() -> Result<()> {
    let jobs: u64 = choose(30, 100);
    let cluster = Cluster::start(Settings::default().shards(4)).await?;
    let client = cluster.client().await?;
    let job = |number: u64| format!("{{jobs}}:{number:03}");
    (0..jobs).fold(client.batch(), |batch, number| batch.put(job(number), "")).await?;
    let take = |queue: Transaction| async move {
        let first = queue.scan().prefix("{jobs}:").limit(1).await?.pop();
        first.iter().for_each(|job| queue.delete(job.key.clone()));
        Ok::<_, Error>(first)
    };
    let workers = (0..4).map(|_| async {
        let mut taken = Vec::new();
        while let Some(job) = client.transaction(take).timeout(limit(TRANSACTION_TIMEOUT)).await? {
            taken.push(job.key);
        }
        Ok::<_, Error>(taken)
    });
    let taken = try_join_all(workers).await?.concat();
    let expected: BTreeSet<_> = (0..jobs).map(|number| job(number).into_bytes()).collect();
    ensure!(taken.len() == expected.len() && taken.iter().all(|job| expected.contains(&job[..])), "{taken:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_in_a_transaction_sees_its_earlier_writes() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(4)).await?;
    let ordered = ordered(&cluster).await?;
    ["a", "h", "r", "z"].iter().fold(ordered.batch(), |batch, key| batch.put(*key, "old")).await?;
    let keys = |entries: &[Entry]| entries.iter().map(|entry| String::from_utf8_lossy(&entry.key)).collect::<String>();
    let read = move |t: Transaction| async move {
        t.delete("h");
        t.put("i", "new");
        let mut seen = vec![keys(&t.scan().await?), keys(&t.scan().limit(2).await?)];
        seen.push(keys(&t.scan().start("b").end("r").await?));
        seen.push(keys(&t.scan().prefix("z").await?) + &keys(&t.scan().limit(0).await?));
        // This key was absent when the whole range was scanned.
        seen.push(format!("{:?}", t.get("q").await?));
        Ok::<_, Error>(seen)
    };
    ensure!(ordered.transaction(read).await? == ["airz", "ai", "i", "z", "None"]);
    let left: Vec<Entry> = ordered.scan().stream().try_collect().await?;
    ensure!(keys(&left) == "airz", "{left:?}");
    // A scan that cannot be protected against phantoms is refused at once.
    let client = cluster.client().await?;
    for (prefix, why) in [("", "one hash tag"), ("user", "one hash tag"), ("{}", "one hash tag")] {
        let scan = move |t: Transaction| async move { t.scan().prefix(prefix).await };
        let refused = client.transaction(scan).await.err().context("the scan was accepted")?.to_string();
        ensure!(refused.contains(why), "{refused}");
    }
    let backwards = |t: Transaction| async move { t.scan().start("b").end("a").await };
    let refused = ordered.transaction(backwards).await.err().context("the scan was accepted")?.to_string();
    ensure!(refused.contains("end: must come after start"), "{refused}");
    cluster.finish().await
}
