//! Benchmarks scaling out and in: a cluster grows from three nodes to twelve under a steady load, and shrinks again.
//!
//! One machine cannot saturate twelve nodes. So each node has one worker thread and a small weight, with which the load
//! saturates the first three in the balancer's view. A node's load is the CPU time of its process.
//!
//! Not here: the table and the chart (renderer).

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::{join_all, try_join_all};
use kv_client::Client;
use kv_client::latest::admin::{DrainNodeRequest, GetBalanceRequest, GetCatalogRequest, NodeState, RemoveNodeRequest};
use kv_load::process::usage;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use crate::measurements::footprint::pids;
use crate::results::{KV, Results, WHOLE_RUN};
use crate::shapes::{KEY_BYTES, VALUE_BYTES};
use crate::smoke::Size;

const NODES_BEFORE: usize = 3;
const NODES_AFTER: Size<usize> = Size { full: 12, smoke: 4 };
const SHARDS: u32 = 9;
const KEYS: Size<u64> = Size { full: 50_000, smoke: 1000 };
const WEIGHT: f64 = 0.15;
/// Each caller has one request at a time, and begins one in every [`REQUEST_INTERVAL`].
const CALLERS: u64 = 100;
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);
const GET_SHARE: f64 = 0.9;
/// The length of each steady phase. The first lets the nodes' one-minute averages rise.
const STEADY_DURATION: Size<Duration> = Size { full: Duration::from_secs(40), smoke: Duration::from_secs(2) };
const SAMPLE_INTERVAL: Size<Duration> = Size { full: Duration::from_secs(5), smoke: Duration::from_millis(500) };
/// The nodes are compared over this many samples.
const WINDOW_SAMPLES: Size<usize> = Size { full: 6, smoke: 2 };
/// The load has spread once no node is above this multiple of the mean. A smoke test accepts any distribution.
const BUSIEST_TO_MEAN_MAX: Size<f64> = Size { full: 1.25, smoke: f64::INFINITY };
/// The longest wait for the load to spread, and for the drains.
const PHASE_TIMEOUT: Duration = Duration::from_secs(900);

/// The CPU use of every node over time.
struct Timeline {
    begun: Instant,
    /// The cores that each node used in each interval; 0 before it joined.
    samples: Vec<Vec<f64>>,
}

/// The requests of one caller.
#[derive(Default)]
struct Requests {
    latencies_ms: Vec<f64>,
    errors: Vec<String>,
}

/// Runs the benchmark.
pub(crate) async fn measure(lines: &[String]) -> Result<Results> {
    let settings = Settings { lines: lines.to_vec(), ..Settings::default().shards(SHARDS) };
    let settings = settings.line(format!("weight = {WEIGHT}")).line("worker_threads = 1");
    let mut cluster = Cluster::start(settings.line("memory_budget = \"256MiB\"")).await?;
    let client = Client::connect(cluster.endpoints()).await?;
    let fill = async |caller: u64| {
        for number in (caller..KEYS.get()).step_by(CALLERS as usize) {
            client.put(kv_load::key(number, KEY_BYTES), vec![b'v'; VALUE_BYTES]).await?;
        }
        anyhow::Ok(())
    };
    try_join_all((0..CALLERS).map(&fill)).await?;

    let processes = watch::Sender::new(pids(&cluster));
    let timeline = watch::Sender::new(Timeline { begun: Instant::now(), samples: Vec::new() });
    let is_over = watch::Sender::new(false);
    let phases = async {
        let results = tokio::select! {
            results = run_phases(&mut cluster, &client, &processes, &timeline) => results,
            error = sample(&processes, &timeline) => Err(error),
        };
        is_over.send_replace(true);
        results
    };
    let callers = join_all((0..CALLERS).map(|caller| call(&client, caller, &is_over)));
    let (results, requests) = tokio::join!(phases, callers);
    let mut results = results?;
    client.close().await;
    cluster.discard().await?;

    let timeline = timeline.borrow();
    for node in 0..NODES_AFTER.get() {
        for sample in &timeline.samples {
            let cores = sample.get(node).copied().unwrap_or(0.0);
            results.of(&format!("node {}", node + 1), KV).add("CPU in each interval", "cores", cores);
        }
    }
    let errors: Vec<&String> = requests.iter().flat_map(|caller| &caller.errors).collect();
    results.failures.extend(errors.first().map(|error| format!("{} requests failed, one with: {error}", errors.len())));
    let latencies_ms: Vec<f64> = requests.iter().flat_map(|caller| &caller.latencies_ms).copied().collect();
    let seconds = SAMPLE_INTERVAL.get().as_secs_f64();
    let mut rows = results.of(WHOLE_RUN, KV);
    rows.add("successful requests", "", latencies_ms.len() as f64).add("failed requests", "", errors.len() as f64);
    rows.add_percentiles("ms", latencies_ms)?;
    results
        .set_parameter("nodes", NODES_AFTER.get() as f64)
        .set_parameter("shards", SHARDS)
        .set_parameter("keys", KEYS.get() as f64)
        .set_parameter("weight", WEIGHT)
        .set_parameter("rate", CALLERS as f64 / REQUEST_INTERVAL.as_secs_f64())
        .set_parameter("sample_seconds", seconds);
    Ok(results)
}

async fn run_phases(
    cluster: &mut Cluster,
    client: &Client,
    processes: &watch::Sender<Vec<u32>>,
    timeline: &watch::Sender<Timeline>,
) -> Result<Results> {
    let mut results = Results::default();
    let admin = client.admin().latest();
    let now = || timeline.borrow().begun.elapsed().as_secs_f64();
    let record = |results: &mut Results, load: &str, nodes: usize| {
        let (busiest, mean) = recent_load(&timeline.borrow().samples, nodes);
        results.of(load, KV).add("busiest node", "cores", busiest).add("busiest / mean", "", busiest / mean);
    };
    sleep(STEADY_DURATION.get()).await;
    record(&mut results, "before", NODES_BEFORE);

    let nodes = NODES_AFTER.get();
    let grown = now();
    results.set_parameter("grown_second", grown);
    for _ in NODES_BEFORE..nodes {
        cluster.join_node().await?;
        processes.send_replace(pids(cluster));
    }
    loop {
        sleep(SAMPLE_INTERVAL.get()).await;
        let (busiest, mean) = recent_load(&timeline.borrow().samples, nodes);
        let balance = admin.get_balance(GetBalanceRequest {}).await?;
        let moves = balance.progress.map_or(0, |progress| progress.replica_moves);
        eprintln!("  {:.0} s: busiest node {busiest:.3} cores, mean {mean:.3}; {moves} moves remain", now() - grown);
        if busiest <= BUSIEST_TO_MEAN_MAX.get() * mean && moves == 0 {
            results.of("grown", KV).add("duration", "s", now() - grown);
            break;
        }
        if now() - grown > PHASE_TIMEOUT.as_secs_f64() {
            results.failures.push(format!("the load has not spread within {PHASE_TIMEOUT:?}"));
            eprintln!("  {balance:#?}");
            break;
        }
    }
    record(&mut results, "grown", nodes);
    let catalog = async || admin.get_catalog(GetCatalogRequest {}).await?.catalog.context("no catalog");
    results.of("grown", KV).add("shards", "", (catalog().await?.shards.len() - 1) as f64);

    let drained = now();
    results.set_parameter("drained_second", drained);
    let added: BTreeSet<u64> = (NODES_BEFORE as u64 + 1..=nodes as u64).collect();
    for &node_id in &added {
        admin.drain_node(DrainNodeRequest { node_id, ..Default::default() }).await?;
    }
    while catalog().await?.nodes.iter().any(|node| added.contains(&node.node_id) && node.state() != NodeState::Drained)
    {
        ensure!(now() - drained < PHASE_TIMEOUT.as_secs_f64(), "the drains have not finished");
        sleep(Duration::from_millis(500)).await;
    }
    for &node_id in &added {
        admin.remove_node(RemoveNodeRequest { node_id, ..Default::default() }).await?;
    }
    results.of("shrunk", KV).add("duration", "s", now() - drained);
    sleep(STEADY_DURATION.get()).await;
    record(&mut results, "shrunk", NODES_BEFORE);
    Ok(results)
}

/// Returns the highest and the mean CPU use among the first `nodes` nodes, over the last samples.
fn recent_load(samples: &[Vec<f64>], nodes: usize) -> (f64, f64) {
    let window = samples.get(samples.len().saturating_sub(WINDOW_SAMPLES.get())..).unwrap_or_default();
    let of_node = |node| window.iter().filter_map(|sample| sample.get(node)).sum::<f64>() / window.len() as f64;
    let loads: Vec<f64> = (0..nodes).map(|node: usize| of_node(node)).collect();
    (loads.iter().copied().fold(0.0, f64::max), loads.iter().sum::<f64>() / nodes as f64)
}

/// Samples the CPU use of the nodes until that fails.
async fn sample(processes: &watch::Sender<Vec<u32>>, timeline: &watch::Sender<Timeline>) -> anyhow::Error {
    let mut ticks = interval(SAMPLE_INTERVAL.get());
    let mut before: Option<(Instant, Vec<Duration>)> = None;
    loop {
        ticks.tick().await;
        let read = |pid: &u32| usage(&pid.to_string()).map(|usage| usage.processor);
        let times: Vec<Duration> = match processes.borrow().iter().map(read).collect() {
            Ok(times) => times,
            Err(error) => return anyhow::Error::from(error).context("a node has ended"),
        };
        if let Some((at, earlier)) = before {
            let cores = |(node, time): (usize, &Duration)| {
                time.saturating_sub(earlier.get(node).copied().unwrap_or_default()).div_duration_f64(at.elapsed())
            };
            timeline.send_modify(|timeline| timeline.samples.push(times.iter().enumerate().map(cores).collect()));
        }
        before = Some((Instant::now(), times));
    }
}

/// Sends paced gets and puts. A get that finds no value has failed too.
async fn call(client: &Client, caller: u64, is_over: &watch::Sender<bool>) -> Requests {
    let mut random = SmallRng::seed_from_u64(caller);
    let mut requests = Requests::default();
    sleep(REQUEST_INTERVAL.mul_f64(random.random())).await;
    let mut ticks = interval(REQUEST_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    while !*is_over.borrow() {
        ticks.tick().await;
        let key = kv_load::key(random.random_range(0..KEYS.get()), KEY_BYTES);
        let begun = Instant::now();
        let result = if random.random_bool(GET_SHARE) {
            client.get(key).await.map(|value| value.is_some())
        } else {
            client.put(key, vec![b'w'; VALUE_BYTES]).await.map(|_| true)
        };
        match result {
            Ok(true) => requests.latencies_ms.push(begun.elapsed().as_secs_f64() * 1e3),
            Ok(false) => requests.errors.push("a key is missing".to_owned()),
            Err(error) => requests.errors.push(error.to_string()),
        }
    }
    requests
}
