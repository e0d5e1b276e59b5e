//! Results of the benchmarks of puts during background work: splits, backups, watches and expiry.

use serde::{Deserialize, Serialize};

/// Results of the split benchmark. Percentiles are over the slowest write during each split.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Splitting {
    pub(crate) cuts: u64,
    pub(crate) writes_per_second: f64,
    /// Keys that move to the new shard.
    pub(crate) moved_p50_ms: f64,
    pub(crate) moved_p99_ms: f64,
    /// Keys that stay.
    pub(crate) stayed_p50_ms: f64,
    pub(crate) stayed_p99_ms: f64,
    /// Baseline: an equally long period without a split.
    pub(crate) calm_p50_ms: f64,
    pub(crate) calm_p99_ms: f64,
}

/// Results of the backup benchmark: backup and restore of one shard, and concurrent puts.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Backups {
    pub(crate) keys: u64,
    /// By one client with batches of 100.
    pub(crate) loaded_per_second: f64,
    pub(crate) copied_per_second: f64,
    pub(crate) restored_per_second: f64,
    /// Put latency without a backup.
    pub(crate) alone_p50_ms: f64,
    pub(crate) alone_p99_ms: f64,
    /// Put latency during back-to-back backups.
    pub(crate) during_p50_ms: f64,
    pub(crate) during_p99_ms: f64,
    /// Put latency while changes are archived.
    pub(crate) archived_p50_ms: f64,
    pub(crate) archived_p99_ms: f64,
    /// The archive's maximum lag.
    pub(crate) behind_seconds: f64,
}

/// Results of the watch benchmark.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Watched {
    pub(crate) watches: u64,
    /// Watches whose events are never read.
    pub(crate) stalled: u64,
    pub(crate) kv: WatchedSystem,
    pub(crate) etcd: Option<WatchedSystem>,
}

/// One system's results in the watch benchmark.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct WatchedSystem {
    pub(crate) writes_per_second: f64,
    pub(crate) alone_p50_ms: f64,
    pub(crate) alone_p99_ms: f64,
    pub(crate) watched_p50_ms: f64,
    pub(crate) watched_p99_ms: f64,
    /// Events delivered.
    #[serde(alias = "told")]
    pub(crate) events: u64,
    /// The time from sending a write to receiving its event.
    #[serde(alias = "told_p50_ms")]
    pub(crate) delivery_p50_ms: f64,
    #[serde(alias = "told_p99_ms")]
    pub(crate) delivery_p99_ms: f64,
    /// The largest memory growth of any node.
    pub(crate) node_mib: f64,
}

/// Results of the expiry benchmark, with put latency before and during expiry.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Expiring {
    pub(crate) keys: u64,
    /// Time from the last key's expiry until all keys were removed.
    pub(crate) gone_after_seconds: f64,
    /// A node's data size on disk before expiry.
    pub(crate) loaded_mib: f64,
    /// A node's data size on disk 30 s after removal.
    pub(crate) left_mib: f64,
    pub(crate) before_p50_us: f64,
    pub(crate) before_p99_us: f64,
    pub(crate) during_p50_us: f64,
    pub(crate) during_p99_us: f64,
}
