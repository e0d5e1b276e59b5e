//! When all nodes lose power at once, every disk drops its unsynced data, and no acknowledged write is lost.
//!
//! Each disk is a separate ext4 file system, which is shut down under load without flushing its journal. To run the
//! tests manually: `PROOF_POWER_CUTS=20 scripts/proof disks`.
//!
//! Killed processes, whose writes the kernel keeps, are tested in `cluster` and `storms`.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_tests::campaign::{Campaign, setting};
use kv_tests::clients::secured;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::data_files;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::bad_disk::{BadDisk, Fault, Rule};
use kv_tests::load::Load;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;
use tokio::time::sleep;

const GATE_CUTS: u64 = 2;
const LONG_CUTS: u64 = 20;

/// Flushes and purges continuously, so that power cuts also hit those operations and the creation, deletion and reuse
/// of log segments.
fn settings() -> Settings {
    let lines = ["flush_interval = \"200ms\"", "log_entries_kept = 100", "log_cache = \"1MiB\""];
    lines.into_iter().fold(Settings::default().power_cuts(), Settings::line)
}

/// Counter updates and write-once keys, at full speed in the long tier and at a lower rate in the gate.
fn load() -> Load {
    Load { writers: choose(6, 24), pace: Duration::from_millis(choose(20, 1)), ..Load::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_power_cut_of_all_disks_at_once_loses_nothing_acknowledged() -> Result<()> {
    cut_repeatedly(false).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_power_cut_during_a_key_rotation_loses_nothing_acknowledged() -> Result<()> {
    cut_repeatedly(true).await
}

async fn cut_repeatedly(is_encrypted: bool) -> Result<()> {
    let mut cluster = Cluster::start(if is_encrypted { settings().encrypted() } else { settings() }).await?;
    if !cluster.can_cut_power() {
        // The harness has reported the skip.
        return cluster.discard().await;
    }
    let mut campaign = Campaign::new("power-cut");
    let mut random = StdRng::seed_from_u64(kv_tier::seed());
    for cut in 1..=setting("POWER_CUTS", GATE_CUTS, LONG_CUTS) {
        let client = cluster.client().await?;
        let load = load().start(&client);
        load.progress(100 + random.random_range(0..choose(300_usize, 2_000))).await?;
        if is_encrypted {
            wait::until("a key rotation", HANG_TIMEOUT, || secured::rotate_storage_keys(&client)).await?;
            // Between 1 ms and 4 s, so that cuts hit the change of the key file as well as the rewriting of other
            // files.
            sleep(Duration::from_millis(1 << random.random_range(0..=12_u32))).await;
            campaign.describe(json!({"encrypted_faults": cut}));
        }
        cluster.cut_power().await?;
        campaign.fault("power of all disks");
        // Fails if a node refuses its disk.
        cluster.start_all().await.with_context(|| format!("after cut {cut}"))?;
        load.progress(100).await.with_context(|| format!("after cut {cut}"))?;
        campaign.judged(load.verify().await).with_context(|| format!("after cut {cut}"))?;
    }
    data_files::check_referenced(&cluster).await?;
    cluster.finish_storm().await?;
    campaign.finish()
}

/// A negative control: if fsync does nothing, the same power cut must lose data visibly.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: a negative control under full load"]
async fn a_power_cut_loses_writes_if_the_disks_ignore_fsync() -> Result<()> {
    let mut cluster = Cluster::start(settings()).await?;
    if !cluster.can_cut_power() {
        // The harness has reported the skip.
        return cluster.discard().await;
    }
    let directory = tempfile::tempdir()?;
    let disks = [1, 2, 3].map(|number| BadDisk::new(&directory.path().join(number.to_string())));
    for (number, disk) in (1..).zip(&disks) {
        let disk = disk.as_ref().map_err(|error| anyhow::anyhow!("{error:#}"))?;
        cluster.node_mut(number).stop().await?;
        cluster.node_mut(number).preload(Some(disk.library()));
        cluster.restart(number).await?;
        disk.arm(Rule { fault: Fault::SyncLies, part: "/data/", suffix: "", skip: 0, times: u32::MAX })?;
    }
    let load = load().start(&cluster.client().await?);
    load.progress(2_000).await?;
    cluster.cut_power().await?;
    for number in 1..=3 {
        cluster.node_mut(number).preload(None);
    }
    let seen = match cluster.start_all().await {
        Err(refused) => format!("{refused:#}"),
        Ok(()) => format!("{:#}", load.verify().await.err().context("all 2000 unsynced writes survived")?),
    };
    let logs: Result<Vec<String>> = cluster.nodes().map(|node| Ok(fs::read_to_string(node.log())?)).collect();
    let logs = logs?;
    let refusals = logs.iter().filter_map(|log| log.lines().last());
    let seen = [seen].into_iter().chain(refusals.map(str::to_owned)).collect::<Vec<_>>().join("\n");
    println!("seen: {}", seen.lines().take(3).collect::<Vec<_>>().join("; "));
    let named = ["lost", "acknowledged", "damaged", "missing", "older copy", "broken promises"];
    ensure!(named.iter().any(|word| seen.contains(word)), "the failure has an unrelated cause: {seen}");
    ensure!(!logs.iter().any(|log| log.contains("panicked")), "a node panicked");
    cluster.discard().await
}
