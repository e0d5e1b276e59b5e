//! The expected contents of a benchmark's keyspaces, the batches that write them, and the checks of reads. No I/O.
//!
//! All keyspaces have the same numbered keys. A value is a slice of a pool, chosen by its keyspace, key and version, so
//! generating one costs nothing. Only the puts of the mixed load are remembered one by one.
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

/// A batch has the fewest whole groups of keys that reach this size.
const BATCH_BYTES: u64 = 256 << 10;
const SAMPLES: u64 = 1000;
/// The size of a value of [`Content::Tiny`].
pub(super) const TINY_BYTES: usize = 100;

/// The values of a data set.
#[derive(Clone, Copy, Debug)]
pub(super) enum Content {
    /// [`TINY_BYTES`] of compressible text.
    Tiny,
    /// 1 KiB of compressible text.
    Small,
    /// 4 KiB of base64.
    Medium,
    /// 32 KiB of base64.
    Large,
    /// Every ninth value is large and the others are small, so large values are four fifths of the data.
    Mixed,
}

impl Content {
    /// Returns the pool of each key in a group of consecutive keys.
    fn pools(self) -> Vec<DataSet> {
        let base64 = |bytes| DataSet::random_bytes(0).with_value_bytes(bytes);
        match self {
            Self::Tiny => vec![DataSet::text_bytes(0).with_value_bytes(TINY_BYTES)],
            Self::Small => vec![DataSet::text_bytes(0)],
            Self::Medium => vec![base64(4 << 10)],
            Self::Large => vec![base64(32 << 10)],
            Self::Mixed => [Self::Large.pools(), vec![DataSet::text_bytes(0); 8]].concat(),
        }
    }
}

/// A keyspace, named after its kind.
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
    spaces: &'static [Space],
    /// The number of keys in each keyspace.
    keys: u64,
    /// By a key's position in its group. Never empty.
    pools: Vec<DataSet>,
    group_bytes: u64,
    /// Whether the keys with even numbers have new values.
    is_overwritten: Cell<bool>,
    /// The keys below this number are deleted.
    first: Cell<u64>,
    /// The positions of the scattered order that have been loaded into all keyspaces.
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
    pub(super) fn new(spaces: &'static [Space], content: Content, data_bytes: u64) -> Self {
        let mut pools = content.pools();
        let group_bytes = pools.iter().map(|pool| pool.value_bytes as u64).sum();
        let keys = data_bytes / spaces.len() as u64 / group_bytes * pools.len() as u64;
        pools.iter_mut().for_each(|pool| pool.keys = keys);
        Self {
            spaces,
            keys,
            pools,
            group_bytes,
            is_overwritten: Cell::new(false),
            first: Cell::new(0),
            is_verified: RefCell::new(vec![false; Space::ALL.len() * keys as usize]),
            loaded: Cell::new(0),
            puts: RefCell::default(),
            acknowledged_puts: Cell::new(0),
        }
    }

    pub(super) fn spaces(&self) -> &'static [Space] {
        self.spaces
    }

    /// The number of keys that are loaded into each keyspace.
    pub(super) fn keys(&self) -> u64 {
        self.keys
    }

    /// The mean size of a value.
    pub(super) fn value_bytes(&self) -> u64 {
        self.group_bytes / self.pools.len() as u64
    }

    /// The number of keys that are loaded into all keyspaces.
    pub(super) fn total_keys(&self) -> u64 {
        self.spaces.len() as u64 * self.keys
    }

    /// The size of the values in all keyspaces.
    pub(super) fn mib(&self) -> f64 {
        (self.total_keys() / self.pools.len() as u64 * self.group_bytes) as f64 / MEBIBYTE
    }

    /// Divides the positions of the scattered order into the batches of the load, or of the overwrite.
    pub(super) fn batches(&self) -> impl Iterator<Item = Range<u64>> + use<> {
        let keys = self.keys;
        let batch_keys = BATCH_BYTES.div_ceil(self.group_bytes) * self.pools.len() as u64;
        let positions = if self.is_overwritten.get() { 2 * batch_keys } else { batch_keys };
        (0..keys).step_by(positions as usize).map(move |first| first..keys.min(first + positions))
    }

    /// Returns the entries that the load writes for these positions, or the new ones after [`Model::overwrite_half`].
    pub(super) fn entries(&self, space: Space, positions: Range<u64>) -> Vec<(Bytes, Bytes)> {
        let numbers = positions.map(|position| self.scattered(position));
        let written = numbers.filter(|number| !self.is_overwritten.get() || self.has_new_value(*number));
        written.map(|number| (DataSet::key(number).into(), self.value(Key { space, number }, 0))).collect()
    }

    /// Gives every other key a new value. Reads cannot be checked until the new batches are written.
    pub(super) fn overwrite_half(&self) {
        self.is_overwritten.set(true);
    }

    /// Deletes the first nine tenths of the keys.
    pub(super) fn delete_most(&self) {
        self.first.set(self.keys * 9 / 10);
    }

    /// Returns the lowest key that is not deleted.
    pub(super) fn first_key(&self) -> String {
        DataSet::key(self.first.get())
    }

    /// Returns the keys for a quick verification: evenly spaced ones, and those at the ends of the remaining range.
    pub(super) fn samples(&self) -> impl Iterator<Item = Key> {
        // An odd step reaches both overwritten and unchanged keys.
        let step = (self.keys / SAMPLES) | 1;
        let ends = [self.first.get().saturating_sub(1), self.first.get(), self.keys - 1];
        let numbers = (0..self.keys).step_by(step as usize).chain(ends);
        numbers.flat_map(|number| self.spaces.iter().map(move |space| Key { space: *space, number }))
    }

    /// Records that all positions below `end` are loaded.
    pub(super) fn set_loaded(&self, end: u64) {
        self.loaded.set(end);
    }

    pub(super) fn loaded_keys(&self) -> u64 {
        self.spaces.len() as u64 * self.loaded.get()
    }

    /// Maps a random number to the number of a loaded key, if there is one.
    pub(super) fn choose(&self, random: u64) -> Option<u64> {
        Some(self.scattered(random.checked_rem(self.loaded.get())?))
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
        ReadStart { acknowledged_puts: self.acknowledged_puts.get(), is_loaded: self.loaded.get() == self.keys }
    }

    /// Fails unless a read of a loaded key may return `found`.
    pub(super) fn check(&self, start: ReadStart, key: Key, found: Option<&[u8]>) -> Result<()> {
        let name = || format!("the key {} of {}", DataSet::key(key.number), key.space.name());
        if key.number < self.first.get() {
            ensure!(found.is_none(), "{} was not deleted", name());
            return Ok(());
        }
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
            numbers.iter().copied().eq(first..self.keys.min(first + limit))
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

    /// Fails unless [`Model::verify`] has accepted every key that is not deleted.
    pub(super) fn check_all_verified(&self) -> Result<()> {
        let expected = self.spaces.len() as u64 * (self.keys - self.first.get());
        let missing = expected - self.verified_keys();
        ensure!(missing == 0, "{missing} of {expected} keys are missing");
        Ok(())
    }

    /// The inverse of [`DataSet::key`].
    fn number(&self, key: &[u8]) -> Result<u64> {
        let number = str::from_utf8(key).ok().and_then(|key| key.strip_prefix('k')?.parse().ok());
        let number = number.filter(|number| *number < self.keys && DataSet::key(*number).as_bytes() == key);
        number.with_context(|| format!("the key {} was never written", key.escape_ascii()))
    }

    /// Numbers the keys of all keyspaces.
    fn index(&self, key: Key) -> u64 {
        key.space as u64 * self.keys + key.number
    }

    fn scattered(&self, position: u64) -> u64 {
        self.pool(0).scattered(position)
    }

    fn pool(&self, number: u64) -> &DataSet {
        &self.pools[number as usize % self.pools.len()]
    }

    fn has_new_value(&self, number: u64) -> bool {
        self.is_overwritten.get() && number.is_multiple_of(2)
    }

    /// The batches write version 0, and each put of the mixed load the next one.
    fn value(&self, key: Key, version: usize) -> Bytes {
        let writes = version as u64 + u64::from(self.has_new_value(key.number));
        self.pool(key.number).value(writes * self.total_keys() + self.index(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Store = BTreeMap<(Space, Bytes), Bytes>;

    const KEY: Key = Key { space: Space::Hash, number: 9 };

    fn loaded() -> (Model, Store) {
        let model = Model::new(&Space::ALL, Content::Mixed, 5 << 20);
        let mut store = Store::new();
        write(&model, &mut store);
        (model, store)
    }

    fn write(model: &Model, store: &mut Store) {
        for positions in model.batches() {
            for &space in model.spaces() {
                let entries = model.entries(space, positions.clone());
                store.extend(entries.into_iter().map(|(key, value)| ((space, key), value)));
            }
            model.set_loaded(positions.end);
        }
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
    fn the_load_and_the_overwrite_have_full_batches_in_scattered_order() {
        let model = Model::new(&[Space::Range], Content::Medium, 16 << 20);
        for keys in [4096, 2048] {
            let batches: Vec<_> = model.batches().map(|positions| model.entries(Space::Range, positions)).collect();
            assert!(batches.iter().all(|batch| batch.len() == 64 && !batch.is_sorted()));
            assert_eq!((64 * batches.len(), BTreeMap::from_iter(batches.concat()).len()), (keys, keys));
            model.overwrite_half();
        }
    }

    #[test]
    fn a_batch_of_tiny_values_is_within_the_limit_of_operations() {
        let model = Model::new(&Space::ALL, Content::Tiny, 20_000 * TINY_BYTES as u64);
        assert_eq!(model.total_keys(), 20_000);
        assert!(model.batches().all(|batch| batch.count() <= kv_proto::limits::BATCH_OPERATIONS_MAX));
    }

    #[test]
    fn the_samples_detect_a_lost_load_overwrite_or_deletion() {
        let model = Model::new(&[Space::Range], Content::Small, 4 << 20);
        let sample = |store: &Store| {
            model.samples().try_for_each(|key| {
                let found = store.get(&(key.space, DataSet::key(key.number).into()));
                model.check(model.begin_read(), key, found.map(|value| &**value))
            })
        };
        let mut store = Store::new();
        assert_fails(sample(&store), "is missing");
        write(&model, &mut store);
        sample(&store).unwrap();

        model.overwrite_half();
        assert_fails(sample(&store), "a wrong value");
        write(&model, &mut store);
        sample(&store).unwrap();

        model.delete_most();
        assert_fails(sample(&store), "not deleted");
        let mut store = store.split_off(&(Space::Range, model.first_key().into()));
        assert_eq!(store.len(), 410);
        sample(&store).unwrap();
        verify(&model, &store).unwrap();
        store.pop_first();
        assert_fails(sample(&store), "is missing");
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
