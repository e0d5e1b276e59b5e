//! Keys at which RocksDB's automatic compactions start a new SST file, so that no output file spans them.
//!
//! Not here: choosing the keys (kv-raft, `data_engine::sorted_run`); the partitioner that RocksDB calls (tables.cc).

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

/// The most boundaries that are kept. An obsolete one costs only an additional file.
const BOUNDARIES_MAX: usize = 16;

/// The most recently set boundaries of a column family, one for each owner. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct FileBoundaries(Arc<Mutex<VecDeque<Boundary>>>);

#[derive(Debug)]
struct Boundary {
    owner: u64,
    key: Vec<u8>,
}

impl FileBoundaries {
    /// Moves an owner's boundary. Compactions that start later put no keys below `key` in one file with `key` or above.
    pub fn set(&self, owner: u64, key: &[u8]) {
        let mut boundaries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        boundaries.retain(|boundary| boundary.owner != owner);
        boundaries.push_front(Boundary { owner, key: key.to_vec() });
        boundaries.truncate(BOUNDARIES_MAX);
    }

    /// Returns the lowest boundary above `key`, or an empty key if there is none.
    pub(crate) fn first_above(&self, key: &[u8]) -> Vec<u8> {
        let boundaries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let above = boundaries.iter().map(|boundary| boundary.key.as_slice()).filter(|boundary| *boundary > key);
        above.min().unwrap_or_default().to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_boundary_of_each_recent_owner_is_kept() {
        let boundaries = FileBoundaries::default();
        for (owner, key) in [(1, b"b"), (2, b"f"), (1, b"d")] {
            boundaries.set(owner, key);
        }
        assert_eq!([b"a", b"d", b"f"].map(|key| boundaries.first_above(key)), [b"d".as_slice(), b"f", b""]);
        (3..=BOUNDARIES_MAX as u64 + 1).for_each(|owner| boundaries.set(owner, b"z"));
        assert_eq!([b"a", b"d"].map(|key| boundaries.first_above(key)), [b"d", b"z"]);
    }
}
