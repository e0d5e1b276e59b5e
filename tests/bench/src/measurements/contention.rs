//! Benchmarks cross-shard transactions that all write the same two keys: their peak rate, and ten times that load.

use std::time::{Duration, Instant};

use anyhow::Result;
use kv_client::{Client, Error, Outcome};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use tokio::task::JoinSet;

use crate::measurements::footprint::pids;
use crate::measurements::transactions::{SHARDS, Setup, VALUE, run};
use crate::results::{REQUESTS, Results};
use crate::rounds::Rounds;
use crate::smoke::Size;

/// Two keys of different shards, and the name of the load that writes both.
const HOT_KEYS: [&str; 2] = ["hot/0", "hot/3"];
const SAME_KEYS: &str = "the same two keys in two shards";
/// The offered rate of the overload, as a multiple of the capacity.
const OVERLOAD_FACTOR: f64 = 10.0;
/// Independent clients, each with its own connections and retry budget, and with the default timeouts.
const OVERLOAD_CLIENTS: usize = 16;
/// The clients' default timeout, after which the number of pending transactions stops growing.
const OVERLOAD_WARM_UP: Size<Duration> = Size { full: Duration::from_secs(5), smoke: Duration::from_secs(1) };
const PACING_INTERVAL: Duration = Duration::from_millis(2);

/// Runs every load once, on a new cluster.
pub(crate) async fn measure(lines: &[String], rounds: Rounds) -> Result<Results> {
    let cluster = Cluster::start(Settings { lines: lines.to_vec(), ..Settings::default().shards(SHARDS) }).await?;
    let client = cluster.client().await?;
    let setup = &Setup { rounds, pids: pids(&cluster) };
    let mut results = Results::default();
    let mut capacity = 0.0;
    for clients in [3, 64] {
        let client = client.clone();
        let write = move || {
            let client = client.clone();
            async move { Ok(write_hot_keys(client).await.map(|()| 1)?) }
        };
        let measured = run(setup, SAME_KEYS, clients, write).await?;
        capacity = measured.rounds(&clients.to_string(), REQUESTS, SAME_KEYS).iter().copied().fold(capacity, f64::max);
        results.merge(measured);
    }
    results.merge(overload(&cluster, capacity, rounds.duration).await?);
    client.close().await;
    cluster.discard().await?;
    Ok(results)
}

async fn write_hot_keys(client: Client) -> Result<(), Error> {
    HOT_KEYS.into_iter().fold(client.batch(), |batch, key| batch.put(key, VALUE)).await.map(drop)
}

/// Offers [`OVERLOAD_FACTOR`] times the capacity in an open loop: transactions begin on schedule, however many are
/// pending.
async fn overload(cluster: &Cluster, capacity: f64, duration: Duration) -> Result<Results> {
    eprintln!("  {SAME_KEYS}, overload");
    let mut clients = Vec::new();
    for _ in 0..OVERLOAD_CLIENTS {
        clients.push(Client::connect(cluster.endpoints()).await?);
    }
    let mut next_client = clients.iter().cycle();
    let start = Instant::now();
    let measured = OVERLOAD_WARM_UP.get()..OVERLOAD_WARM_UP.get() + duration;
    let mut pending = JoinSet::new();
    while start.elapsed() < measured.end {
        let due = (start.elapsed().as_secs_f64() * capacity * OVERLOAD_FACTOR) as usize;
        for client in next_client.by_ref().take(due.saturating_sub(pending.len())).cloned() {
            pending.spawn(async move {
                let began = start.elapsed();
                let result = write_hot_keys(client).await.map_err(|error| error.outcome());
                (began, result.map(|()| start.elapsed()))
            });
        }
        tokio::time::sleep(PACING_INTERVAL).await;
    }
    let mut offered = 0.0;
    let mut commits = 0.0;
    let mut unknown = 0.0;
    for (began, result) in pending.join_all().await {
        offered += f64::from(measured.contains(&began));
        unknown += f64::from(measured.contains(&began) && result == Err(Outcome::Unknown));
        commits += f64::from(result.is_ok_and(|committed| measured.contains(&committed)));
    }
    for client in clients {
        client.close().await;
    }
    let seconds = duration.as_secs_f64();
    let mut results = Results::default();
    results
        .of("overload", SAME_KEYS)
        .add(REQUESTS, "/s", commits / seconds)
        .add("offered", "x capacity", offered / seconds / capacity)
        .add("share of the peak", "", commits / seconds / capacity)
        .add("unknown outcomes", "%", 100.0 * unknown / offered);
    Ok(results)
}
