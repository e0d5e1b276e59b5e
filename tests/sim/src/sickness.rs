//! The state of a sick node, and the bounds on progress that apply meanwhile.
//!
//! Not here: injecting the faults (`faults::course`); checking the bounds (progress).

use std::collections::BTreeMap;

use kv_proto::ids::ShardId;

/// The longest time until a write is acknowledged while a disk hangs, and while connections or packets are dropped.
const DISK_BOUND_MS: u64 = 6_000;
const NETWORK_BOUND_MS: u64 = 4_000;

/// A disk that completes nothing for a while.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Hang {
    /// In simulated milliseconds.
    pub(crate) until: u64,
    /// Whether flushes, reads and all other blocking work wait too. Otherwise only the log does.
    pub(crate) stops_all_work: bool,
}

/// A fault that leaves a node running but unable to work.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sickness {
    pub(crate) node: usize,
    /// Otherwise the network is at fault.
    pub(crate) is_disk: bool,
}

impl Sickness {
    pub(crate) fn bound_ms(self) -> u64 {
        if self.is_disk { DISK_BOUND_MS } else { NETWORK_BOUND_MS }
    }
}

/// The state of the progress check.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The latest sickness. Its bound also applies while its node recovers.
    pub(crate) sickness: Option<Sickness>,
    /// The writes that were checked against a bound.
    pub(crate) writes: u64,
    /// The requests that change a shard's leader: moves, transfers, and turning fast failover off, which needs a new term.
    pub(crate) orders: BTreeMap<ShardId, u64>,
    /// The highest value of each measure, for the seed's record.
    pub(crate) maxima: BTreeMap<&'static str, u64>,
}

impl Progress {
    pub(crate) fn count_order(&mut self, shard: ShardId) {
        *self.orders.entry(shard).or_default() += 1;
    }

    pub(crate) fn note(&mut self, measure: &'static str, value: u64) {
        let maximum = self.maxima.entry(measure).or_default();
        *maximum = value.max(*maximum);
    }
}
