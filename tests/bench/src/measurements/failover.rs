//! Benchmarks failover: how long a shard's writes stall after its leader is killed.
//!
//! Not here: durability of acknowledged writes (`tests/tests/cluster/node_crashes.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use kv_client::{Client, Keyspace};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::results::{KV, Results};

/// The default number of kills. Each kills the node that leads the most shards.
pub(crate) const KILLS: usize = 20;
/// Writers per shard: enough to time a gap precisely and to keep the nodes under load.
const WRITERS: u32 = 4;
/// The duration of the load before a kill.
const STEADY: Duration = Duration::from_secs(2);
/// How long the load continues after all shards recover, so that a repeated election is included.
const AFTERWARDS: Duration = Duration::from_secs(1);
/// A longer outage indicates a bug, and fails the benchmark.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// A shard's last acknowledged write, and the longest gap between two of them.
struct Pulse {
    last: Instant,
    longest: Duration,
}

/// The progress of each shard.
type Pulses = BTreeMap<u64, Mutex<Pulse>>;

/// Kills and restarts nodes under load. Records one pause for each shard that lost its leader.
pub(crate) async fn measure(lines: &[String], kills: usize) -> Result<Results> {
    let settings = Settings { lines: lines.to_vec(), ..Settings::default().shards(3) };
    let mut cluster = Cluster::start(settings).await?;
    let client = cluster.client().await?;
    let load = Load::start(&client).await?;
    let mut results = Results::default();
    for number in 1..=kills {
        for (shard, pause_ms) in kill(&mut cluster, &load.pulses).await? {
            eprintln!("  kill {number:>2}  shard {shard:<3} {pause_ms:>6.0} ms");
            results.of("leader killed", KV).add("pause of writes", "ms", pause_ms);
        }
    }
    load.stop().await;
    client.close().await;
    cluster.discard().await?;
    Ok(results)
}

/// Writers that keep running through failures.
struct Load {
    pulses: Arc<Pulses>,
    stop: Arc<AtomicBool>,
    writers: JoinSet<()>,
}

impl Load {
    async fn start(client: &Client) -> Result<Self> {
        let keyspace = client.keyspace("default");
        let routes = keyspace.routes().await?;
        let pulse = || Mutex::new(Pulse { last: Instant::now(), longest: Duration::ZERO });
        let pulses: Arc<Pulses> = Arc::new(routes.shards().iter().map(|route| (route.shard().0, pulse())).collect());
        let stop = Arc::new(AtomicBool::new(false));
        let mut writers = JoinSet::new();
        for shard in pulses.keys().copied() {
            let of_shard = |key: &String| routes.shard_of(key.as_bytes()).is_some_and(|route| route.shard().0 == shard);
            for number in 0..WRITERS {
                let key = (0..100_000).map(|salt| format!("pulse/{number}/{salt}")).find(of_shard);
                let key = key.with_context(|| format!("no key of shard {shard} found"))?;
                writers.spawn(write(keyspace.clone(), key, shard, pulses.clone(), stop.clone()));
            }
        }
        Ok(Self { pulses, stop, writers })
    }

    async fn stop(mut self) {
        self.stop.store(true, Ordering::Relaxed);
        while self.writers.join_next().await.is_some() {}
    }
}

async fn write(keyspace: Keyspace, key: String, shard: u64, pulses: Arc<Pulses>, stop: Arc<AtomicBool>) {
    while !stop.load(Ordering::Relaxed) {
        // Retry failures: only acknowledgements count.
        if keyspace.put(key.clone(), "value").await.is_err() {
            continue;
        }
        if let Some(pulse) = pulses.get(&shard) {
            let mut pulse = pulse.lock().await;
            let now = Instant::now();
            pulse.longest = pulse.longest.max(now - pulse.last);
            pulse.last = now;
        }
    }
}

/// Kills the node that leads most shards, and starts it again. Returns the pause of each of its shards in ms.
async fn kill(cluster: &mut Cluster, pulses: &Pulses) -> Result<BTreeMap<u64, f64>> {
    tokio::time::sleep(STEADY).await;
    let (node, shards) = busiest(cluster).await?;
    for pulse in pulses.values() {
        pulse.lock().await.longest = Duration::ZERO;
    }
    cluster.node_mut(usize::try_from(node)?).kill().await?;
    let killed = Instant::now();
    wait::until("all shards to recover", RECOVERY_TIMEOUT, || async {
        for shard in &shards {
            let pulse = pulses.get(shard).context("a shard without writers")?.lock().await;
            // A response in flight when the node died may still arrive.
            let goes_on = pulse.last > killed && pulse.longest > Duration::from_millis(50);
            ensure!(goes_on, "shard {shard} has been stalled for {:?}", pulse.last.elapsed());
        }
        Ok(())
    })
    .await?;
    tokio::time::sleep(AFTERWARDS).await;
    let mut gaps = BTreeMap::new();
    for shard in shards {
        let pulse = pulses.get(&shard).context("a shard without writers")?.lock().await;
        gaps.insert(shard, pulse.longest.as_secs_f64() * 1e3);
    }
    cluster.restart(usize::try_from(node)?).await?;
    Ok(gaps)
}

/// Returns the node that leads the most shards of the default keyspace, and those shards.
async fn busiest(cluster: &Cluster) -> Result<(u64, Vec<u64>)> {
    let listings = cluster.admin().await?.shards("default").await?;
    let mut led: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for listing in &listings {
        let shard = listing.shard.as_ref().map_or(0, |shard| shard.shard_id);
        for leader in listing.replicas.iter().filter(|replica| replica.role == "leader") {
            led.entry(leader.node_id).or_default().push(shard);
        }
    }
    led.into_iter().max_by_key(|(_, shards)| shards.len()).context("no shard has a leader")
}
