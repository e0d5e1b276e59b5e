//! Prometheus metrics of the node's edge, its client-facing layer: requests, connections, transactions and Redis.
//!
//! Invariants: labels never contain data keys or client ids. Handles are resolved once, so a successful request takes
//! no lock to find its series.
//!
//! Not here: Raft and storage metrics (kv-raft), gauges computed at scrape time (kv-node-listeners).

use std::sync::Arc;
use std::time::Duration;

use kv_node_base::version;
use kv_raft::metrics::{CompressionMetrics, RaftMetrics};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};

use super::named_locks::NamedLockWaits;

/// Latency buckets from 50 µs to 13 s, like those of kv-raft's stages.
const BUCKETS: u16 = 19;

type CallLabel = [(&'static str, &'static str); 1];
type FailureLabels = [(&'static str, &'static str); 2];
type OwnerLabels = [(&'static str, String); 2];

/// The handles of one kind of call.
#[derive(Debug)]
struct CallHandles {
    label: &'static str,
    served: Counter,
    seconds: Histogram,
}

/// The metrics of the client-facing layer.
#[derive(Debug)]
pub struct EdgeMetrics {
    /// Indexed by the kind of call.
    calls: Vec<CallHandles>,
    failures: Family<FailureLabels, Counter>,
    rate_limited: Family<OwnerLabels, Counter>,
    /// Latency of requests forwarded to another node.
    pub forward: Histogram,
    /// Cross-shard transactions that this node coordinated, by outcome.
    pub transactions: Family<CallLabel, Counter>,
    /// Abandoned or blocking transactions that this node resolved in place of their coordinator.
    pub transactions_ended: Counter,
    /// Open gRPC connections.
    pub connections: Gauge,
    /// Connections closed because of the connection limit or a handshake timeout.
    pub connections_refused: Counter,
    /// Open pipelined streams.
    pub streams: Gauge,
    /// Active watches.
    pub watches: Gauge,
    /// Response messages sent on pipelined streams. Replies per message show how well they are batched.
    pub stream_messages: Counter,
    /// Replies sent on pipelined streams.
    pub stream_replies: Counter,
    /// Bytes of the gRPC and REST responses for which the client asked for compression.
    pub compression: CompressionMetrics,
    /// Waits of clients for named locks.
    pub named_locks: NamedLockWaits,
    /// Metrics of Redis command execution.
    pub redis: RedisMetrics,
    /// Metrics of the etcd ports.
    pub etcd: EtcdMetrics,
}

/// Metrics of the etcd ports. The calls that they make to shards also count as requests of the node.
#[derive(Debug, Default)]
pub struct EtcdMetrics {
    requests: Family<FailureLabels, Counter>,
    /// Open watches.
    pub watches: Gauge,
    /// Watches that fell behind the node's feed.
    pub slow_watches: Counter,
}

impl EtcdMetrics {
    fn new(registry: &mut Registry) -> Self {
        let own = Self::default();
        let help = "Requests and streams of etcd clients, by method and result";
        registry.register("kv_etcd_requests", help, own.requests.clone());
        registry.register("kv_etcd_watches", "Open watches of etcd clients", own.watches.clone());
        let help = "Times that a slow etcd watch fell behind and had to catch up";
        registry.register("kv_etcd_slow_watches", help, own.slow_watches.clone());
        // A family without a series is not exported.
        own.requests.get_or_create(&[("method", "Range"), ("result", "ok")]).inc_by(0);
        own
    }

    /// Counts a request, or the start of a stream.
    pub fn count(&self, method: &'static str, is_ok: bool) {
        self.requests.get_or_create(&[("method", method), ("result", if is_ok { "ok" } else { "error" })]).inc();
    }
}

/// Metrics of the Redis commands that this node executes.
#[derive(Debug, Default)]
pub struct RedisMetrics {
    /// Commands and transactions.
    pub jobs: Counter,
    /// Execution rounds, each of which runs a batch of jobs.
    pub rounds: Counter,
    /// Execution rounds that were not committed and ran again.
    pub repeated: Counter,
}

impl RedisMetrics {
    fn new(registry: &mut Registry) -> Self {
        let own = Self::default();
        registry.register("kv_redis_jobs", "Redis commands and transactions executed on this node", own.jobs.clone());
        registry.register(
            "kv_redis_rounds",
            "Execution rounds of Redis commands, each writing at most one batch",
            own.rounds.clone(),
        );
        registry.register(
            "kv_redis_rounds_repeated",
            "Redis execution rounds that were retried, for example after a conflict",
            own.repeated.clone(),
        );
        own
    }
}

impl EdgeMetrics {
    /// Registers all families; `kinds` are the labels of calls.
    #[must_use]
    pub fn new(registry: &mut Registry, kinds: &[&'static str]) -> Self {
        let histogram = || Histogram::new(exponential_buckets(50e-6, 2.0, BUCKETS));
        let served = Family::<CallLabel, Counter>::default();
        let seconds = Family::<CallLabel, Histogram>::new_with_constructor(histogram);
        let stages = Family::<CallLabel, Histogram>::new_with_constructor(histogram);
        let failures = Family::<FailureLabels, Counter>::default();
        registry.register("kv_requests_served", "Requests that succeeded", served.clone());
        registry.register("kv_requests_failed", "Requests that failed, by error reason", failures.clone());
        let help = "Request latency, from arrival to response";
        registry.register_with_unit("kv_request", help, Unit::Seconds, seconds.clone());
        let help = "Time spent in each stage before consensus";
        registry.register_with_unit("kv_edge_stage", help, Unit::Seconds, stages.clone());
        let handles = |label: &&'static str| {
            let labels = [("call", *label)];
            let served = served.get_or_create(&labels).clone();
            let seconds = seconds.get_or_create(&labels).clone();
            CallHandles { label, served, seconds }
        };
        let metrics = Self {
            calls: kinds.iter().map(handles).collect(),
            failures,
            rate_limited: Family::default(),
            forward: stages.get_or_create(&[("stage", "forward")]).clone(),
            transactions: Family::default(),
            transactions_ended: Counter::default(),
            connections: Gauge::default(),
            connections_refused: Counter::default(),
            streams: Gauge::default(),
            watches: Gauge::default(),
            stream_messages: Counter::default(),
            stream_replies: Counter::default(),
            compression: CompressionMetrics::new(registry, "kv_response", "responses that clients asked to compress"),
            named_locks: NamedLockWaits::new(registry),
            redis: RedisMetrics::new(registry),
            etcd: EtcdMetrics::new(registry),
        };
        let help = "Requests that a rate limit rejected, by the kind and name of the limit's owner";
        registry.register("kv_requests_rate_limited", help, metrics.rate_limited.clone());
        let help = "Cross-shard transactions coordinated by this node, by outcome";
        registry.register("kv_transactions", help, metrics.transactions.clone());
        let help = "Abandoned or blocking transactions that this node resolved";
        registry.register("kv_transactions_recovered", help, metrics.transactions_ended.clone());
        registry.register("kv_connections", "Open gRPC, Redis and etcd connections", metrics.connections.clone());
        let help = "Connections closed because of the connection limit or a handshake timeout";
        registry.register("kv_connections_refused", help, metrics.connections_refused.clone());
        registry.register("kv_streams", "Open pipelined streams", metrics.streams.clone());
        registry.register("kv_watches", "Active watches", metrics.watches.clone());
        let help = "Response messages sent on pipelined streams";
        registry.register("kv_stream_messages", help, metrics.stream_messages.clone());
        registry.register(
            "kv_stream_replies",
            "Replies sent on pipelined streams; a message can hold several",
            metrics.stream_replies.clone(),
        );
        metrics
    }

    /// Counts a request that the rate limit of a tenant, user or API key rejected.
    pub fn count_rate_limited(&self, kind: &str, name: &str) {
        self.rate_limited.get_or_create(&[("kind", kind.to_owned()), ("name", name.to_owned())]).inc();
    }

    /// Records a completed call. `kind` is an index into the labels passed to [`EdgeMetrics::new`].
    #[inline]
    pub fn answered(&self, kind: usize, within: Duration, failure: Option<&'static str>) {
        let Some(handles) = self.calls.get(kind) else { return };
        handles.seconds.observe(within.as_secs_f64());
        match failure {
            None => handles.served.inc(),
            Some(reason) => self.failures.get_or_create(&[("call", handles.label), ("reason", reason)]).inc(),
        };
    }
}

/// All metrics of this process.
pub struct Telemetry {
    /// All metric families except those computed at scrape time.
    pub registry: Registry,
    /// The metrics of kv-raft.
    pub raft: Arc<RaftMetrics>,
    /// The metrics of the client-facing layer.
    pub edge: Arc<EdgeMetrics>,
}

impl Telemetry {
    /// Registers everything once; `kinds` are the labels of calls.
    #[must_use]
    pub fn new(kinds: &[&'static str]) -> Self {
        let mut registry = Registry::default();
        registry.register("kv_build", "Version of this build", Info::new([("version", version::current())]));
        kv_node_base::panics::register(&mut registry);
        let raft = Arc::new(RaftMetrics::new(&mut registry));
        let edge = Arc::new(EdgeMetrics::new(&mut registry, kinds));
        Self { registry, raft, edge }
    }
}

/// The metrics of a process that serves no calls.
impl Default for Telemetry {
    fn default() -> Self {
        Self::new(&[])
    }
}
