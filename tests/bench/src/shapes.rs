//! Defines the workloads ("shapes") that run on both kv and etcd: operation, client count and key distribution.
//!
//! Not here: running them (versus).

use std::time::Duration;

use kv_load::{Chooser, Distribution, Mix, Plan, Workload};

use crate::rounds::READ_DURATION_MAX;
use crate::smoke::Size;

/// The number of keys that are preloaded and then drawn from.
pub(crate) const KEYS: Size<u64> = Size { full: 100_000, smoke: 2000 };
/// Bytes of a key.
pub(crate) const KEY_BYTES: usize = 16;
/// Bytes of a value.
pub(crate) const VALUE_BYTES: usize = 128;
/// Puts in a batch.
pub(crate) const BATCH: usize = 100;
/// Shards of the other keyspace: a leader for each node.
pub(crate) const SPREAD_SHARDS: u32 = 3;
/// Reads of the mixed shape, in percent.
const READS: u32 = 90;

/// The kv keyspace that a workload uses. etcd has only one.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Keyspace {
    /// The default keyspace.
    Default,
    /// A keyspace with [`SPREAD_SHARDS`] shards.
    Spread,
}

impl Keyspace {
    /// The keyspace's name.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Default => "default",
            Self::Spread => "spread",
        }
    }
}

/// A load on a cluster.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Shape {
    /// The name for `--only` and in saved results.
    pub(crate) name: &'static str,
    /// The name in tables.
    pub(crate) title: &'static str,
    workload: Workload,
    pub(crate) clients: usize,
    distribution: Distribution,
    /// Whether any replica may answer reads.
    pub(crate) stale: bool,
    /// Whether each client makes unary calls on its own connection to a leader.
    pub(crate) separate: bool,
    /// Whether CPU sleep states are disabled.
    pub(crate) awake: bool,
    /// The keyspace to use. Both hold the same keys.
    pub(crate) keyspace: Keyspace,
    /// Whether it is part of the short run.
    pub(crate) quick: bool,
    /// Whether two builds are compared by it.
    pub(crate) against: bool,
}

const fn shape(name: &'static str, title: &'static str, workload: Workload, clients: usize) -> Shape {
    Shape {
        name,
        title,
        workload,
        clients,
        distribution: Distribution::Uniform,
        stale: false,
        separate: false,
        awake: false,
        keyspace: Keyspace::Default,
        quick: false,
        against: false,
    }
}

/// All shapes, in the order in which they run and are shown.
pub(crate) const SHAPES: [Shape; 18] = [
    Shape { quick: true, against: true, ..shape("put-1", "put, 1 client", Workload::Put, 1) },
    shape("put-64", "put, 64 clients", Workload::Put, 64),
    Shape { quick: true, against: true, ..shape("put-256", "put, 256 clients", Workload::Put, 256) },
    Shape { against: true, ..shape("get-1", "linearizable get, 1 client", Workload::Get, 1) },
    shape("get-64", "linearizable get, 64 clients", Workload::Get, 64),
    Shape { quick: true, against: true, ..shape("get-256", "linearizable get, 256 clients", Workload::Get, 256) },
    Shape { separate: true, ..shape("put-separate", "put, 256 separate clients", Workload::Put, 256) },
    Shape { separate: true, ..shape("get-separate", "linearizable get, 256 separate clients", Workload::Get, 256) },
    Shape { stale: true, ..shape("stale-1", "get from any replica, 1 client", Workload::Get, 1) },
    Shape { stale: true, ..shape("stale-64", "get from any replica, 64 clients", Workload::Get, 64) },
    Shape { stale: true, ..shape("stale-256", "get from any replica, 256 clients", Workload::Get, 256) },
    Shape {
        quick: true,
        distribution: Distribution::Zipfian,
        ..shape("mixed-256", "90% get, 10% put, zipfian, 256 clients", Workload::Mixed, 256)
    },
    Shape { quick: true, against: true, ..shape("batch-1", "batches of 100 puts, 1 client", Workload::Batch, 1) },
    Shape { awake: true, ..shape("put-1-awake", "put, 1 client, CPU sleep off", Workload::Put, 1) },
    Shape { awake: true, ..shape("batch-1-awake", "batches of 100, 1 client, CPU sleep off", Workload::Batch, 1) },
    Shape {
        keyspace: Keyspace::Spread,
        ..shape("put-256-spread", "put, 256 clients, three shards", Workload::Put, 256)
    },
    Shape {
        keyspace: Keyspace::Spread,
        ..shape("get-256-spread", "linearizable get, 256 clients, three shards", Workload::Get, 256)
    },
    Shape {
        keyspace: Keyspace::Spread,
        distribution: Distribution::Zipfian,
        ..shape("mixed-256-spread", "90% get, 10% put, 256 clients, three shards", Workload::Mixed, 256)
    },
];

impl Shape {
    /// Whether it belongs to the standard set. The others run only if `--only` names them.
    pub(crate) fn is_published(&self) -> bool {
        self.quick || matches!(self.name, "get-1" | "stale-256" | "put-1-awake")
    }

    /// Whether it writes nothing.
    pub(crate) fn only_reads(&self) -> bool {
        self.workload == Workload::Get
    }

    /// Converts the shape to a load plan. Each round draws different keys.
    pub(crate) fn plan(&self, warm_up: Duration, duration: Duration, round: u64) -> Plan {
        Plan {
            mix: Mix::of(self.workload, READS),
            chooser: Chooser::new(self.distribution, KEYS.get()),
            latest: self.workload.reads_latest(),
            clients: self.clients,
            keys: KEYS.get(),
            key_bytes: KEY_BYTES,
            value_bytes: VALUE_BYTES,
            batch: BATCH,
            page: 0,
            rate: None,
            warm_up,
            duration: if self.only_reads() { duration.min(READ_DURATION_MAX) } else { duration },
            seed: 1_000_000 * round,
        }
    }
}
