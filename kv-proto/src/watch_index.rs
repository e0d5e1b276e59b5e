//! An index from a changed key to the watches that match it. Does no I/O.
//!
//! Invariants: the cost of a lookup does not grow with the number of watches on other keys or prefixes.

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

type Ids = Vec<u64>;

/// Watch ids by key, prefix and range.
#[derive(Debug, Default)]
pub struct Index {
    keys: HashMap<Bytes, Ids>,
    /// Grouped by length, so that a key needs one lookup per length.
    prefixes: BTreeMap<usize, HashMap<Bytes, Ids>>,
    ranges: Vec<(u64, KeySelector)>,
}

fn leave(ids: &mut HashMap<Bytes, Ids>, of: &Bytes, id: u64) {
    if let Some(own) = ids.get_mut(of) {
        own.retain(|known| *known != id);
        if own.is_empty() {
            ids.remove(of);
        }
    }
}

impl Index {
    /// Adds a watch.
    pub fn add(&mut self, id: u64, selector: &KeySelector) {
        match selector {
            KeySelector::Key(key) => self.keys.entry(key.clone()).or_default().push(id),
            KeySelector::Prefix(prefix) => {
                self.prefixes.entry(prefix.len()).or_default().entry(prefix.clone()).or_default().push(id);
            }
            KeySelector::Range(..) => self.ranges.push((id, selector.clone())),
        }
    }

    /// Removes a watch that was added with this selector.
    pub fn remove(&mut self, id: u64, selector: &KeySelector) {
        match selector {
            KeySelector::Key(key) => leave(&mut self.keys, key, id),
            KeySelector::Prefix(prefix) => {
                if let Some(own) = self.prefixes.get_mut(&prefix.len()) {
                    leave(own, prefix, id);
                    if own.is_empty() {
                        self.prefixes.remove(&prefix.len());
                    }
                }
            }
            KeySelector::Range(..) => self.ranges.retain(|(known, _)| *known != id),
        }
    }

    /// Calls `found` with the id of every watch that matches `key`.
    pub fn find(&self, key: &[u8], mut found: impl FnMut(u64)) {
        self.keys.get(key).into_iter().flatten().for_each(|id| found(*id));
        for (length, prefixes) in &self.prefixes {
            let Some(prefix) = key.get(..*length) else { break };
            prefixes.get(prefix).into_iter().flatten().for_each(|id| found(*id));
        }
        self.ranges.iter().filter(|(_, selector)| selector.takes(key)).for_each(|(id, _)| found(*id));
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
            prop_assert!(index.keys.is_empty() && index.prefixes.is_empty() && index.ranges.is_empty());
        }
    }
}
