//! The soak: hours of paced gRPC, Redis and etcd load, through an upgrade, kills and routine operations. On more
//! than three nodes, the shards keep moving.
//!
//! Invariants: once the load runs, no failed step ends the soak; the result file is rewritten after every sample, so an
//! interrupted soak keeps its figures.
//!
//! Not here: overlapping faults at full load (nemesis). docs/testing/soak.md defines the figures.

pub mod leaks;
mod memcheck;
mod steps;
mod schedule;
mod load;
mod grpc;
mod redis;
mod redis_pool;
mod etcd;
mod round;
mod expiry;
mod large_values;
mod tally;
mod availability;
mod resources;

use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use kv_proto::pb::admin::v1::SetBalanceRequest;
use kv_workloads::recorder::Recorder;
use serde_json::{Value, json};
use tokio::time::sleep;

use self::load::{Load, Pace};
use self::resources::{RESOURCES, Resource, Sample};
use self::schedule::Step;
use self::tally::Tally;
use crate::clients::admin::with_change_timeout;
use crate::cluster::Cluster;
use crate::cluster::data_files;
use crate::cluster::replicas;
use crate::cluster::settings::Settings;
use crate::runs;

const REPLICAS: usize = 3;
/// The default timeout of kv-client and of redis-py.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// A shorter soak has no limits on availability or growth: its kills are closer together, and its caches may not fill.
const FULL_LENGTH: Duration = Duration::from_secs(2 * 60 * 60);

/// Small caches and Raft logs fill during the warm-up. At their default sizes, slow filling would look like a leak.
const SMALL_LIMITS: [&str; 4] =
    ["log_entries_kept = 500", "log_cache = \"16MiB\"", "data_cache = \"8MiB\"", "data_write_buffer = \"16MiB\""];

/// The parameters of a soak.
#[derive(Debug)]
pub struct Soak {
    /// How long the load runs, unless the last step ends later.
    pub length: Duration,
    /// The number of nodes. On more than three, shards keep moving, splitting and merging after the upgrade.
    pub nodes: usize,
    /// The directory with the kv-node that the cluster starts with.
    pub upgrade_from: PathBuf,
    /// Requests per second of each protocol.
    pub rate: u32,
    /// The directory for `soak.jsonl`, `samples.csv` and the histories with violations.
    pub output: PathBuf,
}

impl Soak {
    fn moves_shards(&self) -> bool {
        self.nodes > REPLICAS
    }

    /// The resources that should stay flat. A node's disk use follows the replicas that it receives.
    fn resources(&self) -> Vec<Resource> {
        RESOURCES.into_iter().filter(|resource| resource.is_freed_by_restart || !self.moves_shards()).collect()
    }
}

/// Runs a soak. It fails on a violation or a failed step. At full length, it also fails on too many unserved requests
/// or seconds, and on a resource that is not flat.
pub async fn run(soak: &Soak) -> Result<()> {
    fs::create_dir_all(&soak.output)?;
    let mut csv = File::create(soak.output.join("samples.csv"))?;
    writeln!(csv, "{}", Sample::COLUMNS)?;
    let settings = Settings { nodes: soak.nodes, binaries: Some(soak.upgrade_from.clone()), ..Settings::default() };
    let mut cluster = Cluster::start(SMALL_LIMITS.into_iter().fold(settings.shards(2), Settings::line)).await?;
    if soak.moves_shards() {
        // The cluster refuses a change to a shard that the balancer is moving.
        let request = with_change_timeout(SetBalanceRequest { paused: true });
        cluster.admin().await?.service().set_balance(request).await?;
    }
    let redis_addresses = cluster.enable_redis_ports().await?;
    let pace = Pace { rate: soak.rate, timeout: REQUEST_TIMEOUT };
    let mut load = Load::start(&cluster, redis_addresses, pace, &soak.output).await?;
    let tally = Arc::clone(&load.tally);
    let changes = Box::new(std::iter::empty::<Step>());
    let mut monitor =
        Monitor { soak, tally: &tally, changes, csv, samples: Vec::new(), next_progress: PROGRESS_INTERVAL };
    let scheduled =
        if soak.moves_shards() { schedule::beside_changes(soak.length) } else { schedule::of_length(soak.length) };
    for (due, step) in scheduled {
        monitor.watch_until(&mut cluster, due).await;
        steps::run(&mut cluster, step, &tally).await;
        if step == Step::Upgrade {
            tally.attempt("starting the etcd load", load.add_etcd(&cluster).await);
            if soak.moves_shards() {
                monitor.changes = Box::new(schedule::changes(kv_tier::seed()));
            }
        }
    }
    monitor.watch_until(&mut cluster, soak.length).await;
    load.stop().await;
    tally.attempt("comparing the replicas", replicas::check_all(&cluster, &Recorder::new(0)).await);
    // Otherwise the cluster keeps its data and logs.
    if tally.is_clean() {
        tally.attempt("looking for unreferenced files", data_files::check_referenced(&cluster).await);
        tally.attempt("stopping the cluster", cluster.finish_storm().await);
    }
    monitor.save()?.iter().for_each(|run| println!("{run}"));
    ensure!(tally.is_clean(), "the soak failed: {tally}");
    let summary = tally.summary("soak");
    for checker in ["etcd_responses", "etcd_events", "etcd_expiries"] {
        let judged = summary.pointer(&format!("/judged/{checker}")).and_then(Value::as_u64);
        ensure!(judged > Some(0), "the soak judged no {checker}");
    }
    for step in [Step::Move(0), Step::Split(grpc::KEYSPACE), Step::Merge(grpc::KEYSPACE)].map(Step::name) {
        let completed = summary.pointer(&format!("/steps/{step}"));
        ensure!(completed.is_some() || !soak.moves_shards(), "the soak completed no {step}");
    }
    if soak.length >= FULL_LENGTH {
        let mut missed = tally.missed_limits();
        missed.extend(soak.resources().iter().filter_map(|resource| resource.missed_limit(&monitor.samples)));
        ensure!(missed.is_empty(), "the soak missed its limits:\n{}", missed.join("\n"));
    }
    Ok(())
}

/// Between steps, it samples the nodes, changes the shards, prints the progress and saves the result.
struct Monitor<'s> {
    soak: &'s Soak,
    tally: &'s Tally,
    /// One of these follows each sample.
    changes: Box<dyn Iterator<Item = Step> + Send>,
    csv: File,
    samples: Vec<Sample>,
    next_progress: Duration,
}

impl Monitor<'_> {
    async fn watch_until(&mut self, cluster: &mut Cluster, end: Duration) {
        loop {
            steps::revive(cluster, self.tally).await;
            let sampled = self.sample(cluster);
            self.tally.attempt("sampling", sampled);
            if let Some(change) = self.changes.next() {
                steps::run(cluster, change, self.tally).await;
            }
            sleep(SAMPLE_INTERVAL.min(end.saturating_sub(self.tally.elapsed()))).await;
            if self.tally.elapsed() >= end {
                return;
            }
        }
    }

    fn sample(&mut self, cluster: &Cluster) -> Result<()> {
        let now = self.tally.elapsed();
        let mut progress = self.tally.to_string();
        for node in cluster.nodes().filter(|node| node.is_started()) {
            let sample = Sample::of(node, now.as_secs())?;
            writeln!(self.csv, "{}", sample.row())?;
            progress.push_str(&format!("\n          {sample}"));
            self.samples.push(sample);
        }
        if now >= self.next_progress {
            self.next_progress = now + PROGRESS_INTERVAL;
            self.tally.print(&progress);
        }
        self.save().map(drop)
    }

    /// Replaces the result file, and returns its runs.
    fn save(&self) -> Result<Vec<Value>> {
        let mut summary = self.tally.summary("soak");
        if let Some(fields) = summary.as_object_mut() {
            fields.insert("nodes".to_owned(), self.soak.nodes.into());
        }
        let mut runs = vec![summary];
        runs.extend(self.tally.availability());
        for resource in self.soak.resources() {
            runs.extend(resource.trends(&self.samples).into_iter().map(|trend| {
                json!({
                    "kind": "soak-resource", "name": resource.name, "node": trend.node, "seconds": trend.seconds,
                    "early": trend.early, "late": trend.late, "peak": trend.peak, "flat": u8::from(trend.is_flat),
                })
            }));
        }
        runs::replace(&self.soak.output.join("soak.jsonl"), &runs)?;
        Ok(runs)
    }
}
