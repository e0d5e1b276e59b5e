//! The state that the processes of a client group share, and the names of their keys.
//!
//! Invariants: a key that has had its share of operations is not used again, except by snapshot reads.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

/// The prefix of all keys in the default keyspace. Keys in the range keyspace prefix with a tag.
pub(super) const HASHED: &str = "d/";
/// One tag for each shard of the range keyspace. Each tag has a batch group: keys that batches write together.
pub(super) const TAGS: [&str; 2] = ["a", "z"];
/// The keys in a batch group.
pub(super) const BATCH_GROUP_KEYS: u64 = 4;
/// The contended registers at any time.
pub(super) const REGISTERS: u64 = 4;
/// The counters at any time.
pub(super) const COUNTERS: u64 = 8;
/// After this many operations, a new key replaces the old one.
const USES_PER_KEY: u64 = 400;
/// The same for keys that are also deleted, which only an expensive search can check.
const USES_PER_DELETED_KEY: u64 = 40;
/// The elements in a set, which scans read.
const SET_SIZE: u64 = 150;
/// The recent batches whose timestamps snapshot reads use.
const RECENT_BATCHES: usize = 32;

/// An acknowledged batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct CommittedBatch {
    /// The index of its tag in [`TAGS`].
    pub(super) tag_index: usize,
    pub(super) round: u64,
    pub(super) version: u64,
}

/// Allocates the keys and values of one group of processes.
#[derive(Debug, Default)]
pub(super) struct ClientGroup {
    number: usize,
    values: AtomicU64,
    registers: AtomicU64,
    counters: AtomicU64,
    deletes: AtomicU64,
    elements: AtomicU64,
    batches: AtomicU64,
    recent_batches: Mutex<VecDeque<CommittedBatch>>,
}

impl ClientGroup {
    pub(super) fn new(number: usize) -> Self {
        Self { number, ..Self::default() }
    }

    /// Returns a value that no other request writes.
    pub(super) fn value(&self) -> String {
        format!("{}-{:>16}", self.number, self.values.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns the current key of a register.
    pub(super) fn register(&self, register: u64) -> String {
        let round = self.registers.fetch_add(1, Ordering::Relaxed) / (REGISTERS * USES_PER_KEY);
        format!("{HASHED}{}/register/{round}/{register}", self.number)
    }

    pub(super) fn counter(&self, counter: u64) -> String {
        let round = self.counters.fetch_add(1, Ordering::Relaxed) / (COUNTERS * USES_PER_KEY);
        format!("{HASHED}{}/counter/{round}/{counter}", self.number)
    }

    pub(super) fn deleted(&self) -> String {
        let round = self.deletes.fetch_add(1, Ordering::Relaxed) / USES_PER_DELETED_KEY;
        format!("{HASHED}{}/deleted/{round}", self.number)
    }

    /// Returns the key of a new element of the current set. Elements alternate between the two keyspaces.
    pub(super) fn element(&self, tag: &str) -> String {
        let element = self.elements.fetch_add(1, Ordering::Relaxed);
        let prefix = if element.is_multiple_of(2) { self.hashed_sets() } else { self.tagged_sets(tag) };
        format!("{prefix}{}/{element}", element / SET_SIZE)
    }

    /// Returns the prefix of the current set or of an earlier one: in the range keyspace with a tag, else in the
    /// default one.
    pub(super) fn set(&self, before: u64, tag: Option<&str>) -> String {
        let set = (self.elements.load(Ordering::Relaxed) / SET_SIZE).saturating_sub(before);
        format!("{}{set}/", tag.map_or_else(|| self.hashed_sets(), |tag| self.tagged_sets(tag)))
    }

    fn hashed_sets(&self) -> String {
        format!("{HASHED}{}/set/", self.number)
    }

    fn tagged_sets(&self, tag: &str) -> String {
        format!("{tag}/{}/set/", self.number)
    }

    /// Returns the prefixes that cover the elements of all sets.
    pub(super) fn sets(&self) -> impl Iterator<Item = String> {
        std::iter::once(self.hashed_sets()).chain(TAGS.iter().map(|tag| self.tagged_sets(tag)))
    }

    /// Counts a use of a batch group, and returns the current round of groups.
    pub(super) fn round(&self) -> u64 {
        // Each tag has one batch group.
        self.batches.fetch_add(1, Ordering::Relaxed) / (TAGS.len() as u64 * USES_PER_KEY)
    }

    /// Returns the prefix of a batch group.
    pub(super) fn batch_group(&self, tag: &str, round: u64) -> String {
        format!("{tag}/{}/group/{round}/", self.number)
    }

    /// Returns one key of a batch group.
    pub(super) fn member(&self, tag: &str, round: u64, key: u64) -> String {
        format!("{}{}", self.batch_group(tag, round), key % BATCH_GROUP_KEYS)
    }

    /// Remembers a batch for snapshot reads.
    pub(super) fn remember(&self, batch: CommittedBatch) {
        let mut recent_batches = self.recent_batches.lock().unwrap_or_else(PoisonError::into_inner);
        recent_batches.push_back(batch);
        while recent_batches.len() > RECENT_BATCHES {
            recent_batches.pop_front();
        }
    }

    /// Returns the recent batches of one tag.
    pub(super) fn recent_batches(&self, tag_index: usize) -> Vec<CommittedBatch> {
        let recent_batches = self.recent_batches.lock().unwrap_or_else(PoisonError::into_inner);
        recent_batches.iter().filter(|batch| batch.tag_index == tag_index).copied().collect()
    }
}
