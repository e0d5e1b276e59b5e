//! Benchmarks the nodes' memory use and idle CPU use.
//!
//! Not here: data larger than memory (bulk).

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt as _;
use kv_client::Consistency;
use kv_load::process::{Usage, usage};
use kv_load::{Chooser, ClusterTarget, Distribution, Mix, Plan, Workload};
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceState};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::node::NodeProcess;
use kv_tests::wait;

use crate::results::{KV, Recorder, Results};
use crate::shapes::{KEY_BYTES, VALUE_BYTES};
use crate::smoke::Size;
use crate::statistics::{most, rounded};

/// The number of idle shards, each with a replica on all three nodes.
const SHARDS: Size<u32> = Size { full: 1000, smoke: 12 };
/// Timeout for a thousand shards to be created or to hibernate.
const CREATION_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for a watch of all shards to start, or to deliver an event.
const WATCH_TIMEOUT: Duration = Duration::from_secs(60);
/// The period over which CPU time is measured. The kernel counts in 10 ms ticks.
const WINDOW: Size<Duration> = Size { full: Duration::from_secs(20), smoke: Duration::from_secs(1) };
/// Time for background work to finish after a start or a load.
const SETTLE: Size<Duration> = Size { full: Duration::from_secs(5), smoke: Duration::from_millis(500) };
/// Leaders count as balanced when none has moved for this long, which covers several rounds of the controller.
const BALANCE_POLL_INTERVAL: Size<Duration> = Size { full: Duration::from_secs(15), smoke: Duration::from_secs(1) };
/// Time for leader balancing with a few hundred shards.
const SPREAD_FEW: Duration = Duration::from_secs(20);
/// The number and the length of the windows in which two clusters are compared.
const SAMPLES: usize = 4;
const SAMPLE_DURATION: Duration = Duration::from_secs(5);
/// The number of keys that the memory benchmark writes.
const MEMORY_KEYS: Size<u64> = Size { full: 1_000_000, smoke: 2000 };
/// The keys in one batch, as in a typical bulk load.
const LOAD_BATCH: u64 = 500;
const KIBIBYTE: f64 = 1024.0;

/// A thousand idle shards, first alone and then with a watch that covers all of them.
pub(crate) async fn idle(lines: &[String]) -> Result<Results> {
    let cluster = Cluster::start(Settings { lines: lines.to_vec(), ..Settings::default().shards(1) }).await?;
    tokio::time::sleep(SETTLE.get()).await;
    let empty = usages(&cluster)?;
    create(&cluster, SHARDS.get()).await?;
    asleep(&cluster, SHARDS.get()).await?;
    wait::until("the leaders to be balanced", CREATION_TIMEOUT, || async {
        let before = leaders(&cluster, "wide").await?;
        tokio::time::sleep(BALANCE_POLL_INTERVAL.get()).await;
        ensure!(leaders(&cluster, "wide").await? == before, "leaders are still moving");
        Ok(())
    })
    .await?;
    // A leader that moved woke its shard.
    asleep(&cluster, SHARDS.get()).await?;
    let mut results = Results::default();
    results.set_parameter("shards", SHARDS.get());
    idle_cost(&cluster, &empty, results.of("unwatched", KV)).await?;

    let client = cluster.client().await?;
    let keyspace = client.keyspace("wide");
    // Keys are placed by hash, so a prefix covers every shard.
    let mut watch = keyspace.watch().prefix("key").timeout(WATCH_TIMEOUT).await?;
    let watched = async {
        tokio::time::sleep(2 * SETTLE.get()).await;
        idle_cost(&cluster, &empty, results.of("watched", KV)).await
    };
    tokio::select! {
        measured = watched => measured?,
        event = watch.next() => bail!("the watch of idle shards returned {event:?}"),
    };
    keyspace.put("key", "value").await?;
    let event = tokio::time::timeout(WATCH_TIMEOUT, watch.next()).await.context("the watch missed a put")?;
    event.context("the watch ended")??;
    drop(watch);
    client.close().await;
    cluster.discard().await?;
    Ok(results)
}

/// Records the worst node's CPU use, and its memory growth since `empty` per replica.
async fn idle_cost(cluster: &Cluster, empty: &[Usage], mut rows: Recorder<'_>) -> Result<()> {
    let began = usages(cluster)?;
    tokio::time::sleep(WINDOW.get()).await;
    let ended = usages(cluster)?;
    let percent = |(began, ended): (&Usage, &Usage)| {
        rounded(100.0 * (ended.processor - began.processor).as_secs_f64() / WINDOW.get().as_secs_f64())
    };
    let grown = |(before, ended): (&Usage, &Usage)| {
        rounded((kibibytes(ended.resident) - kibibytes(before.resident)) / f64::from(SHARDS.get()))
    };
    let percents: Vec<f64> = began.iter().zip(&ended).map(percent).collect();
    let replica_kib: Vec<f64> = empty.iter().zip(&ended).map(grown).collect();
    eprintln!("  {percents:?} % of a core, {replica_kib:?} KiB per replica");
    rows.add("CPU", "% of a core", most(&percents)).add("memory per replica", "KiB", most(&replica_kib));
    Ok(())
}

/// Returns the ids of the nodes that lead a keyspace's shards, in key order.
pub(crate) async fn leaders(cluster: &Cluster, keyspace: &str) -> Result<Vec<u64>> {
    let shards = cluster.admin().await?.shards(keyspace).await?;
    let replicas = shards.into_iter().flat_map(|shard| shard.replicas);
    Ok(replicas.filter(|replica| replica.role == "leader").map(|replica| replica.node_id).collect())
}

/// Returns the CPU time that all nodes have used.
pub(crate) fn cpu_seconds(cluster: &Cluster) -> Result<f64> {
    Ok(usages(cluster)?.iter().map(|usage| usage.processor.as_secs_f64()).sum())
}

/// Creates idle shards on both clusters. Returns simultaneous samples of each cluster's CPU use, in percent of a core.
pub(crate) async fn idle_together(clusters: [&Cluster; 2], shards: u32) -> Result<Vec<[f64; 2]>> {
    for cluster in clusters {
        create(cluster, shards).await?;
    }
    for cluster in clusters {
        asleep(cluster, shards).await?;
    }
    tokio::time::sleep(SPREAD_FEW).await;
    for cluster in clusters {
        asleep(cluster, shards).await?;
    }
    let mut samples = Vec::new();
    for _ in 0..SAMPLES {
        let began = [cpu_seconds(clusters[0])?, cpu_seconds(clusters[1])?];
        tokio::time::sleep(SAMPLE_DURATION).await;
        let ended = [cpu_seconds(clusters[0])?, cpu_seconds(clusters[1])?];
        let percent = |began: f64, ended: f64| rounded(100.0 * (ended - began) / SAMPLE_DURATION.as_secs_f64());
        samples.push([percent(began[0], ended[0]), percent(began[1], ended[1])]);
    }
    Ok(samples)
}

async fn create(cluster: &Cluster, shards: u32) -> Result<()> {
    let request = CreateKeyspaceRequest { name: "wide".to_owned(), shards, ..CreateKeyspaceRequest::default() };
    cluster.admin().await?.service().create_keyspace(request).await?;
    wait::until("the keyspace to be ready", CREATION_TIMEOUT, || async {
        let keyspaces = cluster.admin().await?.catalog().await?.keyspaces;
        let keyspace = keyspaces.into_iter().find(|keyspace| keyspace.name == "wide").context("not there")?;
        ensure!(keyspace.state() == KeyspaceState::Ready, "it is {:?}", keyspace.state());
        Ok(())
    })
    .await
}

async fn asleep(cluster: &Cluster, count: u32) -> Result<()> {
    wait::until("all of its replicas to hibernate", CREATION_TIMEOUT, || async {
        // Poll slowly, so that polling does not keep the nodes busy.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let shards = cluster.admin().await?.shards("wide").await?;
        let replicas: Vec<bool> =
            shards.iter().flat_map(|shard| &shard.replicas).map(|replica| replica.hibernated).collect();
        let awake = replicas.iter().filter(|asleep| !**asleep).count();
        ensure!(replicas.len() == 3 * count as usize && awake == 0, "{awake} of {} are awake", replicas.len());
        Ok(())
    })
    .await
}

/// Measures the memory of nodes without data, and then with a million keys.
pub(crate) async fn memory(lines: &[String]) -> Result<Results> {
    let settings = Settings { lines: lines.to_vec(), ..Settings::default().shards(0) };
    let cluster = Cluster::start(settings).await?;
    tokio::time::sleep(SETTLE.get()).await;
    let pids = pids(&cluster);
    let empty = resident(&pids)?;
    let client = cluster.client().await?;
    let target = ClusterTarget::new(client.keyspace("default"), Consistency::Linearizable);
    let mut peak = empty.clone();
    kv_load::load_keys(&plan(), &target, LOAD_BATCH, |_| raise(&mut peak, resident(&pids).unwrap_or_default()))
        .await
        .context("loading a million keys")?;
    tokio::time::sleep(SETTLE.get()).await;
    let million = resident(&pids)?;
    raise(&mut peak, million.clone());
    client.close().await;
    cluster.discard().await?;
    let mut results = Results::default();
    results.of("no data", KV).add("memory", "MiB", most(&empty));
    results.of("a million keys", KV).add("memory", "MiB", most(&million)).add("peak memory", "MiB", most(&peak));
    Ok(results)
}

/// Puts a million keys from one client.
pub(crate) fn plan() -> Plan {
    Plan {
        mix: Mix::of(Workload::Put, 0),
        chooser: Chooser::new(Distribution::Uniform, MEMORY_KEYS.get()),
        latest: false,
        clients: 1,
        keys: MEMORY_KEYS.get(),
        key_bytes: KEY_BYTES,
        value_bytes: VALUE_BYTES,
        batch: 1,
        page: 1,
        rate: None,
        warm_up: Duration::ZERO,
        duration: Duration::ZERO,
        seed: 1,
    }
}

/// Raises each peak to the current value if that is higher.
pub(crate) fn raise(peak: &mut [f64], now: Vec<f64>) {
    for (peak, now) in peak.iter_mut().zip(now) {
        *peak = peak.max(now);
    }
}

/// Returns each process's resident memory in MiB.
pub(crate) fn resident(pids: &[u32]) -> Result<Vec<f64>> {
    pids.iter().map(|pid| Ok(rounded(kibibytes(usage(&pid.to_string())?.resident) / KIBIBYTE))).collect()
}

/// Process ids of a cluster's nodes.
pub(crate) fn pids(cluster: &Cluster) -> Vec<u32> {
    cluster.nodes().filter_map(NodeProcess::pid).collect()
}

pub(crate) fn usages(cluster: &Cluster) -> Result<Vec<Usage>> {
    pids(cluster).iter().map(|pid| Ok(usage(&pid.to_string())?)).collect()
}

#[allow(clippy::cast_precision_loss)]
fn kibibytes(bytes: u64) -> f64 {
    bytes as f64 / KIBIBYTE
}

/// Returns the peak resident memory, or `None` if the process has exited.
pub(crate) fn high_water_mib(pid: u32) -> Option<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let field = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    let kibibytes: f64 = field.trim().trim_end_matches(" kB").parse().ok()?;
    Some(rounded(kibibytes / 1024.0))
}
