//! Reads several keys with RocksDB's `MultiGet`: independent point reads of any replicas of a node ([`multi_get`]), or
//! keys of one replica from one state ([`ReadView::get_many`]).
//!
//! Invariants: an independent read has the result and the effect on the caches of a [`ReadView::get`], and fails alone
//! if its key or view is invalid.
//!
//! Not here: single keys and their versions (`read`); choosing the reads of a batch (kv-node, `disk_reads`).

use bytes::Bytes;
use kv_proto::timestamp::Timestamp;
use rocksdb::{DBPinnableSlice, ReadOptions, ReadTier, Snapshot};

use super::cache_stats::thread_block_lookups;
use super::error::DataError;
use super::options::{BLOB_BYTES_MIN, Table};
use super::read::ReadView;
use super::rows::{to_shared, to_versioned};
use super::write_buffer::Buffered;
use crate::command::Versioned;

/// RocksDB divides a longer `MultiGet` into parts of this many keys.
const KEYS_PER_CALL_MAX: usize = 32;

/// For each key, its row or deletion if the write buffer has one.
type BufferedRows = Vec<Option<Option<Bytes>>>;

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

impl ReadView {
    /// Reads several keys from one state, the latest or that at `at`, in request order. It stops when the keys found
    /// and their values exceed `bytes_max`, so the result can be shorter than `keys`.
    pub fn get_many(
        &self,
        keys: &[&[u8]],
        at: Option<Timestamp>,
        bytes_max: usize,
    ) -> Result<Vec<Option<Versioned>>, DataError> {
        keys.iter().try_for_each(|key| self.within(key))?;
        at.map_or(Ok(()), |at| self.readable(at))?;
        let (snapshot, buffered) = match at {
            Some(_) => (self.snapshot()?, vec![None; keys.len()]),
            None => self.latest_state(keys)?,
        };
        self.check_current()?;
        let unbuffered: Vec<&[u8]> =
            keys.iter().zip(&buffered).filter(|(_, row)| row.is_none()).map(|(key, _)| *key).collect();
        let mut unread = unbuffered.as_slice();
        let mut stored = Vec::new().into_iter();
        let mut found = Vec::with_capacity(keys.len());
        let mut bytes = 0;
        for (key, buffered) in keys.iter().zip(buffered) {
            self.check_cancelled()?;
            let version = if let Some(row) = buffered {
                row.map(to_shared).transpose()?
            } else {
                if stored.len() == 0 {
                    let count = keys_per_call(bytes_max - bytes, self.store().may_have_large_rows());
                    let (next, rest) = unread.split_at(count.min(unread.len()));
                    stored = self.latest_rows(&snapshot, next)?.into_iter();
                    unread = rest;
                }
                let row = stored.next().expect("each key that is not buffered has a result");
                match at {
                    Some(at) => self.version_from(&snapshot, key, row.as_deref(), at, &mut 0)?,
                    None => row.as_deref().map(to_versioned).transpose()?,
                }
            };
            let version = version.filter(|row| at.map_or_else(|| self.is_alive(row), |at| row.ends.is_alive(at)));
            bytes += version.as_ref().map_or(0, |version| key.len() + version.value.len());
            if bytes > bytes_max {
                break;
            }
            found.push(version);
        }
        at.map_or(Ok(()), |at| self.readable(at))?;
        Ok(found)
    }

    /// Returns a RocksDB snapshot and the buffered rows of `keys`. They are consistent, because the lock blocks new
    /// rows and a row leaves the buffer only after RocksDB has it.
    fn latest_state(&self, keys: &[&[u8]]) -> Result<(Snapshot<'_>, BufferedRows), DataError> {
        let replica_state = self.replica_state();
        let take = || {
            let write_buffer = replica_state.write_buffer.read();
            let rows = keys.iter().map(|key| match write_buffer.get(&self.latest_key(key)) {
                Buffered::Row(row) => Some(Some(row)),
                Buffered::InSortedRun => None,
                Buffered::Absent => Some(None),
            });
            rows.collect::<Option<_>>().map(|rows| (self.store().db().snapshot(), rows))
        };
        loop {
            let state = if self.heeds_locks() { replica_state.locks.between(keys, take) } else { Ok(take()) };
            match state.map_err(DataError::Locked)? {
                Some(state) => return Ok(state),
                None => replica_state.write_out(self.store())?,
            }
        }
    }

    /// Like [`ReadView::latest`], for several keys.
    fn latest_rows<'s>(
        &'s self,
        snapshot: &'s Snapshot<'_>,
        keys: &[&[u8]],
    ) -> Result<Vec<Option<DBPinnableSlice<'s>>>, DataError> {
        if let [key] = keys {
            return Ok(vec![self.latest(snapshot, key)?]);
        }
        let store = self.store();
        let keys: Vec<_> = keys.iter().map(|key| self.latest_key(key)).collect();
        let mut options = ReadOptions::default();
        options.set_snapshot(snapshot);
        let rows = store.db().batched_multi_get_cf_opt(store.table(Table::Latest), &keys, false, &options);
        rows.into_iter().map(|row| store.checked(row)).collect()
    }
}

/// Returns how many keys one `MultiGet` may read, so that its rows exceed `bytes_left` by at most one row.
fn keys_per_call(bytes_left: usize, may_have_large_rows: bool) -> usize {
    let row_bytes_max = if may_have_large_rows { kv_proto::etcd::VALUE_BYTES_MAX } else { BLOB_BYTES_MIN };
    (bytes_left / row_bytes_max + 1).min(KEYS_PER_CALL_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_reads_at_most_one_row_beyond_the_size_limit() {
        let limits = [0, 16 << 10, 3 << 20, usize::MAX];
        assert_eq!(limits.map(|bytes| keys_per_call(bytes, false)), [1, 3, 32, 32]);
        assert_eq!(limits.map(|bytes| keys_per_call(bytes, true)), [1, 1, 3, 32]);
    }
}
