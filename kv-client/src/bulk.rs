//! Bulk writes and reads for imports, restores, exports and backups.
//!
//! The caller collects writes into groups, which bound its memory. [`Limiter::write_all`] sends a group in batches of
//! the size that the cluster currently takes in good time, each to all its shards in parallel, and reduces the
//! responses to one report. A group is not atomic. After a failure, the caller can send it again from the write that
//! the report names.
//!
//! Invariants:
//! - every write before [`GroupFailure::index`] was applied;
//! - the writes of one key within a group are applied in order;
//! - if the outcome of any shard's writes is unknown, the reported error says so.
//!
//! Not here: choosing the sizes (`window`); splitting a batch by shard (`requests::batch`); groups in key order
//! (`sorted`); rate limits (the callers).

mod sorted;
mod limiter;
mod window;

use std::collections::VecDeque;

use bytes::Bytes;
use kv_proto::errors::Outcome;
use kv_proto::limits::BATCH_BYTES_MAX;
use kv_proto::pb::v1::KeyValue;
use tokio::time::Instant;

pub use self::limiter::{ENTRY_COST_BYTES, Limiter};
use self::limiter::{Sender, first_batch};
use self::sorted::Turn;
pub use self::sorted::{SortedWriter, is_worth_sorting};
use self::window::GROWTH_MAX;
use crate::error::{Error, Result};
use crate::keyspace::Keyspace;
use crate::maintenance::as_maintenance;
use crate::requests::{
    Batch, BatchGet, BatchResult, Cursor, DeleteRange, DeleteRangeError, RangeDeleted, Scan, SpreadBatch, SpreadPart,
};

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

/// Sends one batch as it is, and waits for all its shards.
pub async fn send(batch: SpreadBatch) -> GroupReport {
    send_parts(batch).await.into_iter().fold(GroupReport::default(), GroupReport::with_part)
}

async fn send_parts(batch: SpreadBatch) -> Vec<SpreadPart> {
    let operations = (0..batch.len()).collect();
    batch.await.unwrap_or_else(|error| vec![SpreadPart { operations, result: Err(error) }])
}

impl Limiter {
    /// Creates a limiter with the timeout of the keyspace's client.
    #[must_use]
    pub fn for_keyspace(keyspace: &Keyspace) -> Self {
        Self::new(keyspace.0.core.timeouts.request)
    }

    /// Writes a group as maintenance, in one batch after another, and stops at the first failure. `size` returns the
    /// bytes of a write's key and value, and `add` adds the write to a batch as exactly one operation.
    pub async fn write_all<T>(
        &self,
        keyspace: &Keyspace,
        writes: &[T],
        size: impl Fn(&T) -> usize,
        add: impl Fn(Batch, &T) -> Batch,
    ) -> GroupReport {
        write_batches(&self.sender(), keyspace, writes, size, add, None).await
    }

    /// Like [`DeleteRange::with_progress`], but as maintenance and with this limiter's timeouts and repeats. The node
    /// chooses the size of each step.
    ///
    /// # Errors
    /// If the range is invalid, or a step fails.
    pub async fn delete_range(
        &self,
        delete: &DeleteRange,
        progress: impl FnMut(u64),
    ) -> Result<RangeDeleted, DeleteRangeError> {
        let step = |cursor: Bytes| self.run(0, move |timeout| delete.step(cursor.clone(), Some(timeout)));
        as_maintenance(delete.run_steps(step, progress)).await
    }

    /// Reads the page of a scan at `cursor`, with at most `entries_max` entries. Returns them and the next cursor.
    ///
    /// # Errors
    /// If the request fails.
    pub async fn read_page(
        &self,
        scan: &Scan,
        entries_max: usize,
        cursor: Option<Cursor>,
    ) -> Result<(Vec<KeyValue>, Option<Cursor>)> {
        self.read(|bytes, timeout| {
            let scan = scan.clone().page_size(entries_max.min(bytes / ENTRY_COST_BYTES)).page_bytes(bytes);
            let request = scan.timeout(timeout).page(cursor.clone());
            async move {
                let (entries, next) = request.in_full().await?;
                let bytes = entries.iter().map(cost).sum();
                Ok(((entries, next), bytes))
            }
        })
        .await
    }
}

/// Writes a group in one batch after another. The batches ask for ingestion while the group holds a `turn`.
async fn write_batches<T>(
    sender: &Sender<'_>,
    keyspace: &Keyspace,
    writes: &[T],
    size: impl Fn(&T) -> usize,
    add: impl Fn(Batch, &T) -> Batch,
    mut turn: Option<Turn<'_>>,
) -> GroupReport {
    let mut total = GroupReport::default();
    let mut waiting: VecDeque<(usize, &T)> = writes.iter().enumerate().collect();
    while let Some(&(first, _)) = waiting.front() {
        let choose = |bytes_max| first_batch(waiting.iter().map(|(_, write)| size(write)), bytes_max);
        let (count, permit) = match sender.admit_batch(choose).await {
            Ok(admitted) => admitted,
            Err(error) => return GroupReport { failure: Some(GroupFailure { index: first, error }), ..total },
        };
        let sent: Vec<_> = waiting.drain(..count).collect();
        let batch = sent.iter().fold(keyspace.batch(), |batch, (_, write)| add(batch, write));
        let batch = batch.spread().ingesting(turn.is_some()).timeout(permit.timeout);
        if let Some(turn) = turn.as_mut().filter(|_| waiting.is_empty()) {
            turn.pass_on();
        }
        let began = Instant::now();
        let parts = as_maintenance(send_parts(batch)).await;
        // The batch fits into one request, so the writes of one key are in one part and stay in order.
        for position in failed_positions(&parts).into_iter().rev() {
            sent.get(position).into_iter().for_each(|write| waiting.push_front(*write));
        }
        let report = parts.into_iter().fold(GroupReport::default(), GroupReport::with_part);
        total.applied += report.applied;
        total.deleted += report.deleted;
        let Some(failure) = report.failure else {
            permit.succeed();
            let bytes = sent.iter().map(|(_, write)| size(write)).sum();
            turn = turn.and_then(|turn| turn.after_batch(count, bytes, began.elapsed()));
            continue;
        };
        if let Err(error) = permit.fail(failure.error).await {
            let index = waiting.front().map_or(first, |(index, _)| *index);
            return GroupReport { failure: Some(GroupFailure { index, error }), ..total };
        }
    }
    total
}

/// Returns the positions in the batch of the writes that failed, in ascending order.
fn failed_positions(parts: &[SpreadPart]) -> Vec<usize> {
    let failed = parts.iter().filter(|part| part.result.is_err());
    let mut positions: Vec<usize> = failed.flat_map(|part| part.operations.iter().copied()).collect();
    positions.sort_unstable();
    positions
}

fn cost(entry: &KeyValue) -> usize {
    entry.key.len() + entry.value.len() + ENTRY_COST_BYTES
}

/// Reads a long list of keys in requests whose size it predicts from the previous response.
#[derive(Clone, Debug)]
pub struct KeyReader {
    limiter: Limiter,
    keys_max: usize,
    previous_keys: usize,
    previous_bytes: usize,
}

impl KeyReader {
    /// Creates a reader whose requests have at most `keys_max` keys.
    #[must_use]
    pub fn new(limiter: Limiter, keys_max: usize) -> Self {
        // The first value may be large, so the first request has a single key.
        Self { limiter, keys_max, previous_keys: 0, previous_bytes: 0 }
    }

    /// Reads the first of the keys, at least one, with the request that `get` builds. Returns their entries in order.
    ///
    /// # Errors
    /// If the request fails.
    pub async fn read_some(
        &mut self,
        keys: &[Bytes],
        get: impl Fn(Vec<Bytes>) -> BatchGet,
    ) -> Result<Vec<Option<KeyValue>>> {
        let read = self.limiter.read(|bytes, timeout| {
            let request = get(keys.iter().take(self.keys_within(bytes)).cloned().collect()).timeout(timeout);
            async move {
                let entries = request.in_full().await?;
                let bytes = entries.iter().map(|entry| entry.as_ref().map_or(ENTRY_COST_BYTES, cost)).sum();
                Ok(((entries, bytes), bytes))
            }
        });
        let (entries, bytes) = read.await?;
        self.previous_keys = entries.len();
        self.previous_bytes = bytes;
        Ok(entries)
    }

    fn keys_within(&self, bytes: usize) -> usize {
        let fitting = bytes.saturating_mul(self.previous_keys) / self.previous_bytes.max(1);
        fitting.min(self.previous_keys * GROWTH_MAX).min(self.keys_max).max(1)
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
    fn the_number_of_keys_per_read_follows_the_size_of_their_values() {
        let keys = |previous_keys, previous_bytes| {
            let reader = KeyReader::new(Limiter::new(Duration::ZERO), 500);
            KeyReader { previous_keys, previous_bytes, ..reader }.keys_within(100_000)
        };
        assert_eq!(
            [keys(0, 0), keys(1, 100), keys(400, 40_000), keys(50, 500_000), keys(1, 1 << 20)],
            [1, 4, 500, 10, 1]
        );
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
