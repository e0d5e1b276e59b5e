//! What a node is told before it starts: one struct, filled from defaults < file < environment < flags.
//!
//! Invariants:
//! - a [`Config`] that [`load`] returns is complete and its values fit together;
//! - every fault is reported, not only the first;
//! - an empty variable says nothing;
//! - unknown keys of the file and unknown flags are refused. Unknown `KV_*` variables are not: container platforms
//!   inject such names for services they know.
//!
//! Not here: what a data folder remembers of its node (identity).

mod check;
mod file;
mod layers;
pub mod live;
mod memory;
mod settings;
mod units;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use kv_proto::levels::NEWEST;
use kv_proto::limits::KEYSPACE_SHARDS_MAX;

pub use layers::{Faults, RECOVER, command, load, print, subcommand_of};
pub use memory::Memory;

/// Threads of all nodes that one busy shard employs: the leader about two, the followers as much between them.
const THREADS_PER_SHARD: u32 = 4;

/// How log lines look.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// For people.
    Text,
    /// One JSON object per line.
    Json,
}

/// Everything a node is told. Each field but the last is also a key of the file, a flag (`--data-dir`) and a variable (`KV_DATA_DIR`).
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// Folder of this node alone.
    pub data_dir: PathBuf,
    /// Where gRPC listens.
    pub listen: SocketAddr,
    /// The address others reach it by; empty only before the defaults are filled in.
    pub advertise: String,
    /// Where REST, the console, metrics and health are served over HTTP.
    pub http_listen: SocketAddr,
    /// The address others reach that by.
    pub http_advertise: String,

    /// More names by which REST and the console of an open cluster are reached.
    pub http_hosts: Vec<String>,
    /// Where ordinary clients of Redis are served, if they are.
    pub redis_listen: Option<SocketAddr>,
    /// The same for cluster clients.
    pub redis_cluster_listen: Option<SocketAddr>,
    /// Which changes subscribers are told, by the letters of `notify-keyspace-events`.
    pub redis_notifications: String,
    /// Begin a new cluster if the folder is empty; with `join`, only as the first of that list and if all others of it
    /// are empty too.
    pub bootstrap: bool,
    /// The `default` keyspace is created once this many nodes joined; 0 means as many as `join` names, at least one.
    pub bootstrap_nodes: u32,
    /// Shards of a hash keyspace whose creator names no number, `default` too; 0 means one for each four threads of the
    /// bootstrap nodes.
    pub default_shards: u32,
    /// Addresses of any members of the cluster to join if the folder is empty.
    pub join: Vec<String>,

    /// Holds the cluster's secret; empty for none.
    pub cluster_secret_file: PathBuf,
    /// Holds certificates of authorities whose certificates name users; empty for none.
    pub tls_client_ca: PathBuf,
    /// Holds the keys of an identity provider; empty for none.
    pub jwks_file: PathBuf,
    /// As its tokens name the provider.
    pub jwt_issuer: String,
    /// As its tokens name this cluster.
    pub jwt_audience: String,
    /// The claim that names roles.
    pub jwt_roles: String,
    /// Holds a token that lets the node into a cluster whose secret it does not know; empty for none.
    pub join_token_file: PathBuf,
    /// Holds a certificate that clients are shown in place of the cluster's own; empty for none.
    pub tls_cert: PathBuf,
    /// Holds its private key.
    pub tls_key: PathBuf,
    /// Whether a new node may be without a secret where others can reach it.
    pub open_to_the_network: bool,

    /// Filter of log lines, as in `info,kv_raft=debug`.
    pub log: String,
    /// Form of log lines.
    pub log_format: LogFormat,

    /// Requests that take so long are kept to be explained.
    pub slow_request: Duration,
    /// The collector that spans are sent to; empty for none.
    pub otlp_endpoint: String,
    /// Spans are sent of one request in so many, beside those whose callers ask for it; 0 of none.
    pub trace_one_in: u32,
    /// Time between heartbeats.
    pub heartbeat_interval: Duration,
    /// Least silence of a leader before an election.
    pub election_timeout_min: Duration,
    /// Most.
    pub election_timeout_max: Duration,
    /// A shard idle for this long stops its heartbeats.
    pub hibernate_after: Duration,
    /// A node whose clock differs more from its peers' refuses to lead.
    pub clock_offset_max: Duration,
    /// The replicas of a node that nobody hears of for longer are replaced on other nodes; zero never.
    pub node_silence_max: Duration,
    /// Neighbouring shards that the cluster has cut, and that stayed small for this long, are merged; zero never.
    pub merge_after: Duration,
    /// The cluster's own backups go below this folder, which all nodes share; none if it is empty.
    pub backup_folder: PathBuf,

    /// Threads that serve requests and consensus; 0 means half of the cores, at least one.
    pub worker_threads: u32,
    /// What the process may use in all; the parts below are shares of it unless they are set.
    pub memory_budget: u64,
    /// Memory for the log of all shards; 0 means a share of the budget.
    pub log_cache: u64,
    /// Memory for blocks of the data engine; 0 means a share of the budget.
    pub data_cache: u64,
    /// Memory for writes the data engine has not flushed; 0 means a share of the budget.
    pub data_write_buffer: u64,
    /// How often applied data is flushed, so that the log can be purged.
    pub flush_interval: Duration,
    /// Log entries of a shard kept beyond need, so that a follower that was away briefly needs no snapshot.
    pub log_entries_kept: u64,
    /// The same in bytes, whichever is reached first.
    pub log_bytes_kept: u64,
    /// What the logs of all shards together may hold beyond that for replicas that catch up, in bytes.
    pub log_bytes_held: u64,
    /// Most bytes per second a node sends as snapshots; 0 means no limit.
    pub snapshot_bytes_per_second: u64,
    /// How often the replicas of a shard that was written to compare their content; zero only on demand.
    pub check_interval: Duration,
    /// Bytes per second read for it; 0 sets no limit.
    pub check_bytes_per_second: u64,
    /// Below this much free disk the node takes no writes.
    pub disk_free_min: u64,
    /// How often the free disk is looked at.
    pub disk_check_interval: Duration,

    /// Most connections of clients at once; other nodes have places of their own.
    pub connections_max: u32,
    /// Most requests at once on one connection.
    pub connection_requests_max: u32,
    /// A connection that has not finished its HTTP/2 handshake by then is closed.
    pub handshake_timeout: Duration,
    /// Silence after which a connection is probed.
    pub keepalive_interval: Duration,
    /// A probed connection that does not answer by then is closed.
    pub keepalive_timeout: Duration,
    /// Most requests this node works on at once.
    pub requests_max: u32,
    /// Most bytes of requests this node works on at once; 0 means a share of the memory budget.
    pub request_bytes_max: u64,
    /// Most unanswered calls of one pipelined stream.
    pub stream_calls_max: u32,
    /// Most bytes of unanswered calls of one pipelined stream.
    pub stream_bytes_max: u64,

    /// How long a shutdown may take before the process ends all the same.
    pub shutdown_timeout: Duration,

    /// The newest feature level that this process knows. No setting: tests run nodes that know fewer than the build does.
    pub known_feature_level: u32,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::new(),
            listen: SocketAddr::from(([127, 0, 0, 1], 7001)),
            advertise: String::new(),
            http_listen: SocketAddr::from(([127, 0, 0, 1], 7101)),
            http_advertise: String::new(),
            http_hosts: Vec::new(),
            redis_listen: None,
            redis_cluster_listen: None,
            redis_notifications: String::new(),
            bootstrap: false,
            bootstrap_nodes: 0,
            default_shards: 0,
            join: Vec::new(),
            cluster_secret_file: PathBuf::new(),
            join_token_file: PathBuf::new(),
            tls_client_ca: PathBuf::new(),
            jwks_file: PathBuf::new(),
            jwt_issuer: String::new(),
            jwt_audience: String::new(),
            jwt_roles: "roles".to_owned(),
            tls_cert: PathBuf::new(),
            tls_key: PathBuf::new(),
            open_to_the_network: false,
            log: "info".to_owned(),
            log_format: LogFormat::Text,
            slow_request: Duration::from_millis(50),
            otlp_endpoint: String::new(),
            trace_one_in: 0,
            heartbeat_interval: Duration::from_millis(100),
            election_timeout_min: Duration::from_millis(350),
            election_timeout_max: Duration::from_millis(450),
            hibernate_after: Duration::from_secs(1),
            clock_offset_max: Duration::from_millis(500),
            node_silence_max: Duration::from_secs(600),
            merge_after: Duration::from_secs(2 * 3600),
            backup_folder: PathBuf::new(),
            worker_threads: 0,
            memory_budget: 512 << 20,
            log_cache: 0,
            data_cache: 0,
            data_write_buffer: 0,
            flush_interval: Duration::from_secs(30),
            log_entries_kept: 10_000,
            log_bytes_kept: 64 << 20,
            log_bytes_held: 8 << 30,
            snapshot_bytes_per_second: 128 << 20,
            check_interval: Duration::from_secs(600),
            check_bytes_per_second: 32 << 20,
            disk_free_min: 256 << 20,
            disk_check_interval: Duration::from_secs(1),
            connections_max: 8192,
            connection_requests_max: 1024,
            handshake_timeout: Duration::from_secs(5),
            keepalive_interval: Duration::from_secs(10),
            keepalive_timeout: Duration::from_secs(5),
            requests_max: 65_536,
            request_bytes_max: 0,
            stream_calls_max: 4096,
            stream_bytes_max: 16 << 20,
            shutdown_timeout: Duration::from_secs(15),
            known_feature_level: NEWEST,
        }
    }
}

impl Config {
    /// How the memory budget is divided.
    #[must_use]
    pub fn memory(&self) -> Memory {
        Memory::of(self)
    }

    /// Threads that serve requests and consensus, with the default worked out. The log's writer, flushes, compactions and
    /// what reads from disk have threads of their own, so half of the cores is left to them; and the fewer threads share
    /// the tasks, the less each of them costs.
    #[must_use]
    pub fn worker_threads(&self) -> usize {
        if self.worker_threads == 0 {
            let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
            (cores / 2).max(1)
        } else {
            self.worker_threads as usize
        }
    }

    /// Shards of a hash keyspace whose creator names no number, with the default worked out: few, since what waits
    /// together costs less (`docs/adr/0018`), but enough of them to keep all threads of the bootstrap nodes at work.
    #[must_use]
    pub fn default_shards(&self) -> u32 {
        if self.default_shards != 0 {
            return self.default_shards;
        }
        let threads = u32::try_from(self.worker_threads()).unwrap_or(u32::MAX).saturating_mul(self.bootstrap_nodes());
        (threads / THREADS_PER_SHARD).clamp(1, KEYSPACE_SHARDS_MAX)
    }

    /// Nodes that make a cluster complete, with the default worked out.
    #[must_use]
    pub fn bootstrap_nodes(&self) -> u32 {
        let named = u32::try_from(self.join.len()).unwrap_or(u32::MAX);
        if self.bootstrap_nodes == 0 { named.max(1) } else { self.bootstrap_nodes }
    }
}

#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;
