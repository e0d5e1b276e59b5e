//! Copies the versions that commands replace to the history, in bounded memory.
//!
//! A deletion of a few bytes can replace a mebibyte. Once a chunk has collected [`COLLECTED_BYTES_MAX`] of old versions,
//! they go to RocksDB ahead of the chunk's other changes. That is safe (docs/adr/0078):
//! - an old version states when a value was current, and its command is already committed;
//! - readers prefer a latest version that was committed by their timestamp, so the early copy changes no result;
//! - after a crash, the entry is applied again and writes the same rows.
//!
//! Invariants: an early row reaches RocksDB after all changes of earlier chunks, so a replayed consistency check, which
//! ends its chunk, never sees one.
//!
//! Not here: deciding which versions to keep (`decide`); reading them (`data_engine::read`).

use kv_proto::timestamp::Timestamp;

use super::decide::Edit;
use super::overlay::Overlay;
use crate::blocking::off_async_threads;
use crate::data_engine::{Areas, Batch, ChunkWrites, Copies, DataError, LocalReplicaState, Store, Table, keys, rows};

/// The size of old versions at which a chunk writes them ahead.
pub(super) const COLLECTED_BYTES_MAX: usize = 2 << 20;

/// Writes the old versions of one chunk.
pub(super) struct HistoryWriter<'s> {
    store: &'s Store,
    replica_state: &'s LocalReplicaState,
    areas: &'s Areas,
    /// The size of the old versions among the chunk's writes.
    collected_bytes: usize,
}

impl<'s> HistoryWriter<'s> {
    pub(super) fn new(store: &'s Store, replica_state: &'s LocalReplicaState, areas: &'s Areas) -> Self {
        Self { store, replica_state, areas, collected_bytes: 0 }
    }

    /// Carries out the [`Edit::Keep`] edits of a command that writes at `commit`. Call it before `overlay` records the
    /// command's other edits. An async thread may call it: its tasks move away for disk reads and for large copies.
    /// `on_kept` receives each key and the size of its old value.
    pub(super) fn keep(
        &mut self,
        overlay: &Overlay<'_, '_>,
        edits: &[Edit<'_>],
        commit: Timestamp,
        changed: &mut ChunkWrites,
        copies: &mut Copies,
        mut on_kept: impl FnMut(&[u8], usize),
    ) -> Result<(), DataError> {
        for edit in edits {
            let Edit::Keep { key } = edit else { continue };
            let found = overlay.read_value(key, |stamp, value| (rows::version(stamp, value), value.len()))?;
            let Some((row, value_bytes)) = found else {
                // Flow control charges a new key like any other, so it must lower the estimate.
                copies.add(1, 0);
                continue;
            };
            on_kept(key, value_bytes);
            let key = keys::history(self.areas.of(key), key, commit);
            copies.add(1, row.len());
            self.collected_bytes += key.len() + row.len();
            changed.once.push((Table::History, key, Some(row)));
            if self.collected_bytes >= COLLECTED_BYTES_MAX {
                off_async_threads(|| self.write_ahead(changed))?;
            }
        }
        Ok(())
    }

    fn write_ahead(&mut self, changed: &mut ChunkWrites) -> Result<(), DataError> {
        self.replica_state.write_out(self.store)?;
        let mut batch = Batch::default();
        for (table, key, row) in changed.once.extract_if(.., |(table, _, _)| *table == Table::History) {
            self.store.put(&mut batch, table, key, row.unwrap_or_default());
        }
        self.store.write(batch)?;
        self.store.disk().note_written(self.replica_state.shard, std::mem::take(&mut self.collected_bytes));
        self.store.flush_if_behind()
    }
}
