//! Recognizes the keys that one commit has deleted, for readers that replay the journal.
//!
//! The journal lists only keys, so a reader must look each one up in the history, with a new iterator. The old versions
//! of a deleted range are neighbours, however. Once a reader has met a deletion, it therefore checks the following keys
//! with one iterator, which usually moves by one row and reads no blob.
//!
//! Invariants: this is only a shortcut. A key that it does not recognize needs the reader's full lookup.
//!
//! Not here: those full lookups (`catch_up` for native watches, `etcd::events` for etcd's).

use kv_env::{BoundedIterator, IteratorOptions};
use kv_proto::timestamp::Timestamp;
use rocksdb::Snapshot;

use crate::data_engine::error::DataError;
use crate::data_engine::keys;
use crate::data_engine::options::Table;
use crate::data_engine::read::ReadView;
use crate::data_engine::rows::read_version;
use crate::data_engine::scan_cursor::SKIPPED_PER_MOVE_MAX;

/// Follows the keys of all extents.
const HISTORY_END: [u8; keys::ID_BYTES + 1] = [u8::MAX; keys::ID_BYTES + 1];

/// A position in the history. It is fastest for ascending keys, but accepts any order.
pub(in crate::data_engine) struct DeletionCursor<'s> {
    view: &'s ReadView,
    snapshot: &'s Snapshot<'s>,
    /// Opened on first use, because most pages have no commit with several deletions.
    rows: Option<BoundedIterator<'s>>,
    /// The size of the checked keys' rows.
    pub(in crate::data_engine) read_bytes: usize,
}

impl<'s> DeletionCursor<'s> {
    pub(in crate::data_engine) fn new(view: &'s ReadView, snapshot: &'s Snapshot<'s>) -> Self {
        Self { view, snapshot, rows: None, read_bytes: 0 }
    }

    /// Returns true if `commit` has deleted the key, and the key is still absent at `position`. May also return false
    /// for such a key if it was written again later. Blocking.
    pub(in crate::data_engine) fn is_deleted(
        &mut self,
        key: &[u8],
        commit: Timestamp,
        position: Timestamp,
    ) -> Result<bool, DataError> {
        let (view, snapshot, store) = (self.view, self.snapshot, self.view.store());
        if let Some(row) = view.latest(snapshot, key)? {
            self.read_bytes += row.len();
            if read_version(&row)?.0.commit <= position {
                return Ok(false);
            }
        }
        let rows = self.rows.get_or_insert_with(|| {
            let skipped_max = SKIPPED_PER_MOVE_MAX as u64;
            let options = IteratorOptions { skipped_max, fills_cache: view.fills_cache(), omits_blobs: true };
            BoundedIterator::new(store.db(), store.table(Table::History), Some(snapshot), &[0], &HISTORY_END, options)
        });
        let extent = view.areas().of(key);
        let ended = keys::history(extent, key, commit);
        if rows.row().is_none_or(|(found, _)| found != ended) {
            rows.seek(&ended);
        }
        let Some((_, row)) = rows.row().filter(|(found, _)| *found == ended) else {
            return store.checked(rows.stop_key()).map(|_| false);
        };
        self.read_bytes += row.len();
        rows.step();
        // A later version of the key may be the one that the commit has written.
        let versions = keys::history_prefix(extent, key);
        Ok(match rows.row() {
            Some((next, _)) => !next.starts_with(&versions),
            None => store.checked(rows.stop_key())?.is_none_or(|stop| !stop.starts_with(&versions)),
        })
    }
}
