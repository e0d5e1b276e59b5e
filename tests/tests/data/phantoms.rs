//! What a transaction went by when it scanned a range, or found nothing, still holds when it commits.
//!
//! Not here: transactions on keys that are there (transactions).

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

/// Longer than an election and what a dead coordinator leaves behind.
const WITHIN: Duration = Duration::from_secs(20);
const SEATS: usize = 3;

/// Three shards, and keys in order over all of them.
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

/// Takes a seat wherever the room has one, or clears a full room; gives how many were taken before.
async fn sit(room: Transaction, seat: String) -> Result<usize, Error> {
    let taken = room.scan().await?;
    if taken.len() < SEATS {
        room.put(seat, "taken");
    } else {
        taken.iter().for_each(|entry| room.delete(entry.key.clone()));
    }
    Ok(taken.len())
}

/// Waits until the room was found full several more times.
async fn fills(full: &AtomicU64) -> Result<()> {
    let goal = full.load(Ordering::Relaxed) + choose(5, 30);
    wait::until(&format!("the room to be full {goal} times"), HANG_TIMEOUT, || async {
        ensure!(full.load(Ordering::Relaxed) >= goal, "it was full {full:?} times");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_joins_a_range_unseen_that_others_went_by() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default()).await?;
    let room = ordered(&cluster).await?;
    let (ended, numbers, full) = <(Arc<AtomicBool>, Arc<AtomicU64>, Arc<AtomicU64>)>::default();
    let mut people = JoinSet::new();
    for _ in 0..4 {
        let (room, ended, numbers, full) = (room.clone(), ended.clone(), numbers.clone(), full.clone());
        people.spawn(async move {
            while !ended.load(Ordering::Relaxed) {
                let number = numbers.fetch_add(1, Ordering::Relaxed);
                let letter = char::from(b'a' + u8::try_from(number * 7 % 26)?);
                let taken =
                    room.transaction(move |t| sit(t, format!("{letter}{number}"))).timeout(limit(WITHIN)).await?;
                ensure!(taken <= SEATS, "{taken} people sit in {SEATS} seats");
                full.fetch_add(u64::from(taken == SEATS), Ordering::Relaxed);
                gate::throttle().await;
            }
            Ok(())
        });
    }
    let filled = async {
        fills(&full).await?;
        cluster.node_mut(1).kill().await?;
        cluster.restart(1).await?;
        fills(&full).await
    }
    .await;
    ended.store(true, Ordering::Relaxed);
    while let Some(one) = people.join_next().await {
        one??;
    }
    // After the tasks' errors, which may be its cause.
    filled?;
    cluster.finish().await
}

/// Neither is ever missing at the same moment, though each is half of the time.
#[tokio::test(flavor = "multi_thread")]
async fn two_keys_that_take_turns_are_never_both_gone() -> Result<()> {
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
    let mut looks = 0;
    while looks < 60 || moved.load(Ordering::Relaxed) < 50 {
        looks += 1;
        let look = |t: Transaction| async move { Ok::<_, Error>((t.get("turn/0").await?, t.get("turn/1").await?)) };
        let (one, other) = client.transaction(look).timeout(limit(WITHIN)).await?;
        ensure!(one.is_some() != other.is_some(), "{one:?} {other:?}");
    }
    ended.store(true, Ordering::Relaxed);
    moves.join_next().await.context("it was begun")???;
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
        while let Some(job) = client.transaction(take).timeout(limit(WITHIN)).await? {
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
async fn a_scan_shows_what_the_transaction_did_before() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(4)).await?;
    let ordered = ordered(&cluster).await?;
    ["a", "h", "r", "z"].iter().fold(ordered.batch(), |batch, key| batch.put(*key, "old")).await?;
    let keys = |entries: &[Entry]| entries.iter().map(|entry| String::from_utf8_lossy(&entry.key)).collect::<String>();
    let look = move |t: Transaction| async move {
        t.delete("h");
        t.put("i", "new");
        let mut seen = vec![keys(&t.scan().await?), keys(&t.scan().limit(2).await?)];
        seen.push(keys(&t.scan().start("b").end("r").await?));
        seen.push(keys(&t.scan().prefix("z").await?) + &keys(&t.scan().limit(0).await?));
        // It was not there when all was read.
        seen.push(format!("{:?}", t.get("q").await?));
        Ok::<_, Error>(seen)
    };
    ensure!(ordered.transaction(look).await? == ["airz", "ai", "i", "z", "None"]);
    let left: Vec<Entry> = ordered.scan().stream().try_collect().await?;
    ensure!(keys(&left) == "airz", "{left:?}");
    // What cannot be guarded is refused at once.
    let client = cluster.client().await?;
    for (prefix, why) in [("", "one hash tag"), ("user", "one hash tag"), ("{}", "one hash tag")] {
        let scan = move |t: Transaction| async move { t.scan().prefix(prefix).await };
        let refused = client.transaction(scan).await.err().context("it is refused")?.to_string();
        ensure!(refused.contains(why), "{refused}");
    }
    let backwards = |t: Transaction| async move { t.scan().start("b").end("a").await };
    let refused = ordered.transaction(backwards).await.err().context("it is refused")?.to_string();
    ensure!(refused.contains("end: must come after start"), "{refused}");
    cluster.finish().await
}
