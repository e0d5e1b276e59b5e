//! The Raft log engine. The logs of all replicas on a node share one sequence of segment files and one writer thread,
//! which syncs each batch with one fsync (group commit).
//!
//! ```text
//! openraft -> LogStore (one replica) -> ShardLog (memory: recent entries, vote, pointers)
//!                 |                        ^ durable through ..., callbacks
//!                 v                        |
//!            bounded queue ---> writer thread: gather, one record, one fsync, ACKNOWLEDGED, complete
//!                                                  |
//!                                    segment-1.log, segment-2.log, ... (disk, record, segment)
//! ```
//!
//! The files are append-only. Entries are rewritten only to free an old segment, which an idle shard pins or which has
//! an old storage key. An in-memory index locates each shard's entries. The design follows TiKV's raft-engine, and
//! records are validated like those of SQLite's write-ahead log. Segments may be encrypted (`cipher`), or kept in memory
//! (`file`).
//!
//! Invariants:
//! - A write is acknowledged only after its fsync. After a failed fsync, nothing is acknowledged again.
//! - A shard's changes reach the disk in call order, even within a record, so a truncation is between the entries that
//!   it removes and their replacements.
//! - Each record is synced before the next is written, so a crash can tear only the last one.
//! - A directory opens with every acknowledged write, or fails with an error that names the file. `replay` lists the
//!   checks and their limits.
//!
//! Not here: deciding when to purge (`replica::purge`); the encoding of entries (`codec`).

mod engine;
mod queue;
mod shard;
mod store;
mod writer;
mod sync_time;

mod disk;
mod shard_index;
mod entry_index;
mod read;
mod replay;

mod acknowledged;
mod directory;
mod error;
mod buffer;
mod options;
#[doc(hidden)] // Public for tests/fuzz.
pub mod record;
mod segment;
mod cipher;
mod file;

pub mod metrics;

#[cfg(test)]
pub(crate) mod tests;

pub use engine::{LogEngine, LogOptions, LogWait};
pub use error::{LOG_ENGINE_FAILED, LogError, OpenError};
pub use metrics::LogMetrics;
pub use store::{LogReader, LogStore, READ_BYTES_MAX};
pub(crate) use sync_time::{SyncSample, SyncTime};
