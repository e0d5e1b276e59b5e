//! Measures how long shards are unavailable when their leader dies, under load and without any other fault.
//!
//! Not here: kills among other faults (storm), which may leave a shard without a majority for as long as they last.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use kv_client::Client;

use super::action;
use crate::cluster::Cluster;
use crate::load::mixed;
use crate::wait;
use kv_workloads::recorder::Recorder;

/// A slower recovery fails the storm.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The time from a kill until every shard accepted a write.
#[derive(Clone, Copy, Debug)]
pub(super) struct Recovery {
    /// For the load's client. If the storm has spent its retry budget, it pauses for up to a second between attempts.
    pub(super) busy_client: Duration,
    /// For a client without other requests.
    pub(super) idle_client: Duration,
}

/// Kills the node that leads the most shards, and measures the recovery for clients that knew it as the leader.
/// Restarts the node before it returns.
pub(super) async fn after_leader_kill(cluster: &mut Cluster, client: &Client, recorder: &Recorder) -> Result<Recovery> {
    cluster.ready().await?;
    let idle = cluster.client().await?;
    tokio::try_join!(mixed::every_shard_serves(client), mixed::every_shard_serves(&idle))?;
    let began = Instant::now();
    mixed::every_shard_serves(client).await?;
    let usual = began.elapsed();
    let leader = action::busiest_leader(cluster, "").await.context("no node leads a shard after the storm")?;
    recorder.fault(format!("kill {leader}, alone"));
    let killed = Instant::now();
    cluster.node_mut(leader).kill().await?;
    let served = async |client: &Client| {
        let probe = || mixed::every_shard_serves(client);
        wait::until("every shard of a killed leader to take a write", RECOVERY_TIMEOUT, probe).await?;
        anyhow::Ok(killed.elapsed())
    };
    let (busy_client, idle_client) = tokio::try_join!(served(client), served(&idle))?;
    println!(
        "kill of node {leader}: writes took {usual:.2?} before it, and after it {busy_client:.2?} for the load's client \
         and {idle_client:.2?} for an idle one"
    );
    cluster.restart(leader).await?;
    Ok(Recovery { busy_client, idle_client })
}
