//! Tracks a version for each kind of row that background searches scan for, so that they can skip unchanged replicas.
//!
//! A search visits all slots or all keys of a shard, and most writes cannot change its result.
//!
//! Invariants: a version changes after such a write has become readable, so a search that reads the version first misses
//! no row. Versions start at random, so that those of a reopened replica differ too.
//!
//! Not here: the searches (kv-node, `redis::sweep`, `redis::head_search` and `consumers::search`).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kv_proto::ids::FIRST_PART_SUFFIX;
use kv_proto::keys::SLOT_PREFIX_BYTES;
use kv_proto::redis_rows::{Sort, TYPED};

use super::write_buffer::LatestRow;
use super::{keys, rows};

/// For each kind of Redis row, a number that changes whenever a replica writes such a row, and may change at other times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SearchedRowVersions {
    /// Puts and deletions of garbage rows.
    pub garbage: u64,
    /// Puts and deletions of owner rows.
    pub owners: u64,
    /// Puts of heads that are not plain strings. It does not cover encrypted values.
    pub typed_heads: u64,
}

/// The kinds of rows that one chunk writes.
#[derive(Clone, Copy, Default)]
pub(crate) struct WrittenKinds {
    garbage: bool,
    owners: bool,
    typed_heads: bool,
    consumer_positions: bool,
}

impl WrittenKinds {
    /// Stands for a change that does not name its keys.
    pub(crate) const ALL: Self = Self { garbage: true, owners: true, typed_heads: true, consumer_positions: true };
}

fn may_be_typed(row: &[u8]) -> bool {
    // The last rows of a large chunk lack their values.
    rows::read_version(row).ok().is_none_or(|(_, value)| value.is_empty() || value.starts_with(TYPED))
}

/// The versions of one replica.
pub(crate) struct SearchedRows {
    garbage: AtomicU64,
    owners: AtomicU64,
    typed_heads: AtomicU64,
    consumer_positions: AtomicU64,
    /// Whether a search has asked for the versions of Redis rows. Until then, as in other keyspaces, every chunk changes
    /// them, which saves classifying its rows.
    has_redis_searches: AtomicBool,
}

impl SearchedRows {
    pub(super) fn new() -> Self {
        let first = rand::random();
        let [garbage, owners, typed_heads, consumer_positions] = [first; 4].map(AtomicU64::new);
        Self { garbage, owners, typed_heads, consumer_positions, has_redis_searches: AtomicBool::new(false) }
    }

    /// Classifies the rows of a chunk.
    pub(crate) fn kinds_of(&self, written: &[LatestRow]) -> WrittenKinds {
        let consumer_positions = written.iter().any(|row| row.key().ends_with(FIRST_PART_SUFFIX.as_bytes()));
        if !self.has_redis_searches.load(Ordering::Relaxed) {
            return WrittenKinds { consumer_positions, ..WrittenKinds::ALL };
        }
        let mut kinds = WrittenKinds { consumer_positions, ..WrittenKinds::default() };
        for row in written {
            let key = row.key().get(keys::ID_BYTES + SLOT_PREFIX_BYTES..).unwrap_or_default();
            kinds.garbage |= Sort::Garbage.matches(key);
            kinds.owners |= Sort::Owner.matches(key);
            kinds.typed_heads |= row.row().is_some_and(may_be_typed);
        }
        kinds
    }

    /// Call it after the rows have become readable.
    pub(crate) fn record(&self, WrittenKinds { garbage, owners, typed_heads, consumer_positions }: WrittenKinds) {
        for (version, is_written) in [
            (&self.garbage, garbage),
            (&self.owners, owners),
            (&self.typed_heads, typed_heads),
            (&self.consumer_positions, consumer_positions),
        ] {
            if is_written {
                version.fetch_add(1, Ordering::Release);
            }
        }
    }

    pub(crate) fn versions(&self) -> SearchedRowVersions {
        self.has_redis_searches.store(true, Ordering::Relaxed);
        SearchedRowVersions {
            garbage: self.garbage.load(Ordering::Acquire),
            owners: self.owners.load(Ordering::Acquire),
            typed_heads: self.typed_heads.load(Ordering::Acquire),
        }
    }

    /// Returns the version of the puts and deletions of consumer groups' first positions.
    pub(crate) fn consumer_positions(&self) -> u64 {
        self.consumer_positions.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::ids::ExtentId;
    use kv_proto::timestamp::Timestamp;

    use super::*;

    #[test]
    fn a_chunk_that_was_not_classified_changes_the_versions_of_the_first_search() {
        let rows = SearchedRows::new();
        let chunk = [LatestRow::deleted(ExtentId(1), b"a plain key", Timestamp(1))];
        let unclassified = rows.kinds_of(&chunk);
        let first = rows.versions();
        rows.record(rows.kinds_of(&chunk));
        assert_eq!(rows.versions(), first);
        rows.record(unclassified);
        let SearchedRowVersions { garbage, owners, typed_heads } = rows.versions();
        assert!(garbage != first.garbage && owners != first.owners && typed_heads != first.typed_heads);
    }
}
