//! Raft consensus and storage for a node's replicas. Each shard (a key range) is its own Raft group, and all groups on
//! a node share one log store, one RocksDB and one transport.
//!
//! Not here: deciding which replicas a node hosts (kv-node, `cluster::host`); the client protocol (kv-node,
//! `services`).

pub mod recovery;
pub mod replica;
pub mod transport;
pub mod grouping;
pub mod state_machine;
pub mod data_engine;
pub mod flow;
pub mod log_store;
pub mod storage;
pub mod codec;
pub mod background;
pub mod blocking;
pub mod clock;
pub mod disk_space;
pub mod ticks;
#[cfg(feature = "sim")]
pub mod simulated;
pub mod metrics;
pub mod timeline;
pub mod timing;
pub mod types;
pub mod command;
pub mod delta;
pub mod admin_command;
pub mod transaction;
pub mod limits;
pub mod failpoint;
pub mod panics;
pub mod tasks;
pub mod opaque;
mod direct;
mod failure;
mod pins;

pub use kv_env::{keep_free_memory, keys as encryption, release_free_memory};
