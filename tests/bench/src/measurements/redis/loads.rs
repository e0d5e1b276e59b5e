//! The workloads of the Redis benchmark.
//!
//! Not here: sending them (generator).

/// The key of the one list.
pub(super) const LIST: &str = "list000000000000";
/// The key of the one hash.
pub(super) const HASH: &str = "hash000000000000";
/// The key of the one sorted set.
pub(super) const SORTED_SET: &str = "zset000000000000";

/// The command that a workload sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    /// `SET` of any key.
    Set,
    /// `GET` of any key.
    Get,
    /// `LPUSH` to [`LIST`].
    Push,
    /// `HSET` of any field of [`HASH`], to a new value.
    SetField,
    /// `ZADD` of any member of [`SORTED_SET`], with a new score.
    SetScore,
}

/// A load on a server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    /// The name in saved results.
    pub(crate) name: &'static str,
    /// The name in tables.
    pub(crate) title: &'static str,
    pub(super) command: Command,
    /// The number of clients, each with its own connection.
    pub(super) clients: usize,
    /// Commands that a client sends at once.
    pub(super) pipeline: u64,
    /// Whether the clients connect to all kv nodes instead of only the leader.
    pub(super) spread: bool,
    /// The equivalent workload over gRPC.
    pub(super) grpc: Option<&'static str>,
}

const fn load(name: &'static str, title: &'static str, command: Command, clients: usize) -> Load {
    Load { name, title, command, clients, pipeline: 1, spread: false, grpc: None }
}

/// All loads, in the order in which they run and are shown.
pub(crate) const LOADS: [Load; 9] = [
    Load { grpc: Some("put-256"), ..load("set-256", "SET, 256 clients", Command::Set, 256) },
    Load { grpc: Some("get-256"), ..load("get-256", "GET, 256 clients", Command::Get, 256) },
    Load { spread: true, ..load("set-256-spread", "SET, 256 clients on all three nodes", Command::Set, 256) },
    Load { pipeline: 16, ..load("set-pipelined", "SET, 64 clients, pipelines of 16", Command::Set, 64) },
    Load { pipeline: 16, ..load("get-pipelined", "GET, 64 clients, pipelines of 16", Command::Get, 64) },
    load("lpush-256", "LPUSH to one key, 256 clients", Command::Push, 256),
    load("hset-256", "HSET of 100,000 fields, 256 clients", Command::SetField, 256),
    load("zadd-256", "ZADD of 100,000 members, 256 clients", Command::SetScore, 256),
    load("set-1", "SET, 1 client", Command::Set, 1),
];
