//! A storm on an etcd keyspace. Besides the schedule's faults, the replicas of its shard move all the time, so nodes
//! serve watches and past revisions from snapshots, and lose the replica under their watchers.
//!
//! Not here: the clients (`kv_workloads::registry::etcd`); the rules (`kv_checkers::etcd`).

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_proto::etcd::DEFAULT_KEYSPACE;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_tier::{HANG_TIMEOUT, choose};
use kv_workloads::context::Context;
use kv_workloads::environment::named_rng;
use kv_workloads::recorder::Recorder;
use kv_workloads::registry::etcd;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::schedule::Schedule;
use super::storm;
use crate::clients::admin::{Admin, possible_moves};
use crate::cluster::data_files;
use crate::cluster::{Cluster, replicas};
use crate::load::workloads::RealCluster;
use crate::servers::node::NodeProcess;
use crate::wait;

const MOVE_INTERVAL: Duration = Duration::from_secs(2);
/// After this time, the next move goes through another node.
const MOVE_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs the schedule on a new cluster and records the run. Fails on a violation, or if too little was checked.
pub async fn run(schedule: Schedule) -> Result<()> {
    let schedule = Schedule { keyspace: DEFAULT_KEYSPACE.to_owned(), ..schedule };
    let mut campaign = storm::campaign("etcd", &schedule);
    let settings = storm::settings(schedule.nodes).shards(1).line("etcd_progress_interval = \"300ms\"");
    let mut cluster = Cluster::start(settings.etcd_port(DEFAULT_KEYSPACE)).await?;
    let keyspace = CreateKeyspaceRequest {
        name: DEFAULT_KEYSPACE.to_owned(),
        kind: KeyspaceKind::Range.into(),
        etcd: true,
        ..Default::default()
    };
    cluster.admin().await?.create_keyspace(keyspace).await?;

    let addresses: Vec<String> = cluster.nodes().map(NodeProcess::address).collect();
    let mut environment = RealCluster::new(schedule.seed, cluster.endpoints(), Arc::new(Recorder::new(schedule.seed)));
    environment.etcd_addresses =
        (1..=schedule.nodes).map(|node| cluster.etcd_address(node, DEFAULT_KEYSPACE)).collect();
    let environment = Arc::new(environment);
    let moves = AtomicUsize::new(0);
    let faults = async {
        ensure!(storm::inject_faults(&mut cluster, &schedule, &mut campaign).await? > 0, "no fault was possible");
        wait::until("a replica to move under the load", HANG_TIMEOUT, || async {
            ensure!(moves.load(Ordering::Relaxed) > 0);
            Ok(())
        })
        .await
    };
    let faults_and_moves = async {
        let ended = tokio::select! {
            ended = faults => ended,
            never = keep_moving(&addresses, schedule.seed, &moves) => match never {},
        };
        environment.stop();
        ended
    };
    let load = etcd::Load { clients: choose(8, 16), burst: 8 };
    let workload = Box::pin(etcd::run(Context::new(environment.clone(), etcd::NAME), load));
    let (judgement, ()) = tokio::try_join!(workload, faults_and_moves)?;

    campaign.describe(json!({"operations": judgement.operations, "judged": judgement.checkers, "moves": moves}));
    campaign.count_violations(judgement.violations.len());
    ensure!(judgement.violations.is_empty(), "the checker found violations:\n{}", judgement.violations.join("\n"));
    let operations_min = choose(100, 1000);
    ensure!(judgement.operations >= operations_min, "only {} responses were checked", judgement.operations);
    replicas::check_all(&cluster, &Recorder::new(schedule.seed)).await?;
    data_files::check_referenced(&cluster).await?;
    cluster.finish_storm().await?;
    campaign.finish()
}

/// Counts the moves that finish. Faults make the others fail.
async fn keep_moving(addresses: &[String], seed: u64, moves: &AtomicUsize) -> Infallible {
    let mut rng = named_rng(seed, "moves");
    loop {
        sleep(MOVE_INTERVAL).await;
        if let Ok(Ok(())) = timeout(MOVE_TIMEOUT, move_replica(addresses, &mut rng)).await {
            moves.fetch_add(1, Ordering::Relaxed);
        }
    }
}

async fn move_replica(addresses: &[String], rng: &mut StdRng) -> Result<()> {
    let mut admin = Admin::to(addresses.iter().choose(rng).context("no node")?).await?;
    let shard = admin.shards(DEFAULT_KEYSPACE).await?.pop().and_then(|listing| listing.shard).context("no shard")?;
    let moves = possible_moves(&[shard], addresses.len() as u64);
    admin.move_and_wait(moves.into_iter().choose(rng).context("no replica can move")?).await
}
