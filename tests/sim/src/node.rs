//! One simulated node: what `kv-node` does when it runs, without signals, HTTP and the watch over free disk space.
//!
//! Invariants: a node that cannot start, or whose storage or consensus fails, is a violation, for nothing here damages
//! what was synced; so is one that does not stop in time.
//!
//! Not here: the node itself (kv-node).

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use kv_net::listen::bind;
use kv_node::admission::Admission;
use kv_node::config::Config;
use kv_node::connections::port::Port;
use kv_node::listen::grpc::{Grpc, Services};
use kv_node::listen::redis::RedisPorts;
use kv_node::listen::{self, Listener};
use kv_node::node::{Node, StartParts};
use kv_node::observe::metrics::Telemetry;
use kv_node::observe::readiness::Readiness;
use kv_node::requests::LABELS;
use kv_node::serve::Server;
use kv_proto::levels::NEWEST;
use kv_raft::log_store::LogMetrics;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use turmoil::Sim;

use crate::world::World;

/// Where all nodes listen.
pub(crate) const PORT: u16 = 7001;
pub(crate) const REDIS_PORT: u16 = 6379;

/// The workload for which nodes serve Redis clients.
pub(crate) const REDIS: &str = "redis";
pub(crate) const REDIS_SHARE: f64 = 0.3;
/// Pages and stored replies make the shards of that workload larger, and their snapshots must still arrive within a run.
const REDIS_SNAPSHOT_BYTES_PER_SECOND_MIN: u64 = 8 << 10;

/// How often a clock that drifts is moved on.
const DRIFT_EVERY: Duration = Duration::from_millis(5);

/// How often somebody looks whether a node of an old build starts.
const LOOK: Duration = Duration::from_secs(1);

/// What a node says whose build does not know what the cluster has come to.
const NEWER_BUILD: &str = "start a newer build";

/// The name of a node's host.
pub(crate) fn name(node: usize) -> String {
    format!("n{}", node + 1)
}

/// Ends a machine's process, with all that it remembers.
pub(crate) fn crash(world: &World, sim: &mut Sim<'_>, machine: usize) {
    sim.crash(name(machine));
    let forget = world.state.lock().seats.get_mut(machine).map(|seat| std::mem::take(&mut seat.forget));
    forget.into_iter().flatten().for_each(|forget| forget());
}

/// Starts a newer build where a node ended for want of one, as an operator would.
pub(crate) fn start_newer_builds(world: &World, sim: &mut Sim<'_>) {
    for node in world.take_too_old() {
        crash(world, sim, node);
        sim.bounce(name(node));
    }
}

/// Until it is told to stop; then it waits for the end.
pub(crate) async fn run(world: World, node: usize) -> turmoil::Result {
    world.enter(node);
    let served = async {
        loop {
            let level = world.known_level(node);
            match serve(&world, node, level).await {
                Ok(Ended::Refused) => {}
                Ok(Ended::Stopped) => break,
                Err(why) if level < NEWEST && why.contains(NEWER_BUILD) => {
                    world.was_taken_back_too_late(node);
                    break;
                }
                Err(why) => {
                    world.violated(format!("node {} failed: {why}", name(node)));
                    break;
                }
            }
        }
        std::future::pending().await
    };
    tokio::join!(served, drift(&world, node)).0
}

/// Moves the clock of this node's timers ahead of the simulation's as far as it drifts. No clock can be slowed; one that is
/// slow by a twentieth among others that are fast by a twentieth is one in order among others that are fast by a tenth.
async fn drift(world: &World, node: usize) {
    let begun = Instant::now();
    let (mut last, _) = world.time(node);
    let mut due = Duration::ZERO;
    loop {
        tokio::time::sleep(DRIFT_EVERY).await;
        let (now, thousandths) = world.time(node);
        due += Duration::from_micros((now - last) * (1_000 + thousandths));
        last = now;
        // Timers count whole milliseconds.
        let behind = u64::try_from(due.saturating_sub(begun.elapsed()).as_millis()).unwrap_or_default();
        if thousandths > 0 && behind > 0 {
            tokio::time::advance(Duration::from_millis(behind)).await;
        }
    }
}

/// How a process ended that did not fail.
enum Ended {
    Stopped,
    /// The others do not take it for its node; it starts again.
    Refused,
}

/// Until a node says that it waits for a newer build, as an operator would read it.
async fn taken_back_too_late(readiness: &Readiness) {
    while !readiness.why_not().is_some_and(|why| why.contains(NEWER_BUILD)) {
        tokio::time::sleep(LOOK).await;
    }
}

async fn serve(world: &World, node: usize, known_feature_level: u32) -> Result<Ended, String> {
    let config = Arc::new(Config { known_feature_level, ..config(world, node) });
    let listener = bind(config.listen).await.map_err(|error| error.to_string())?;
    let mut telemetry = Telemetry::new(&LABELS);
    let log_metrics = LogMetrics::new(&mut telemetry.registry);
    let admission = Arc::new(Admission::new(config.requests_max, config.memory().requests));
    let readiness = Arc::<Readiness>::default();
    let parts = StartParts {
        config: Arc::clone(&config),
        readiness: Arc::clone(&readiness),
        raft_metrics: Arc::clone(&telemetry.raft),
        log_metrics,
        admission,
        connections: telemetry.edge.connections.clone(),
        keyring: world.keyring(&config)?,
        early: None,
        cancel: CancellationToken::new(),
    };
    let cancel = parts.cancel.clone();
    let mut start = pin!(Node::start(parts));
    let started = tokio::select! {
        started = &mut start => started,
        () = taken_back_too_late(&readiness), if known_feature_level < NEWEST => {
            cancel.cancel();
            start.await
        }
    };
    let why = || readiness.why_not().unwrap_or_default();
    let node_running = started.map_err(|error| format!("it does not start: {error}; {}", why()))?;
    let stop = {
        let mut state = world.state.lock();
        let Some(seat) = state.seats.get_mut(node) else { return Err("it has no seat".to_owned()) };
        seat.shared = Arc::downgrade(node_running.shared());
        Arc::clone(&seat.stop)
    };
    let server = Server::new(Arc::clone(node_running.shared()), Arc::clone(&telemetry.edge));
    let redis = world.plan.draws(REDIS, REDIS_SHARE).then(|| RedisPorts::new(server.clone()));
    let mut others = kv_node::services::node_routes(&node_running);
    if let Some(redis) = &redis {
        others = redis.add_services(others);
    }
    let port = |listener| Port {
        listener,
        metrics: Arc::clone(&telemetry.edge),
        readiness: Arc::clone(&readiness),
        tls: Arc::default(),
    };
    let grpc = Grpc::start(port(listener), Services { server, others }, &config).await;
    let mut listeners: Vec<&dyn Listener> = vec![&grpc];
    if let Some(redis) = &redis {
        let address = ([0, 0, 0, 0], REDIS_PORT).into();
        let listener = bind(address).await.map_err(|error| error.to_string())?;
        redis.start(&grpc, vec![(kv_redis::Port::Ordinary, address, listener)], port);
        listeners.insert(0, redis);
    }
    let ended = tokio::select! {
        why = node_running.failed() => return Err(why),
        _ = node_running.refused() => Ended::Refused,
        () = stop.notified() => Ended::Stopped,
    };
    let patience = config.shutdown_timeout;
    tokio::time::timeout(patience, listen::stop(node_running, &listeners))
        .await
        .map_err(|_| format!("it did not stop within {patience:?}"))?;
    if matches!(ended, Ended::Stopped)
        && let Some(seat) = world.state.lock().seats.get_mut(node)
    {
        seat.stopped = true;
    }
    Ok(ended)
}

fn config(world: &World, node: usize) -> Config {
    let (plan, begun) = (&world.plan, world.state.lock().begun);
    let address = |node: usize| format!("{}:{PORT}", name(node));
    // Nodes that change their places find each other by the list.
    let others = (0..plan.nodes).filter(|other| *other != node).map(address);
    let snapshot_rate_min = if plan.draws(REDIS, REDIS_SHARE) { REDIS_SNAPSHOT_BYTES_PER_SECOND_MIN } else { 0 };
    Config {
        data_dir: world.folder(node),
        listen: ([0, 0, 0, 0], PORT).into(),
        advertise: address(node),
        http_advertise: format!("{}:7101", name(node)),
        bootstrap: node == 0 && !begun,
        open_to_the_network: true,
        bootstrap_nodes: u32::try_from(plan.nodes).unwrap_or(u32::MAX),
        default_shards: plan.shards,
        join: match (begun, node) {
            (true, _) => others.collect(),
            (false, 0) => Vec::new(),
            (false, _) => vec![address(0)],
        },
        hibernate_after: plan.hibernate_after,
        flush_interval: plan.flush_interval,
        log_entries_kept: plan.log_entries_kept,
        log_bytes_held: plan.log_bytes_held,
        snapshot_bytes_per_second: plan.snapshot_bytes_per_second.max(snapshot_rate_min),
        log_cache: 16 << 20,
        // Large enough that nothing is evicted. The data engine asserts that after each flush.
        data_cache: 64 << 20,
        data_write_buffer: 8 << 20,
        shutdown_timeout: Duration::from_secs(15),
        ..Config::default()
    }
}
