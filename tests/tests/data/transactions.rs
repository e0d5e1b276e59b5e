//! Transactions are strictly serializable, within a shard and across shards, even while leaders crash.
//!
//! A snapshot shows all shards at one timestamp, an acknowledged transaction is visible to every later read, and a
//! conditional batch applies exactly one of its two branches.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use kv_checkers::history::History;
use kv_checkers::verdict;
use kv_client::{Entry, Snapshot};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::load::bank::{Bank, Placement};
use kv_tests::{gate, wait};
use kv_tier::{HANG_TIMEOUT, choose, limit};
use kv_workloads::recorder::Recorder;
use tokio::task::JoinSet;

const PROCESSES: usize = 8;

#[tokio::test(flavor = "multi_thread")]
async fn transactions_within_a_shard_are_strictly_serializable_while_leaders_die() -> Result<()> {
    are_serializable(Settings::default().shards(1), Placement::OneShard).await
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_over_shards_are_strictly_serializable_while_leaders_die() -> Result<()> {
    are_serializable(Settings::default().shards(4), Placement::AllShards).await
}

/// The keyspace has no retention. Meanwhile, bank transfers run and a writer updates [`STEPS`] in order.
#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_shows_all_shards_at_one_timestamp() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(4)).await?;
    let (client, recorder) = (cluster.client().await?, Arc::new(Recorder::new(kv_tier::seed())));
    let ended = Arc::new(AtomicBool::new(false));
    let bank = Bank::open(&client, &recorder, Placement::AllShards, 8).await?;
    let mut running = JoinSet::new();
    for _ in 0..4 {
        running.spawn(bank.clone().work(client.clone(), Arc::clone(&recorder), gate::pace(), Arc::clone(&ended)));
    }
    let (writer, stop) = (client.clone(), Arc::clone(&ended));
    running.spawn(async move {
        for number in 0_u64.. {
            for key in STEPS {
                if stop.load(Ordering::Relaxed) || writer.put(key, number.to_string()).await.is_err() {
                    return;
                }
            }
            gate::throttle().await;
        }
    });
    let mut first = None;
    let snapshots = choose(10, 20);
    for number in 0..snapshots {
        if number == snapshots / 2 {
            cluster.node_mut(2).kill().await?;
            cluster.restart(2).await?;
        }
        let snapshot =
            client.snapshot().keep(Duration::from_secs(3600)).timeout(limit(Duration::from_secs(20))).await?;
        // The snapshot must not include the writes that commit during this pause.
        tokio::time::sleep(Duration::from_millis(20)).await;
        bank.check(&snapshot.batch_get(bank.keys()).await?)?;
        let steps = steps(&snapshot).await?;
        ensure!(steps.is_sorted_by(|one, next| one >= next && *one <= next + 1), "{steps:?}");
        let scanned = snapshot.scan().prefix("step").stream().try_collect::<Vec<_>>().await?;
        ensure!(scanned.len() == steps.iter().filter(|step| **step > 0).count(), "{scanned:?}");
        first.get_or_insert((snapshot, steps));
    }
    let (snapshot, then) = first.context("no snapshot was taken")?;
    ensure!(steps(&snapshot).await? == then, "the first snapshot has changed");
    ended.store(true, Ordering::Relaxed);
    while let Some(one) = running.join_next().await {
        one?;
    }
    cluster.finish().await
}

/// The client receives the acknowledgement before the shards have applied their parts of the transaction.
#[tokio::test(flavor = "multi_thread")]
async fn an_acknowledged_transaction_is_fully_visible_to_later_reads() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(4)).await?;
    let client = cluster.client().await?;
    let keys = || (0..6).map(|number| format!("told/{number}"));
    for round in 0..choose(40_u32, 200) {
        let value = round.to_string();
        keys().fold(client.batch(), |batch, key| batch.put(key, &*value)).await?;
        let (one, many, scanned) = tokio::join!(
            client.get(format!("told/{}", round % 6)),
            client.batch_get(keys()),
            client.scan().prefix("told/").stream().try_collect::<Vec<_>>()
        );
        let found = one?.into_iter().chain(many?.into_iter().flatten()).chain(scanned?);
        let found: Vec<_> = found.map(|entry| entry.value).collect();
        ensure!(found.len() == 13 && found.iter().all(|found| *found == value), "round {round}: {found:?}");
        if round % 10 == 0 {
            // A part that is applied late must not overwrite a write that follows the acknowledgement.
            client.put("told/0", "later").await?;
            let last = client.get("told/0").await?.map(|entry| entry.value);
            ensure!(last.as_deref() == Some(b"later".as_slice()), "round {round}: {last:?}");
        }
    }
    cluster.finish().await
}

/// Runs once within a shard and once across shards.
#[tokio::test(flavor = "multi_thread")]
async fn a_conditional_batch_applies_its_otherwise_branch_only_if_a_condition_fails() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(4)).await?;
    let client = cluster.client().await?;
    for name in ["{one}", "each/"] {
        let key = |number: u64| format!("{name}{number}");
        let take = |who: &str| {
            let taken = (4..7).fold(client.batch(), |batch, number| batch.put(key(number), who));
            let seats = (0..4).fold(client.batch(), |batch, number| batch.require_absent(key(number)));
            (0..4).fold(seats, |batch, number| batch.put(key(number), who)).otherwise(taken)
        };
        let (ann, bob) = (take("ann").await?, take("bob").await?);
        ensure!(ann.succeeded && !bob.succeeded && bob.version > ann.version, "{ann:?} {bob:?}");
        let found = client.batch_get((0..7).map(key)).await?.into_iter().flatten();
        let found: Vec<_> = found.map(|entry| (entry.value, entry.version)).collect();
        let expected =
            (0..7).map(|number| if number < 4 { ("ann".into(), ann.version) } else { ("bob".into(), bob.version) });
        ensure!(found == expected.collect::<Vec<_>>(), "{found:?}");
    }
    cluster.finish().await
}

/// Keys in several shards, which are written in this order.
const STEPS: [&str; 5] = ["step/a", "step/b", "step/c", "step/d", "step/e"];

async fn steps(snapshot: &Snapshot) -> Result<Vec<u64>> {
    let found = snapshot.batch_get(STEPS).await?;
    // An absent key counts as 0, and a written number as that number plus one.
    let number = |entry: Option<Entry>| {
        entry.map_or(Ok(0), |entry| {
            std::str::from_utf8(&entry.value)?.parse::<u64>().map(|number| number + 1).map_err(anyhow::Error::from)
        })
    };
    found.into_iter().map(number).collect()
}

fn commits(history: &History) -> usize {
    history.transactions.iter().filter(|one| one.outcome.written().is_some()).count()
}

/// Waits until another fixed number of transactions has committed.
async fn more_commits(recorder: &Recorder) -> Result<()> {
    let committed = || recorder.with(|history| commits(history));
    let goal = committed() + choose(50, 300);
    wait::until(&format!("{goal} transactions to commit"), HANG_TIMEOUT, || async {
        ensure!(committed() >= goal, "{} have committed", committed());
        Ok(())
    })
    .await
}

async fn are_serializable(settings: Settings, placement: Placement) -> Result<()> {
    let mut cluster = Cluster::start(settings).await?;
    let (client, recorder) = (cluster.client().await?, Arc::new(Recorder::new(kv_tier::seed())));
    let ended = Arc::new(AtomicBool::new(false));
    let bank = Bank::open(&client, &recorder, placement, 8).await?;
    let mut running = JoinSet::new();
    for _ in 0..PROCESSES {
        running.spawn(bank.clone().work(client.clone(), Arc::clone(&recorder), gate::pace(), Arc::clone(&ended)));
    }
    for number in [1, 2, 3] {
        more_commits(&recorder).await?;
        cluster.node_mut(number).kill().await?;
        cluster.restart(number).await?;
    }
    more_commits(&recorder).await?;
    ended.store(true, Ordering::Relaxed);
    while let Some(one) = running.join_next().await {
        one?;
    }
    let history = recorder.take();
    let committed = commits(&history);
    let verdict = verdict::judge(&history);
    println!("{committed} of {} transactions committed", history.transactions.len());
    ensure!(verdict.judged("serializability") >= committed, "{verdict}");
    ensure!(verdict.violations.is_empty(), "{verdict}");
    bank.check(&client.batch_get(bank.keys()).await?)?;
    cluster.finish().await
}
