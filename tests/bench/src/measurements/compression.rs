//! Measures the bytes on the wire and the CPU time of appends, snapshots, responses and replication in each mode of
//! compression. TCP proxies count the bytes, so throughput is measured on a second cluster without them.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use kv_client::Client;
use kv_load::process::usage;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::load::documents::{Documents, await_standby, leave_behind, spread_over_zones, with_short_log};
use kv_tests::wait;

use crate::measurements::footprint::cpu_seconds;
use crate::results::Results;
use crate::rounds::Rounds;
use crate::smoke::Size;

const KEYS: Size<usize> = Size { full: 100_000, smoke: 2000 };
/// The first is the baseline.
const MODES: [&str; 3] = ["off", "auto", "eager"];
const SCANS: u64 = 3;
const WRITE_PASSES: usize = 4;
const WRITERS: usize = 8;
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
const MEBIBYTE: f64 = (1 << 20) as f64;

/// The bytes on the wire as a share of the data that was sent, and the CPU time per MiB of that data.
#[derive(Clone, Copy, Debug)]
struct Cost {
    wire_percent: f64,
    cpu_ms: f64,
}

/// Runs the benchmark. Each data set is a load, and each mode a system.
pub(crate) async fn measure(rounds: Rounds) -> Result<Results> {
    let mut results = Results::default();
    for (load, documents) in [("JSON", Documents::json(KEYS.get())), ("random", Documents::random(KEYS.get()))] {
        results.merge(rounds.repeat(async || round(load, &documents).await).await?);
    }
    Ok(results)
}

async fn round(load: &str, documents: &Documents) -> Result<Results> {
    let mut results = Results::default();
    for mode in MODES {
        let setting = format!("compression = {mode:?}");
        let mut cluster = Cluster::start(with_short_log().line(&setting).breakable()).await?;
        spread_over_zones(&cluster).await?;
        let mut rows = results.of(load, mode);
        for (traffic, cost) in [
            ("appends", appends(&cluster, documents).await?),
            ("scan responses", responses(&cluster, documents).await?),
            ("replication", replication(&cluster, documents, &setting).await?),
            ("snapshot", snapshot(&mut cluster, documents).await?),
        ] {
            rows.add(traffic, "%", cost.wire_percent).add(&format!("{traffic} CPU"), "ms/MiB", cost.cpu_ms);
        }
        cluster.discard().await?;
        rows.add("writes", "/s", throughput(documents, &setting).await?);
    }
    Ok(results)
}

fn cost(data_bytes: u64, wire_bytes: u64, cpu_seconds: f64) -> Cost {
    let data_bytes = data_bytes as f64;
    Cost { wire_percent: 100.0 * wire_bytes as f64 / data_bytes, cpu_ms: 1000.0 * cpu_seconds * MEBIBYTE / data_bytes }
}

async fn appends(cluster: &Cluster, documents: &Documents) -> Result<Cost> {
    let client = cluster.client().await?;
    cluster.traffic()?.reset();
    let before = cpu_seconds(cluster)?;
    documents.write(&client).await?;
    Ok(cost(2 * documents.bytes(), cluster.traffic()?.between_nodes(), cpu_seconds(cluster)? - before))
}

async fn responses(cluster: &Cluster, documents: &Documents) -> Result<Cost> {
    let client = Client::builder().endpoints(cluster.endpoints()).compression(true).connect().await?;
    // Fills the caches, while the nodes finish their flushes.
    documents.verify(&client).await?;
    cluster.traffic()?.reset();
    let before = cpu_seconds(cluster)?;
    for _ in 0..SCANS {
        documents.verify(&client).await?;
    }
    Ok(cost(SCANS * documents.bytes(), cluster.traffic()?.of_clients(), cpu_seconds(cluster)? - before))
}

/// Measures both legs of the initial copy to a standby of one node.
async fn replication(primary: &Cluster, documents: &Documents, setting: &str) -> Result<Cost> {
    let standby = Cluster::start(Settings::default().nodes(1).shards(1).line(setting).breakable()).await?;
    primary.traffic()?.reset();
    let before = cpu_seconds(primary)? + cpu_seconds(&standby)?;
    let from = primary.endpoints().join(",");
    let replicator = kvctl::start(&standby.endpoints(), &["replicate", "run", "--from", &from, "--interval=200ms"])?;
    let reader = standby.client().await?;
    await_standby(&primary.client().await?, &reader).await?;
    let own = usage(&replicator.id().context("the replicator has ended")?.to_string())?.processor.as_secs_f64();
    let cpu = own + cpu_seconds(primary)? + cpu_seconds(&standby)? - before;
    let bytes = primary.traffic()?.of_clients() + standby.traffic()?.of_clients();
    documents.verify(&reader).await?;
    kvctl::stop(replicator).await?;
    standby.discard().await?;
    Ok(cost(2 * documents.bytes(), bytes, cpu))
}

/// The CPU time includes the start of the receiving node.
async fn snapshot(cluster: &mut Cluster, documents: &Documents) -> Result<Cost> {
    let client = cluster.client().await?;
    leave_behind(cluster, &client).await?;
    cluster.traffic()?.reset();
    let before = cpu_seconds(cluster)?;
    cluster.restart(3).await?;
    wait::until("the snapshot", SNAPSHOT_TIMEOUT, || async {
        ensure!(cluster.counter_total("kv_snapshots_installed_total").await? > 0);
        Ok(())
    })
    .await?;
    Ok(cost(documents.bytes(), cluster.traffic()?.between_nodes(), cpu_seconds(cluster)? - before))
}

async fn throughput(documents: &Documents, setting: &str) -> Result<f64> {
    let cluster = Cluster::start(Settings::default().shards(1).line(setting)).await?;
    spread_over_zones(&cluster).await?;
    let client = cluster.client().await?;
    let parts = documents.divide(WRITERS);
    let began = Instant::now();
    for _ in 0..WRITE_PASSES {
        try_join_all(parts.iter().map(|part| part.write(&client))).await?;
    }
    let rate = (WRITE_PASSES * KEYS.get()) as f64 / began.elapsed().as_secs_f64();
    cluster.discard().await?;
    Ok(rate)
}
