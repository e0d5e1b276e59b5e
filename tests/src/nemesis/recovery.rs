//! How long shards are not served when their leader dies, with nothing else wrong and the load going on.
//!
//! Not here: kills among other faults (storm), where a shard may have no majority for as long as they last.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::action;
use crate::cluster::Cluster;
use crate::load::mixed;
use crate::recorder::Recorder;
use crate::wait;
use kv_client::Client;

/// Longer than this is no recovery.
const SERVED_WITHIN: Duration = Duration::from_secs(60);

/// The time from a kill until every shard took a write.
#[derive(Clone, Copy, Debug)]
pub(super) struct Recovery {
    /// For the load's client. If the storm has spent its retry budget, it pauses for up to a second between attempts.
    pub(super) busy_client: Duration,
    /// For a client without other requests.
    pub(super) idle_client: Duration,
}

/// Kills the node that leads most shards; until every shard took a write of a client that knew that node as the leader. It is up again
/// when this returns.
pub(super) async fn of_a_killed_leader(
    cluster: &mut Cluster,
    client: &Client,
    recorder: &Recorder,
) -> Result<Recovery> {
    cluster.ready().await?;
    let idle = cluster.client().await?;
    tokio::try_join!(mixed::every_shard_serves(client), mixed::every_shard_serves(&idle))?;
    let leader = action::busiest_leader(cluster).await.context("nobody leads after the storm")?;
    recorder.fault(format!("kill {leader}, alone"));
    let killed = Instant::now();
    cluster.node_mut(leader).kill().await?;
    let served = async |client: &Client| {
        let probe = || mixed::every_shard_serves(client);
        wait::until("every shard of a killed leader to take a write", SERVED_WITHIN, probe).await?;
        anyhow::Ok(killed.elapsed())
    };
    let (busy_client, idle_client) = tokio::try_join!(served(client), served(&idle))?;
    cluster.restart(leader).await?;
    Ok(Recovery { busy_client, idle_client })
}
