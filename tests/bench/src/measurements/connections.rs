//! Benchmarks many connections: their memory and idle CPU use, their effect on an active client, and reconnect storms.
//!
//! Not here: idle shards (footprint); the time to elect a leader (failover).

pub(crate) mod clients;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use hdrhistogram::Histogram;
use kv_client::Client;
use kv_client::latest::admin::SetBalanceRequest;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::load::idle_clients::{ClientKind, create_user, raise_file_limit};
use kv_tests::servers::node::NodeProcess;
use tokio::time::sleep;

use self::clients::{ClientPlan, ClientProcess};
use crate::measurements::footprint::{cpu_seconds, leaders};
use crate::results::{KV, Recorder, Results};
use crate::smoke::Size;
use crate::statistics::rounded;

/// The descriptors that a node keeps for storage and peers, and a few for the active client.
const RESERVED_FILES: u64 = 5600;
/// Linux has this many ephemeral ports for connections to one address.
const NODE_CONNECTIONS_MAX: u64 = 28_000;
/// Divides every number of connections.
const DIVISOR: Size<usize> = Size { full: 1, smoke: 100 };
const CLUSTER_NODES: usize = 7;
/// The number of clients that connect at the same time, except in a storm.
const CONCURRENCY: usize = 16;
/// Covers one keepalive interval, and the time in which the allocator returns free memory.
const IDLE_WINDOW: Size<Duration> = Size { full: Duration::from_secs(10), smoke: Duration::from_millis(200) };
const LATENCY_WINDOW: Duration = Duration::from_millis(500);
const ELECTIONS: &str = "kv_elections_won_total";

#[derive(Clone, Copy)]
struct Scenario {
    title: &'static str,
    kind: ClientKind,
    is_secure: bool,
}

const REDIS: Scenario = Scenario { title: "Redis", kind: ClientKind::Redis, is_secure: false };
const REDIS_TLS: Scenario = Scenario { title: "Redis, TLS, password", is_secure: true, ..REDIS };
const UNARY: Scenario = Scenario { title: "gRPC", kind: ClientKind::GrpcUnary, is_secure: false };
const STREAM: Scenario = Scenario { title: "gRPC stream", kind: ClientKind::GrpcStream, is_secure: false };
const STREAM_TLS: Scenario = Scenario { title: "gRPC stream, mutual TLS", is_secure: true, ..STREAM };

/// A cluster with one active client and many idle ones.
struct Deployment {
    scenario: Scenario,
    cluster: Cluster,
    /// The port of each node that idle clients connect to.
    addresses: Vec<String>,
    active: Client,
    idle: Vec<ClientProcess>,
    connections_per_node: usize,
    resident_bytes_without_clients: u64,
}

/// Measures each kind of connection on one node, and Redis connections on a cluster.
pub(crate) async fn idle(lines: &[String]) -> Result<Results> {
    let most = connections_per_node_max()?;
    let mut results = measure_levels(&[REDIS, UNARY, STREAM], 1, &[0, 1000, 10_000, most], lines).await?;
    // Fewer, because each handshake costs the client process milliseconds.
    results.merge(measure_levels(&[REDIS_TLS, STREAM_TLS], 1, &[0, 4000], lines).await?);
    results.merge(measure_levels(&[REDIS], CLUSTER_NODES, &[0, most], lines).await?);
    Ok(results)
}

/// Measures a reconnect storm for each protocol, without and with TLS.
pub(crate) async fn storms(lines: &[String]) -> Result<Results> {
    let mut results = Results::default();
    // gRPC handshakes have a timeout, within which one client process completes only a few hundred.
    for (scenario, connections) in [(REDIS, 10_000), (STREAM, 10_000), (REDIS_TLS, 10_000), (STREAM_TLS, 300)] {
        results.merge(Deployment::start(scenario, 3, lines).await?.storm(connections / DIVISOR.get()).await?);
    }
    Ok(results)
}

fn connections_per_node_max() -> Result<usize> {
    let most = raise_file_limit()?.saturating_sub(RESERVED_FILES).min(NODE_CONNECTIONS_MAX) as usize;
    ensure!(most > 10_000, "the hard limit on open files is too low: raise it to 20,000 or more");
    Ok(most)
}

/// Measures each number of connections per node, starting with 0. The deployments share their idle windows.
async fn measure_levels(scenarios: &[Scenario], nodes: usize, levels: &[usize], lines: &[String]) -> Result<Results> {
    let mut deployments = Vec::new();
    for scenario in scenarios {
        deployments.push(Deployment::start(*scenario, nodes, lines).await?);
    }
    let mut results = Results::default();
    for level in levels {
        for deployment in &mut deployments {
            deployment.grow_to(level / DIVISOR.get()).await?;
        }
        let windows = deployments.iter().map(Deployment::idle_cpu_percent);
        let percents = futures::future::try_join_all(windows).await?;
        for (deployment, percent) in deployments.iter_mut().zip(percents) {
            results.merge(deployment.sample(percent).await?);
        }
    }
    for deployment in deployments {
        deployment.cluster.discard().await?;
    }
    Ok(results)
}

impl Deployment {
    async fn start(scenario: Scenario, nodes: usize, lines: &[String]) -> Result<Self> {
        let settings = Settings { lines: lines.to_vec(), ..Settings::default() }
            .nodes(nodes)
            .shards(1)
            .production_timeouts()
            .line(format!("connections_max = {}", connections_per_node_max()? + 64));
        let mut cluster = Cluster::start(if scenario.is_secure { settings.secure() } else { settings }).await?;
        let addresses =
            if scenario.kind == ClientKind::Redis { cluster.enable_redis_ports().await? } else { cluster.endpoints() };
        if scenario.is_secure {
            create_user(&cluster).await?;
        }
        let active = cluster.client().await?;
        let deployment = Self {
            scenario,
            cluster,
            addresses,
            active,
            idle: Vec::new(),
            connections_per_node: 0,
            resident_bytes_without_clients: 0,
        };
        // Memory that only the first requests allocate must not count as the connections'.
        deployment.latency_during(sleep(LATENCY_WINDOW)).await?;
        for address in &deployment.addresses {
            deployment.plan(address, CONCURRENCY).connect().await?;
        }
        Ok(deployment)
    }

    fn plan(&self, address: &str, count: usize) -> ClientPlan {
        let secret_file = self.cluster.secured().map(|secured| secured.file);
        ClientPlan {
            kind: self.scenario.kind,
            address: address.to_owned(),
            secret_file,
            count,
            concurrency: CONCURRENCY,
        }
    }

    async fn grow_to(&mut self, connections_per_node: usize) -> Result<()> {
        for address in &self.addresses {
            let process = self.plan(address, connections_per_node - self.connections_per_node).connect().await?;
            self.idle.push(process);
        }
        self.connections_per_node = connections_per_node;
        Ok(())
    }

    async fn idle_cpu_percent(&self) -> Result<f64> {
        let before = cpu_seconds(&self.cluster)?;
        sleep(IDLE_WINDOW.get()).await;
        let seconds = (cpu_seconds(&self.cluster)? - before) / self.addresses.len() as f64;
        Ok(rounded(100.0 * seconds / IDLE_WINDOW.get().as_secs_f64()))
    }

    async fn sample(&mut self, node_percent: f64) -> Result<Results> {
        let nodes = self.addresses.len();
        let connections = nodes * self.connections_per_node;
        let open = self.cluster.counter_total("kv_connections").await?;
        ensure!(open >= connections as u64, "only {open} of {connections} connections are still open");
        let resident_bytes = self.cluster.nodes().map(NodeProcess::resident_bytes).sum::<Result<u64>>()?;
        if connections == 0 {
            self.resident_bytes_without_clients = resident_bytes;
        }
        let grown_kib = resident_bytes.saturating_sub(self.resident_bytes_without_clients) as f64 / 1024.0;
        let (latency, ()) = self.latency_during(sleep(LATENCY_WINDOW)).await?;
        let title = self.scenario.title;
        let load = if nodes == 1 { title.to_owned() } else { format!("{title}, {nodes} nodes") };
        let system = connections.to_string();
        let mut results = Results::default();
        let mut rows = results.of(&load, &system);
        rows.add_all("memory per connection", "KiB", (connections > 0).then(|| grown_kib / connections as f64));
        rows.add("idle CPU per node", "%", node_percent);
        record_gets(rows, &latency);
        Ok(results)
    }

    /// Kills the leader, and then connects all clients to its successor at once.
    async fn storm(mut self, connections: usize) -> Result<Results> {
        // A leader transfer would count as an election.
        self.active.admin().latest().set_balance(SetBalanceRequest { paused: true }).await?;
        let failed = self.leader().await?;
        self.cluster.node_mut(failed).kill().await?;
        self.cluster.ready().await?;
        // Only two followers can replace a leader that stalls.
        self.cluster.node_mut(failed).start().await?;
        self.cluster.ready().await?;
        let address = self.addresses.get(self.leader().await? - 1).context("the leader is unknown")?;
        let plan = ClientPlan { concurrency: connections, ..self.plan(address, connections) };
        let (before, ()) = self.latency_during(sleep(LATENCY_WINDOW)).await?;
        let elections_before = self.cluster.counter_total(ELECTIONS).await?;
        let began = Instant::now();
        let (during, clients) = self.latency_during(plan.connect()).await?;
        let clients = clients?;
        let seconds = began.elapsed().as_secs_f64();
        let elections = self.cluster.counter_total(ELECTIONS).await? - elections_before;
        let mut results = Results::default();
        let mut rows = results.of(self.scenario.title, KV);
        rows.add("connections", "", connections as f64).add("time", "s", seconds);
        rows.add("failed attempts", "", clients.failed_attempts as f64).add("elections", "", elections as f64);
        record_gets(results.of(self.scenario.title, "before"), &before);
        record_gets(results.of(self.scenario.title, "during"), &during);
        self.cluster.discard().await?;
        Ok(results)
    }

    async fn leader(&self) -> Result<usize> {
        Ok(*leaders(&self.cluster, "default").await?.first().context("the shard has no leader")? as usize)
    }

    /// Sends one get after another until `work` completes, and returns their microseconds. Fails if a get fails.
    async fn latency_during<T>(&self, work: impl Future<Output = T>) -> Result<(Histogram<u64>, T)> {
        let keyspace = self.active.keyspace("default");
        keyspace.put("active", "value").await?;
        let mut micros = Histogram::<u64>::new(3)?;
        let mut work = std::pin::pin!(work);
        loop {
            let began = Instant::now();
            keyspace.get("active").await?;
            micros.record(began.elapsed().as_micros() as u64)?;
            if let std::task::Poll::Ready(output) = futures::poll!(&mut work) {
                return Ok((micros, output));
            }
        }
    }
}

fn record_gets(mut rows: Recorder<'_>, micros: &Histogram<u64>) {
    for (measure, quantile) in [("get p50", 0.5), ("get p99", 0.99), ("slowest get", 1.0)] {
        rows.add(measure, "µs", micros.value_at_quantile(quantile) as f64);
    }
}
