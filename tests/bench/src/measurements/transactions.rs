//! Benchmarks single-shard and cross-shard transactions, and snapshots under write load.
//!
//! Not here: writes of the same keys (contention); serializability (`tests/tests/data/transactions.rs`).

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use kv_client::{Client, Error, Transaction};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use rand::RngExt as _;
use tokio::task::JoinSet;

use crate::flushes;
use crate::measurements::footprint::pids;
use crate::results::{FLUSHED, REQUESTS, Results};
use crate::rounds::Rounds;

pub(super) const SHARDS: u32 = 8;
/// Keys to choose from in each shard.
const KEYS: usize = 1000;
pub(super) const VALUE: &str = "a value of thirty-two characters";
pub(super) const ACCOUNTS: i64 = 10;
/// The delay between snapshots.
const SNAPSHOT_INTERVAL: Duration = Duration::from_millis(100);

/// The timing of every load, and the nodes that receive it.
pub(super) struct Setup {
    pub(super) rounds: Rounds,
    pub(super) pids: Vec<u32>,
}

/// A transfer of one unit between two accounts.
#[derive(Clone, Copy)]
pub(super) struct Payment {
    pub(super) from: i64,
    pub(super) to: i64,
}

impl Payment {
    pub(super) fn random() -> Self {
        let from = rand::rng().random_range(0..ACCOUNTS);
        Self { from, to: (from + rand::rng().random_range(1..ACCOUNTS)) % ACCOUNTS }
    }

    /// Each account, and the change of its balance.
    pub(super) fn deltas(self) -> [(i64, i64); 2] {
        [(self.from, -1), (self.to, 1)]
    }
}

pub(super) fn account_key(account: i64) -> String {
    format!("account/{account}")
}

/// Runs every load once, on a new cluster.
pub(crate) async fn measure(lines: &[String], rounds: Rounds) -> Result<Results> {
    let settings = Settings { lines: lines.to_vec(), ..Settings::default().shards(SHARDS) };
    let cluster = Cluster::start(settings).await?;
    let client = cluster.client().await?;
    let setup = &Setup { rounds, pids: pids(&cluster) };
    let keys = keys(&client).await?;
    let mut results = Results::default();
    for clients in [1, 64] {
        for (what, shards, each) in [
            ("put of one key", 1, 1),
            ("two keys in one shard", 1, 2),
            ("two keys in two shards", 2, 1),
            ("eight keys in eight shards", 8, 1),
        ] {
            let client = client.clone();
            let keys = Arc::clone(&keys);
            let write = move || {
                let client = client.clone();
                let chosen = choose(&keys, shards, each);
                async move {
                    if let [only] = chosen.as_slice() {
                        client.put(only.clone(), VALUE).await?;
                    } else {
                        chosen.into_iter().fold(client.batch(), |batch, key| batch.put(key, VALUE)).await?;
                    }
                    Ok(1)
                }
            };
            results.merge(run(setup, what, clients, write).await?);
        }
    }
    let bank = client.clone();
    let pay_one = move || pay(bank.clone(), Payment::random());
    results.merge(run(setup, "payment between two of ten accounts", 64, pay_one).await?);
    results.merge(snapshots(setup, &client, &keys).await?);
    client.close().await;
    cluster.discard().await?;
    Ok(results)
}

type Keys = Arc<Vec<Vec<String>>>;

/// Returns keys grouped by shard.
async fn keys(client: &Client) -> Result<Keys> {
    let routes = client.keyspace("default").routes().await?;
    let mut by_shard: BTreeMap<u64, Vec<String>> = BTreeMap::new();
    for key in (0..KEYS * 32).map(|number| format!("key/{number}")) {
        let shard = routes.shard_of(key.as_bytes()).context("a hole in the routes")?.shard().0;
        let of_shard = by_shard.entry(shard).or_default();
        if of_shard.len() < KEYS {
            of_shard.push(key);
        }
    }
    Ok(Arc::new(by_shard.into_values().collect()))
}

/// Returns `each` random keys from each of `shards` shards.
fn choose(keys: &Keys, shards: usize, each: usize) -> Vec<String> {
    let mut random = rand::rng();
    let first = random.random_range(0..keys.len());
    let of_shard = |shard: usize| keys.get((first + shard) % keys.len()).map_or(&[][..], Vec::as_slice);
    let mut chosen = Vec::new();
    for shard in 0..shards {
        let from = random.random_range(0..KEYS / 2);
        chosen.extend(of_shard(shard).iter().skip(from).take(each).cloned());
    }
    chosen
}

/// Makes a payment in a transaction. Returns the number of attempts.
pub(super) async fn pay(bank: Client, payment: Payment) -> Result<u64> {
    let runs = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&runs);
    let transaction = bank.transaction(move |t: Transaction| {
        counted.fetch_add(1, Ordering::Relaxed);
        async move {
            for (account, change) in payment.deltas() {
                let key = account_key(account);
                let found = t.get(&key).await?;
                let amount = found.and_then(|entry| std::str::from_utf8(&entry.value).ok()?.parse::<i64>().ok());
                t.put(key, (amount.unwrap_or(0) + change).to_string());
            }
            Ok::<_, Error>(())
        }
    });
    transaction.timeout(Duration::from_secs(30)).await?;
    Ok(runs.load(Ordering::Relaxed))
}

/// Measures writers alone, writers with concurrent snapshots, and the snapshots themselves.
async fn snapshots(setup: &Setup, client: &Client, keys: &Keys) -> Result<Results> {
    let put = || {
        let client = client.clone();
        let keys = Arc::clone(keys);
        move || {
            let client = client.clone();
            let chosen = choose(&keys, 1, 1);
            async move {
                for key in chosen {
                    client.put(key, VALUE).await?;
                }
                Ok(1)
            }
        }
    };
    let mut results = run(setup, "put of one key", 256, put()).await?;
    let taker = client.clone();
    let take = move || {
        let taker = taker.clone();
        async move { Ok(taker.snapshot().keep(Duration::from_secs(1)).await.map(|_| 1)?) }
    };
    let (writers, snapshots) = tokio::join!(
        run(setup, "put of one key, during snapshots", 256, put()),
        run_every(setup, SNAPSHOT_INTERVAL, "snapshot of eight shards", 1, take)
    );
    results.merge(writers?);
    results.merge(snapshots?);
    Ok(results)
}

/// Runs `one` in a closed loop on each client. `one` returns its number of attempts.
pub(super) async fn run<F>(
    setup: &Setup,
    what: &str,
    clients: usize,
    one: impl Fn() -> F + Clone + Send + 'static,
) -> Result<Results>
where
    F: Future<Output = Result<u64>> + Send,
{
    run_every(setup, Duration::ZERO, what, clients, one).await
}

/// Like [`run`], with a pause after each operation.
async fn run_every<F>(
    setup: &Setup,
    pause: Duration,
    what: &str,
    clients: usize,
    one: impl Fn() -> F + Clone + Send + 'static,
) -> Result<Results>
where
    F: Future<Output = Result<u64>> + Send,
{
    eprintln!("  {what}, {clients} clients");
    let Rounds { warm_up, duration, .. } = setup.rounds;
    let begin = Instant::now() + warm_up;
    let mut working = JoinSet::new();
    for _ in 0..clients {
        let one = one.clone();
        working.spawn(async move {
            let mut took = Vec::new();
            let mut runs = 0;
            while begin.elapsed() < duration {
                let begun = Instant::now();
                let ran = one().await?;
                if begun >= begin {
                    took.push(begun.elapsed().as_secs_f64() * 1e6);
                    runs += ran;
                }
                if !pause.is_zero() {
                    tokio::time::sleep(pause).await;
                }
            }
            anyhow::Ok((took, runs))
        });
    }
    // The only load with pauses takes snapshots.
    let flushed_mib = flushes::observe(&setup.pids, pause.is_zero(), warm_up, duration).await;
    let mut took = Vec::new();
    let mut runs = 0;
    while let Some(done) = working.join_next().await {
        let (of_client, ran) = done??;
        took.extend(of_client);
        runs += ran;
    }
    let commits = took.len() as f64;
    // The table compares the kinds of transactions at each number of clients.
    let load = if pause.is_zero() { clients.to_string() } else { format!("{clients}, paced") };
    let mut results = Results::default();
    let mut rows = results.of(&load, what);
    rows.add(REQUESTS, "/s", commits / duration.as_secs_f64());
    // Under contention, no transaction may begin within a short round.
    if !took.is_empty() {
        rows.add_percentiles("µs", took)?.add("attempts per commit", "", runs as f64 / commits);
    }
    rows.add_all(FLUSHED, "MiB", flushed_mib);
    Ok(results)
}
