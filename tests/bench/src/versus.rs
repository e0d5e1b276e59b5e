//! Runs workloads on kv and etcd in short alternating rounds, so that background noise affects both equally.
//!
//! Not here: workload definitions (shapes), evaluating results (goals).

use std::time::Duration;

use anyhow::Result;
use kv_load::{Plan, Report, Target};
use kv_proto::pb::admin::v1::CreateKeyspaceRequest;
use kv_tests::node::NodeProcess;

use crate::awake::Awake;
use crate::etcd::{Etcd, Spread};
use crate::ours::KvCluster;
use crate::record::{Record, Sample};
use crate::shapes::{Keyspace, SPREAD_SHARDS, Shape};

/// Keys written at once while loading: etcd takes at most 128 in one transaction.
pub(crate) const LOAD_BATCH: u64 = 100;
/// The delay between measurements, so that one system's pending writes do not slow the other.
pub(crate) const SETTLE: Duration = Duration::from_millis(500);
/// The number and duration of rounds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rounds {
    pub(crate) count: u64,
    pub(crate) warm_up: Duration,
    pub(crate) duration: Duration,
}

/// The systems of a run; without etcd only our own is measured.
pub(crate) struct Systems {
    pub(crate) kv: KvCluster,
    pub(crate) etcd: Option<(Etcd, Spread)>,
}

impl Systems {
    /// Preloads a kv keyspace, creating it if necessary. For the default keyspace, also preloads etcd.
    pub(crate) async fn load(&self, keyspace: Keyspace, plan: &Plan) -> Result<()> {
        load(&self.kv, keyspace, plan).await?;
        if let (Keyspace::Default, Some((etcd, spread))) = (keyspace, &self.etcd) {
            for target in etcd.targets(*spread, false).await?.iter().take(1) {
                kv_load::load_keys(plan, target, LOAD_BATCH, |_| ()).await?;
            }
        }
        Ok(())
    }

    /// Runs one round of a shape on each system; every other round begins with the other one.
    pub(crate) async fn round(&self, shape: &Shape, rounds: Rounds, round: u64, record: &mut Record) -> Result<()> {
        let _awake = shape.awake.then(Awake::keep).transpose()?;
        let plan = || shape.plan(rounds.warm_up, rounds.duration, round);
        let etcd_first = round % 2 == 1;
        if etcd_first {
            self.etcd(shape, plan(), record).await?;
        }
        let sample = measure_kv("kv", &self.kv, shape, plan()).await?;
        record.shapes.entry(shape.name.to_owned()).or_default().kv.push(sample);
        if !etcd_first {
            self.etcd(shape, plan(), record).await?;
        }
        Ok(())
    }

    /// Measures etcd, except for three-shard workloads, which would repeat an earlier measurement.
    async fn etcd(&self, shape: &Shape, plan: Plan, record: &mut Record) -> Result<()> {
        if let (Keyspace::Default, Some((etcd, spread))) = (shape.keyspace, &self.etcd) {
            if shape.only_reads() {
                etcd.calm().await?;
            }
            let targets = etcd.targets(*spread, shape.stale).await?;
            let sample = measure("etcd", shape, plan, &targets, &etcd.pids()).await?;
            record.shapes.entry(shape.name.to_owned()).or_default().etcd.push(sample);
        }
        Ok(())
    }
}

/// Writes all keys to a keyspace of a cluster of ours, which is created if it is not there.
pub(crate) async fn load(ours: &KvCluster, keyspace: Keyspace, plan: &Plan) -> Result<()> {
    if keyspace == Keyspace::Spread {
        let name = keyspace.name().to_owned();
        let request = CreateKeyspaceRequest { name, shards: SPREAD_SHARDS, ..CreateKeyspaceRequest::default() };
        ours.cluster.admin().await?.create_keyspace(request).await?;
    }
    let target = ours.target(keyspace, false)?;
    Ok(kv_load::load_keys(plan, &target, LOAD_BATCH, |_| ()).await?)
}

/// Runs one round of a shape on a cluster of ours.
pub(crate) async fn measure_kv(name: &str, ours: &KvCluster, shape: &Shape, plan: Plan) -> Result<Sample> {
    let pids: Vec<u32> = ours.cluster.nodes().filter_map(NodeProcess::pid).collect();
    measure(name, shape, plan, &[ours.target(shape.keyspace, shape.stale)?], &pids).await
}

async fn measure<T: Target>(system: &str, shape: &Shape, plan: Plan, targets: &[T], pids: &[u32]) -> Result<Sample> {
    tokio::time::sleep(SETTLE).await;
    let report = kv_load::run(plan, targets, pids, |_, _| ()).await?;
    Ok(print_sample(system, shape.name, &report))
}

/// Prints a report's summary and returns it as a sample.
pub(crate) fn print_sample(system: &str, load: &str, report: &Report) -> Sample {
    if let Some(failure) = report.all().failure {
        eprintln!("  {system} {load}: {} failed, the first: {failure}", report.all().failed);
    }
    let sample = Sample::from(report);
    eprintln!(
        "  {load:<16} {system:<7} {:>9.0}/s  p50 {:>7.0} us  p99 {:>7.0} us  nodes {:>6.1} us  client {:>5.1} us",
        sample.keys_per_second, sample.p50_us, sample.p99_us, sample.nodes_us, sample.own_us
    );
    sample
}
