//! Checks Log Matching: if two logs contain an entry with the same index and term, then the logs are identical in all
//! entries up through the given index.
//!
//! By induction, it is enough that every copy of an entry has the same payload and the same predecessor.

use std::collections::HashMap;

use kv_proto::ids::ShardId;
use kv_raft::types::{Entry, LogId};

use super::{Verdict, digest};

/// The payload checksum and the predecessor of each entry, from the first log that appended it.
#[derive(Debug, Default)]
pub(super) struct LogMatching(HashMap<(ShardId, String), (u32, Option<LogId>)>);

impl LogMatching {
    /// Checks an entry that was appended to a log whose last entry was `before`.
    pub(super) fn appended(&mut self, shard: ShardId, entry: &Entry, before: Option<LogId>) -> Verdict {
        let now = (digest(entry), before);
        let first = self.0.entry((shard, entry.log_id.to_string())).or_insert(now);
        if *first == now {
            return Ok(());
        }
        Err(format!("logs differ at {}: {now:?} here, {first:?} elsewhere", entry.log_id))
    }
}
