//! The expected contents of the keyspace after each phase, the batches that write them, and the check by samples.
//!
//! Not here: generating keys and values (`kv_tests::load::data_set`).

use anyhow::{Result, bail};
use bytes::Bytes;
use kv_tests::load::data_set::DataSet;

use crate::storage::MEBIBYTE;

const BATCH_BYTES: usize = 256 << 10;
const SAMPLES: u64 = 1000;

/// A data set as it was loaded, and possibly overwritten and then partly deleted.
#[derive(Clone)]
pub(super) struct Content {
    data: DataSet,
    /// Whether the keys with even numbers have new values.
    is_overwritten: bool,
    /// The keys below this number are deleted.
    first: u64,
}

impl Content {
    pub(super) fn new(data: DataSet) -> Self {
        Self { data, is_overwritten: false, first: 0 }
    }

    /// The number of keys that were loaded.
    pub(super) fn keys(&self) -> u64 {
        self.data.keys
    }

    pub(super) fn value_bytes(&self) -> usize {
        self.data.value_bytes
    }

    /// The size of the values that were loaded.
    pub(super) fn mib(&self) -> f64 {
        self.data.keys as f64 * self.data.value_bytes as f64 / MEBIBYTE
    }

    /// Gives every other key a new value.
    pub(super) fn overwrite_half(&mut self) {
        self.is_overwritten = true;
    }

    /// Deletes the first nine tenths of the keys.
    pub(super) fn delete_most(&mut self) {
        self.first = self.data.keys * 9 / 10;
    }

    /// Returns the lowest key that is not deleted.
    pub(super) fn first_key(&self) -> String {
        DataSet::key(self.first)
    }

    /// Returns the entries of the load, or after [`Content::overwrite_half`] the new entries, in scattered key order.
    pub(super) fn batches(&self) -> impl Iterator<Item = Vec<(Bytes, Bytes)>> {
        let numbers = (0..self.data.keys).map(|position| self.data.scattered(position));
        let written = numbers.filter(|number| !self.is_overwritten || self.has_new_value(*number));
        let mut entries = written.map(|number| (Bytes::from(DataSet::key(number)), self.value(number)));
        std::iter::from_fn(move || {
            let batch: Vec<_> = entries.by_ref().take(BATCH_BYTES / self.data.value_bytes).collect();
            (!batch.is_empty()).then_some(batch)
        })
    }

    /// Returns the numbers of the keys to verify: evenly spaced ones, and those at the ends of the remaining range.
    pub(super) fn samples(&self) -> impl Iterator<Item = u64> + use<> {
        // An odd step reaches both overwritten and unchanged keys.
        let step = (self.data.keys / SAMPLES) | 1;
        (0..self.data.keys).step_by(step as usize).chain([self.first.saturating_sub(1), self.first, self.data.keys - 1])
    }

    /// Fails unless `found` is the expected result of a get of this key.
    pub(super) fn check(&self, number: u64, found: Option<&[u8]>) -> Result<()> {
        let key = DataSet::key(number);
        match (found, number < self.first) {
            (None, false) => bail!("the key {key} is missing"),
            (Some(_), true) => bail!("the key {key} was not deleted"),
            (Some(value), false) if self.value(number) != value => bail!("the key {key} has the wrong value"),
            (Some(_), false) | (None, true) => Ok(()),
        }
    }

    fn has_new_value(&self, number: u64) -> bool {
        self.is_overwritten && number.is_multiple_of(2)
    }

    fn value(&self, number: u64) -> Bytes {
        self.data.value(if self.has_new_value(number) { self.data.keys + number } else { number })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    type Store = BTreeMap<Bytes, Bytes>;

    /// 4,096 keys, so that the samples are a subset.
    fn content() -> Content {
        Content::new(DataSet::text_bytes(8 << 20).with_value_bytes(2048))
    }

    fn verify(content: &Content, store: &Store) -> Result<(), String> {
        let check = |number| content.check(number, store.get(DataSet::key(number).as_bytes()).map(|value| &**value));
        content.samples().try_for_each(check).map_err(|error| error.to_string())
    }

    #[test]
    fn the_load_writes_every_key_once_in_scattered_order() {
        let batches: Vec<_> = content().batches().collect();
        assert!(batches.iter().all(|batch| batch.len() == 128 && !batch.is_sorted()));
        assert_eq!((batches.len(), Store::from_iter(batches.concat()).len(), content().mib()), (32, 4096, 8.0));
    }

    #[test]
    fn the_samples_detect_a_lost_load_overwrite_or_deletion() {
        let mut content = content();
        let mut store = Store::new();
        assert!(verify(&content, &store).unwrap_err().contains("is missing"));
        store.extend(content.batches().flatten());
        verify(&content, &store).unwrap();

        content.overwrite_half();
        assert!(verify(&content, &store).unwrap_err().contains("wrong value"));
        assert_eq!(content.batches().flatten().count(), 2048);
        store.extend(content.batches().flatten());
        verify(&content, &store).unwrap();

        content.delete_most();
        assert!(verify(&content, &store).unwrap_err().contains("not deleted"));
        let mut store = store.split_off(content.first_key().as_bytes());
        assert_eq!(store.len(), 410);
        verify(&content, &store).unwrap();
        store.pop_first();
        assert!(verify(&content, &store).unwrap_err().contains("is missing"), "one key too many was deleted");
    }
}
