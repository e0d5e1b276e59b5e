//! Rewrites RocksDB's files to free garbage, to merge small files, and to replace files with an old storage key
//! (docs/adr/0100). RocksDB's own compactions follow the sizes of levels, and can leave any amount of garbage forever.
//!
//! A `survey` estimates the garbage of each file, the pure `planner` chooses one step, and this module runs the step.
//!
//! Invariants: estimates only choose files, and never decide which rows are dropped; a step is atomic and nothing is
//! stored about it, so the work resumes after a restart; one guard aborts any step before it fills the disk.
//!
//! Not here: when the steps run (kv-node, `node::rewrites`); dropping old versions (`mvcc::gc`).

pub(super) mod survey;
mod usage;
mod planner;
mod blob_moves;
mod merges;
mod files;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::io;
use std::rc::Rc;

use kv_proto::ids::ShardId;

pub use self::files::{ReplicaCompaction, Step, Survey, Usage};
pub use self::planner::{Conditions, Demand, Plan, Planner};
pub use self::usage::DiskUsage;
use super::DataEngine;
use super::options::{TABLE_FILE_BYTES, Table};
use super::space::LARGE_KINDS;
use crate::failpoint;

/// A step checks the free space each time that it has written this much.
const SPACE_CHECK_BYTES: u64 = 256 << 10;

impl DataEngine {
    /// Runs a step, and returns the bytes that it wrote, or `None` if another compaction has taken its files. Fails with
    /// [`io::ErrorKind::StorageFull`], and changes nothing, if fewer than `free_min` bytes of disk would stay free.
    /// Blocking.
    pub fn rewrite(&self, step: &Step, free_min: Option<u64>) -> io::Result<Option<u64>> {
        let engine = self.clone();
        let mut unchecked = SPACE_CHECK_BYTES;
        self.rewrite_while(step, move |bytes| {
            unchecked += bytes;
            let Some(free_min) = free_min.filter(|_| unchecked >= SPACE_CHECK_BYTES) else { return true };
            unchecked = 0;
            engine.free_bytes().is_ok_and(|free| free.saturating_sub(bytes) >= free_min)
        })
    }

    /// Runs a step for as long as `has_space` accepts the size of each write.
    pub(crate) fn rewrite_while(
        &self,
        step: &Step,
        mut has_space: impl FnMut(u64) -> bool + 'static,
    ) -> io::Result<Option<u64>> {
        let _guard = self.0.compacting.lock();
        if self.0.writing_out.is_closed() {
            return Ok(None);
        }
        let store = self.store();
        store.check_healthy()?;
        let written = Rc::new(Cell::new(0));
        let counter = Rc::clone(&written);
        let has_space = Box::new(move |bytes| {
            counter.set(counter.get() + bytes);
            has_space(bytes)
        });
        let compaction = kv_env::rewrite::Compaction {
            files: step.files.clone(),
            level: step.level,
            blob_files: step.blob_files.clone(),
            purges_through: if step.is_purge {
                store.flushed_sequence().min(store.oldest_snapshot_sequence())
            } else {
                0
            },
        };
        let has_run =
            kv_env::rewrite::compact(store.db(), store.table(step.table), &compaction, TABLE_FILE_BYTES, has_space)?;
        store.notice_blobs();
        if !step.blob_files.is_empty() {
            failpoint!("data.relocate");
        }
        Ok(has_run.then(|| written.get()))
    }

    /// Describes the compaction of all flushed rows of these replicas, which also frees garbage that no sample shows.
    /// Blocking.
    #[must_use]
    pub fn replica_compaction(&self, shards: &[ShardId]) -> ReplicaCompaction {
        let store = self.store();
        let mut ranges = Vec::new();
        for replica in shards.iter().filter_map(|shard| self.replica_state(*shard).ok()) {
            for kind in LARGE_KINDS {
                ranges.extend(kind.bounds(&replica.progress()).into_iter().map(|bounds| (kind.table(), bounds)));
            }
        }
        let files = Table::ALL.into_iter().flat_map(|table| store.files(table).tables);
        let newest_file = files.map(|file| file.number).max().unwrap_or(0);
        ReplicaCompaction { ranges, sequence: store.flushed_sequence(), newest_file }
    }
}
