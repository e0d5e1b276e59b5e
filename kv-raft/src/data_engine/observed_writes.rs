//! Tells a reader which keys a replica has written since a point in time.
//!
//! A row that was not written had its value, or was absent, for that whole time. A reader of several shards can so
//! combine rows of different replicas into one state, without reading them twice.
//!
//! Invariants: a write is recorded before it becomes readable; writes cost nothing more while no reader observes them.
//!
//! Not here: versions of absent keys, which outlive a request and can be conditions of a command (`absences`).

use std::collections::HashSet;
use std::hash::BuildHasher as _;
use std::sync::{Arc, Weak};

use foldhash::quality::RandomState;
use parking_lot::Mutex;

/// Beyond this many written keys, all keys count as written.
const KEYS_MAX: usize = 1 << 14;

/// The observers of one replica. Its callers hold the replica's `absences` lock, so no write is half applied.
#[derive(Default)]
pub(crate) struct WriteObservers(Mutex<Vec<Weak<Mutex<Written>>>>);

/// The keys that a replica has written since this value was created.
pub struct ObservedWrites(Arc<Mutex<Written>>);

#[derive(Default)]
struct Written {
    /// Keys with the same hash only make each other count as written.
    hashes: HashSet<u64, RandomState>,
    is_unknown: bool,
}

impl WriteObservers {
    pub(crate) fn add(&self) -> ObservedWrites {
        let written = Arc::default();
        let mut observers = self.0.lock();
        observers.retain(|observer| observer.strong_count() > 0);
        observers.push(Arc::downgrade(&written));
        ObservedWrites(written)
    }

    /// Records keys that are about to be put or deleted.
    pub(crate) fn record<'k>(&self, keys: impl Iterator<Item = &'k [u8]> + Clone) {
        self.update(|Written { hashes, is_unknown }| {
            for key in keys.clone() {
                if hashes.len() == KEYS_MAX {
                    *is_unknown = true;
                    return;
                }
                hashes.insert(hashes.hasher().hash_one(key));
            }
        });
    }

    /// Records a change that does not name its keys.
    pub(crate) fn record_unknown(&self) {
        self.update(|written| written.is_unknown = true);
    }

    fn update(&self, change: impl Fn(&mut Written)) {
        self.0.lock().retain(|observer| observer.upgrade().inspect(|written| change(&mut written.lock())).is_some());
    }
}

impl ObservedWrites {
    /// Returns whether an encoded key may have been written. Call it after reading the key. `None` means that the
    /// replica has changed in a way that its earlier views may not show, as by a snapshot or a split.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> Option<bool> {
        let Written { hashes, is_unknown } = &*self.0.lock();
        (!is_unknown).then(|| !hashes.is_empty() && hashes.contains(&hashes.hasher().hash_one(key)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_observer_knows_only_the_writes_since_its_start() {
        let observers = WriteObservers::default();
        let first = observers.add();
        observers.record([&b"a"[..]].into_iter());
        let second = observers.add();
        observers.record([&b"b"[..]].into_iter());
        assert_eq!([b"a", b"b", b"c"].map(|key| first.contains(key)), [Some(true), Some(true), Some(false)]);
        assert_eq!([b"a", b"b"].map(|key| second.contains(key)), [Some(false), Some(true)]);
        drop(first);
        observers.record_unknown();
        assert_eq!((second.contains(b"c"), observers.0.lock().len()), (None, 1));
    }

    #[test]
    fn no_write_is_missed_when_there_are_too_many() {
        let observers = WriteObservers::default();
        let observed = observers.add();
        let keys: Vec<_> = (0..KEYS_MAX).map(usize::to_be_bytes).collect();
        observers.record(keys.iter().skip(2).map(|key| &key[..]));
        assert_eq!(observed.contains(&keys[0]), Some(false));
        observers.record([&keys[0][..], &keys[1], b"other"].into_iter());
        assert_eq!(observed.contains(b"other"), None);
    }
}
