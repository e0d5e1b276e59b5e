//! Persists the feature level, the cluster version that gates new formats ([`kv_proto::levels`]), in the data
//! directory.
//!
//! Invariants: a level becomes active only after it is persisted; a build rejects a directory with a level that it does
//! not support; neither the persisted nor the active level ever decreases.
//!
//! Not here: the version of the directory's layout (`layout::migrate`).

use std::sync::atomic::{AtomicU32, Ordering};

use kv_proto::levels::FIRST;
use rocksdb::WriteBatch;

use super::error::{DataError, OpenError};
use super::keys;
use super::options::Table;
use super::store::Store;

/// The supported, persisted and active feature levels.
pub(super) struct Levels {
    /// The highest level that this process supports.
    known: u32,
    noted: AtomicU32,
    in_force: AtomicU32,
}

impl Levels {
    pub(super) fn new(known: u32) -> Self {
        Self { known, noted: AtomicU32::new(FIRST), in_force: AtomicU32::new(FIRST) }
    }
}

impl Store {
    /// Fails if the directory was used at a level that this process does not support.
    pub(super) fn check_level(&self) -> Result<(), OpenError> {
        let levels = self.levels();
        let known = levels.known;
        let found = self.number(keys::META_LEVEL, "feature level")?.unwrap_or(FIRST);
        levels.noted.store(found, Ordering::Release);
        if found <= known { Ok(()) } else { Err(OpenError::Level { dir: self.dir().to_owned(), found, known }) }
    }

    /// Returns the active level. No newer format is stored or sent.
    pub(crate) fn level(&self) -> u32 {
        self.levels().in_force.load(Ordering::Acquire)
    }

    /// Returns whether this process supports `level`.
    #[cfg(feature = "sim")]
    pub(crate) fn knows_level(&self, level: u32) -> bool {
        self.levels().known >= level
    }

    /// Returns the persisted level, up to which the directory may be used.
    pub(crate) fn noted_level(&self) -> u32 {
        self.levels().noted.load(Ordering::Acquire)
    }

    /// Durably records that the directory may be used up to `level`.
    pub(crate) fn note_level(&self, level: u32) -> Result<(), DataError> {
        let Levels { known, noted, .. } = self.levels();
        if level <= self.noted_level() {
            return Ok(());
        }
        if level > *known {
            return Err(DataError::Failed(format!(
                "the cluster is at feature level {level}, but this build supports levels up to {known}: start \
                 a newer build"
            )));
        }
        let mut batch = WriteBatch::default();
        batch.put_cf(self.table(Table::Meta), keys::META_LEVEL, level.to_be_bytes());
        self.write(batch)?;
        self.flush()?;
        noted.fetch_max(level, Ordering::AcqRel);
        self.begin_separating()
    }

    /// Activates `level`, capped at the persisted level.
    pub(crate) fn set_level(&self, level: u32) {
        self.levels().in_force.fetch_max(level.min(self.noted_level()), Ordering::AcqRel);
    }
}
