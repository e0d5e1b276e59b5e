//! Chooses the node's memory budget, and divides it among caches, write buffers and the account for work in progress.
//!
//! These are the parts that grow with load. The rest of the budget covers the program itself, idle Raft groups,
//! connection buffers, compactions and allocator overhead.
//!
//! Invariants: the default shares add up to at most seven eighths of the budget; an explicit budget and its shares
//! are the same on every machine.
//!
//! Not here: finding the process's limit (`memory_limit`); how the storage engines subdivide their shares
//! (`kv_raft::log_store`, `kv_raft::data_engine`); the classes of the account (kv-memory).

use bytesize::ByteSize;
use kv_raft::timing::FLUSH_BYTES_DEFAULT;

use super::Config;

/// The budget if the memory limit is unknown. Earlier releases used it on every machine.
const FALLBACK_BUDGET_BYTES: u64 = 512 << 20;

/// The cap on each share of an automatic budget, except the data cache. Larger buffers lengthen flushes and queues.
const BUFFER_BYTES_MAX: u64 = 1 << 30;

/// A flush holds 1/N of the write buffer, which is well within one of its two memtables.
const FLUSH_BUFFER_DIVISOR: u64 = 4;

/// A restart replays up to one flush from the log.
const FLUSH_BYTES_MAX: u64 = 256 << 20;

/// A memory node needs less caching, so its engines get 1/N of their usual shares. That makes room for their files.
const IN_MEMORY_SHARE_DIVISOR: u64 = 4;

/// A node needs 1/N more memory than its budget.
const MARGIN_DIVISOR: u64 = 4;

impl Config {
    /// Returns the effective memory budget. The default is half of the memory limit, which leaves the other half to the
    /// page cache, backups and the peaks of large Redis commands.
    #[must_use]
    pub fn memory_budget(&self) -> u64 {
        if self.memory_budget != 0 {
            return self.memory_budget;
        }
        let Some(limit) = &self.memory_limit else { return FALLBACK_BUDGET_BYTES };
        let half_mebibytes = (limit.bytes / 2) >> 20;
        let budget = (half_mebibytes << 20).max(Memory::BUDGET_MIN);
        // Explicit shares that were valid with the fixed budget of earlier releases stay valid on a small machine.
        let shares = Memory::of(self, budget);
        let fits = shares.total() <= budget && shares.requests >= self.stream_bytes_max;
        if fits { budget } else { budget.max(FALLBACK_BUDGET_BYTES) }
    }

    /// Returns the part of the budget that replaces the disk of a memory node.
    pub fn memory_file_bytes(&self) -> u64 {
        self.memory_budget() / 2
    }

    /// Returns the growth of the Raft log that triggers a flush. Larger flushes mean larger levels, and so fewer
    /// rewrites. On a memory node, the log takes space from the data.
    pub fn flush_log_bytes(&self) -> u64 {
        let shares = self.memory();
        if self.is_in_memory() {
            return FLUSH_BYTES_DEFAULT.min(shares.log / 2);
        }
        (shares.data_write_buffer / FLUSH_BUFFER_DIVISOR).clamp(FLUSH_BYTES_DEFAULT, FLUSH_BYTES_MAX)
    }

    /// Returns a warning if the budget and its margin exceed the memory limit.
    pub(super) fn memory_warning(&self) -> Option<String> {
        let budget = self.memory_budget();
        let needed = budget.saturating_add(budget / MARGIN_DIVISOR);
        let limit = self.memory_limit.as_ref().filter(|limit| needed > limit.bytes)?;
        Some(format!(
            "memory_budget: {} with its margin of 25% exceeds the memory limit of {} in {}, so the kernel may throttle \
             or kill this node: lower the budget or raise the limit",
            ByteSize(budget),
            ByteSize(limit.bytes),
            limit.source.display()
        ))
    }

    /// Returns a warning if the shares exceed the budget with the whole account, of which [`Memory::total`] omits a
    /// third.
    pub(super) fn shares_warning(&self) -> Option<String> {
        let (shares, budget) = (self.memory(), self.memory_budget());
        let needed = shares.total().saturating_add(shares.requests);
        (needed > budget).then(|| {
            format!(
                "memory_budget: {} is less than the sum of log_cache, data_cache, data_write_buffer and three times \
                 request_bytes_max, {}, so this node may exceed its budget under load: raise the budget or lower one \
                 of these settings",
                ByteSize(budget),
                ByteSize(needed)
            )
        })
    }
}

/// Shares of the memory budget, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    /// Recent entries and write buffers of the log of all shards.
    pub log: u64,
    /// The data engine's read caches: blocks with their indexes and filters, and rows.
    pub data_cache: u64,
    /// Writes the data engine has not flushed.
    pub data_write_buffer: u64,
    /// The setting `request_bytes_max`, which sizes the [account](Self::account).
    pub requests: u64,
}

impl Memory {
    /// The smallest budget with which a node can work.
    pub const BUDGET_MIN: u64 = 128 << 20;

    pub(super) fn of(config: &Config, budget: u64) -> Self {
        let or = |set: u64, share: u64| if set == 0 { share } else { set };
        let eighth = budget / 8;
        let buffer = if config.memory_budget == 0 { eighth.min(BUFFER_BYTES_MAX) } else { eighth };
        let divisor = if config.is_in_memory() { IN_MEMORY_SHARE_DIVISOR } else { 1 };
        Self {
            log: or(config.log_cache, buffer / divisor),
            data_cache: or(config.data_cache, (eighth * 6 - buffer * 4) / divisor),
            data_write_buffer: or(config.data_write_buffer, buffer / divisor),
            requests: or(config.request_bytes_max, buffer),
        }
    }

    /// Returns the size of the memory account. One tenant's requests can get about a third of it, as can its responses.
    #[must_use]
    pub fn account(&self) -> u64 {
        self.requests.saturating_mul(3)
    }

    /// Returns the sum that must fit the budget. It omits a third of the account, so that the settings of earlier
    /// releases stay valid.
    #[must_use]
    pub fn total(&self) -> u64 {
        [self.log, self.data_cache, self.data_write_buffer, self.requests, self.requests]
            .iter()
            .fold(0, |sum, part| sum.saturating_add(*part))
    }
}

#[cfg(test)]
mod tests {
    use super::super::settings::SETTINGS;
    use super::*;

    #[test]
    fn the_help_of_the_budget_states_its_margin() {
        let help = SETTINGS.iter().find(|setting| setting.key == "memory_budget").unwrap().help;
        assert!(help.contains(&format!("{}% more", 100 / MARGIN_DIVISOR)), "{help}");
    }

    #[test]
    fn flushes_grow_with_the_budget() {
        let flush_mib = |mib: u64| Config { memory_budget: mib << 20, ..Config::default() }.flush_log_bytes() >> 20;
        assert_eq!([128, 2048, 4096, 8192, 65_536].map(flush_mib), [64, 64, 128, 256, 256]);
    }
}
