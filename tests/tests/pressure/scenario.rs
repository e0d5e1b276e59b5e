//! Runs bulk operations with kvctl's defaults, measures their cost to the nodes, and verifies the data at the end.
//!
//! An exceeded limit fails the test only at its end, so that one run shows the figures of all operations. The parent
//! module `pressure` sets up the conditions under which the operations run.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use kv_tests::campaign::Campaign;
use kv_tests::clients::admin::Admin;
use kv_tests::clients::kvctl;
use kv_tests::cluster::replicas;
use kv_tests::cluster::settings::Settings;
use kv_tests::runs;
use kv_workloads::recorder::Recorder;
use serde_json::json;
use tempfile::TempDir;
use tokio::time::timeout;

use super::data_set::{self, DataSet, KEY_BYTES};
use super::site::{self, LOG_BYTES, NODES, Site};

/// The smallest budget, because the data sets would fit into a larger one.
const BUDGET_MIB: u64 = 128;
const MEMORY_RATIO_MAX: f64 = 1.25;
const LOG_RATIO_MAX: f64 = 1.2;
const MEBIBYTE: f64 = 1024.0 * 1024.0;

/// The counters of one node's process.
#[derive(Clone, Copy)]
struct Counters {
    log_bytes: u64,
    cpu_seconds: f64,
}

/// The state at the start of an operation.
struct Start {
    time: Instant,
    /// By process id, so that a replaced node is left out.
    nodes: BTreeMap<u32, Counters>,
}

/// The expected content of a keyspace: the data from key number `first` on.
#[derive(Clone)]
struct Content {
    data: DataSet,
    first: u64,
}

/// Sums over all operations. Each operation adds the highest figure of any node.
#[derive(Default)]
struct Totals {
    duration: Duration,
    acknowledged_bytes: u64,
    log_bytes: u64,
    cpu_seconds: f64,
}

pub(crate) struct Scenario {
    pub(crate) site: Site,
    condition: &'static str,
    campaign: Campaign,
    backups: TempDir,
    expected: BTreeMap<&'static str, Content>,
    totals: Totals,
    exceeded_limits: Vec<String>,
}

impl Scenario {
    pub(crate) async fn start(condition: &'static str, settings: Settings, keyspaces: &[&str]) -> Result<Self> {
        let mut campaign = Campaign::new("pressure");
        campaign.describe(json!({"name": condition, "percent": data_set::percent()}));
        // Unpaced, so that comparing the replicas is quick.
        let site = Site::start(settings.line("check_bytes_per_second = 0"), BUDGET_MIB, keyspaces).await?;
        Ok(Self {
            site,
            condition,
            campaign,
            backups: tempfile::tempdir()?,
            expected: BTreeMap::new(),
            totals: Totals::default(),
            exceeded_limits: Vec::new(),
        })
    }

    /// Imports data without measuring.
    pub(crate) async fn preload(&mut self, keyspace: &'static str, data: &DataSet) -> Result<()> {
        let endpoints = self.site.cluster.endpoints();
        let import = site::import(&endpoints, keyspace, data, |_| ());
        timeout(site::operation_timeout(), import).await.context("kvctl import hangs")??;
        self.expected.insert(keyspace, Content { data: data.clone(), first: 0 });
        Ok(())
    }

    pub(crate) async fn import(&mut self, keyspace: &'static str, data: &DataSet) -> Result<()> {
        let start = self.begin().await?;
        let outcome = self.preload(keyspace, data).await;
        let log_bytes = self.end("import", start, data.bytes(), outcome).await?;
        self.check_log("import", log_bytes, data.bytes());
        Ok(())
    }

    pub(crate) async fn backup(&mut self, keyspace: &str) -> Result<()> {
        let start = self.begin().await?;
        let outcome = self.kvctl(&["backup", "create", self.backup_target()?, "--only", keyspace]).await;
        self.end("backup", start, 0, outcome).await.map(drop)
    }

    /// Restores the backup of `source`, which must not have changed since, into a new keyspace.
    pub(crate) async fn restore(&mut self, source: &str, keyspace: &'static str) -> Result<()> {
        let content = self.content(source)?.clone();
        let bytes = content.data.bytes();
        self.expected.insert(keyspace, content);
        let rename = format!("{source}={keyspace}");
        let start = self.begin().await?;
        let outcome = self.kvctl(&["backup", "restore", self.backup_target()?, "--rename", &rename]).await;
        let log_bytes = self.end("restore", start, bytes, outcome).await?;
        self.check_log("restore", log_bytes, bytes);
        Ok(())
    }

    /// Deletes the first nine tenths of the keys. Their names count as the acknowledged bytes.
    pub(crate) async fn delete_range(&mut self, keyspace: &str) -> Result<()> {
        let content = self.content(keyspace)?;
        let keys = content.data.keys * 9 / 10;
        content.first = keys;
        let [first, end] = [0, keys].map(DataSet::key);
        let start = self.begin().await?;
        let outcome = self.kvctl(&["-k", keyspace, "del", "--start", &first, "--end", &end, "--yes"]).await;
        self.end("range deletion", start, keys * KEY_BYTES, outcome).await.map(drop)
    }

    pub(crate) async fn replace_node(&mut self) -> Result<()> {
        let start = self.begin().await?;
        self.site.wipe_node().await?;
        let outcome = self.site.wait_for_repair().await;
        self.end("node replacement", start, 0, outcome).await.map(drop)
    }

    /// The cores that the busiest node used, on average over all operations.
    pub(crate) fn mean_cores(&self) -> f64 {
        self.totals.cpu_seconds / self.totals.duration.as_secs_f64()
    }

    /// Verifies all data and the equality of the replicas, and then fails if a limit was exceeded.
    pub(crate) async fn finish(mut self) -> Result<()> {
        self.check_log("all operations", self.totals.log_bytes, self.totals.acknowledged_bytes);
        let client = self.site.cluster.client().await?;
        for (name, Content { data, first }) in &self.expected {
            let read = data.verify(&client.keyspace(name), *first).await.with_context(|| format!("keyspace {name}"))?;
            self.campaign.read_back(data.keys, read);
        }
        client.close().await;
        replicas::check_all(&self.site.cluster, &Recorder::new(kv_tier::seed())).await?;
        ensure!(self.exceeded_limits.is_empty(), "{}:\n{}", self.condition, self.exceeded_limits.join("\n"));
        self.site.cluster.finish_storm().await?;
        self.campaign.finish()
    }

    fn content(&mut self, keyspace: &str) -> Result<&mut Content> {
        self.expected.get_mut(keyspace).with_context(|| format!("nothing was written to {keyspace}"))
    }

    fn backup_target(&self) -> Result<&str> {
        self.backups.path().to_str().context("the temporary directory's path is not UTF-8")
    }

    async fn kvctl(&self, arguments: &[&str]) -> Result<()> {
        let endpoints = self.site.cluster.endpoints();
        let ran = timeout(site::operation_timeout(), kvctl::expect(&endpoints, arguments, 0)).await;
        ran.with_context(|| format!("kvctl {arguments:?} hangs"))?.map(drop)
    }

    async fn counters(&self) -> Result<BTreeMap<u32, Counters>> {
        let mut nodes = BTreeMap::new();
        for number in NODES {
            let counters = site::poll(&format!("node {number} to report"), kv_tier::HANG_TIMEOUT, || async {
                let status = Admin::to(&self.site.cluster.node(number).address()).await?.node_status().await?;
                let log_bytes = self.site.metrics(number).await?.get(LOG_BYTES)?;
                Ok(Counters { log_bytes, cpu_seconds: status.processor_seconds })
            })
            .await?;
            nodes.insert(self.site.pid(number)?, counters);
        }
        Ok(nodes)
    }

    async fn begin(&self) -> Result<Start> {
        self.site.take_peak_memory()?;
        Ok(Start { time: Instant::now(), nodes: self.counters().await? })
    }

    /// Prints and records an operation's figures. Returns the largest growth of a node's log, or the operation's error.
    async fn end(&mut self, name: &str, start: Start, acknowledged_bytes: u64, outcome: Result<()>) -> Result<u64> {
        let condition = self.condition;
        let counters =
            self.counters().await.with_context(|| format!("after the {name}, which returned {outcome:?}"))?;
        let duration = start.time.elapsed();
        let peak_bytes = self.site.take_peak_memory()?;
        let mut log_bytes = 0;
        let mut cpu_seconds = 0.0_f64;
        for (before, after) in counters.iter().filter_map(|(pid, after)| Some((start.nodes.get(pid)?, after))) {
            log_bytes = log_bytes.max(after.log_bytes - before.log_bytes);
            cpu_seconds = cpu_seconds.max(after.cpu_seconds - before.cpu_seconds);
        }
        let [acknowledged_mib, log_mib, peak_mib] =
            [acknowledged_bytes, log_bytes, peak_bytes].map(|bytes| bytes as f64 / MEBIBYTE);
        println!(
            "{condition}: {name} {} {duration:.1?}; {acknowledged_mib:.1} MiB to write, log {log_mib:.1} MiB, \
             peak memory {peak_mib:.0} of {BUDGET_MIB} MiB, {:.2} cores",
            if outcome.is_ok() { "took" } else { "FAILED after" },
            cpu_seconds / duration.as_secs_f64(),
        );
        outcome.with_context(|| format!("{condition}: {name}"))?;
        let run = json!({
            "name": name, "condition": condition, "duration_ms": duration.as_millis() as u64,
            "acknowledged_bytes": acknowledged_bytes, "log_bytes": log_bytes,
            "peak_bytes": peak_bytes, "budget_bytes": BUDGET_MIB << 20,
        });
        runs::record("pressure-operation", run)?;
        if peak_mib > MEMORY_RATIO_MAX * BUDGET_MIB as f64 {
            self.exceeded_limits.push(format!("{name}: {peak_mib:.0} MiB resident, with a budget of {BUDGET_MIB} MiB"));
        }
        self.totals.duration += duration;
        self.totals.acknowledged_bytes += acknowledged_bytes;
        self.totals.log_bytes += log_bytes;
        self.totals.cpu_seconds += cpu_seconds;
        Ok(log_bytes)
    }

    fn check_log(&mut self, name: &str, log_bytes: u64, acknowledged_bytes: u64) {
        let ratio = log_bytes as f64 / acknowledged_bytes as f64;
        if ratio > LOG_RATIO_MAX {
            self.exceeded_limits.push(format!("{name}: the log grew by {ratio:.2} times the acknowledged bytes"));
        }
    }
}
