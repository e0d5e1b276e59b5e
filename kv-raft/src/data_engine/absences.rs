//! Versions for absent keys, so that a transaction can tell that a key was created and deleted again (the ABA problem).
//!
//! A deleted key leaves no row. Instead, a reader asks a replica for the version of a key's absence, and the replica
//! forgets that version when it applies a write of the key. Versions are random and only in this node's memory, so one
//! that is lost for any other reason also counts as changed (docs/adr/0116).
//!
//! Invariants: if a replica returns one version twice, no write of the key became readable on it in between.
//!
//! Not here: making a version a condition of a command (`replica::absences`).

use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::time::Duration;

use foldhash::fast::RandomState;
use parking_lot::{Mutex, MutexGuard};

use crate::blocking::off_async_threads;

/// A version survives while this node is asked about fewer other keys than this. A hash table of 2^18 slots holds so
/// many, and both generations together then take 9 MB.
const GENERATION_KEYS_MAX: usize = 7 << 15;

/// The versions of all replicas of a node.
#[derive(Default)]
pub(crate) struct AbsenceTable {
    generations: Mutex<Generations>,
    hasher: foldhash::quality::RandomState,
}

/// Versions by the hash of their epoch and key. Keys with the same hash only make each other's version change.
#[derive(Default)]
struct Generations {
    young: HashMap<u64, u64, RandomState>,
    old: HashMap<u64, u64, RandomState>,
}

/// One replica's access to the table.
#[derive(Default)]
pub(crate) struct Absences {
    /// A random number that distinguishes this replica's versions from all others. `None` while it has none, so that
    /// only the writes of a shard with watched keys look at the table.
    epoch: Mutex<Option<u64>>,
}

/// Keeps readers from getting versions while the replica's state changes.
pub(crate) struct AbsencesGuard<'a>(MutexGuard<'a, Option<u64>>);

impl Absences {
    /// A writer holds the guard from before its change is readable until it has published its progress.
    pub(crate) fn lock(&self) -> AbsencesGuard<'_> {
        // A large chunk is written to disk under the lock.
        AbsencesGuard(self.epoch.try_lock().unwrap_or_else(|| off_async_threads(|| self.epoch.lock())))
    }

    /// Like [`Self::lock`], but gives up after `timeout`.
    pub(crate) fn lock_within(&self, timeout: Duration) -> Option<AbsencesGuard<'_>> {
        self.epoch.try_lock().or_else(|| off_async_threads(|| self.epoch.try_lock_for(timeout))).map(AbsencesGuard)
    }
}

impl AbsencesGuard<'_> {
    /// Returns the version of a key's absence, which is never 0. The caller must then read the key: the version means
    /// nothing if the key exists.
    pub(crate) fn version(&mut self, table: &AbsenceTable, key: &[u8]) -> u64 {
        let hash = table.hasher.hash_one((*self.0.get_or_insert_with(rand::random), key));
        let Generations { young, old } = &mut *table.generations.lock();
        if let Some(version) = young.get(&hash) {
            return *version;
        }
        let version = old.remove(&hash).unwrap_or_else(|| rand::random_range(1..=u64::MAX));
        if young.len() >= GENERATION_KEYS_MAX {
            *old = std::mem::take(young);
        }
        young.insert(hash, version);
        version
    }

    /// Forgets the versions of keys that are written.
    pub(crate) fn forget<'k>(&self, table: &AbsenceTable, keys: impl Iterator<Item = &'k [u8]>) {
        let Some(epoch) = *self.0 else { return };
        let Generations { young, old } = &mut *table.generations.lock();
        for key in keys {
            let hash = table.hasher.hash_one((epoch, key));
            young.remove(&hash).or_else(|| old.remove(&hash));
        }
    }

    /// Forgets all versions of the replica, because its keys may change without its log showing it.
    pub(crate) fn forget_all(&mut self) {
        *self.0 = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_changes_only_with_its_own_key_or_replica() {
        let table = AbsenceTable::default();
        let (replica, other) = (Absences::default(), Absences::default());
        let version = || replica.lock().version(&table, b"a");
        let first = version();
        assert_ne!(other.lock().version(&table, b"a"), first);
        replica.lock().forget(&table, [&b"b"[..]].into_iter());
        other.lock().forget_all();
        assert_eq!(version(), first);
        replica.lock().forget(&table, [&b"a"[..]].into_iter());
        let second = version();
        replica.lock().forget_all();
        assert!(second != first && ![first, second].contains(&version()));
    }

    #[test]
    fn the_table_is_bounded_and_keeps_the_most_recent_keys() {
        let table = AbsenceTable::default();
        let replica = Absences::default();
        let version = |key: usize| replica.lock().version(&table, &key.to_be_bytes());
        let [unused, used, written] = [0, 1, 2].map(version);
        (3..=GENERATION_KEYS_MAX).for_each(|key| _ = version(key));
        replica.lock().forget(&table, [&2_usize.to_be_bytes()[..]].into_iter());
        assert!(version(1) == used && version(2) != written);
        (GENERATION_KEYS_MAX..2 * GENERATION_KEYS_MAX).for_each(|key| _ = version(key));
        assert!(version(1) == used && version(0) != unused);
    }
}
