//! Commits one run of a transaction, or validates the reads of a run that writes nothing.
//!
//! Invariants: a violated bound or a failed required condition is reported only if the run's reads are still valid.
//!
//! Not here: repeating a run (`run`).

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_proto::pb::v1 as pb;
use kv_proto::timestamp::Timestamp;

use super::Transaction;
use crate::data::{Consistency, Data, Entry};
use crate::error::{Error, Result};
use crate::requests::add::{AddError, OutOfBounds};
use crate::requests::batch::{self, Added, BatchResult, Spans};
use crate::requests::batch_get::{self, BatchGet, Read};
use crate::service_error::ServiceError;

/// The result of a commit whose requests succeeded.
pub(super) enum CommitResult {
    /// Has the version of the writes, or 0 without writes.
    Committed(Timestamp),
    /// A read is no longer valid.
    Conflict,
    OutOfBounds(OutOfBounds),
}

impl Transaction {
    /// Fails with `REFUSED` if a required condition does not hold.
    pub(super) async fn commit(&self) -> Result<CommitResult> {
        let batch = {
            let state = self.state.lock();
            if state.is_torn {
                return Ok(CommitResult::Conflict);
            }
            (!state.is_read_only()).then(|| (state.read_conditions(), state.required.clone(), state.operations()))
        };
        let Some((mut conditions, required, operations)) = batch else {
            return Ok(if self.holds().await? {
                CommitResult::Committed(Timestamp(0))
            } else {
                CommitResult::Conflict
            });
        };
        let reads = conditions.len();
        conditions.extend(required);
        let refusal = match self.write(&conditions, &operations).await {
            Ok(BatchResult::Applied { .. }) if operations.is_empty() => {
                return Ok(CommitResult::Committed(Timestamp(0)));
            }
            Ok(BatchResult::Applied { version, .. }) => return Ok(CommitResult::Committed(version)),
            Ok(BatchResult::Refused { condition, .. }) => match conditions.get(condition) {
                Some(failed) if condition >= reads => Err(refused(failed)),
                Some(_) | None => return Ok(CommitResult::Conflict),
            },
            Err(AddError::OutOfBounds(mut violation)) => {
                let puts = operations.iter().take_while(|write| write.as_add().is_none()).count();
                violation.operation = violation.operation.saturating_sub(puts);
                Ok(CommitResult::OutOfBounds(violation))
            }
            Err(AddError::Failed(error)) => return Err(error),
        };
        // Across shards, the node reports whichever failure it finds first.
        if reads == 0 || self.holds_at_once().await? { refusal } else { Ok(CommitResult::Conflict) }
    }

    async fn write(
        &self,
        conditions: &[pb::Condition],
        operations: &[pb::WriteOperation],
    ) -> Result<BatchResult, AddError> {
        let deadline = self.deadline();
        let written =
            batch::write_with_values(self.target(), Spans::Any, self.reserve, conditions, operations, deadline);
        written.await.map(|Added { result, .. }| result)
    }

    /// Returns whether all reads are consistent with one point in time. A single request always is.
    pub(super) async fn holds(&self) -> Result<bool> {
        let (reads, requests, ranges) = {
            let state = self.state.lock();
            if state.is_torn {
                return Ok(false);
            }
            (state.reads.clone(), state.requests, state.ranges.len())
        };
        if requests < 2 || self.snapshot.is_some() {
            return Ok(true);
        }
        if ranges > 0 {
            return self.holds_at_once().await;
        }
        let keys = reads.keys().cloned().collect();
        let found = match batch_get::read(&self.scope, keys, Consistency::Linearizable, self.deadline()).await? {
            Read::Done(found) => found,
            Read::Regroup(_) | Read::Halve(_) => return self.holds_apart(reads).await,
        };
        let mut now = found.into_iter().map(Entry::from).map(|entry| (entry.key, entry.version));
        // Both are in the order of the keys.
        Ok(reads.into_values().flatten().all(|then| now.next() == Some((then.key, then.version)))
            && now.next().is_none())
    }

    /// Validates reads that span several shards or responses. If every key has the same version on a second read, all
    /// were valid when that read began. A key that is missing twice may have existed in between, which requires atomic
    /// validation.
    async fn holds_apart(&self, reads: BTreeMap<Bytes, Option<Entry>>) -> Result<bool> {
        let keys = reads.keys().cloned().map(Data).collect();
        let now = BatchGet::new(&self.scope, keys).timeout(self.deadline().remaining()).await?;
        let version = |entry: &Option<Entry>| entry.as_ref().map(|entry| entry.version);
        if !reads.values().map(version).eq(now.iter().map(version)) {
            return Ok(false);
        }
        if reads.values().all(Option::is_some) {
            return Ok(true);
        }
        self.holds_at_once().await
    }

    /// Validates the reads atomically through the shards' logs. A read-only run with too many conditions counts as a
    /// conflict, so that it reruns on a snapshot.
    async fn holds_at_once(&self) -> Result<bool> {
        let conditions = self.state.lock().read_conditions();
        match self.write(&conditions, &[]).await.map_err(Error::from) {
            Err(Error::Service { error: ServiceError::Invalid { .. }, .. }) if self.state.lock().is_read_only() => {
                Ok(false)
            }
            held => Ok(held?.applied()),
        }
    }
}

fn refused(condition: &pb::Condition) -> Error {
    let why = format!("a required condition on key \"{}\" does not hold", condition.key.escape_ascii());
    Error::foreseen(ServiceError::Refused { why, force: String::new() })
}
