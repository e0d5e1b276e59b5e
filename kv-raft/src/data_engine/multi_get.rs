//! Serves independent point reads, of any replicas of a node, with one RocksDB `MultiGet`.
//!
//! Invariants: each read has the result and the effect on the caches of a [`ReadView::get`]; a read with an invalid key
//! or view fails alone.
//!
//! Not here: reading several keys from one state (`read`); choosing the reads of a batch (kv-node, `disk_reads`).

use bytes::Bytes;
use rocksdb::ReadTier;

use super::cache_stats::thread_block_lookups;
use super::error::DataError;
use super::options::Table;
use super::read::ReadView;
use crate::command::Versioned;

/// A read of the latest version of a key.
pub struct PointRead {
    /// The replica's state.
    pub view: ReadView,
    /// The encoded key.
    pub key: Bytes,
}

/// Returns the results of `reads` in their order. All views must belong to one engine. Blocking: RocksDB reads the
/// missing blocks one after another.
#[must_use]
pub fn multi_get(reads: &[PointRead]) -> Vec<Result<Option<Versioned>, DataError>> {
    let store = match reads {
        [] => return Vec::new(),
        // A `MultiGet` of one key costs more than a Get.
        [PointRead { view, key }] => return vec![view.get(key)],
        [first, ..] => first.view.store(),
    };
    assert!(reads.iter().all(|read| std::ptr::eq(read.view.store(), store)), "the views belong to one engine");
    let mut stored = Vec::with_capacity(reads.len());
    let look_up = |PointRead { view, key }: &PointRead| {
        view.look_up(key, ReadTier::All, |key| {
            stored.push(key);
            Ok(None)
        })
    };
    let in_memory: Vec<_> = reads.iter().map(look_up).collect();
    let blocks_before = thread_block_lookups();
    let rows = store.db().batched_multi_get_cf(store.table(Table::Latest), stored.iter().map(|key| &key.key), false);
    store.rows().counters.miss(rows.len() as u64, blocks_before);
    let mut rows = stored.iter().zip(rows);
    let mut results = Vec::with_capacity(reads.len());
    for (PointRead { view, .. }, found) in reads.iter().zip(in_memory) {
        let row = found.transpose().unwrap_or_else(|| {
            let (key, row) = rows.next().expect("MultiGet has a result for each key that was not in memory");
            view.accept(key, row)
        });
        results.push(row.map(|row| row.filter(|row| view.is_alive(row))));
    }
    results
}
