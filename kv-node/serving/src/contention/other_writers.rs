//! Notices that other writers change the rows of a Redis queue's rounds: between two attempts, or between a commit and the
//! next round. Of two executors that share a key, one may win every time, so conflicts alone would not tell it. Pure.
//!
//! Not here: where the jobs then go (`contended_slots`).

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher as _};

use kv_proto::slot::Slot;
use kv_values::rows::Batch;

/// Further rows of a round are not remembered.
const ROWS_MAX: usize = 256;

/// What one queue's executor knows of the rows of its last attempt.
#[derive(Default)]
pub struct OtherWriters {
    /// By the hash of their keys, which would otherwise keep their requests in memory.
    rows: BTreeMap<u64, ReadRow>,
    lowest_slot: Option<Slot>,
}

struct ReadRow {
    version: Option<u64>,
    edit: RowEdit,
}

enum RowEdit {
    None,
    Put,
    Delete,
}

fn hash(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    hasher.finish()
}

impl OtherWriters {
    /// Compares the rows that an attempt has read with the state in which the last attempt left them.
    pub fn note_attempt(&mut self, batch: &Batch) {
        let earlier = std::mem::take(&mut self.rows);
        for (key, version) in batch.conditions.iter().take(ROWS_MAX) {
            let id = hash(key);
            if earlier.get(&id).is_some_and(|row| row.version != *version) {
                self.lowest_slot = self.lowest_slot.into_iter().chain([Slot::of(key)]).min();
            }
            self.rows.insert(id, ReadRow { version: *version, edit: RowEdit::None });
        }
        for edit in &batch.edits {
            let kind = if edit.value.is_some() { RowEdit::Put } else { RowEdit::Delete };
            self.rows.entry(hash(&edit.key)).and_modify(|row| row.edit = kind);
        }
    }

    /// Records that the last attempt has committed with this version.
    pub fn note_commit(&mut self, version: u64) {
        for row in self.rows.values_mut() {
            match std::mem::replace(&mut row.edit, RowEdit::None) {
                RowEdit::None => {}
                RowEdit::Put => row.version = Some(version),
                RowEdit::Delete => row.version = None,
            }
        }
    }

    /// Returns whether there is nothing to compare the next round with.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns the lowest slot in which another writer has changed a row. Executors that share several keys so report the
    /// same one.
    #[must_use]
    pub fn lowest_slot(&self) -> Option<Slot> {
        self.lowest_slot
    }

    /// Like [`Self::lowest_slot`], and forgets that slot.
    pub fn take_lowest_slot(&mut self) -> Option<Slot> {
        self.lowest_slot.take()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kv_values::rows::Edit;

    use super::*;

    /// Reads three keys with rising slots. It deletes the first, and writes the others.
    fn attempt(writers: &mut OtherWriters, versions: [Option<u64>; 3]) -> Option<Slot> {
        let keys = ["b", "c", "a"].map(Bytes::from);
        let edit = |key: &Bytes| Edit { key: key.clone(), value: (key != "b").then(Bytes::new), expires: None };
        let conditions = keys.iter().cloned().zip(versions).rev().collect();
        writers.note_attempt(&Batch { conditions, edits: keys.iter().map(edit).collect(), ..Batch::default() });
        writers.take_lowest_slot()
    }

    #[test]
    fn the_lowest_slot_that_changed_between_two_attempts_is_reported() {
        let mut writers = OtherWriters::default();
        assert_eq!(attempt(&mut writers, [Some(1); 3]), None);
        assert_eq!(attempt(&mut writers, [Some(1), None, Some(2)]), Some(Slot::of(b"c")));
    }

    #[test]
    fn an_executor_that_never_conflicts_notices_other_writers_but_not_itself() {
        let mut writers = OtherWriters::default();
        attempt(&mut writers, [Some(1); 3]);
        writers.note_commit(5);
        assert_eq!(attempt(&mut writers, [None, Some(5), Some(5)]), None);
        writers.note_commit(6);
        assert_eq!(attempt(&mut writers, [None, Some(6), Some(7)]), Some(Slot::of(b"a")));
    }
}
