//! The default size at which a keyspace's shards are split. No I/O.
//!
//! Every shard costs CPU, so the size grows with the keyspace's shards per node, and the number of shards with the
//! square root of the data. On three nodes, shards split at 2 GiB until there are three, at 5 GiB until there are six,
//! at 10 GiB until there are nine, and so on (ADR 0065).
//!
//! A Redis database that cannot spread to further nodes starts at 32 GiB instead (ADR 0134).
//!
//! Invariants: the size is never below [`SPLIT_BYTES`], and a split never lowers it.
//!
//! Not here: explicit sizes, and choosing the shard to split (`resize`).

use kv_proto::limits::{REPLICAS_ROOM, SPLIT_BYTES};

/// The growth of the split size with each shard per node.
const STEP_BYTES: u64 = 5 << 30;

/// The largest default split size. Copying such a shard takes 13 minutes at the default snapshot rate.
const SPLIT_BYTES_MAX: u64 = 100 << 30;

/// The lowest split size of a Redis database that cannot spread. Copying such a shard takes 12 minutes at the lowest
/// measured rate of 47 MiB/s, and so no longer than [`SPLIT_BYTES_MAX`] allows.
const CONFINED_REDIS_BYTES: u64 = 32 << 30;

/// A shard takes at most 1/N of a disk, so that a node with a fifth of its disk to spare can receive a replica.
const DISK_SHARE: u64 = 5 * REPLICAS_ROOM;

/// The properties of a cluster that determine its split sizes.
#[derive(Clone, Copy, Debug)]
pub(super) struct SplitSizes {
    nodes: u64,
    bytes_max: u64,
}

impl SplitSizes {
    /// Takes the number of nodes and their disk sizes, where 0 is unknown. The median disk counts, because one small
    /// node must not cause splits that no merge undoes. For the same reason, an unknown disk counts as large.
    pub(super) fn new(nodes: u64, disk_bytes: impl IntoIterator<Item = u64>) -> Self {
        let mut disks: Vec<u64> =
            disk_bytes.into_iter().map(|bytes| if bytes == 0 { u64::MAX } else { bytes }).collect();
        disks.sort_unstable();
        let share = disks.get(disks.len() / 2).map_or(u64::MAX, |median| median / DISK_SHARE);
        Self { nodes: nodes.max(1), bytes_max: share.clamp(SPLIT_BYTES, SPLIT_BYTES_MAX) }
    }

    /// Returns the split size of a keyspace with this many shards.
    pub(super) fn bytes(self, shards: u64) -> u64 {
        (shards / self.nodes).saturating_mul(STEP_BYTES).clamp(SPLIT_BYTES, self.bytes_max)
    }

    /// Like [`Self::bytes`], for a Redis database of which every node holds every shard.
    pub(super) fn confined_redis_bytes(self, shards: u64) -> u64 {
        self.bytes(shards).max(CONFINED_REDIS_BYTES.min(self.bytes_max))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BinaryHeap;

    use super::*;

    const GIB: u64 = 1 << 30;

    /// Halves the largest shard until none is too large, and returns the number of shards.
    fn shards_for(nodes: u64, gibibytes: u64) -> usize {
        let sizes = SplitSizes::new(nodes, []);
        let mut shards = BinaryHeap::from([gibibytes * GIB]);
        while *shards.peek().unwrap() > sizes.bytes(shards.len() as u64) {
            let half = shards.pop().unwrap() / 2;
            shards.extend([half, half]);
        }
        shards.len()
    }

    #[test]
    fn the_size_grows_with_the_shards_per_node_up_to_a_limit() {
        let sizes = SplitSizes::new(3, []);
        let found = [1, 2, 3, 5, 6, 59, 60, u64::MAX].map(|shards| sizes.bytes(shards) / GIB);
        assert_eq!(found, [2, 2, 5, 5, 10, 95, 100, 100]);
        assert_eq!(SplitSizes::new(0, []).bytes(0), SPLIT_BYTES);
    }

    #[test]
    fn the_number_of_shards_follows_the_nodes() {
        assert_eq!([2, 16, 128, 1024].map(|gibibytes| shards_for(3, gibibytes)), [1, 4, 12, 32]);
        assert_eq!(shards_for(9, 1024), 63);
        assert_eq!(shards_for(100, 50 * 1024), 1024);
    }

    #[test]
    fn a_confined_redis_database_starts_at_the_size_that_a_repair_and_the_disks_allow() {
        let size = |disk: u64, shards| SplitSizes::new(3, [disk * GIB; 3]).confined_redis_bytes(shards) / GIB;
        assert_eq!([1, 20, 21, 1000].map(|shards| size(4000, shards)), [32, 32, 35, 100]);
        assert_eq!([10, 200, 640].map(|disk| size(disk, 1)), [2, 10, 32]);
    }

    #[test]
    fn the_median_disk_limits_the_size() {
        let largest = |disks: [u64; 3]| SplitSizes::new(3, disks.map(|disk| disk * GIB)).bytes(1000) / GIB;
        assert_eq!(largest([400, 10, 4000]), 20);
        assert_eq!(largest([0, 10, 400]), 20);
        assert_eq!(largest([0, 0, 10]), 100, "an outage must not lower the size");
        assert_eq!(largest([10; 3]), 2);
        assert_eq!(largest([8000; 3]), 100);
    }
}
