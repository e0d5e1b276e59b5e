//! The interface between workloads and the run that hosts them: a storm on real nodes, or the simulation.
//!
//! Not here: the helpers that workloads call (context).

use anyhow::Result;
use futures::future::BoxFuture;
use kv_client::Keyspace;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use crate::etcd::EtcdClient;
use crate::recorder::Recorder;

/// The stages of a run, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Workloads issue requests.
    Load,
    /// All faults have ended, and no workload begins another operation.
    Healing,
    /// The cluster has served again, so workloads can read the final state.
    Healed,
}

/// The kinds of keyspace that every run provides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyspaceKind {
    /// A hash keyspace without retention.
    Hash,
    /// A range keyspace with an hour of retention.
    Range,
}

/// Supplies time, randomness, pacing, connections and the stop signal.
pub trait Environment: Send + Sync {
    /// The run's main recorder. The histories of workloads share its clock and its faults.
    fn recorder(&self) -> &Recorder;

    /// The seed of all random choices.
    fn seed(&self) -> u64;

    /// The current stage. The load stops when this is no longer [`Phase::Load`].
    fn phase(&self) -> Phase;

    /// Whether a fault needs the workloads to send no requests for now.
    fn is_paused(&self) -> bool {
        false
    }

    /// The cluster's active feature level.
    fn feature_level(&self) -> u32;

    /// The `host:port` of each node's gRPC listener.
    fn addresses(&self) -> Vec<String>;

    /// Creates a client for a keyspace of this kind. Other workloads use the same keyspace.
    fn connect(&self, kind: KeyspaceKind) -> Result<Keyspace>;

    /// The API key that clients must send, if the cluster is secure.
    fn api_key(&self) -> Option<String> {
        None
    }

    /// Connects to the etcd port of the node with this index in [`Environment::addresses`].
    fn connect_etcd(&self, node: usize) -> BoxFuture<'_, Result<EtcdClient>>;

    /// Suggests a key that is in use as the next split point of its keyspace.
    fn offer_split_key(&self, _keyspace: &str, _key: &str) {}
}

/// Returns a generator that depends only on the seed and the name, so that a new user changes no other's choices.
#[must_use]
pub fn named_rng(seed: u64, name: &str) -> StdRng {
    StdRng::seed_from_u64(seed ^ (u64::from(crc32c::crc32c(name.as_bytes())) << 32))
}
