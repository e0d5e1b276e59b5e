//! A node's configuration: one struct, filled from defaults, a file, environment variables and flags, in increasing
//! priority.
//!
//! Invariants:
//! - a [`Config`] that [`load`] returns is complete and valid;
//! - all errors are reported together;
//! - an empty environment variable counts as unset;
//! - unknown keys and flags are refused. Unknown `KV_*` variables are ignored, because container platforms inject such
//!   names for their services.
//!
//! Not here: the node's persistent ids (`identity`).

#[doc(hidden)]
pub mod fuzzing;
mod layers;
pub mod live;
mod check;
mod container;
mod errors;
mod file;
mod in_memory;
pub(crate) mod log_filter;
mod connections;
mod memory;
mod settings;
mod memory_limit;
mod cpu_quota;
mod cgroups;
pub mod etcd_address;
mod units;

use kv_proto::limits::KEYSPACE_SHARDS_MAX;

pub use cpu_quota::CpuQuota;
pub use errors::ConfigErrors;
pub use layers::{RECOVER, RECOVER_ALL, command, load, load_with_warnings, print, subcommand_of};
pub use memory::Memory;
pub use memory_limit::MemoryLimit;
pub use settings::Config;
pub use units::{LogFormat, StorageKind};

/// Threads that one busy shard uses across the cluster: about two on the leader, and two on the followers together.
const THREADS_PER_SHARD: u32 = 4;

/// The part of the memory budget that allows one thread for flushes and compactions, since each needs buffers.
const BUDGET_BYTES_PER_BACKGROUND_THREAD: u64 = 256 << 20;

/// One thread flushes while two compact.
const BACKGROUND_THREADS_MIN: u16 = 3;

/// Limits the disk bandwidth that compactions take from the Raft log.
const BACKGROUND_THREADS_MAX: u16 = 8;

impl Config {
    /// Returns whether this is a memory node.
    #[must_use]
    pub fn is_in_memory(&self) -> bool {
        self.storage == StorageKind::Memory
    }

    /// Returns the shares of the memory budget.
    #[must_use]
    pub fn memory(&self) -> Memory {
        Memory::of(self, self.memory_budget())
    }

    /// Returns the effective number of worker threads: by default one per core, within a container's CPU limit.
    #[must_use]
    pub fn worker_threads(&self) -> usize {
        if self.worker_threads == 0 { cores() } else { self.worker_threads as usize }
    }

    /// Returns the thread count from which the other thread pools and the default shard count follow. By default it is
    /// half of the cores, because compactions and scans must leave CPU time to requests.
    #[must_use]
    pub fn sizing_threads(&self) -> usize {
        if self.worker_threads == 0 { (cores() / 2).max(1) } else { self.worker_threads as usize }
    }

    /// Returns the number of threads for flushes and compactions: [`Self::sizing_threads`], if the budget allows.
    pub fn background_threads(&self) -> u16 {
        let threads = (self.memory_budget() / BUDGET_BYTES_PER_BACKGROUND_THREAD).min(self.sizing_threads() as u64);
        u16::try_from(threads).unwrap_or(u16::MAX).clamp(BACKGROUND_THREADS_MIN, BACKGROUND_THREADS_MAX)
    }

    /// Returns the effective default shard count of a hash keyspace. It is small, because larger batches are cheaper
    /// (`docs/adr/0018`), but sufficient to use the threads of all bootstrap nodes.
    #[must_use]
    pub fn default_shards(&self) -> u32 {
        if self.default_shards != 0 {
            return self.default_shards;
        }
        let threads = u32::try_from(self.sizing_threads()).unwrap_or(u32::MAX).saturating_mul(self.bootstrap_nodes());
        (threads / THREADS_PER_SHARD).clamp(1, KEYSPACE_SHARDS_MAX)
    }

    /// Returns whether `log_bytes_held` grows with the shards. A size other than the default is always a strict limit.
    pub fn log_bytes_held_grows(&self) -> bool {
        self.log_bytes_held_grows && self.log_bytes_held == Self::default().log_bytes_held
    }

    /// Returns the effective number of nodes that a new cluster waits for.
    #[must_use]
    pub fn bootstrap_nodes(&self) -> u32 {
        let named = u32::try_from(self.join.len()).unwrap_or(u32::MAX);
        if self.bootstrap_nodes == 0 { named.max(1) } else { self.bootstrap_nodes }
    }
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}

#[cfg(test)]
mod chart;
#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;
