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
pub(crate) mod log_filter;
mod memory;
mod settings;
mod units;

use kv_proto::limits::KEYSPACE_SHARDS_MAX;

pub use layers::{Faults, RECOVER, command, load, load_with_warnings, print, subcommand_of};
pub use memory::Memory;
pub use settings::Config;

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
