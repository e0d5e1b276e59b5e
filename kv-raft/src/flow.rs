//! Flow control: writers wait before the Raft log while a node's storage is behind, so that RocksDB never has to stop
//! the writes of all shards.
//!
//! Each node derives write rates from its backlog of flushes and compactions (`backlog`), and reports them in its
//! heartbeats. A leader admits writes at the rate of the node that limits the shard, in a fair order (`queue`).
//!
//! Not here: measuring the backlog (`data_engine::compaction`); choosing the limiting node and waiting
//! (`replica::pacing`); which requests are paced (kv-node, `serve::pacing`).

pub(crate) mod backlog;
pub(crate) mod queue;

use std::num::NonZeroU64;

/// The priority of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteClass {
    /// A write of an application. It waits for the leader and a quorum.
    Regular,
    /// A write of an import, a restore or a range deletion. It is paced earlier, and waits for every live replica.
    Bulk,
}

/// The bytes per second that each leader may write to a node. `None` is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteRates {
    /// The rate of regular writes.
    pub regular: Option<NonZeroU64>,
    /// The rate of bulk writes, which is limited whenever that of regular writes is.
    pub bulk: Option<NonZeroU64>,
}

impl WriteRates {
    /// Decodes the rates of a heartbeat, in which 0 is unlimited.
    pub(crate) fn from_wire([regular, bulk]: [u64; 2]) -> Self {
        Self { regular: NonZeroU64::new(regular), bulk: NonZeroU64::new(bulk) }
    }

    pub(crate) fn to_wire(self) -> [u64; 2] {
        [self.regular, self.bulk].map(|rate| rate.map_or(0, NonZeroU64::get))
    }

    pub(crate) fn of(self, class: WriteClass) -> Option<NonZeroU64> {
        match class {
            WriteClass::Regular => self.regular,
            WriteClass::Bulk => self.bulk,
        }
    }

    /// Returns whether any writes are paced.
    #[must_use]
    pub fn is_limited(self) -> bool {
        self != Self::default()
    }
}
