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

use crate::markdown;
use crate::measurements::footprint::cpu_seconds;
use crate::smoke::Size;

const KEYS: Size<usize> = Size { full: 100_000, smoke: 2000 };
const SCANS: u64 = 3;
const WRITE_PASSES: usize = 4;
const WRITERS: usize = 8;
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
const MEBIBYTE: f64 = (1 << 20) as f64;

/// Returns a Markdown table with a row for each data set and mode.
pub(crate) async fn measure() -> Result<String> {
    let titles = ["Values", "Mode", "Appends", "Scan responses", "Replication", "Snapshot", "Writes, keys/s"];
    let mut table = markdown::header(2, &titles);
    for (name, documents) in [("JSON", Documents::json(KEYS.get())), ("random", Documents::random(KEYS.get()))] {
        for mode in ["off", "auto", "eager"] {
            let setting = format!("compression = {mode:?}");
            let mut cluster = Cluster::start(with_short_log().line(&setting).breakable()).await?;
            spread_over_zones(&cluster).await?;
            let mut cells = vec![name.to_owned(), format!("`{mode}`")];
            cells.push(appends(&cluster, &documents).await?);
            cells.push(responses(&cluster, &documents).await?);
            cells.push(replication(&cluster, &documents, &setting).await?);
            cells.push(snapshot(&mut cluster, &documents).await?);
            cluster.discard().await?;
            cells.push(throughput(&documents, &setting).await?);
            eprintln!("{}", cells.join(" | "));
            markdown::line(&mut table, &cells);
        }
    }
    Ok(table)
}

/// Formats the bytes on the wire as a share of the data that was sent, and the CPU time per MiB of that data.
fn cell(data_bytes: u64, wire_bytes: u64, cpu_seconds: f64) -> String {
    let percent = 100.0 * wire_bytes as f64 / data_bytes as f64;
    format!("{percent:.0} %, {:.1} ms", 1000.0 * cpu_seconds * MEBIBYTE / data_bytes as f64)
}

async fn appends(cluster: &Cluster, documents: &Documents) -> Result<String> {
    let client = cluster.client().await?;
    cluster.traffic()?.reset();
    let before = cpu_seconds(cluster)?;
    documents.write(&client).await?;
    Ok(cell(2 * documents.bytes(), cluster.traffic()?.between_nodes(), cpu_seconds(cluster)? - before))
}

async fn responses(cluster: &Cluster, documents: &Documents) -> Result<String> {
    let client = Client::builder().endpoints(cluster.endpoints()).compression(true).connect().await?;
    // Fills the caches, while the nodes finish their flushes.
    documents.verify(&client).await?;
    cluster.traffic()?.reset();
    let before = cpu_seconds(cluster)?;
    for _ in 0..SCANS {
        documents.verify(&client).await?;
    }
    Ok(cell(SCANS * documents.bytes(), cluster.traffic()?.of_clients(), cpu_seconds(cluster)? - before))
}

/// Measures both legs of the initial copy to a standby of one node.
async fn replication(primary: &Cluster, documents: &Documents, setting: &str) -> Result<String> {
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
    Ok(cell(2 * documents.bytes(), bytes, cpu))
}

/// The CPU time includes the start of the receiving node.
async fn snapshot(cluster: &mut Cluster, documents: &Documents) -> Result<String> {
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
    Ok(cell(documents.bytes(), cluster.traffic()?.between_nodes(), cpu_seconds(cluster)? - before))
}

async fn throughput(documents: &Documents, setting: &str) -> Result<String> {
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
    Ok(format!("{:.0},000", rate / 1000.0))
}
