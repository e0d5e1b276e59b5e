//! Carries out the steps of a soak, with the tools that an operator would use.
//!
//! Invariants: a step that fails or hangs is counted, and the run continues.
//!
//! Not here: when steps are due (schedule).

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_proto::levels::NEWEST;
use kv_proto::pb::admin::v1::TransferLeaderRequest;
use kv_tier::HANG_TIMEOUT;
use tokio::time::{Instant, sleep, timeout};

use super::schedule::Step;
use super::tally::Tally;
use super::{etcd, grpc, redis};
use crate::clients::admin::{possible_moves, with_change_timeout};
use crate::clients::kvctl;
use crate::cluster::Cluster;
use crate::cluster::rolling;
use crate::wait;

const STEP_TIMEOUT: Duration = Duration::from_secs(300);
/// Lets the requests that waited for the leader transfers end, so that a kill meets the ordinary load.
const KILL_DELAY: Duration = Duration::from_secs(1);
const MERGE_BACKOFF: Duration = Duration::from_secs(5);

pub(super) async fn run(cluster: &mut Cluster, step: Step, tally: &Tally) {
    tally.print(&format!("{step:?}"));
    let began = Instant::now();
    let result = timeout(STEP_TIMEOUT, carry_out(cluster, step, tally)).await.unwrap_or_else(|late| Err(late.into()));
    if tally.attempt(step.name(), result) {
        tally.completed_step(step.name());
        tally.print(&format!("the {} took {:.1?}", step.name(), began.elapsed()));
    }
}

/// Starts the nodes that a failed step left stopped, and those that exited by themselves, which is a violation.
pub(super) async fn revive(cluster: &mut Cluster, tally: &Tally) {
    for number in 1..=cluster.nodes().count() {
        let node = cluster.node_mut(number);
        if let Ok(Some(status)) = node.end_within(Duration::ZERO).await {
            tally.violation(&format!("node {number} exited with {status}; its log is {}", node.log().display()));
        }
        if !node.is_started() {
            tally.attempt("starting a stopped node", node.start().await);
        }
    }
}

async fn carry_out(cluster: &mut Cluster, step: Step, tally: &Tally) -> Result<()> {
    match step {
        Step::Upgrade => upgrade(cluster).await,
        Step::RollingRestart => restart_nodes(cluster, &["--all"]).await,
        Step::Kill { node, downtime } => {
            let shards = place_first_shards(cluster, node).await?;
            wait::until("the victim to lead", HANG_TIMEOUT, || transfer_leaders(cluster, &shards, node)).await?;
            cluster.node_mut(node).kill().await?;
            tally.fault("kill");
            sleep(downtime).await;
            cluster.restart(node).await
        }
        Step::Split(keyspace) => {
            let at = if keyspace == grpc::KEYSPACE { grpc::SPLIT_KEY } else { "" };
            let mut admin = cluster.admin().await?;
            let shard = admin.first_shard(keyspace).await?;
            admin.split_and_wait(shard, at).await.map(drop)
        }
        Step::Merge(keyspace) => merge(cluster, keyspace, tally).await,
        Step::Move(choice) => {
            let mut admin = cluster.admin().await?;
            let shards = admin.catalog().await?.shards;
            let moves = possible_moves(&shards, cluster.nodes().count() as u64);
            let request = moves.get(choice % moves.len().max(1)).context("no replica can move")?;
            admin.move_and_wait(*request).await
        }
        Step::Backup => {
            let target = tempfile::tempdir()?;
            for command in ["create", "verify"] {
                kvctl::expect(&cluster.endpoints(), &["backup", command, &target.path().to_string_lossy()], 0).await?;
            }
            Ok(())
        }
    }
}

/// Gives the node a replica of the first shard of each keyspace under load, and returns these shards.
async fn place_first_shards(cluster: &Cluster, node: usize) -> Result<Vec<u64>> {
    let mut admin = cluster.admin().await?;
    let mut keyspaces = vec![grpc::KEYSPACE, redis::KEYSPACE];
    let catalog = admin.catalog().await?;
    let moves = possible_moves(&catalog.shards, cluster.nodes().count() as u64);
    let existing = catalog.keyspaces;
    keyspaces.extend(etcd::KEYSPACES.iter().filter(|name| existing.iter().any(|keyspace| keyspace.name == **name)));
    let mut shards = Vec::new();
    for keyspace in keyspaces {
        let shard_id = admin.first_shard(keyspace).await?;
        shards.push(shard_id);
        if let Some(request) = moves.iter().find(|each| each.shard_id == shard_id && each.to_node_id == node as u64) {
            admin.move_and_wait(*request).await?;
        }
    }
    Ok(shards)
}

/// Makes the node lead the shards, so that its death forces a failover of each protocol.
async fn transfer_leaders(cluster: &Cluster, shards: &[u64], node: usize) -> Result<()> {
    let mut admin = cluster.admin().await?;
    for &shard_id in shards {
        let request = TransferLeaderRequest { shard_id, to_node_id: node as u64, epoch: 0 };
        if admin.leader(shard_id).await? != request.to_node_id {
            admin.service().transfer_leader(with_change_timeout(request)).await?;
        }
    }
    sleep(KILL_DELAY).await;
    for &shard in shards {
        ensure!(admin.leader(shard).await? == node as u64, "another node leads shard {shard}");
    }
    Ok(())
}

/// A shard with a pinned snapshot refuses a merge, and asks the operator to try again.
async fn merge(cluster: &Cluster, keyspace: &str, tally: &Tally) -> Result<()> {
    loop {
        let mut admin = cluster.admin().await?;
        let shard = admin.first_shard(keyspace).await?;
        match admin.merge_and_wait(shard).await {
            Err(error) if error.to_string().contains("try again later") => tally.print(&error.to_string()),
            merged => return merged,
        }
        sleep(MERGE_BACKOFF).await;
    }
}

async fn upgrade(cluster: &mut Cluster) -> Result<()> {
    // An old release may refuse to start with this setting.
    cluster.add_etcd_ports(&etcd::KEYSPACES)?;
    restart_nodes(cluster, &[]).await?;
    wait::until("the newest feature level", HANG_TIMEOUT, || async {
        let level = cluster.admin().await?.catalog().await?.feature_level;
        ensure!(level == NEWEST, "the level is {level}");
        Ok(())
    })
    .await
}

async fn restart_nodes(cluster: &mut Cluster, options: &[&str]) -> Result<()> {
    let (restarted, messages) = rolling::run(cluster, rolling::RESTART, options, 0).await?;
    ensure!(restarted.len() == cluster.nodes().count(), "only the nodes {restarted:?} were restarted: {messages}");
    Ok(())
}
