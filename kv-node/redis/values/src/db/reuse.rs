//! Reuses one view of a database for many read-only jobs, which commit nothing.

use super::Db;
use crate::value::Value;

/// The capacity that survives a reset, because clearing a hash table takes time in proportion to its capacity.
const KEPT_KEYS_MAX: usize = 14;

impl Db {
    /// Returns whether the results so far are valid only once the log has recorded a change or an expiry.
    pub(crate) fn needs_log(&self) -> bool {
        self.saw_expired || self.changed_keys > 0 || !self.edits.is_empty()
    }

    /// Returns whether the first key that was read is a large value, which is costly to load again.
    pub(crate) fn first_key_has_pages(&self) -> bool {
        let first = self.heads.first().and_then(|(_, head)| head.value.as_ref());
        matches!(first, Some(Value::Collection(collection)) if collection.has_pages())
    }

    /// Sets the time for the next job. No key may be loaded.
    pub(crate) fn set_now(&mut self, now: u64) {
        self.context.now = now;
    }

    /// Discards all reads and writes.
    pub(crate) fn reset(&mut self) {
        self.heads.clear();
        self.head_indexes.clear();
        self.head_indexes.shrink_to(KEPT_KEYS_MAX);
        self.changed_keys = 0;
        self.lent.clear();
        self.edits.clear();
        self.absences.clear();
        self.saw_expired = false;
        self.functions = None;
        self.end_job();
        self.source.release_all();
    }
}
