//! Runs workloads on kv and etcd in alternating rounds, so that background noise affects both equally.
//!
//! Not here: workload definitions (shapes), evaluating results (renderer).

use anyhow::Result;
use kv_load::{Kind, Plan, Report, Target};
use kv_proto::pb::admin::v1::CreateKeyspaceRequest;
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::node::NodeProcess;

use crate::awake::Awake;
use crate::conditions::settle;
use crate::etcd::{Etcd, Spread};
use crate::flushes;
use crate::ours::{Guard, KvCluster};
use crate::results::{KV, Results};
use crate::rounds::Rounds;
use crate::sample::Sample;
use crate::shapes::{Keyspace, SPREAD_SHARDS, Shape};
use crate::statistics::median;

/// Keys written at once while loading: etcd takes at most 128 in one transaction.
const LOAD_BATCH: u64 = 100;

/// A system's turn in each round of a workload.
#[derive(Clone, Copy)]
enum Contender<'a> {
    Kv,
    Etcd(&'a Etcd, Spread),
}

/// Returns the systems in the order of a round. Every other round goes backwards.
pub(crate) fn turns<T>(systems: impl IntoIterator<Item = T>, round: u64) -> Vec<T> {
    let mut turns: Vec<T> = systems.into_iter().collect();
    if round % 2 == 1 {
        turns.reverse();
    }
    turns
}

/// Measures the workloads on a new kv cluster and on etcd. etcd's result is that of the fastest of `spreads`.
pub(crate) async fn compare(
    lines: &[String],
    shapes: &[Shape],
    rounds: Rounds,
    etcd: Option<&Etcd>,
    spreads: &[Spread],
) -> Result<Results> {
    let settings = Settings { lines: lines.to_vec(), ..Settings::default().shards(1) };
    let kv = KvCluster::start(settings, Guard::Insecure).await?;
    for keyspace in [Keyspace::Default, Keyspace::Spread] {
        let Some(shape) = shapes.iter().find(|shape| shape.keyspace == keyspace) else { continue };
        let plan = shape.plan(rounds.warm_up, rounds.duration, 0);
        load(&kv, keyspace, &plan).await?;
        if let (Keyspace::Default, Some(etcd)) = (keyspace, etcd)
            && let Some(leader) = etcd.targets(Spread::Leader, false).await?.first()
        {
            kv_load::load_keys(&plan, leader, LOAD_BATCH, |_| ()).await?;
        }
    }
    let mut workloads: Vec<_> = shapes.iter().map(|shape| (shape, contenders(shape, etcd, spreads))).collect();
    for round in 0..rounds.count {
        eprintln!("round {} of {}", round + 1, rounds.count);
        for (shape, contenders) in &mut workloads {
            let _awake = shape.awake.then(Awake::keep).transpose()?;
            for (contender, samples) in turns(contenders, round) {
                let plan = shape.plan(rounds.warm_up, rounds.duration, round);
                samples.push(match *contender {
                    Contender::Kv => measure_kv("kv", &kv, shape, plan).await?,
                    Contender::Etcd(etcd, spread) => measure_etcd(etcd, spread, shape, plan).await?,
                });
            }
        }
    }
    kv.cluster.discard().await?;
    let mut results = Results::default();
    if let Some(etcd) = etcd {
        results.set_name("etcd", &etcd.version().await?);
    }
    let rate = |samples: &[Sample]| median(samples.iter().map(|sample| sample.keys_per_second));
    for (shape, contenders) in workloads {
        let mut series = contenders.into_iter().map(|(_, samples)| samples);
        let kv = series.next().unwrap_or_default();
        let fastest = series.reduce(|best, next| if rate(&next) > rate(&best) { next } else { best });
        for (system, samples) in [(KV, kv), ("etcd", fastest.unwrap_or_default())] {
            samples.iter().for_each(|sample| sample.record(results.of(shape.name, system)));
        }
    }
    Ok(results)
}

/// Returns kv and then etcd with each spread that makes a difference, all without samples yet.
fn contenders<'a>(shape: &Shape, etcd: Option<&'a Etcd>, spreads: &[Spread]) -> Vec<(Contender<'a>, Vec<Sample>)> {
    let mut contenders = vec![(Contender::Kv, Vec::new())];
    if let (Keyspace::Default, Some(etcd)) = (shape.keyspace, etcd) {
        let spreads = if shape.separate { &[Spread::Leader] } else { spreads };
        let count = if shape.clients == 1 || shape.stale { 1 } else { spreads.len() };
        contenders.extend(spreads.iter().take(count).map(|spread| (Contender::Etcd(etcd, *spread), Vec::new())));
    }
    contenders
}

async fn measure_etcd(etcd: &Etcd, spread: Spread, shape: &Shape, plan: Plan) -> Result<Sample> {
    if shape.only_reads() {
        etcd.calm().await?;
    }
    let name = if spread == Spread::Leader { "etcd leader" } else { "etcd" };
    let targets = if shape.separate {
        etcd.separate_targets(shape.clients).await?
    } else {
        etcd.targets(spread, shape.stale).await?
    };
    measure(name, shape, plan, &targets, &etcd.pids()).await
}

/// Writes all keys to a keyspace of a kv cluster, and creates the keyspace if it is missing.
pub(crate) async fn load(ours: &KvCluster, keyspace: Keyspace, plan: &Plan) -> Result<()> {
    if keyspace == Keyspace::Spread {
        let name = keyspace.name().to_owned();
        let request = CreateKeyspaceRequest { name, shards: SPREAD_SHARDS, ..CreateKeyspaceRequest::default() };
        ours.cluster.admin().await?.create_keyspace(request).await?;
    }
    let target = ours.target(keyspace, false)?;
    Ok(kv_load::load_keys(plan, &target, LOAD_BATCH, |_| ()).await?)
}

/// Runs one round of a shape on a kv cluster.
pub(crate) async fn measure_kv(name: &str, ours: &KvCluster, shape: &Shape, plan: Plan) -> Result<Sample> {
    let pids: Vec<u32> = ours.cluster.nodes().filter_map(NodeProcess::pid).collect();
    if shape.separate {
        return measure(name, shape, plan, &ours.separate_targets(shape.keyspace, shape.clients).await?, &pids).await;
    }
    measure(name, shape, plan, &[ours.target(shape.keyspace, shape.stale)?], &pids).await
}

async fn measure<T: Target>(system: &str, shape: &Shape, plan: Plan, targets: &[T], pids: &[u32]) -> Result<Sample> {
    settle().await?;
    run_round(system, shape.name, plan, targets, pids).await
}

/// Runs one round at once, and prints its sample.
pub(crate) async fn run_round<T: Target>(
    system: &str,
    load: &str,
    plan: Plan,
    targets: &[T],
    pids: &[u32],
) -> Result<Sample> {
    let writes = plan.mix.has(Kind::Put) || plan.mix.has(Kind::Batch);
    let observed = flushes::observe(pids, writes, plan.warm_up, plan.duration);
    let (report, flushed_mib) = tokio::join!(kv_load::run(plan, targets, pids, |_, _| ()), observed);
    Ok(Sample { flushed_mib, ..print_sample(system, load, &report?) })
}

/// Prints a report's summary and returns it as a sample.
pub(crate) fn print_sample(system: &str, load: &str, report: &Report) -> Sample {
    if let Some(failure) = report.all().failure {
        eprintln!("  {system} {load}: {} failed, the first: {failure}", report.all().failed);
    }
    let sample = Sample::from(report);
    eprintln!(
        "  {load:<16} {system:<11} {:>9.0}/s  p50 {:>7.0} us  p99 {:>7.0} us  nodes {:>6.1} us  client {:>5.1} us",
        sample.keys_per_second, sample.p50_us, sample.p99_us, sample.nodes_us, sample.own_us
    );
    sample
}
