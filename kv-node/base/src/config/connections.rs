//! Derives the limit on client connections from `connections_max`, the memory budget and the open file limit.
//!
//! Not here: enforcing the limit (`kv_node_state::connections`); the other shares of the budget (`memory`).

use super::Config;
use crate::open_files::OpenFiles;

/// Connections get an eighth of the memory budget: half of what caches, buffers and requests leave.
const BUDGET_DIVISOR: u64 = 8;

/// The memory planned per connection: that of an idle gRPC client with TLS and an open stream, with a margin.
const CONNECTION_BYTES: u64 = 48 << 10;

/// The fixed default of earlier releases. A small budget does not lower the limit below it.
const AUTOMATIC_LIMIT_MIN: u32 = 8192;

impl Config {
    /// Returns the number of client connections that this process accepts.
    #[must_use]
    pub fn connection_limit(&self) -> u32 {
        self.connections_wanted().min(OpenFiles::of_process().clients)
    }

    /// Returns the number of client connections below which the open file limit deserves a warning.
    #[must_use]
    pub fn connections_expected(&self) -> u32 {
        if self.connections_max == 0 { AUTOMATIC_LIMIT_MIN } else { self.connections_max }
    }

    /// Returns the memory that this many connections may need beyond their share of the budget.
    #[must_use]
    pub fn connection_excess_bytes(&self, connections: u32) -> u64 {
        (u64::from(connections) * CONNECTION_BYTES).saturating_sub(self.memory_budget() / BUDGET_DIVISOR)
    }

    fn connections_wanted(&self) -> u32 {
        if self.connections_max != 0 {
            return self.connections_max;
        }
        let affordable = self.memory_budget() / BUDGET_DIVISOR / CONNECTION_BYTES;
        u32::try_from(affordable).unwrap_or(u32::MAX).max(AUTOMATIC_LIMIT_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_limit_follows_the_budget_and_the_file_limit() {
        let config = |memory_budget| Config { memory_budget, ..Config::default() };
        assert_eq!(config(128 << 20).connections_wanted(), 8192);
        assert_eq!(config(24 << 30).connections_wanted(), 65_536);
        assert_eq!(config(u64::MAX).connection_limit(), OpenFiles::of_process().clients);
        assert_eq!(config(u64::MAX).connections_expected(), 8192);
    }

    #[test]
    fn only_the_connections_beyond_an_eighth_of_the_budget_are_in_excess() {
        let config = Config { memory_budget: 384 << 20, ..Config::default() };
        assert_eq!([0, 1024, 1025].map(|count| config.connection_excess_bytes(count)), [0, 0, CONNECTION_BYTES]);
    }

    #[test]
    fn an_explicit_limit_overrides_the_budget() {
        for connections_max in [1, 500_000] {
            let config = Config { connections_max, ..Config::default() };
            assert_eq!([config.connections_wanted(), config.connections_expected()], [connections_max; 2]);
        }
    }
}
