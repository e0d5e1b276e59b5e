//! Import, backup, restore, range deletion and node replacement complete on starved nodes, slow links, slow disks and
//! full disks, without multiplying the Raft log or exceeding the memory budget. `PRESSURE_PERCENT` scales the data.
//!
//! These tests assert no times and mostly wait, so `scripts/proof pressure` runs them side by side.
//!
//! Single requests on slow disks are tested in `disks::slow_disks`, and the thresholds of a full disk in
//! `disks::disk_full`.

mod bulk_load;
mod readers;
mod scenario;
mod site;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::bad_disk::BadDisk;
use kv_tests::faults::network::rules::{Party, Rule};
use kv_tests::load::data_set::{self, DataSet};
use kv_tests::wait;

use self::scenario::Scenario;
use self::site::{NODES, Site};

const CORES: f64 = 0.1;
/// The factor by which a node may exceed the CPU limit before the test considers the limit broken.
const CORES_TOLERANCE: f64 = 1.1;
const LINK_BYTES_PER_SECOND: u64 = 4_000_000 / 8;
const SYNC_TIME: Duration = Duration::from_millis(500);
/// The default of `disk_free_min`.
const RESERVE_MIB: u64 = 256;
/// How far a full disk is below its reserve.
const SHORTFALL_MIB: u64 = 8;
/// The time for the compactions that free the space of deleted keys.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(180);

async fn run_all_operations(scenario: &mut Scenario, data: &DataSet) -> Result<()> {
    scenario.import("imported", data).await?;
    scenario.backup("imported").await?;
    scenario.restore("imported", "restored").await?;
    scenario.replace_node().await?;
    scenario.delete_range("imported").await
}

#[ignore = "long tier: runs for minutes on starved nodes"]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_operations_complete_on_a_tenth_of_a_core() -> Result<()> {
    let mut scenario = Scenario::start("a tenth of a core", Settings::default(), &["imported"]).await?;
    scenario.site.limit_cpus(CORES)?;
    run_all_operations(&mut scenario, &DataSet::random(128)).await?;
    let cores = scenario.mean_cores();
    ensure!(cores <= CORES * CORES_TOLERANCE, "the CPU limit does not work: the busiest node used {cores:.3} cores");
    scenario.site.lift_cpu_limits();
    scenario.finish().await
}

#[ignore = "long tier: sends its data over slow links for minutes"]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_operations_complete_over_links_of_4_mbit() -> Result<()> {
    let mut scenario = Scenario::start("4 Mbit/s links", Settings::default().breakable(), &["imported"]).await?;
    let rules = scenario.site.cluster.network().context("the cluster has no proxies")?.rules().clone();
    let parties: Vec<Party> = NODES.into_iter().map(Party::Node).chain([Party::Clients]).collect();
    let slow = Rule { link_bytes_per_second: LINK_BYTES_PER_SECOND, ..Rule::default() };
    rules.begin(parties.iter().flat_map(|from| parties.iter().map(move |to| (*from, *to, slow))).collect());
    run_all_operations(&mut scenario, &DataSet::random(12)).await?;
    rules.heal();
    scenario.finish().await
}

#[ignore = "long tier: waits for hundreds of syncs of half a second"]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_operations_complete_with_500_ms_per_fsync() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let disk = BadDisk::new(directory.path())?;
    let mut scenario = Scenario::start("500 ms per fsync", Settings::default(), &["imported"]).await?;
    let cluster = &mut scenario.site.cluster;
    for number in NODES {
        cluster.node_mut(number).stop().await?;
        cluster.node_mut(number).preload(Some(disk.library()));
        cluster.restart(number).await?;
    }
    disk.delay_syncs(SYNC_TIME)?;
    run_all_operations(&mut scenario, &DataSet::random(48)).await?;
    ensure!(disk.hits()? > 0, "no sync was delayed");
    disk.disarm()?;
    scenario.finish().await
}

#[ignore = "long tier: writes hundreds of megabytes, and waits for their compaction"]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_at_its_reserve_allows_backup_node_replacement_and_deletion() -> Result<()> {
    if !Site::can_mount()? {
        return Ok(kv_tier::skip("a full disk needs permission to mount a tmpfs")?);
    }
    let keyspaces = ["kept", "obsolete", "imported"];
    let mut scenario = Scenario::start("a disk at its reserve", Settings::default().breakable(), &keyspaces).await?;
    let data = DataSet::random(16);
    // The import and the restore each store their data once in the log and once in RocksDB.
    let needed_bytes = 4 * data.bytes();
    scenario.preload("kept", &data).await?;
    scenario.preload("obsolete", &DataSet::random_bytes(2 * needed_bytes + (64 << 20))).await?;

    // The disks are refilled before each operation, because the nodes purge their logs meanwhile, and the replacement
    // node has an empty disk.
    fill_disks(&scenario.site).await?;
    scenario.backup("kept").await?;
    fill_disks(&scenario.site).await?;
    scenario.replace_node().await?;
    fill_disks(&scenario.site).await?;
    scenario.delete_range("obsolete").await?;
    wait_for_free_space(&scenario.site, needed_bytes).await?;
    scenario.import("imported", &data).await?;
    scenario.restore("kept", "restored").await?;
    scenario.finish().await
}

/// Fills all disks to just below their reserve, and waits until all nodes refuse writes.
async fn fill_disks(site: &Site) -> Result<()> {
    wait::until("all nodes to be read-only", kv_tier::HANG_TIMEOUT, || async {
        for number in NODES {
            site.cluster
                .disk(number)
                .context("the node has no disk of its own")?
                .fill_until_free(RESERVE_MIB - SHORTFALL_MIB)?;
        }
        // Longer than `disk_check_interval`, so that the nodes report the new state.
        tokio::time::sleep(Duration::from_millis(1500)).await;
        for number in NODES {
            ensure!(site.metrics(number).await?.get("kv_read_only")? == 1, "node {number} accepts writes");
        }
        Ok(())
    })
    .await
}

async fn wait_for_free_space(site: &Site, bytes: u64) -> Result<()> {
    let started = std::time::Instant::now();
    site::poll("the deletion to free space", RECLAIM_TIMEOUT, || async {
        for number in NODES {
            let free_mib = site.metrics(number).await?.get("kv_disk_free_bytes")? >> 20;
            let needed_mib = RESERVE_MIB + (bytes >> 20);
            ensure!(free_mib >= needed_mib, "node {number} has {free_mib} MiB free, and needs {needed_mib} MiB");
        }
        Ok(())
    })
    .await?;
    println!("a disk at its reserve: the deletion freed space after {:.1?}", started.elapsed());
    Ok(())
}
