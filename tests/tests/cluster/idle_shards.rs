//! Idle shards hibernate, and their first request adds little latency. The test also prints their memory and CPU cost.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kv_proto::pb::admin::v1::CreateKeyspaceRequest;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;

const SHARDS: u32 = 100;
/// The most that waking a hibernated shard may add to the median latency of a request.
const WAKE_MAX: Duration = Duration::from_millis(50);
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// How long the CPU time of the idle cluster is measured.
const CPU_SAMPLE_DURATION: Duration = Duration::from_secs(5);

fn median(mut latencies: Vec<Duration>) -> Duration {
    latencies.sort();
    latencies.get(latencies.len() / 2).copied().unwrap_or_default()
}

#[ignore = "long tier: starts 300 replicas and measures latency and CPU time"]
#[tokio::test(flavor = "multi_thread")]
async fn a_hundred_idle_shards_hibernate_and_each_wakes_on_its_first_request() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(1)).await?;
    let before = resident_bytes_of_nodes(&cluster)?;
    let mut admin = cluster.admin().await?;
    let wide = CreateKeyspaceRequest { name: "wide".to_owned(), shards: SHARDS, ..CreateKeyspaceRequest::default() };
    admin.create_keyspace(wide).await?;
    let replicas = f64::from(SHARDS) * 3.0;
    println!("memory: {:.0} KiB per replica", (resident_bytes_of_nodes(&cluster)? - before) / replicas / 1024.0);

    wait::until("all replicas of the keyspace to hibernate", WAIT_TIMEOUT, || {
        let mut admin = admin.clone();
        async move {
            let shards = admin.shards("wide").await?;
            let awake = shards.iter().flat_map(|shard| &shard.replicas).filter(|replica| !replica.hibernated).count();
            ensure!(awake == 0, "{awake} replicas are awake");
            Ok(())
        }
    })
    .await?;
    let began = cpu_seconds(&cluster).await?;
    tokio::time::sleep(CPU_SAMPLE_DURATION).await;
    let busy = (cpu_seconds(&cluster).await? - began) / CPU_SAMPLE_DURATION.as_secs_f64();
    println!("CPU: {:.3} % of a core for three nodes, {:.4} % per replica", busy * 100.0, busy * 100.0 / replicas);

    let keyspace = cluster.client().await?.keyspace("wide");
    let (mut first, mut second) = (Vec::new(), Vec::new());
    for key in 0..30 {
        for latencies in [&mut first, &mut second] {
            let began = Instant::now();
            keyspace.put(format!("key{key}"), "value").await?;
            latencies.push(began.elapsed());
        }
    }
    let (woken, served) = (median(first), median(second));
    println!("first request of a hibernated shard: {woken:?} in the median, the next: {served:?}");
    assert!(woken < served + kv_tier::limit(WAKE_MAX), "waking takes {woken:?}, served in {served:?}");
    cluster.finish().await
}

/// Returns the total resident memory of all nodes, in bytes.
fn resident_bytes_of_nodes(cluster: &Cluster) -> Result<f64> {
    let mut sum = 0.0;
    for node in cluster.nodes() {
        sum += node.resident_bytes()? as f64;
    }
    Ok(sum)
}

/// Returns the total CPU time that the nodes report, in seconds.
async fn cpu_seconds(cluster: &Cluster) -> Result<f64> {
    let listings = cluster.admin().await?.nodes().await?;
    Ok(listings.iter().filter_map(|listing| Some(listing.status.as_ref()?.processor_seconds)).sum())
}
