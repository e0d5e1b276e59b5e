//! Many callers of every method that returns values, most of which never read their responses, keep a node within its
//! memory budget and harm no other tenant.
//!
//! `PRESSURE_LOAD` restricts the tests to the loads whose names contain its text.
//!
//! Not here: single methods' responses to overload (`protocol::overload`).

mod data;
mod bystander;
mod callers;
mod loads;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_proto::limits::VALUE_BYTES_MAX;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::load::idle_clients::raise_file_limit;
use kv_tests::open_metrics::Exposition;
use kv_tests::servers::node::NodeProcess;
use kv_tests::{http, runs, wait};
use kv_tier::{HANG_TIMEOUT, choose};
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::bystander::Bystander;
use self::callers::Target;
use self::loads::{Load, Returns};
use super::site;

const BUDGET_BYTES: u64 = 256 << 20;
/// The largest request is a sorted etcd range of all large values.
const LARGEST_REQUEST_BYTES: u64 = (data::LARGE_VALUES * VALUE_BYTES_MAX) as u64;
const CONNECTION_BYTES: u64 = 48 << 10;
/// Less than one large value: the connections between nodes keep small buffers.
const IDLE_ACCOUNT_BYTES_MAX: u64 = 512 << 10;

/// Longer than the 10 s after which a node drops a stalled client.
const ROUND_TIME: Duration = Duration::from_secs(15);
/// The pause of a caller that reads, between its requests.
const READ_INTERVAL: Duration = Duration::from_millis(500);
const FEED_INTERVAL: Duration = Duration::from_millis(500);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// The callers of each load.
#[derive(Clone, Copy)]
struct Crowd {
    paused: usize,
    reading: usize,
    time: Duration,
}

/// The size of a container according to docs/sizing.md. An eighth of the budget is for connections.
fn peak_bytes_max(callers: usize) -> u64 {
    let further_connections = (callers as u64 * CONNECTION_BYTES).saturating_sub(BUDGET_BYTES / 8);
    BUDGET_BYTES + BUDGET_BYTES / 4 + LARGEST_REQUEST_BYTES + further_connections
}

fn crowd_of_all_loads() -> Crowd {
    let scale = choose(1, 10);
    Crowd { paused: 12 * scale, reading: scale, time: ROUND_TIME * choose(1, 4) }
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_of_all_methods_at_once_stay_within_the_budget_and_harm_no_other_tenant() -> Result<()> {
    let fixture = Fixture::start(1).await?;
    fixture.check_loads().await?;
    fixture.run("all methods at once", &fixture.loads, crowd_of_all_loads()).await?;
    fixture.cluster.finish_storm().await
}

#[ignore = "long tier: saturates three nodes"]
#[tokio::test(flavor = "multi_thread")]
async fn readers_through_a_follower_stay_within_the_budget_and_harm_no_other_tenant() -> Result<()> {
    let fixture = Fixture::start(3).await?;
    fixture.run("all methods through a follower", &fixture.loads, crowd_of_all_loads()).await?;
    fixture.cluster.finish_storm().await
}

/// Among all loads, one whose memory is unbounded could hide in the margin that the others leave.
#[ignore = "long tier: runs each load for seconds"]
#[tokio::test(flavor = "multi_thread")]
async fn readers_of_each_method_alone_stay_within_the_budget_and_harm_no_other_tenant() -> Result<()> {
    let crowd = Crowd { paused: 400, reading: 16, time: Duration::from_secs(4) };
    let mut fixture = Fixture::start(1).await?;
    let mut failures = Vec::new();
    for load in fixture.loads.clone() {
        if let Err(failure) = fixture.run("each method alone", &[load], crowd).await {
            failures.push(format!("{}: {failure:#}", load.name()));
            // The memory that this load has left behind must not count against the next.
            fixture.cluster.discard().await?;
            fixture = Fixture::start(1).await?;
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    fixture.cluster.finish_storm().await
}

struct Fixture {
    cluster: Cluster,
    /// The node under load. Node 1 leads all shards.
    node: usize,
    target: Arc<Target>,
    loads: Vec<Load>,
}

impl Fixture {
    async fn start(nodes: usize) -> Result<Self> {
        raise_file_limit()?;
        let settings = Settings::default().nodes(nodes).shards(1).line(format!("memory_budget = {BUDGET_BYTES}"));
        // The loads saturate the CPUs, and an election would fail the other tenant's requests.
        let settings = settings.etcd_port(data::STORE).etcd_port(bystander::STORE).rare_elections();
        let mut cluster = Cluster::start(settings).await?;
        let redis_addresses = cluster.enable_redis_ports().await?;
        data::create_keyspaces(&cluster).await?;
        cluster.voters(nodes).await?;
        site::move_leaders_to_first_node(&cluster).await?;
        let target = data::fill(&cluster, nodes, redis_addresses.last().context("no node")?).await?;
        let filter = std::env::var("PRESSURE_LOAD").unwrap_or_default();
        let loads: Vec<_> = loads::all().into_iter().filter(|load| load.name().contains(&filter)).collect();
        ensure!(!loads.is_empty(), "the name of no load contains {filter:?}");
        Ok(Self { cluster, node: nodes, target: Arc::new(target), loads })
    }

    /// Starts the writes that the live streams deliver.
    fn feed(&self) -> JoinSet<()> {
        let feed = |load| keep_reading(Arc::clone(&self.target), load, FEED_INTERVAL, Arc::default());
        loads::feeds().into_iter().map(feed).collect()
    }

    /// Checks that each request succeeds and returns large values, because a refused one would test nothing.
    async fn check_loads(&self) -> Result<()> {
        let _feeds = self.feed();
        let mut failures = Vec::new();
        for load in loads::feeds().iter().chain(&self.loads) {
            match timeout(HANG_TIMEOUT, self.target.read(*load)).await {
                Ok(Ok(bytes)) if load.returns == Returns::Little || bytes >= VALUE_BYTES_MAX => {}
                outcome => failures.push(format!("{}: {outcome:?}", load.name())),
            }
        }
        ensure!(failures.is_empty(), "these requests return no large value:\n{}", failures.join("\n"));
        Ok(())
    }

    /// Runs loads beside the other tenant, and checks the nodes' memory during and after them.
    async fn run(&self, name: &str, loads: &[Load], crowd: Crowd) -> Result<()> {
        let bystander = Bystander::start(&self.cluster, self.node, self.target.large_value.clone().into()).await?;
        self.take_peaks()?;
        let served = Arc::new(AtomicU64::new(0));
        let mut callers = self.feed();
        // On the test's runtime, the other tenant's requests would wait behind thousands of tasks before they are sent.
        let runtime = Runtime::new()?;
        // The loads take turns, so that each has callers among the first.
        for position in 0..crowd.paused {
            for &load in loads {
                callers.spawn_on(keep_pausing(Arc::clone(&self.target), load), runtime.handle());
                if position < crowd.reading {
                    let reader = keep_reading(Arc::clone(&self.target), load, READ_INTERVAL, Arc::clone(&served));
                    callers.spawn_on(reader, runtime.handle());
                }
            }
        }
        let classes = RefCell::default();
        let outcome = tokio::select! {
            outcome = bystander.run(crowd.time) => outcome,
            never = keep_sampling(self.cluster.node(self.node), &classes) => match never {},
        };
        callers.shutdown().await;
        runtime.shutdown_background();
        let released = self.wait_for_empty_accounts().await;

        let peaks = self.take_peaks()?;
        let peak_bytes = peaks.iter().copied().max().unwrap_or(0);
        let served = served.load(Ordering::Relaxed);
        let slowest = bystander.slowest.get();
        let subject = if let [load] = loads { load.name() } else { name.to_owned() };
        println!(
            "{subject}\n  peak MiB by node {:?}, by class {:?}; {served} responses read; \
             {} requests of the other tenant, slowest {slowest:.1?}",
            Vec::from_iter(peaks.iter().map(|bytes| bytes >> 20)),
            classes.take(),
            bystander.requests.get(),
        );
        let callers = loads.len() * (crowd.paused + crowd.reading);
        let limit = peak_bytes_max(callers);
        let is_only_late =
            peak_bytes <= limit && released.is_ok() && outcome.as_ref().is_err_and(bystander::is_timeout);
        let missed_time = is_only_late.then(|| {
            json!({
                "event": "a request that timed out beside another tenant's flood of reads",
                "took_ms": slowest.as_millis() as u64, "limit_ms": bystander::SHORTEST_TIMEOUT.as_millis() as u64,
            })
        });
        let run = json!({
            "name": name, "loads": loads.len(), "callers": callers, "missed_times": missed_time.as_slice(),
            "peak_bytes": peak_bytes, "budget_bytes": BUDGET_BYTES, "slowest_ms": slowest.as_millis() as u64,
        });
        runs::record("readers", run)?;
        ensure!(peak_bytes <= limit, "{} MiB resident, above {} MiB", peak_bytes >> 20, limit >> 20);
        outcome.and(released)
    }

    fn take_peaks(&self) -> Result<Vec<u64>> {
        self.cluster.nodes().map(NodeProcess::take_peak_bytes).collect()
    }

    async fn wait_for_empty_accounts(&self) -> Result<()> {
        for node in self.cluster.nodes() {
            wait::until(&format!("node {} to release its memory", node.number()), HANG_TIMEOUT, || async {
                let classes = account(node).await?;
                ensure!(classes.values().sum::<u64>() <= IDLE_ACCOUNT_BYTES_MAX, "its account holds {classes:?}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }
}

/// Repeats a request and counts its responses. The node may refuse it.
async fn keep_reading(target: Arc<Target>, load: Load, interval: Duration, served: Arc<AtomicU64>) {
    loop {
        served.fetch_add(target.read(load).await.is_ok().into(), Ordering::Relaxed);
        sleep(interval).await;
    }
}

/// Sends a request in each round, and reads no response. The node may close the connection.
async fn keep_pausing(target: Arc<Target>, load: Load) {
    loop {
        let _ = tokio::join!(timeout(ROUND_TIME, target.pause(load)), sleep(ROUND_TIME));
    }
}

/// Returns the bytes in a node's memory account by class.
async fn account(node: &NodeProcess) -> Result<BTreeMap<String, u64>> {
    let metrics = Exposition::parse(&http::get(&node.http_address(), "/metrics").await?.1)?;
    let samples = metrics.samples("kv_memory_account_bytes");
    let classes: BTreeMap<_, _> =
        samples.map(|sample| (sample.label("class").to_owned(), sample.value as u64)).collect();
    ensure!(!classes.is_empty(), "the node has no metric kv_memory_account_bytes");
    Ok(classes)
}

/// Records the highest use of each class in MiB, which shows the class at fault if the test fails.
async fn keep_sampling(node: &NodeProcess, peaks: &RefCell<BTreeMap<String, u64>>) -> Infallible {
    loop {
        sleep(SAMPLE_INTERVAL).await;
        let classes = account(node).await.unwrap_or_default();
        for (class, mebibytes) in classes.into_iter().map(|(class, bytes)| (class, bytes >> 20)) {
            if mebibytes > peaks.borrow().get(&class).copied().unwrap_or(0) {
                peaks.borrow_mut().insert(class, mebibytes);
            }
        }
    }
}
