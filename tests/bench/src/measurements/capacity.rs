//! Checks the CPU predictions of `kvctl capacity`: predicts from a paced load, then runs the multiplied load, and then
//! the first load without the node that the report names.
//!
//! Not here: the model (kv-view); the sizing model (`scripts/results/bench_models.py`).

use std::slice;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use kv_client::Consistency;
use kv_load::{Chooser, ClusterTarget, Distribution, Plan};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::http;
use serde_json::Value;

use crate::measurements::footprint::usages;
use crate::measurements::scaling::{GET, PUT, shape};
use crate::results::Results;
use crate::smoke::Size;

/// The name, workload and rate of each load from which a prediction is made.
const LOADS: [(&str, &str, f64); 3] = [("puts", PUT, 200.0), ("puts", PUT, 2000.0), ("gets", GET, 600.0)];
const TIMES: f64 = 4.0;
/// Each of the three nodes leads two shards.
const SHARDS: u32 = 6;
/// Few keys, so that loading them hardly shows in the nodes' averages.
const KEYS: u64 = 1000;
/// The load before the prediction fills the nodes' one-minute averages. In its first seconds, a node reports none.
const BASIS_DURATION: Size<Duration> = Size { full: Duration::from_secs(48), smoke: Duration::from_secs(18) };
const SCENARIO_DURATION: Size<Duration> = Size { full: Duration::from_secs(8), smoke: Duration::from_secs(3) };
/// Long enough for the elections after a kill.
const WARM_UP: Duration = Duration::from_secs(3);

/// Runs one round.
pub(crate) async fn measure(lines: &[String]) -> Result<Results> {
    let mut results = Results::default();
    for (name, workload, rate) in LOADS.into_iter().take(Size { full: LOADS.len(), smoke: 1 }.get()) {
        let settings = Settings { lines: lines.to_vec(), ..Settings::default().shards(SHARDS) };
        let mut cluster = Cluster::start(settings).await?;
        let target = ClusterTarget::new(cluster.client().await?.keyspace("default"), Consistency::Linearizable);
        let shape = shape(workload)?;
        let paced = |rate, duration| Plan {
            rate: Some(rate),
            keys: KEYS,
            chooser: Chooser::new(Distribution::Uniform, KEYS),
            // The shape would shorten a load of gets.
            duration,
            ..shape.plan(Duration::ZERO, duration, 0)
        };
        kv_load::load_keys(&paced(rate, Duration::ZERO), &target, KEYS, |_| ()).await?;
        let basis = run(&cluster, &target, paced(rate, BASIS_DURATION.get())).await?;
        let report = get(&cluster.node(1).http_address(), &format!("/v1/capacity?times={TIMES}")).await?;
        let grown = run(&cluster, &target, paced(rate * TIMES, SCENARIO_DURATION.get())).await?;
        kill(&mut cluster, cpu_figure(&report, "node_lost")?).await?;
        run(&cluster, &target, paced(rate, WARM_UP)).await?;
        let degraded = run(&cluster, &target, paced(rate, SCENARIO_DURATION.get())).await?;
        cluster.discard().await?;
        for (scenario, title, (per_second, measured_cores)) in [
            ("now", "now".to_owned(), basis),
            ("grown", format!("{TIMES} times the load"), grown),
            ("node_lost", "node lost".to_owned(), degraded),
        ] {
            let nodes = cpu_figure(&report, scenario)?.get("nodes").and_then(Value::as_array).context("no nodes")?;
            let busiest = |field: &str| nodes.iter().filter_map(|node| node.get(field)?.as_f64()).fold(0.0, f64::max);
            let load = format!("{rate} {name}/s: {title}");
            results
                .of(&load, "expected")
                .add("CPU", "cores", busiest("used"))
                .add("up to", "cores", busiest("used_max"))
                .add("served", "/s", per_second);
            results.of(&load, "measured").add("CPU", "cores", measured_cores);
        }
    }
    Ok(results)
}

/// Returns the achieved rate, and the cores that the busiest node used according to the kernel.
async fn run(cluster: &Cluster, target: &ClusterTarget, plan: Plan) -> Result<(f64, f64)> {
    let before = usages(cluster)?;
    let began = Instant::now();
    let report = kv_load::run(plan, slice::from_ref(target), &[], |_, _| ()).await?;
    let used = usages(cluster)?.into_iter().zip(before).map(|(after, before)| after.processor - before.processor);
    Ok((report.per_second(report.all().done), used.max().unwrap_or_default().div_duration_f64(began.elapsed())))
}

async fn get(address: &str, path: &str) -> Result<Value> {
    let (status, body) = http::get(address, path).await?;
    ensure!(status == 200, "{path} failed: {body}");
    Ok(serde_json::from_str(&body)?)
}

fn cpu_figure<'a>(report: &'a Value, scenario: &str) -> Result<&'a Value> {
    let mut figures = report.pointer(&format!("/{scenario}/figures")).and_then(Value::as_array).into_iter().flatten();
    let cpu = figures.find(|figure| figure.get("resource").is_some_and(|resource| resource == "cpu"));
    cpu.with_context(|| format!("the report has no CPU figure for {scenario}"))
}

/// Kills the node whose loss the figure describes.
async fn kill(cluster: &mut Cluster, figure: &Value) -> Result<()> {
    let id = figure.get("lost").and_then(|lost| lost.as_str()?.strip_prefix("node ")).context("no node is named")?;
    let record = get(&cluster.node(1).http_address(), &format!("/v1/nodes/{id}")).await?;
    let address = record.pointer("/nodes/0/address").and_then(Value::as_str).context("the node has no address")?;
    let number = cluster.nodes().find(|node| node.advertised() == address).context("the node is unknown")?.number();
    cluster.node_mut(number).kill().await
}
