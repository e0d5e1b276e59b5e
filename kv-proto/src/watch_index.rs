//! An index from a changed key to the watches that match it. Does no I/O.
//!
//! Invariants: the cost of a lookup does not grow with the number of watches on other keys or prefixes, nor on
//! ranges whose bounds have another common prefix.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;

/// The user keys that a watch covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeySelector {
    /// One key.
    Key(Bytes),
    /// An empty prefix matches all keys.
    Prefix(Bytes),
    /// An inclusive start and an exclusive end. An empty bound means no limit.
    Range(Bytes, Bytes),
}

impl KeySelector {
    /// Returns whether the watch covers `key`.
    #[must_use]
    pub fn takes(&self, key: &[u8]) -> bool {
        match self {
            Self::Key(own) => *own == key,
            Self::Prefix(prefix) => key.starts_with(prefix),
            Self::Range(start, end) => *start <= key && (end.is_empty() || key < *end),
        }
    }
}

/// Watch ids by key or prefix. Each list is sorted, so that removing one of thousands takes no search through them.
#[derive(Debug, Default)]
struct IdTable(HashMap<Bytes, Vec<u64>>);

impl IdTable {
    fn add(&mut self, key: Bytes, id: u64) {
        let ids = self.0.entry(key).or_default();
        ids.insert(ids.partition_point(|known| *known < id), id);
    }

    fn remove(&mut self, key: &[u8], id: u64) {
        let Some(ids) = self.0.get_mut(key) else { return };
        if let Ok(index) = ids.binary_search(&id) {
            ids.remove(index);
        }
        if ids.is_empty() {
            self.0.remove(key);
        }
    }

    fn get(&self, key: &[u8]) -> impl Iterator<Item = u64> {
        self.0.get(key).into_iter().flatten().copied()
    }
}

/// Watch ids by prefix. The prefixes are grouped by length, so that a key needs one lookup per length.
#[derive(Debug, Default)]
struct PrefixTable(BTreeMap<usize, IdTable>);

impl PrefixTable {
    fn add(&mut self, prefix: Bytes, id: u64) {
        self.0.entry(prefix.len()).or_default().add(prefix, id);
    }

    fn remove(&mut self, prefix: &[u8], id: u64) {
        if let Some(table) = self.0.get_mut(&prefix.len()) {
            table.remove(prefix, id);
            if table.0.is_empty() {
                self.0.remove(&prefix.len());
            }
        }
    }

    fn find(&self, key: &[u8], mut found: impl FnMut(u64)) {
        for (length, table) in &self.0 {
            let Some(prefix) = key.get(..*length) else { break };
            table.get(prefix).for_each(&mut found);
        }
    }
}

/// Returns a prefix of every key in a range.
fn common_prefix(start: &Bytes, end: &Bytes) -> Bytes {
    start.slice(..start.iter().zip(end).take_while(|(one, other)| one == other).count())
}

/// Watch ids by key, prefix and range.
#[derive(Debug, Default)]
pub struct Index {
    keys: IdTable,
    prefixes: PrefixTable,
    ranges: BTreeMap<u64, KeySelector>,
    /// The ids of `ranges`, by the common prefix of their bounds.
    range_prefixes: PrefixTable,
}

impl Index {
    /// Adds a watch.
    pub fn add(&mut self, id: u64, selector: &KeySelector) {
        match selector {
            KeySelector::Key(key) => self.keys.add(key.clone(), id),
            KeySelector::Prefix(prefix) => self.prefixes.add(prefix.clone(), id),
            KeySelector::Range(start, end) => {
                self.ranges.insert(id, selector.clone());
                self.range_prefixes.add(common_prefix(start, end), id);
            }
        }
    }

    /// Removes a watch that was added with this selector.
    pub fn remove(&mut self, id: u64, selector: &KeySelector) {
        match selector {
            KeySelector::Key(key) => self.keys.remove(key, id),
            KeySelector::Prefix(prefix) => self.prefixes.remove(prefix, id),
            KeySelector::Range(start, end) => {
                self.ranges.remove(&id);
                self.range_prefixes.remove(&common_prefix(start, end), id);
            }
        }
    }

    /// Calls `found` with the id of every watch that matches `key`.
    pub fn find(&self, key: &[u8], mut found: impl FnMut(u64)) {
        self.keys.get(key).for_each(&mut found);
        self.prefixes.find(key, &mut found);
        self.range_prefixes.find(key, |id| {
            if self.ranges.get(&id).is_some_and(|selector| selector.takes(key)) {
                found(id);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(prop::sample::select(b"ab".to_vec()), 0..4).prop_map(Bytes::from)
    }

    fn selector() -> impl Strategy<Value = KeySelector> {
        prop_oneof![
            key().prop_map(KeySelector::Key),
            key().prop_map(KeySelector::Prefix),
            (key(), key()).prop_map(|(start, end)| KeySelector::Range(start, end)),
        ]
    }

    proptest! {
        #[test]
        fn a_key_finds_the_watches_that_cover_it(
            all in prop::collection::vec((selector(), any::<bool>()), 0..12), keys in prop::collection::vec(key(), 1..8),
        ) {
            let mut index = Index::default();
            let all: Vec<_> = (0..).zip(all).collect();
            all.iter().for_each(|(id, (selector, _))| index.add(*id, selector));
            all.iter().filter(|(_, (_, goes))| *goes).for_each(|(id, (selector, _))| index.remove(*id, selector));
            for key in keys {
                let mut found = Vec::new();
                index.find(&key, |id| found.push(id));
                let takes = all.iter().filter(|(_, (selector, goes))| !goes && selector.takes(&key));
                let expected: BTreeSet<u64> = takes.map(|(id, _)| *id).collect();
                prop_assert_eq!(found.len(), expected.len(), "each once");
                prop_assert_eq!(found.into_iter().collect::<BTreeSet<_>>(), expected);
            }
            all.iter().for_each(|(id, (selector, _))| index.remove(*id, selector));
            let Index { keys, prefixes, ranges, range_prefixes } = index;
            prop_assert!(keys.0.is_empty() && prefixes.0.is_empty() && ranges.is_empty() && range_prefixes.0.is_empty());
        }
    }
}
