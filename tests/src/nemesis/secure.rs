//! A storm on a secure cluster with encryption at rest. The load has a limited role, and the storage keys are rotated
//! throughout.
//!
//! Not here: the role and its probes (permissions); the load and its checkers (storm).

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_tier::HANG_TIMEOUT;
use kv_workloads::recorder::Recorder;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::permissions::Probes;
use super::schedule::Schedule;
use super::storm::{self, StormRecord};
use crate::campaign::Campaign;
use crate::clients::{kvctl, secured};
use crate::cluster::Cluster;
use crate::cluster::replicas;
use crate::files::files_below;
use crate::load::mixed::MixedLoad;

const ROTATION_INTERVAL: Duration = Duration::from_secs(7);
/// A path segment in many keys of the load.
const PLAINTEXT: &[u8] = b"register/";

/// Runs the storm on a cluster that was started with encryption at rest.
pub(super) async fn run(
    cluster: &mut Cluster,
    schedule: &Schedule,
    load: MixedLoad,
    campaign: &mut Campaign,
) -> Result<StormRecord> {
    let probes = Probes::prepare(cluster).await?;
    let operator = cluster.client().await?;
    let mut rotations = 0;
    let rotate = async {
        loop {
            sleep(ROTATION_INTERVAL).await;
            rotations += usize::from(secured::rotate_storage_keys(&operator).await.is_ok());
        }
    };
    let storm = async { tokio::join!(storm::run_prepared(cluster, schedule, load), timeout(schedule.length, rotate)) };
    let after = tokio::select! {
        (after, _) = storm => after?,
        Err(violation) = probes.run() => return Err(violation),
    };
    // A later failure must not hide a violation.
    if after.storm.violations() == 0 {
        campaign.describe(probes.finish().await?);
        campaign.describe(json!({"rotations": rotations}));
        ensure!(rotations > 0, "no key was rotated");
        check_files(cluster).await?;
    }
    Ok(after)
}

/// Checks that re-encryption ends, that no file holds a key name, and that the nodes read all data with their last key.
async fn check_files(cluster: &mut Cluster) -> Result<()> {
    let endpoints = cluster.endpoints();
    let finished = kvctl::expect(&endpoints, &["encryption", "status", "--wait"], 0);
    timeout(2 * HANG_TIMEOUT, finished).await.context("re-encryption does not end")??;
    cluster.kill_all().await?;
    for node in cluster.nodes() {
        for file in files_below(&node.data_dir())? {
            let bytes = fs::read(&file)?;
            let has_plaintext = bytes.split_inclusive(|byte| *byte == b'/').any(|part| PLAINTEXT == part);
            ensure!(!has_plaintext, "{} holds a key name in plaintext", file.display());
        }
    }
    cluster.start_all().await?;
    replicas::check_all(cluster, &Recorder::new(0)).await
}
