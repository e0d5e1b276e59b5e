//! Converts the reads and buffered writes of an execution round into one conditional write batch.

use super::Db;
use crate::rows::{Batch, Edit, Fence, Sort, head_key};
use crate::value::Value;

/// The writes and conditions that a round produced.
pub(crate) struct RoundWrites {
    pub(crate) batch: Batch,
    /// The pages and owner rows of new values. Nothing references them until the batch is applied.
    pub(crate) unseen: Vec<Edit>,
    pub(crate) saw_expired: bool,
}

impl Db {
    /// Returns the number of keys accessed and the size of their data in memory.
    pub(crate) fn weight(&self) -> (usize, usize) {
        (self.heads.len() + self.edits.len(), self.source.data_bytes())
    }

    pub(crate) fn flush(mut self) -> RoundWrites {
        self.store_field_expiry();
        let fences = self.absence_fences().collect();
        let mut batch = Batch { conditions: Vec::new(), fences, edits: self.edits };
        if let Some(listing) = self.complete_listing {
            batch.fences.push(Fence::NoOtherKeys);
            batch.conditions.extend(listing.bookmark);
        }
        batch.conditions.extend(self.functions.and_then(|registry| registry.condition()));
        batch.conditions.extend(self.script_versions);
        batch.edits.reserve(self.changed_keys);
        let mut unseen = Vec::new();
        for (key, head) in self.heads {
            let row = head_key(&key);
            batch
                .conditions
                .extend(head.read.map(|version| (row.clone(), Some(version).filter(|version| *version != 0))));
            if !head.is_changed {
                continue;
            }
            let value = head.value.map(|value| {
                let Value::Collection(collection) = &value else { return value.encode(&mut batch.edits) };
                if !collection.has_pages() {
                    collection.assign_new_id(&key);
                }
                let owner = collection.id().key(Sort::Owner, None);
                let had_pages = collection.has_pages();
                let edits = if had_pages { &mut batch.edits } else { &mut unseen };
                let first = edits.len();
                let encoded = value.encode(edits);
                // Write the owner row before the pages, so that the sweep can find them if the batch never commits.
                let has_new_owner = if had_pages { head.is_renamed } else { edits.len() > first };
                if has_new_owner {
                    edits.insert(first, Edit::put(owner, key.clone()));
                }
                encoded
            });
            batch.edits.push(Edit { key: row, value, expires: head.expires });
        }
        RoundWrites { batch, unseen, saw_expired: self.saw_expired }
    }
}
