//! The catalog: the cluster's replicated metadata (nodes, keyspaces, shards, users), and each node's cached view of it.
//!
//! Invariants:
//! - records are keys of the system keyspace, which is shard 1, and only conditional writes change them;
//! - a node's view never returns to an older version, even after a restart, because the cache file is written first;
//! - the data path reads the cached view and never waits for shard 1.
//!
//! May use: kv-node-base.
//!
//! Not here: deciding on changes (kv-node-planner), the replicas that a node runs (kv-node-state, `cluster::host`).

pub mod store;
pub mod references;
pub mod change;
pub mod current;
pub mod cache_file;
mod difference;
pub mod view;
pub mod split_children;
mod shard_info;
pub mod access;
pub mod policies;
pub mod links;
pub mod lineage;
pub mod rights;
pub mod leaders;
pub mod records;

pub use change::Change;
pub use leaders::{LeaderRecord, Leaders};
pub use records::{Record, RecordKey, Records};
pub use split_children::SplitChild;
pub use view::{CatalogView, ShardInfo};
