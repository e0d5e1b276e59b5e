//! During an import that outruns compaction, RocksDB never stops writes, other keyspaces stay fast, and a repair
//! starts.
//!
//! The long tier asserts the times, so these tests need the machine to themselves.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use kv_client::Client;
use kv_tests::campaign::Campaign;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, limit};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::data_set::{self, DataSet};
use super::site::{self, LOG_BYTES, LOST_NODE, NODES, Site};

const KEYSPACE: &str = "loaded";
const PUT_TIME_MAX: Duration = Duration::from_millis(500);
const PUT_INTERVAL: Duration = Duration::from_millis(50);
const REPAIR_DELAY_MAX: Duration = Duration::from_secs(5);
/// More than the catalog and the other keyspace hold, so that only the loaded shard's data can reach this size.
const REPAIR_BYTES_MIN: u64 = 1 << 20;
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A node is wiped after this share of the import, when compactions are furthest behind.
const WIPE_AT_PERCENT: u64 = 80;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const STOPS: &str = "kv_data_write_stops_total";
/// The metrics of which the highest reading on any node is reported, each with its name in the results.
const SAMPLED: [(&str, &str); 5] = [
    (STOPS, "write_stops"),
    ("kv_data_write_delays_total", "write_delays"),
    ("kv_data_level0_files", "level0_files"),
    ("kv_data_compaction_debt_bytes", "compaction_debt_bytes"),
    ("kv_flow_paced_writes_total", "paced_writes"),
];

#[ignore = "long tier: imports 768 MiB"]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bulk_load_blocks_nothing_at_a_budget_of_128_mib() -> Result<()> {
    load_and_repair(128, &DataSet::text(768)).await
}

#[ignore = "long tier: imports 1.5 GiB"]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bulk_load_blocks_nothing_at_a_budget_of_512_mib() -> Result<()> {
    load_and_repair(512, &DataSet::text(1536)).await
}

async fn load_and_repair(budget_mib: u64, data: &DataSet) -> Result<()> {
    let mut campaign = Campaign::new("bulk-load");
    let mut site = Site::start(Settings::default(), budget_mib, &[KEYSPACE]).await?;
    // Keeps the leaders off the node that will be wiped, because an election takes longer than a put may.
    site::move_leaders_to_first_node(&site.cluster).await?;
    let endpoints = site.cluster.endpoints();
    let client = Client::builder().endpoints(endpoints.clone()).timeout(HANG_TIMEOUT).connect().await?;
    client.put("bystander", "first").await?;
    let observer = Observer {
        http_addresses: NODES.map(|number| site.cluster.node(number).http_address()),
        slowest_put: Cell::default(),
        peaks: RefCell::default(),
    };

    let (progress, mut imported_keys) = watch::channel(0);
    let load = async {
        let started = Instant::now();
        let import = site::import(&endpoints, KEYSPACE, data, |keys| progress.send_modify(|last| *last = keys));
        timeout(site::operation_timeout(), import).await.context("kvctl import hangs")??;
        anyhow::Ok(started.elapsed())
    };
    let repair = async {
        imported_keys.wait_for(|keys| keys * 100 >= data.keys * WIPE_AT_PERCENT).await?;
        // Samples first, because wiping the node resets its metrics.
        observer.sample(LOST_NODE).await?;
        let peak_bytes = site.take_peak_memory()?;
        site.wipe_node().await?;
        let started = Instant::now();
        wait_for_repair_data(&site).await?;
        let delay = started.elapsed();
        site.wait_for_repair().await?;
        anyhow::Ok((delay, started.elapsed(), peak_bytes))
    };
    let (load_time, (repair_delay, repair_time, peak_bytes)) = tokio::select! {
        finished = async { tokio::try_join!(load, repair) } => finished?,
        failed = observer.keep_putting(&client) => match failed? {},
        never = observer.keep_sampling() => match never {},
    };
    for number in NODES {
        observer.sample(number).await?;
    }

    let slowest_put = observer.slowest_put.get();
    let peaks = observer.peaks.take();
    let milliseconds = |duration: Duration| duration.as_millis() as u64;
    campaign.describe(json!({
        "percent": data_set::percent(), "budget_bytes": budget_mib << 20, "acknowledged_bytes": data.bytes(),
        "log_bytes": site.metrics(1).await?.get(LOG_BYTES)?, "peak_bytes": peak_bytes.max(site.take_peak_memory()?),
        "duration_ms": milliseconds(load_time), "slowest_ms": milliseconds(slowest_put),
        "repair_delay_ms": milliseconds(repair_delay), "repair_ms": milliseconds(repair_time),
    }));
    campaign.describe(json!(peaks));
    campaign.read_back(data.keys, data.verify(&client.keyspace(KEYSPACE), 0).await?);
    let stops = peaks.get("write_stops").with_context(|| format!("the nodes have no metric {STOPS}"))?;
    ensure!(*stops == 0, "RocksDB stopped a node's writes {stops} times");
    campaign.check_time("a put during a bulk load", slowest_put, limit(PUT_TIME_MAX));
    campaign.check_time("the start of a repair during a bulk load", repair_delay, limit(REPAIR_DELAY_MAX));
    client.close().await;
    site.cluster.finish_storm().await?;
    campaign.finish()
}

async fn wait_for_repair_data(site: &Site) -> Result<()> {
    wait::until("the wiped node to receive data", site::operation_timeout(), || async {
        sleep(REPAIR_POLL_INTERVAL).await;
        let metrics = site.metrics(LOST_NODE).await?;
        // A small shard is copied from its log.
        let bytes = metrics.get("kv_snapshot_received_bytes_total")? + metrics.get(LOG_BYTES)?;
        ensure!(bytes >= REPAIR_BYTES_MIN, "the node has received {bytes} bytes");
        Ok(())
    })
    .await
}

/// Watches the cluster during the load.
struct Observer {
    http_addresses: [String; 3],
    slowest_put: Cell<Duration>,
    /// The highest readings of [`SAMPLED`].
    peaks: RefCell<BTreeMap<&'static str, u64>>,
}

impl Observer {
    /// Writes one small key to the default keyspace at intervals. Returns only if a put fails.
    async fn keep_putting(&self, client: &Client) -> Result<Infallible> {
        loop {
            let started = Instant::now();
            client.put("bystander", "value").await.context("a put to another keyspace")?;
            self.slowest_put.set(self.slowest_put.get().max(started.elapsed()));
            sleep(PUT_INTERVAL).await;
        }
    }

    async fn keep_sampling(&self) -> Infallible {
        loop {
            sleep(SAMPLE_INTERVAL).await;
            for number in NODES {
                // The wiped node is down for a while. The counters are read again at the end.
                let _ = self.sample(number).await;
            }
        }
    }

    async fn sample(&self, number: usize) -> Result<()> {
        let metrics = site::metrics_at(self.http_addresses.get(number - 1).context("no such node")?).await?;
        let mut peaks = self.peaks.borrow_mut();
        // The nodes of older releases lack these metrics, and still yield the other figures.
        for (name, reading) in SAMPLED.iter().filter_map(|(metric, name)| Some((*name, metrics.get(metric).ok()?))) {
            let peak = peaks.entry(name).or_default();
            *peak = reading.max(*peak);
        }
        Ok(())
    }
}
