//! Bulk writes for imports and restores: collects writes into groups, sends each group to all its shards in parallel,
//! and reduces the shards' responses to one report.
//!
//! A group is not atomic. After a failure, the caller can send it again from the write that the report names.
//!
//! Invariants:
//! - every write before [`GroupFailure::index`] was applied;
//! - if the outcome of any shard's writes is unknown, the reported error says so.
//!
//! Not here: splitting a batch by shard (`requests::batch`); rate limits and the order of groups (the callers).

use kv_proto::errors::Outcome;
use kv_proto::limits::BATCH_BYTES_MAX;

use crate::error::Error;
use crate::requests::{BatchResult, SpreadBatch, SpreadPart};

/// Enough writes to fill a log entry in each shard.
const GROUP_WRITES_MAX: usize = 2048;

/// A group is full at this size, which bounds memory whatever the size of the input.
const GROUP_FULL_BYTES: usize = BATCH_BYTES_MAX / 2;

/// Consecutive writes that are sent together. `T` is the caller's representation of a write.
#[derive(Clone, Debug)]
pub struct WriteGroup<T> {
    writes: Vec<T>,
    bytes: usize,
}

impl<T> Default for WriteGroup<T> {
    fn default() -> Self {
        Self { writes: Vec::new(), bytes: 0 }
    }
}

impl<T> WriteGroup<T> {
    /// Splits writes into groups of at most `bytes_max` bytes, in order. A larger write gets a group of its own.
    pub fn split(writes: Vec<T>, bytes_max: usize, size: impl Fn(&T) -> usize) -> Vec<Self> {
        let mut groups = Vec::<Self>::new();
        for write in writes {
            let bytes = size(&write);
            match groups.last_mut() {
                Some(group) if !group.is_full() && group.bytes + bytes <= bytes_max => group.push(write, bytes),
                Some(_) | None => groups.push(Self { writes: vec![write], bytes }),
            }
        }
        groups
    }

    /// Appends a write of the given size, even if the group is full.
    pub fn push(&mut self, write: T, bytes: usize) {
        self.writes.push(write);
        self.bytes += bytes;
    }

    /// Returns whether the group should be sent before more writes are added.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.writes.len() >= GROUP_WRITES_MAX || self.bytes >= GROUP_FULL_BYTES
    }

    /// Returns the total size of the writes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the writes in the order in which they were added.
    #[must_use]
    pub fn writes(&self) -> &[T] {
        &self.writes
    }

    /// Consumes the group and returns its writes.
    #[must_use]
    pub fn into_writes(self) -> Vec<T> {
        self.writes
    }
}

/// The result of sending one group.
#[derive(Clone, Debug, Default, PartialEq)]
#[must_use = "some writes may have failed"]
pub struct GroupReport {
    /// The number of writes that are known to be applied, including those after a failed write.
    pub applied: u64,
    /// The number of applied deletes that found a key.
    pub deleted: u64,
    /// Set unless every write was applied.
    pub failure: Option<GroupFailure>,
}

/// Where and why a group failed.
#[derive(Clone, Debug, PartialEq)]
pub struct GroupFailure {
    /// The index in the group of the first write that is not known to be applied.
    pub index: usize,
    /// The first error with an unknown outcome, or else the last error.
    pub error: Error,
}

impl GroupReport {
    fn with_part(mut self, part: SpreadPart) -> Self {
        match part.result {
            Ok(BatchResult::Applied { deleted, .. }) => {
                self.applied += part.operations.len() as u64;
                self.deleted += u64::from(deleted);
            }
            // A spread batch has no conditions that could fail.
            Ok(BatchResult::Refused { .. }) => {}
            Err(error) => {
                let index = part.operations.into_iter().min().unwrap_or(0);
                self.failure = Some(match self.failure {
                    None => GroupFailure { index, error },
                    Some(earlier) => GroupFailure {
                        index: index.min(earlier.index),
                        error: if earlier.error.outcome() == Outcome::Unknown { earlier.error } else { error },
                    },
                });
            }
        }
        self
    }
}

/// Sends the batch of one group and waits for all its shards.
pub async fn send(batch: SpreadBatch) -> GroupReport {
    match batch.await {
        Ok(parts) => parts.into_iter().fold(GroupReport::default(), GroupReport::with_part),
        Err(error) => GroupReport { failure: Some(GroupFailure { index: 0, error }), ..GroupReport::default() },
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kv_proto::timestamp::Timestamp;

    use super::*;

    #[test]
    fn groups_are_bounded_and_keep_the_order_of_writes() {
        let split = |sizes, bytes_max| -> Vec<Vec<usize>> {
            WriteGroup::split(sizes, bytes_max, |size| *size).into_iter().map(WriteGroup::into_writes).collect()
        };
        assert_eq!(split(vec![1, 10, 4, 6, 20, 2], 10), [vec![1], vec![10], vec![4, 6], vec![20], vec![2]]);
        assert_eq!(split(vec![1; 5000], 5000).iter().map(Vec::len).collect::<Vec<_>>(), [2048, 2048, 904]);
        assert_eq!(split(vec![GROUP_FULL_BYTES, 1], usize::MAX).len(), 2);
        assert!(split(vec![], 10).is_empty());
    }

    #[test]
    fn a_report_names_the_first_failed_write_and_never_hides_an_unknown_outcome() {
        let error = |outcome| Error::DeadlineExceeded { timeout: Duration::ZERO, attempts: 1, outcome, last: None };
        let applied = BatchResult::Applied { version: Timestamp(1), deleted: 1 };
        let mut parts = [
            SpreadPart { operations: vec![0, 1, 6], result: Ok(applied) },
            SpreadPart { operations: vec![2, 5], result: Err(error(Outcome::NotApplied)) },
            SpreadPart { operations: vec![3], result: Err(error(Outcome::Unknown)) },
            SpreadPart { operations: vec![4], result: Err(error(Outcome::NotApplied)) },
        ];
        for _ in 0..parts.len() {
            let report = parts.iter().cloned().fold(GroupReport::default(), GroupReport::with_part);
            let failure = Some(GroupFailure { index: 2, error: error(Outcome::Unknown) });
            assert_eq!(report, GroupReport { applied: 3, deleted: 1, failure });
            parts.rotate_left(1);
        }
    }
}
