//! Writes the rows of a write buffer to RocksDB as one batch.
//!
//! Not here: collecting the rows (`write_buffer`); the rows of a bulk load (`sorted_run`).

use std::sync::atomic::Ordering;

use rocksdb::{ColumnFamily, WriteBatch};

use super::error::DataError;
use super::keys;
use super::options::Table;
use super::replica_state::LocalReplicaState;
use super::store::Store;
use super::write_buffer::{BufferedWrites, LatestRow};

impl LocalReplicaState {
    /// Writes `writes`, whose changes to the `latest` table are `rows`, in key order. Blocking.
    pub(super) fn write_batch(
        &self,
        store: &Store,
        writes: &BufferedWrites,
        mut rows: Vec<&LatestRow>,
    ) -> Result<(), DataError> {
        let Some(progress) = &writes.progress else { return Ok(()) };
        // Overestimate slightly, because growing would copy the whole batch.
        let mut batch = WriteBatch::with_capacity_bytes(writes.bytes);
        let latest = store.table(Table::Latest);
        let deletions = rows.iter().filter(|row| row.row().is_none()).count();
        self.deletions.fetch_add(deletions as u64, Ordering::Relaxed);
        let index_rows = self.key_index.record(&writes.indexed, &rows, progress)?;
        // Range tombstones come first: a row that is still in the buffer was written after its range was deleted.
        for (start, end) in &writes.deleted_ranges {
            #[cfg(feature = "sim")]
            crate::simulated::count("range_tombstones");
            batch.delete_range_cf(latest, start, end);
            store.delete_headers(&mut batch, start, end)?;
            rows.retain(|row| row.row().is_some() || !(&start[..]..&end[..]).contains(&row.key()));
        }
        rows.iter().for_each(|row| put_or_delete(&mut batch, latest, row.key(), row.row()));
        store.update_headers(&mut batch, &rows)?;
        let _pending = self.empty_ranges.begin_batch(&rows);
        // Sorted memtable inserts are faster. The sort is stable, so a key's last change still wins.
        let mut others: Vec<_> = writes.once.iter().chain(&index_rows).collect();
        others.sort_by_key(|(table, key, _)| (table, key));
        for (table, key, row) in others {
            put_or_delete(&mut batch, store.table(*table), key, row.as_deref());
        }
        let meta = store.table(Table::Meta);
        for (client, row) in &writes.sessions {
            let key = keys::meta_session(progress.journal.id(), *client);
            put_or_delete(&mut batch, meta, &key, row.as_deref());
        }
        if writes.membership {
            self.put_membership(store, progress, &mut batch);
        }
        if let Some(checked) = writes.quarantined {
            self.put_quarantine(store, checked, &mut batch);
        }
        self.put_applied(store, progress, &mut batch);
        // Keep readers from filling the row cache until RocksDB has the batch.
        let writing = store.rows().begin_write(&self.gate);
        writes.latest.iter().for_each(|row| writing.update(row.key(), row.row()));
        store.write(batch)
    }
}

fn put_or_delete(batch: &mut WriteBatch, table: &ColumnFamily, key: &[u8], row: Option<&[u8]>) {
    match row {
        Some(row) => batch.put_cf(table, key, row),
        None => batch.delete_cf(table, key),
    }
}
