//! One simulated node: the main loop of `kv-node` without signals, HTTP and the free-space monitor.
//!
//! Invariants: the simulation never damages synced data, so it is a violation if a node cannot start, or if its storage
//! or consensus fails. It is also a violation if a node does not stop in time.
//!
//! Not here: the node itself (kv-node).

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use kv_net::listen::bind;
use kv_node::admission::Admission;
use kv_node::config::Config;
use kv_node::connections::port::Port;
use kv_node::listen::etcd::EtcdPorts;
use kv_node::listen::grpc::{Grpc, Services};
use kv_node::listen::redis::RedisPorts;
use kv_node::listen::{self, Listener};
use kv_node::node::{Node, StartParts};
use kv_node::observe::metrics::Telemetry;
use kv_node::observe::readiness::Readiness;
use kv_node::requests::LABELS;
use kv_node::serve::Server;
use kv_proto::etcd::DEFAULT_KEYSPACE;
use kv_proto::levels::NEWEST;
use kv_raft::log_store::LogMetrics;
use kv_workloads::registry;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use turmoil::Sim;

use crate::evictions;
use crate::plan::{BULK, BULK_SHARE};
use crate::world::World;

/// The gRPC port of every node.
pub(crate) const PORT: u16 = 7001;
pub(crate) const REDIS_PORT: u16 = 6379;
pub(crate) const ETCD_PORT: u16 = 2379;

/// The workload for which nodes serve Redis clients.
pub(crate) const REDIS: &str = "redis";
pub(crate) const REDIS_SHARE: f64 = 0.3;
/// Redis pages, bulk loads and etcd's history make shards larger. Their snapshots must still arrive within a run.
const LARGE_SNAPSHOT_BYTES_PER_SECOND_MIN: u64 = 8 << 10;

/// How often a drifting clock is advanced.
const DRIFT_INTERVAL: Duration = Duration::from_millis(5);

/// How often a starting node of the old build is checked for [`NEWER_BUILD`].
const READINESS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Part of the message of a node whose build does not support the cluster's feature level.
const NEWER_BUILD: &str = "start a newer build";

/// The name of a node's host.
pub(crate) fn name(node: usize) -> String {
    format!("n{}", node + 1)
}

/// Crashes a machine's process, and discards its volatile state.
pub(crate) fn crash(world: &World, sim: &mut Sim<'_>, machine: usize) {
    sim.crash(name(machine));
    let forget = world
        .state
        .lock()
        .machine_states
        .get_mut(machine)
        .map(|machine_state| std::mem::take(&mut machine_state.forget));
    forget.into_iter().flatten().for_each(|forget| forget());
}

/// Restarts the nodes that need a newer build, as an operator would.
pub(crate) fn start_newer_builds(world: &World, sim: &mut Sim<'_>) {
    for node in world.take_too_old() {
        crash(world, sim, node);
        sim.bounce(name(node));
    }
}

/// Runs a node until it is asked to stop, and then idles until the simulation ends its process.
pub(crate) async fn run(world: World, node: usize) -> turmoil::Result {
    world.enter(node);
    let served = async {
        loop {
            let level = world.known_level(node);
            match serve(&world, node, level).await {
                Ok(Ended::Refused) => {}
                Ok(Ended::Stopped) => break,
                Err(why) if level < NEWEST && why.contains(NEWER_BUILD) => {
                    world.require_newer_build(node);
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

/// Advances this node's timer clock ahead of the simulation's by its drift. Clocks cannot be slowed, so a clock that is
/// 5% slow among clocks that are 5% fast is modelled as a correct clock among clocks that are 10% fast.
async fn drift(world: &World, node: usize) {
    let begun = Instant::now();
    let (mut last, _) = world.time(node);
    let mut due = Duration::ZERO;
    loop {
        tokio::time::sleep(DRIFT_INTERVAL).await;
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

/// How a node's process ended without a failure.
enum Ended {
    Stopped,
    /// The peers refused this process as their member, so the node starts again.
    Refused,
}

/// Waits until the node's readiness message asks for a newer build, which is how an operator would learn of it.
async fn needs_newer_build(readiness: &Readiness) {
    while !readiness.why_not().is_some_and(|why| why.contains(NEWER_BUILD)) {
        tokio::time::sleep(READINESS_POLL_INTERVAL).await;
    }
}

async fn serve(world: &World, node: usize, known_feature_level: u32) -> Result<Ended, String> {
    let config = Arc::new(Config { known_feature_level, ..config(world, node) });
    let listener = bind(config.listen).await.map_err(|error| error.to_string())?;
    let mut telemetry = Telemetry::new(&LABELS);
    let log_metrics = LogMetrics::new(&mut telemetry.registry);
    let admission = Arc::new(Admission::new(config.requests_max, config.memory().account()));
    let readiness = Arc::<Readiness>::default();
    let parts = StartParts {
        config: Arc::clone(&config),
        readiness: Arc::clone(&readiness),
        raft_metrics: Arc::clone(&telemetry.raft),
        log_metrics,
        admission,
        connections: telemetry.edge.connections.clone(),
        keyring: world.keyring(&config)?,
        administration: &kv_node::services::FrontendCalls,
        early: None,
        cancel: CancellationToken::new(),
    };
    let cancel = parts.cancel.clone();
    let mut start = pin!(Node::start(parts));
    let started = tokio::select! {
        started = &mut start => started,
        () = needs_newer_build(&readiness), if known_feature_level < NEWEST => {
            cancel.cancel();
            start.await
        }
    };
    let why = || readiness.why_not().unwrap_or_default();
    let node_running = started.map_err(|error| format!("the node did not start: {error}; {}", why()))?;
    let stop = {
        let mut state = world.state.lock();
        let Some(machine_state) = state.machine_states.get_mut(node) else {
            return Err("the simulation has no state for this machine".to_owned());
        };
        machine_state.shared = Arc::downgrade(node_running.shared());
        Arc::clone(&machine_state.stop)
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
    let etcd_server = serves_etcd(world).then(|| server.clone());
    let grpc = Grpc::start(port(listener), Services { server, others }, &config).await;
    let etcd;
    let mut listeners: Vec<&dyn Listener> = vec![&grpc];
    if let Some(server) = etcd_server {
        let listener = bind(([0, 0, 0, 0], ETCD_PORT).into()).await.map_err(|error| error.to_string())?;
        etcd = EtcdPorts::start(&server, &grpc, vec![(Some(DEFAULT_KEYSPACE.to_owned()), listener)], port);
        listeners.insert(0, &etcd);
    }
    if let Some(redis) = &redis {
        let address = ([0, 0, 0, 0], REDIS_PORT).into();
        let listener = bind(address).await.map_err(|error| error.to_string())?;
        redis.start(&grpc, vec![(kv_redis::Port::Ordinary, address, listener)], port);
        listeners.insert(0, redis);
    }
    let served = async {
        tokio::select! {
            why = node_running.failed() => Err(why),
            _ = node_running.refused() => Ok(Ended::Refused),
            () = stop.notified() => Ok(Ended::Stopped),
        }
    };
    // A biased choice draws no random number, so seeds without evictions keep their runs.
    let ended = tokio::select! {
        biased;
        ended = served => ended?,
        never = evictions::run(world, node, node_running.shared()) => match never {},
    };
    let limit = config.shutdown_timeout;
    tokio::select! {
        biased;
        _ = listen::stop(node_running, &listeners) => {}
        () = sleep_past_stalls(world, limit) => return Err(format!("it did not stop within {limit:?}")),
    }
    if matches!(ended, Ended::Stopped)
        && let Some(machine_state) = world.state.lock().machine_states.get_mut(node)
    {
        machine_state.stopped = true;
    }
    Ok(ended)
}

/// Sleeps for `duration`, and until that long after the last stall has ended.
async fn sleep_past_stalls(world: &World, duration: Duration) {
    let mut left = duration;
    while !left.is_zero() {
        tokio::time::sleep(left).await;
        let state = world.state.lock();
        left =
            (Duration::from_millis(state.stalls.last_end) + duration).saturating_sub(Duration::from_millis(state.now));
    }
}

fn serves_etcd(world: &World) -> bool {
    world.plan.draws(registry::etcd::NAME, registry::SHARE)
}

fn config(world: &World, node: usize) -> Config {
    let (plan, begun) = (&world.plan, world.state.lock().begun);
    let address = |node: usize| format!("{}:{PORT}", name(node));
    // The join list lets the nodes find each other after they have swapped addresses.
    let others = (0..plan.nodes).filter(|other| *other != node).map(address);
    let has_large_shards = plan.draws(REDIS, REDIS_SHARE) || plan.draws(BULK, BULK_SHARE) || serves_etcd(world);
    let snapshot_rate_min = if has_large_shards { LARGE_SNAPSHOT_BYTES_PER_SECOND_MIN } else { 0 };
    let defaults = Config::default();
    Config {
        data_dir: world.data_directory(node),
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
        log_bytes_kept: plan.log_bytes_kept.unwrap_or(defaults.log_bytes_kept),
        snapshot_bytes_per_second: plan.snapshot_bytes_per_second.max(snapshot_rate_min),
        log_cache: 16 << 20,
        // Large enough that no cache fills up. The data engine asserts that after each flush.
        data_cache: 64 << 20,
        data_write_buffer: 8 << 20,
        shutdown_timeout: Duration::from_secs(15),
        etcd_progress_interval: Duration::from_millis(300),
        ..defaults
    }
}
