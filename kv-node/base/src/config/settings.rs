//! The table of node settings. One row defines a setting's field of [`Config`], default, file key, flag, environment
//! variable, help text, and line in `docs/configuration.md`.
//!
//! Not here: validation (`check`), the syntax of values (`units`).

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use kv_net::compression::Compression;
use kv_proto::duration::months_warning;
use kv_proto::levels::NEWEST;

use super::etcd_address::{self, EtcdAddress};
use super::units::{
    compression, duration, list, log_format, optional_socket, path, plain, size, socket, storage, weight,
};
use super::{LogFormat, MemoryLimit, StorageKind};

/// When a new value of a setting takes effect.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reload {
    /// When the node restarts.
    OnRestart,
    /// At once, through `kvctl settings`. A new live setting needs a feature level: older builds ignore unknown keys.
    Live,
}

/// The description of one setting, with accessors for its field of [`Config`].
pub(super) struct Setting {
    /// The key in the configuration file. The flag and the environment variable are derived from it.
    pub(super) key: &'static str,
    /// The heading under which the manual lists the setting.
    #[cfg(test)]
    pub(super) subject: &'static str,
    /// The placeholder for the value in `--help`.
    pub(super) value: &'static str,
    /// The description in `--help` and the manual.
    pub(super) help: &'static str,
    /// Whether the flag may be given without a value, which means true.
    pub(super) switch: bool,
    /// Whether the value is a string in TOML.
    pub(super) quoted: bool,
    reload: Reload,
    pub(super) set: fn(&mut Config, &str) -> Result<(), String>,
    pub(super) show: fn(&Config) -> String,
}

impl Setting {
    pub(super) fn flag(&self) -> String {
        self.key.replace('_', "-")
    }

    pub(super) fn variable(&self) -> String {
        format!("KV_{}", self.key.to_uppercase())
    }

    pub(super) fn is_live(&self) -> bool {
        self.reload == Reload::Live
    }

    /// Returns a warning that names the setting if `text` is valid but probably not what the user meant.
    pub(super) fn warning(&self, text: &str) -> Option<String> {
        let warning = (self.value == "DURATION").then(|| months_warning(text.trim()))??;
        Some(format!("{}: {warning}", self.key))
    }
}

/// Defines [`Config`], its `Default` and [`SETTINGS`] from sections. A section is a `["Subject"]` followed by rows of
/// the form `key: Type = default, syntax "PLACEHOLDER", Reload, "help";`, where `syntax` is a module of `units`.
macro_rules! settings {
    ($(
        [$subject:literal]
        $($key:ident: $type:ty = $default:expr, $syntax:ident $value:literal, $reload:ident, $help:literal;)+
    )+) => {
        /// A node's configuration. Every field but the last three is also a key of the configuration file, a flag
        /// (`--data-dir`) and an environment variable (`KV_DATA_DIR`). An empty string or path means "not set".
        #[derive(Clone, Debug, PartialEq)]
        pub struct Config {
            $($(#[doc = $help] pub $key: $type,)+)+
            /// The newest feature level that this process supports. Not a setting: tests use it to mimic other builds.
            pub known_feature_level: u32,
            /// The memory that this process can use, if known. Not a setting: loading detects it.
            pub memory_limit: Option<MemoryLimit>,
            /// The kind of container that the node runs in, or empty. Not a setting: the image sets `KV_CONTAINER`.
            pub container: String,
        }

        impl Default for Config {
            fn default() -> Self {
                Self { $($($key: $default,)+)+ known_feature_level: NEWEST, memory_limit: None, container: String::new() }
            }
        }

        pub(super) const SETTINGS: &[Setting] = &[$($(Setting {
            key: stringify!($key),
            #[cfg(test)]
            subject: $subject,
            value: $value,
            help: $help,
            switch: matches!($value.as_bytes(), b"BOOL"),
            quoted: !matches!($value.as_bytes(), b"BOOL" | b"NUMBER"),
            reload: Reload::$reload,
            set: |config, text| {
                config.$key = $syntax::parse(text)?;
                Ok(())
            },
            show: |config| $syntax::show(&config.$key),
        },)+)+];
    };
}

settings! {
    ["Storage"]
    data_dir: PathBuf = PathBuf::new(), path "DIRECTORY", OnRestart,
        "Data directory of this node, not shared with any other; required unless storage is memory";
    storage: StorageKind = StorageKind::RocksDb, storage "KIND", OnRestart,
        "rocksdb, or memory for a single node that uses no disk and loses all data when it stops";

    ["Addresses"]
    listen: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 7001)), socket "ADDRESS", OnRestart,
        "Address to listen on for gRPC";
    advertise: String = String::new(), plain "ADDRESS", OnRestart,
        "gRPC address that clients and other nodes connect to [default: listen]";
    http_listen: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 7101)), socket "ADDRESS", OnRestart,
        "Address to listen on for REST, the console, /metrics, /livez and /readyz";
    http_advertise: String = String::new(), plain "ADDRESS", OnRestart,
        "HTTP address that clients connect to [default: http-listen, or if that means all addresses, its port at \
         the host of advertise]";
    http_hosts: Vec<String> = Vec::new(), list "NAMES", OnRestart,
        "Additional host names that REST, the console and the etcd JSON gateway accept in an insecure cluster, \
         comma-separated";

    ["Redis"]
    redis_listen: Option<SocketAddr> = None, optional_socket "ADDRESS", OnRestart,
        "Address to listen on for Redis clients; disabled unless set";
    redis_cluster_listen: Option<SocketAddr> = None, optional_socket "ADDRESS", OnRestart,
        "Address to listen on for Redis Cluster clients; disabled unless set";
    redis_sentinel_names: Vec<String> = vec!["mymaster".to_owned()], list "NAMES", OnRestart,
        "Service names (master names) under which Redis Sentinel clients find this node";
    redis_notifications: String = String::new(), plain "LETTERS", Live,
        "Redis keyspace notifications to publish, as in notify-keyspace-events: Ex, KEA";
    redis_version: String = String::new(), plain "VERSION", Live,
        "Redis version to announce, by which client libraries choose their commands [default: 7.4.0]";

    ["etcd"]
    etcd_listen: Vec<EtcdAddress> = Vec::new(), etcd_address "ADDRESSES", OnRestart,
        "Addresses to listen on for etcd clients, comma-separated, each as ADDRESS or ADDRESS=KEYSPACE; the default \
         is the user's etcd keyspace, or else `etcd`; disabled unless set";
    etcd_progress_interval: Duration = Duration::from_secs(5), duration "DURATION", OnRestart,
        "Interval of progress notifications for idle etcd watches that request them";

    ["Bootstrap and placement"]
    bootstrap: bool = false, plain "BOOL", OnRestart,
        "Create a new cluster if the data directory is empty; with join, only if this node is listed first and all \
         the others are empty too";
    bootstrap_nodes: u32 = 0, plain "NUMBER", OnRestart,
        "Create the default keyspace once this many nodes have joined; 0: the number of addresses in join, at least \
         one";
    default_shards: u32 = 0, plain "NUMBER", OnRestart,
        "Initial shard count of `default` and of hash keyspaces created without one, except Redis databases; 0: one \
         per 8 cores of the bootstrap nodes, or per 4 of their worker threads if that number is set";
    join: Vec<String> = Vec::new(), list "ADDRESSES", OnRestart,
        "Addresses of cluster members, comma-separated: used to join if the data directory is empty, and later to \
         find the cluster again";
    zone: String = String::new(), plain "NAME", OnRestart,
        "Failure domain of this node, such as a rack or an availability zone; if set, each start overrides \
         `kvctl node set --zone`";
    weight: Option<u32> = None, weight "FACTOR", OnRestart,
        "Relative capacity of this node, from 0.01 to 100; if set, each start overrides `kvctl node set --weight`";

    ["Security"]
    cluster_secret_file: PathBuf = PathBuf::new(), path "FILE", OnRestart,
        "File with the cluster secret, from `kvctl cluster-secret`; enables TLS and authentication between nodes";
    join_token_file: PathBuf = PathBuf::new(), path "FILE", OnRestart,
        "File with a join token, from `kvctl node token`; a new node uses it to join and obtain the cluster secret";
    encrypt_at_rest: bool = false, plain "BOOL", Live,
        "Encrypt the keys and values of all keyspaces on disk and in backups; requires a cluster secret";
    tls_names: Vec<String> = Vec::new(), list "NAMES", OnRestart,
        "Additional host names and IP addresses in the certificate that this node issues itself, such as a load \
         balancer's, comma-separated";
    tls_cert: PathBuf = PathBuf::new(), path "FILE", OnRestart,
        "TLS certificate (PEM) to present to clients instead of the cluster's own; requires tls_key";
    tls_key: PathBuf = PathBuf::new(), path "FILE", OnRestart,
        "Private key (PEM) of tls_cert";
    tls_client_ca: PathBuf = PathBuf::new(), path "FILE", OnRestart,
        "CA certificates (PEM) for client certificate authentication (mTLS); the common name is the user name";
    jwks_file: PathBuf = PathBuf::new(), path "FILE", OnRestart,
        "Public keys (JWKS) of an identity provider whose tokens (JWT) clients may authenticate with";
    jwt_issuer: String = String::new(), plain "NAME", OnRestart,
        "Issuer that a JWT must name; required with jwks_file";
    jwt_audience: String = String::new(), plain "NAME", OnRestart,
        "Audience that a JWT must name; required with jwks_file";
    jwt_roles: String = "roles".to_owned(), plain "CLAIM", OnRestart,
        "JWT claim that lists roles, such as realm_access.roles; a token without roles acts as the user it names";
    open_to_the_network: bool = false, plain "BOOL", OnRestart,
        "Allow creating or joining a cluster without a secret on a non-loopback address, and serve REST, the console, \
         Redis and etcd there: every client has full access";

    ["Logging and tracing"]
    log: String = "info".to_owned(), plain "FILTER", Live,
        "Log level and per-module filter, as in info,kv_raft=debug";
    log_format: LogFormat = LogFormat::Text, log_format "FORMAT", OnRestart,
        "Log format: text or json";
    slow_request: Duration = Duration::from_millis(50), duration "DURATION", Live,
        "Requests that take at least this long are recorded for `kvctl slow`";
    otlp_endpoint: String = String::new(), plain "ADDRESS", Live,
        "OpenTelemetry collector to send traces to, by OTLP over gRPC; disabled unless set";
    trace_one_in: u32 = 0, plain "NUMBER", Live,
        "Sample one in this many requests for tracing; 0: only requests that the client marks as sampled";

    ["Elections and clocks"]
    heartbeat_interval: Duration = Duration::from_millis(100), duration "DURATION", OnRestart,
        "Interval between heartbeats of nodes; an idle shard sends a Raft heartbeat every second interval";
    election_timeout_min: Duration = Duration::from_millis(350), duration "DURATION", OnRestart,
        "Lower bound of the randomized Raft election timeout";
    election_timeout_max: Duration = Duration::from_millis(450), duration "DURATION", OnRestart,
        "Upper bound of the randomized Raft election timeout";
    hibernate_after: Duration = Duration::from_secs(1), duration "DURATION", OnRestart,
        "A shard stops its heartbeats after being idle for this long, and at least for election_timeout_max";
    clock_offset_max: Duration = Duration::from_millis(500), duration "DURATION", OnRestart,
        "Maximum clock skew: a node whose clock differs more from its peers' refuses to lead";

    ["Repair, merges and backups"]
    node_silence_max: Duration = Duration::from_secs(600), duration "DURATION", Live,
        "The replicas of a node that is unreachable for longer are replaced on other nodes; 0: never";
    merge_after: Duration = Duration::from_secs(2 * 3600), duration "DURATION", Live,
        "Adjacent shards that were split automatically are merged after staying small for this long; 0: never";
    backup_folder: PathBuf = PathBuf::new(), path "DIRECTORY", OnRestart,
        "Directory, shared by all nodes, below which scheduled backups may be written";

    ["Memory and CPUs"]
    worker_threads: u32 = 0, plain "NUMBER", OnRestart,
        "Threads for requests and consensus; 0: one per CPU core";
    memory_budget: u64 = 0, size "SIZE", OnRestart,
        "Memory that the node plans to use, so allow the process 25% more; \
         0: half of the machine's memory or of a lower cgroup limit";
    log_cache: u64 = 0, size "SIZE", OnRestart,
        "Memory for caching the Raft logs of all shards; 0: an eighth of memory_budget, \
         at most 1GiB if that is automatic";
    data_cache: u64 = 0, size "SIZE", OnRestart,
        "Memory for the block and row caches; 0: a quarter of memory_budget, more if that is automatic and \
         above 8GiB";
    data_write_buffer: u64 = 0, size "SIZE", OnRestart,
        "Memory for data that is not flushed yet; 0: an eighth of memory_budget, \
         at most 1GiB if that is automatic";

    ["Raft log and replication"]
    flush_interval: Duration = Duration::from_secs(30), duration "DURATION", OnRestart,
        "Interval between flushes of applied data, after which the Raft log can be truncated";
    log_entries_kept: u64 = 10_000, plain "NUMBER", OnRestart,
        "Raft log entries retained per shard, so that a follower needs no snapshot after a short outage";
    log_bytes_kept: u64 = 64 << 20, size "SIZE", OnRestart,
        "Raft log bytes retained per shard, unless log_entries_kept is reached first";
    log_bytes_held: u64 = 8 << 30, size "SIZE", OnRestart,
        "Additional Raft log bytes retained over all shards for replicas that are catching up; at most an eighth of \
         the disk";
    log_bytes_held_grows: bool = true, plain "BOOL", OnRestart,
        "Let the default log_bytes_held grow to the size of the largest shard that is catching up; setting \
         log_bytes_held turns this off";
    snapshot_bytes_per_second: u64 = 128 << 20, size "SIZE", Live,
        "Rate limit for sending Raft snapshots, per node; 0: no limit";
    compression: Compression = Compression::Auto, compression "MODE", OnRestart,
        "Compression on the wire: auto (Raft messages between zones or on a busy link), eager (spends more CPU, for \
         slow or metered links) or off (also for clients that ask for it)";

    ["Consistency checks"]
    check_interval: Duration = Duration::from_secs(600), duration "DURATION", OnRestart,
        "Minimum interval between consistency checks, which compare the replicas of a changed shard; \
         0: only on demand";
    check_bytes_per_second: u64 = 32 << 20, size "SIZE", Live,
        "Rate limit for the reads of consistency checks; 0: no limit";

    ["Disk space"]
    disk_free_min: u64 = 256 << 20, size "SIZE", Live,
        "With less free disk space than this, the node accepts only deletions, backups and administration";
    disk_check_interval: Duration = Duration::from_secs(1), duration "DURATION", OnRestart,
        "Interval between checks of the free disk space";

    ["Connections, requests and shutdown"]
    connections_max: u32 = 0, plain "NUMBER", Live,
        "Maximum number of client connections; other nodes and administrators have a reserve; 0: one per \
         384KiB of memory_budget and at least 8192, if the open file limit allows";
    connection_requests_max: u32 = 1024, plain "NUMBER", OnRestart,
        "Maximum number of concurrent requests per connection";
    handshake_timeout: Duration = Duration::from_secs(5), duration "DURATION", OnRestart,
        "A connection is closed unless it completes its handshake within this time";
    keepalive_interval: Duration = Duration::from_secs(10), duration "DURATION", OnRestart,
        "Idle time after which a connection is pinged; longer for client connections beyond the first 512";
    keepalive_timeout: Duration = Duration::from_secs(5), duration "DURATION", OnRestart,
        "A connection is closed unless it acknowledges a ping within this time";
    requests_max: u32 = 65_536, plain "NUMBER", Live,
        "Maximum number of concurrent requests per node";
    request_bytes_max: u64 = 0, size "SIZE", OnRestart,
        "A third of the memory for requests, responses and watches in progress; 0: an eighth of memory_budget, at \
         most 1GiB if that is automatic";
    stream_calls_max: u32 = 4096, plain "NUMBER", OnRestart,
        "Maximum number of calls in flight on one pipelined stream";
    stream_bytes_max: u64 = 16 << 20, size "SIZE", OnRestart,
        "Maximum total size of the calls in flight on one pipelined stream";
    shutdown_timeout: Duration = Duration::from_secs(15), duration "DURATION", OnRestart,
        "Time allowed for a graceful shutdown before the process exits anyway";
}
