//! The choice of where the Raft log and the data engine keep their files.
//!
//! Not here: the interface between the state machine and the data engine (`data_engine`).

use kv_env::keys::StorageKeys;

/// Where an engine keeps its files.
#[derive(Clone, Debug)]
pub enum Storage {
    /// On disk. New files are encrypted whenever there is an active key.
    Disk(StorageKeys),
    /// In memory, until the engine is dropped.
    Memory,
}

impl Default for Storage {
    fn default() -> Self {
        Self::Disk(StorageKeys::default())
    }
}
