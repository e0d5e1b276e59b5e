//! What the edge of a node counts and times, beside what kv-raft does.
//!
//! Invariants: no key and no client is a label; handles are taken once, so that counting takes no lock on the way of a
//! request that succeeds.
//!
//! Not here: gauges made when the node is scraped (http, scrape).

use std::sync::Arc;
use std::time::Duration;

use kv_raft::metrics::RaftMetrics;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};

use crate::version::VERSION;

/// 50 us to 13 s, as kv-raft's stages.
const BUCKETS: u16 = 19;

type CallLabel = [(&'static str, &'static str); 1];
type FailureLabels = [(&'static str, &'static str); 2];

/// The handles of one kind of call.
#[derive(Debug)]
struct CallHandles {
    label: &'static str,
    served: Counter,
    seconds: Histogram,
}

/// The handles of the edge.
#[derive(Debug)]
pub struct EdgeMetrics {
    /// By the position of the kind.
    calls: Vec<CallHandles>,
    failures: Family<FailureLabels, Counter>,
    /// Sent on to another node until its answer.
    pub forward: Histogram,
    /// Transactions over several shards that this node coordinated, by what became of them.
    pub transactions: Family<CallLabel, Counter>,
    /// Those that it ended for others, who had left them behind or kept somebody waiting.
    pub transactions_ended: Counter,
    /// Open gRPC connections.
    pub connections: Gauge,
    /// Connections closed because there were too many, or because they never began.
    pub connections_refused: Counter,
    /// Open pipelined streams.
    pub streams: Gauge,
    /// Watches that go on.
    pub watches: Gauge,
    /// Messages of replies sent on pipelined streams; calls per message tell how well they gather.
    pub stream_messages: Counter,
    /// Replies in them.
    pub stream_replies: Counter,
    /// Of the commands of Redis.
    pub redis: RedisMetrics,
}

/// What is evaluated on this node.
#[derive(Debug, Default)]
pub struct RedisMetrics {
    /// Commands and transactions.
    pub jobs: Counter,
    /// The rounds that they took.
    pub rounds: Counter,
    /// Attempts of rounds that came to nothing.
    pub repeated: Counter,
}

impl RedisMetrics {
    fn new(registry: &mut Registry) -> Self {
        let own = Self::default();
        registry.register("kv_redis_jobs", "Commands and transactions of Redis evaluated here", own.jobs.clone());
        registry.register("kv_redis_rounds", "Rounds in which they were, one batch each at most", own.rounds.clone());
        registry.register(
            "kv_redis_rounds_repeated",
            "Rounds evaluated again, as after a conflict",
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
        registry.register("kv_requests_served", "Calls answered with a response", served.clone());
        registry.register("kv_requests_failed", "Calls answered with an error, by its reason", failures.clone());
        let help = "From the arrival of a call to its answer";
        registry.register_with_unit("kv_request", help, Unit::Seconds, seconds.clone());
        let help = "Time spent in each stage before consensus";
        registry.register_with_unit("kv_edge_stage", help, Unit::Seconds, stages.clone());
        let handles = |label: &&'static str| {
            let labels = [("call", *label)];
            let (served, seconds) = (served.get_or_create(&labels).clone(), seconds.get_or_create(&labels).clone());
            CallHandles { label, served, seconds }
        };
        let metrics = Self {
            calls: kinds.iter().map(handles).collect(),
            failures,
            forward: stages.get_or_create(&[("stage", "forward")]).clone(),
            transactions: Family::default(),
            transactions_ended: Counter::default(),
            connections: Gauge::default(),
            connections_refused: Counter::default(),
            streams: Gauge::default(),
            watches: Gauge::default(),
            stream_messages: Counter::default(),
            stream_replies: Counter::default(),
            redis: RedisMetrics::new(registry),
        };
        let help = "Transactions over several shards, by their outcome";
        registry.register("kv_transactions", help, metrics.transactions.clone());
        let help = "Transactions that were left behind or kept somebody waiting, ended here";
        registry.register("kv_transactions_recovered", help, metrics.transactions_ended.clone());
        registry.register("kv_connections", "Open connections of gRPC and Redis", metrics.connections.clone());
        let help = "Connections closed because there were too many, or because they never began";
        registry.register("kv_connections_refused", help, metrics.connections_refused.clone());
        registry.register("kv_streams", "Open pipelined streams", metrics.streams.clone());
        registry.register("kv_watches", "Watches that go on", metrics.watches.clone());
        let help = "Messages of replies sent on pipelined streams";
        registry.register("kv_stream_messages", help, metrics.stream_messages.clone());
        registry.register("kv_stream_replies", "Replies in those messages", metrics.stream_replies.clone());
        metrics
    }

    /// Counts an answered call of the kind at this position.
    pub fn answered(&self, kind: usize, within: Duration, failure: Option<&'static str>) {
        let Some(handles) = self.calls.get(kind) else { return };
        handles.seconds.observe(within.as_secs_f64());
        match failure {
            None => handles.served.inc(),
            Some(reason) => self.failures.get_or_create(&[("call", handles.label), ("reason", reason)]).inc(),
        };
    }
}

/// Everything that is counted in this process.
pub struct Telemetry {
    /// All families but those made when scraped.
    pub registry: Registry,
    /// The handles kv-raft counts with.
    pub raft: Arc<RaftMetrics>,
    /// The handles of the edge.
    pub edge: Arc<EdgeMetrics>,
}

impl Telemetry {
    /// Registers everything once; `kinds` are the labels of calls.
    #[must_use]
    pub fn new(kinds: &[&'static str]) -> Self {
        let mut registry = Registry::default();
        registry.register("kv_build", "Which build this is", Info::new([("version", VERSION)]));
        crate::panics::register(&mut registry);
        let raft = Arc::new(RaftMetrics::new(&mut registry));
        let edge = Arc::new(EdgeMetrics::new(&mut registry, kinds));
        Self { registry, raft, edge }
    }
}

/// Of a process that serves no calls.
impl Default for Telemetry {
    fn default() -> Self {
        Self::new(&[])
    }
}
