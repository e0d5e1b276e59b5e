//! Interning. A state of the search holds small ids instead of shards and messages, and results are cached by them.

use std::hash::Hash;

use foldhash::HashMap;

/// The index of a value in its [`Table`].
pub(crate) type Id = u32;

/// Gives equal values the same id.
pub(crate) struct Table<T, Key = T> {
    values: Vec<T>,
    ids: HashMap<Key, Id>,
}

/// A table of values that cannot be hashed. It compares their debug output.
pub(crate) type DebugTable<T> = Table<T, String>;

impl<T, Key> Default for Table<T, Key> {
    fn default() -> Self {
        Self { values: Vec::new(), ids: HashMap::default() }
    }
}

impl<T, Key: Hash + Eq> Table<T, Key> {
    pub(crate) fn get(&self, id: Id) -> &T {
        self.values.get(id as usize).expect("the id is from this table")
    }

    fn insert(&mut self, key: Key, value: T) -> Id {
        *self.ids.entry(key).or_insert_with(|| {
            self.values.push(value);
            (self.values.len() - 1) as Id
        })
    }
}

impl<T: Clone + Hash + Eq> Table<T> {
    pub(crate) fn intern(&mut self, value: T) -> Id {
        self.ids.get(&value).copied().unwrap_or_else(|| self.insert(value.clone(), value))
    }
}

impl<T: std::fmt::Debug> DebugTable<T> {
    pub(crate) fn intern_by_debug(&mut self, value: T) -> Id {
        self.insert(format!("{value:?}"), value)
    }
}

/// A set of the first 256 ids.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct IdSet([u64; 4]);

impl IdSet {
    pub(crate) fn insert(&mut self, id: Id) {
        *self.0.get_mut(id as usize / 64).expect("a configuration has at most 256 messages") |= 1 << (id % 64);
    }

    pub(crate) fn contains(&self, id: Id) -> bool {
        self.0.get(id as usize / 64).is_some_and(|word| word >> (id % 64) & 1 == 1)
    }

    pub(crate) fn for_each(&self, mut visit: impl FnMut(Id)) {
        for (mut word, first) in self.0.into_iter().zip((0..).step_by(64)) {
            while word != 0 {
                visit(first + word.trailing_zeros());
                word &= word - 1;
            }
        }
    }
}
