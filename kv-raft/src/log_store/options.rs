//! Derives the Raft log's cache and segment sizes from its memory budget, and selects direct I/O.
//!
//! Not here: the entry cache itself (`shard`).

use std::path::Path;

use super::record::BLOCK_BYTES;
use crate::direct::takes_direct_writes;

/// Smallest budget.
const MEMORY_BYTES_MIN: usize = 1 << 20;
/// A segment is an eighth of the budget, within these bounds. Starting one costs a few syncs, and one live entry
/// retains all of it.
const SEGMENT_BYTES: std::ops::RangeInclusive<usize> = 256 << 10..=16 << 20;

/// The size of the segments beyond which old entries are rewritten to free them.
#[derive(Clone, Copy, Debug)]
pub(super) struct SpaceLimit {
    /// A multiple of the live entries' size.
    pub(super) amplification: u64,
    /// The segments allowed in addition.
    pub(super) slack_segments: u64,
}

impl SpaceLimit {
    /// A single client's entries take a block each, which is many times their size.
    pub(super) const DISK: Self = Self { amplification: 4, slack_segments: 16 };
    /// On a nearly full disk.
    pub(super) const LOW_DISK: Self = Self { slack_segments: 0, ..Self::DISK };
    /// In memory, space is scarce and rewriting is cheap.
    const MEMORY: Self = Self { amplification: 2, slack_segments: 2 };
}

/// Sizes of a log, and how it is written.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    /// Bytes of recent entries in memory.
    pub(super) entries: usize,
    /// The segment size, in whole blocks. Only an oversized record makes a segment longer.
    pub(super) segment: u64,
    /// Whether to use direct I/O, which saves a copy and makes fsync cheaper. Only startup and lagging followers read
    /// the log back.
    pub(super) direct: bool,
    pub(super) space: SpaceLimit,
}

impl Sizes {
    /// Divides a memory budget. The part that does not cache entries is for the output buffer and the entry index.
    pub(super) fn of(memory_bytes: usize) -> Self {
        let bytes = memory_bytes.max(MEMORY_BYTES_MIN);
        let segment = (bytes / 8).clamp(*SEGMENT_BYTES.start(), *SEGMENT_BYTES.end()) / BLOCK_BYTES * BLOCK_BYTES;
        Self { entries: bytes * 5 / 8, segment: segment as u64, direct: false, space: SpaceLimit::DISK }
    }

    /// Adapts the sizes to segments in memory, whose entries the cache only duplicates.
    pub(super) fn for_memory(self) -> Self {
        Self { entries: self.entries / 4, space: SpaceLimit::MEMORY, ..self }
    }

    /// Enables direct I/O if `dir` supports it.
    pub(super) fn for_dir(self, dir: &Path) -> Self {
        Self { direct: takes_direct_writes(dir), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_size_is_a_multiple_of_the_block_size_for_any_budget() {
        for bytes in [0, 1 << 20, 7_812_500, 62_500_000, 64 << 20, 12_345_678_901] {
            let segment = Sizes::of(bytes).segment;
            let bounds = *SEGMENT_BYTES.start() as u64..=*SEGMENT_BYTES.end() as u64;
            assert!(bounds.contains(&segment) && segment.is_multiple_of(BLOCK_BYTES as u64), "{bytes}: {segment}");
        }
    }
}
