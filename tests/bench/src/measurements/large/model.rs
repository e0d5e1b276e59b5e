//! The expected contents of the benchmark's two keyspaces, and the checks of reads against them. No I/O.
//!
//! Both keyspaces have the same numbered keys. Every ninth key has 32 KiB of base64 and the others 1 KiB of text, so
//! large values are four fifths of the data. A value is a slice of a pool, chosen by its keyspace, key and version, so
//! generating one costs nothing. Only the puts after the load are remembered.
//!
//! Invariants: a read must return the last version that was acknowledged before it began, or a later one that was sent.
//!
//! Not here: generating the pools (`kv_tests::load::data_set`), sending requests (mixed, nodes).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use kv_tests::load::data_set::DataSet;

use crate::storage::MEBIBYTE;

const LARGE_VALUE_BYTES: usize = 32 << 10;
/// One in this many keys has a large value.
const GROUP_KEYS: u64 = 9;
const GROUP_BYTES: u64 = 40 << 10;
/// About 280 KiB.
const BATCH_KEYS: u64 = 7 * GROUP_KEYS;

/// One of the two keyspaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Space {
    Range,
    Hash,
}

impl Space {
    pub(super) const ALL: [Self; 2] = [Self::Range, Self::Hash];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Range => "range",
            Self::Hash => "hash",
        }
    }
}

/// A key in a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) space: Space,
    pub(super) number: u64,
}

/// The oldest state that a read may return, as of its start.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadStart {
    acknowledged_puts: u64,
    is_loaded: bool,
}

/// The expected content.
pub(super) struct Model {
    /// Its number of keys is that of each keyspace.
    text: DataSet,
    large: DataSet,
    /// The positions of the scattered order that have been loaded into both keyspaces.
    loaded: Cell<u64>,
    /// For each put of a key, its position among all acknowledged puts. The last is `None` while its outcome is
    /// unknown.
    puts: RefCell<BTreeMap<Key, Vec<Option<u64>>>>,
    acknowledged_puts: Cell<u64>,
    /// The keys that the final scans have returned, by [`Model::index`].
    is_verified: RefCell<Vec<bool>>,
}

impl Model {
    /// Describes at most `data_bytes` of values, none of which is loaded yet.
    pub(super) fn new(data_bytes: u64) -> Self {
        let mut text = DataSet::text_bytes(0);
        text.keys = data_bytes / 2 / GROUP_BYTES * GROUP_KEYS;
        Self {
            is_verified: RefCell::new(vec![false; 2 * text.keys as usize]),
            text,
            large: DataSet::random_bytes(0).with_value_bytes(LARGE_VALUE_BYTES),
            loaded: Cell::new(0),
            puts: RefCell::default(),
            acknowledged_puts: Cell::new(0),
        }
    }

    /// The number of keys in both keyspaces.
    pub(super) fn total_keys(&self) -> u64 {
        2 * self.text.keys
    }

    /// The size of the values in both keyspaces.
    pub(super) fn mib(&self) -> f64 {
        (self.total_keys() / GROUP_KEYS * GROUP_BYTES) as f64 / MEBIBYTE
    }

    /// Divides the positions of the scattered order into the batches of the load.
    pub(super) fn batches(&self) -> impl Iterator<Item = Range<u64>> + use<> {
        let keys = self.text.keys;
        (0..keys).step_by(BATCH_KEYS as usize).map(move |first| first..keys.min(first + BATCH_KEYS))
    }

    /// Returns the entries that the load writes for these positions.
    pub(super) fn entries(&self, space: Space, positions: Range<u64>) -> Vec<(Bytes, Bytes)> {
        let numbers = positions.map(|position| self.text.scattered(position));
        numbers.map(|number| (DataSet::key(number).into(), self.value(Key { space, number }, 0))).collect()
    }

    /// Records that all positions below `end` are loaded.
    pub(super) fn set_loaded(&self, end: u64) {
        self.loaded.set(end);
    }

    pub(super) fn loaded_keys(&self) -> u64 {
        2 * self.loaded.get()
    }

    /// Maps a random number to the number of a loaded key, if there is one.
    pub(super) fn choose(&self, random: u64) -> Option<u64> {
        Some(self.text.scattered(random.checked_rem(self.loaded.get())?))
    }

    /// Returns the key's next value, or `None` while the outcome of its last put is unknown.
    pub(super) fn begin_put(&self, key: Key) -> Option<Bytes> {
        let mut puts = self.puts.borrow_mut();
        let puts = puts.entry(key).or_default();
        if puts.last() == Some(&None) {
            return None;
        }
        puts.push(None);
        Some(self.value(key, puts.len()))
    }

    pub(super) fn acknowledge_put(&self, key: Key) {
        self.acknowledged_puts.set(self.acknowledged_puts.get() + 1);
        if let Some(last) = self.puts.borrow_mut().get_mut(&key).and_then(|puts| puts.last_mut()) {
            *last = Some(self.acknowledged_puts.get());
        }
    }

    pub(super) fn begin_read(&self) -> ReadStart {
        ReadStart { acknowledged_puts: self.acknowledged_puts.get(), is_loaded: self.loaded.get() == self.text.keys }
    }

    /// Fails unless a read of a loaded key may return `found`.
    pub(super) fn check(&self, start: ReadStart, key: Key, found: Option<&[u8]>) -> Result<()> {
        let name = || format!("the key {} of {}", DataSet::key(key.number), key.space.name());
        let found = found.with_context(|| format!("{} is missing", name()))?;
        let puts = self.puts.borrow();
        let puts = puts.get(&key).map_or(&[][..], Vec::as_slice);
        let oldest = puts.iter().flatten().filter(|place| **place <= start.acknowledged_puts).count();
        let is_version = |version| self.value(key, version) == found;
        if (oldest..=puts.len()).any(is_version) {
            return Ok(());
        }
        bail!("{} has {} value", name(), if (0..oldest).any(is_version) { "a stale" } else { "a wrong" })
    }

    /// Fails unless a scan of the range keyspace for `limit` keys, from the loaded key `first` on, may return `found`.
    pub(super) fn check_scan(&self, start: ReadStart, first: u64, limit: u64, found: &[(Bytes, Bytes)]) -> Result<()> {
        let mut numbers = Vec::new();
        for (key, value) in found {
            let number = self.number(key)?;
            self.check(start, Key { space: Space::Range, number }, Some(value))?;
            numbers.push(number);
        }
        let is_right = if start.is_loaded {
            numbers.iter().copied().eq(first..self.text.keys.min(first + limit))
        } else {
            numbers.first() == Some(&first) && numbers.is_sorted_by(|left, right| left < right)
        };
        ensure!(is_right, "a scan of {limit} keys from number {first} returned {numbers:?}");
        Ok(())
    }

    /// Checks an entry of the final scans, which must return every key once.
    pub(super) fn verify(&self, space: Space, key: &[u8], value: &[u8]) -> Result<()> {
        let key = Key { space, number: self.number(key)? };
        self.check(self.begin_read(), key, Some(value))?;
        let mut is_verified = self.is_verified.borrow_mut();
        let is_repeated =
            is_verified.get_mut(self.index(key) as usize).is_some_and(|seen| std::mem::replace(seen, true));
        ensure!(!is_repeated, "the key {} of {} was returned twice", DataSet::key(key.number), space.name());
        Ok(())
    }

    pub(super) fn verified_keys(&self) -> u64 {
        self.is_verified.borrow().iter().filter(|is_verified| **is_verified).count() as u64
    }

    /// Fails unless [`Model::verify`] has accepted every key.
    pub(super) fn check_all_verified(&self) -> Result<()> {
        let missing = self.total_keys() - self.verified_keys();
        ensure!(missing == 0, "{missing} of {} keys are missing", self.total_keys());
        Ok(())
    }

    /// The inverse of [`DataSet::key`].
    fn number(&self, key: &[u8]) -> Result<u64> {
        let number = str::from_utf8(key).ok().and_then(|key| key.strip_prefix('k')?.parse().ok());
        let number = number.filter(|number| *number < self.text.keys && DataSet::key(*number).as_bytes() == key);
        number.with_context(|| format!("the key {} was never written", key.escape_ascii()))
    }

    /// Numbers the keys of both keyspaces.
    fn index(&self, key: Key) -> u64 {
        key.space as u64 * self.text.keys + key.number
    }

    /// The load writes version 0.
    fn value(&self, key: Key, version: usize) -> Bytes {
        let pool = if key.number.is_multiple_of(GROUP_KEYS) { &self.large } else { &self.text };
        pool.value(version as u64 * self.total_keys() + self.index(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Store = BTreeMap<(Space, Bytes), Bytes>;

    const KEY: Key = Key { space: Space::Hash, number: 9 };

    fn loaded() -> (Model, Store) {
        let model = Model::new(5 << 20);
        let mut store = Store::new();
        for positions in model.batches() {
            for space in Space::ALL {
                let entries = model.entries(space, positions.clone());
                store.extend(entries.into_iter().map(|(key, value)| ((space, key), value)));
            }
            model.set_loaded(positions.end);
        }
        (model, store)
    }

    fn verify(model: &Model, store: &Store) -> Result<()> {
        model.is_verified.borrow_mut().fill(false);
        store.iter().try_for_each(|((space, key), value)| model.verify(*space, key, value))?;
        model.check_all_verified()
    }

    #[track_caller]
    fn assert_fails(outcome: Result<()>, reason: &str) {
        let error = outcome.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }

    #[test]
    fn the_final_scans_detect_a_wrong_missing_repeated_or_unknown_key() {
        let (model, store) = loaded();
        let bytes = |size| store.values().map(Bytes::len).filter(|bytes| *bytes == size).sum::<usize>();
        assert_eq!((bytes(32 << 10), bytes(1 << 10), model.mib()), (4 << 20, 1 << 20, 5.0));
        verify(&model, &store).unwrap();

        let key = (Space::Hash, Bytes::from(DataSet::key(KEY.number)));
        assert_fails(model.verify(key.0, &key.1, &store[&key]), "returned twice");
        assert_fails(model.verify(key.0, b"k9", &store[&key]), "never written");
        let mut changed = store.clone();
        let mut value = store[&key].to_vec();
        *value.last_mut().unwrap() ^= 1;
        changed.insert(key.clone(), value.into());
        assert_fails(verify(&model, &changed), "k000000000000009 of hash has a wrong value");
        changed.insert(key.clone(), store[&(Space::Range, key.1.clone())].clone());
        assert_fails(verify(&model, &changed), "a wrong value");
        changed.remove(&key);
        assert_fails(verify(&model, &changed), "1 of 1152 keys are missing");

        model.begin_put(KEY).unwrap();
        model.acknowledge_put(KEY);
        assert_fails(verify(&model, &store), "a stale value");
    }

    #[test]
    fn a_read_may_miss_only_the_puts_that_overlap_it() {
        let (model, _) = loaded();
        let old = model.value(KEY, 0);
        let before = model.begin_read();
        assert_fails(model.check(before, KEY, Some(&model.value(KEY, 1))), "a wrong value");
        assert_fails(model.check(before, KEY, None), "is missing");
        let new = model.begin_put(KEY).unwrap();
        assert_eq!(model.begin_put(KEY), None, "the order of two concurrent puts would be unknown");
        let during = model.begin_read();
        model.acknowledge_put(KEY);
        for (start, value) in [(before, &old), (before, &new), (during, &old), (model.begin_read(), &new)] {
            model.check(start, KEY, Some(value)).unwrap();
        }
        assert_fails(model.check(model.begin_read(), KEY, Some(&old)), "a stale value");
    }

    #[test]
    fn a_scan_may_skip_keys_only_during_the_load() {
        let (model, _) = loaded();
        let scan = |first, numbers: &[u64]| {
            let entry = |number| (DataSet::key(number).into(), model.value(Key { space: Space::Range, number }, 0));
            model.check_scan(model.begin_read(), first, 3, &numbers.iter().copied().map(entry).collect::<Vec<_>>())
        };
        scan(8, &[8, 9, 10]).unwrap();
        scan(575, &[575]).unwrap();
        assert_fails(scan(8, &[8, 9]), "returned [8, 9]");
        assert_fails(scan(8, &[8, 10, 11]), "returned [8, 10, 11]");
        model.set_loaded(100);
        scan(8, &[8, 10, 11]).unwrap();
        assert_fails(scan(8, &[9, 10, 11]), "returned [9, 10, 11]");
        assert_fails(scan(8, &[8, 11, 10]), "returned [8, 11, 10]");
    }
}
