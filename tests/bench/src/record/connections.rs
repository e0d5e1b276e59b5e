//! The results of the benchmarks of many connections.

use serde::{Deserialize, Serialize};

/// The cost of one number of idle connections.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct IdleConnections {
    pub(crate) clients: String,
    pub(crate) nodes: usize,
    pub(crate) connections: usize,
    /// The growth of the nodes' resident memory, per connection.
    pub(crate) connection_kib: f64,
    /// The CPU use of a node, in percent of a core.
    pub(crate) node_percent: f64,
    pub(crate) latency: Latency,
}

/// All clients of a failed leader reconnect to its successor at once.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReconnectStorm {
    pub(crate) clients: String,
    pub(crate) connections: usize,
    pub(crate) seconds: f64,
    pub(crate) failed_attempts: usize,
    pub(crate) elections: u64,
    pub(crate) before: Latency,
    pub(crate) during: Latency,
}

/// The latency of the linearizable gets of one connected client.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Latency {
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) max_us: f64,
}
