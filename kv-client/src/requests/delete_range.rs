//! Deletes a prefix or range by sending steps until the node returns no cursor.
//!
//! Invariants: each step is a write with its own sequence, so no key is counted twice; once a step has deleted keys,
//! an error has an unknown outcome.
//!
//! Not here: listing the keys and dividing them into transactions, which the node does.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::timestamp::Timestamp;

use super::scan_plan::Bounds;
use crate::data::Data;
use crate::error::{Error, Result};
use crate::execute::{Kind, Operation, Target};
use crate::scope::Scope;

/// Deletes the keys of a prefix or range. Watches see each key's deletion. Leases, locks and consumer groups are kept.
///
/// Up to 4,095 keys, 1 MiB of keys and 64 shards are deleted in one commit; see [`RangeDeleted::atomic`]. A Redis
/// keyspace fails with `REFUSED`. Requires feature level 14.
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// let result = client.delete_prefix("tmp/").await?;
/// println!("{} keys deleted", result.deleted);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a request does nothing before it is awaited"]
pub struct DeleteRange {
    scope: Arc<Scope>,
    bounds: Bounds,
    all: bool,
    dry_run: bool,
    timeout: Option<Duration>,
}

/// The result of a range deletion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeDeleted {
    /// The number of keys that were deleted, or that a dry run found.
    pub deleted: u64,
    /// Whether the deletion was one transaction. That transaction is serializable in a range keyspace and within one
    /// hash tag. In other ranges it deletes one consistent listing, and a key that is created meanwhile may survive.
    pub atomic: bool,
    /// The timestamp of the last commit, or 0 if nothing was committed.
    pub version: Timestamp,
}

/// A range deletion that failed, possibly midway. Repeat the request to delete the remaining keys.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{error}{}", progress(*deleted))]
pub struct DeleteRangeError {
    /// The number of keys that the completed steps deleted. The failed step may have deleted more.
    pub deleted: u64,
    /// The error of the failed step, with the outcome of the whole deletion.
    pub error: Error,
}

fn progress(deleted: u64) -> String {
    if deleted == 0 { String::new() } else { format!(" (keys already deleted: at least {deleted})") }
}

impl DeleteRangeError {
    /// Creates the error of a deletion that failed after deleting this many keys.
    #[must_use]
    pub fn new(deleted: u64, error: Error) -> Self {
        Self { deleted, error: if deleted == 0 { error } else { error.with_outcome(Outcome::Unknown) } }
    }

    /// Returns [`Outcome::NotApplied`] only if no key was or will be deleted.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        self.error.outcome()
    }
}

impl From<DeleteRangeError> for Error {
    fn from(failed: DeleteRangeError) -> Self {
        failed.error
    }
}

impl DeleteRange {
    fn new(scope: &Arc<Scope>, bounds: Bounds) -> Self {
        Self { scope: scope.clone(), bounds, all: false, dry_run: false, timeout: None }
    }

    pub(crate) fn prefix(scope: &Arc<Scope>, prefix: Data) -> Self {
        Self::new(scope, Bounds { prefix: prefix.0, ..Bounds::default() })
    }

    pub(crate) fn range(scope: &Arc<Scope>, start: Data, end: Data) -> Self {
        Self::new(scope, Bounds { start: start.0, end: end.0, ..Bounds::default() })
    }

    pub(crate) fn all(scope: &Arc<Scope>) -> Self {
        Self { all: true, ..Self::new(scope, Bounds::default()) }
    }

    /// Counts the keys instead of deleting them.
    pub fn dry_run(mut self) -> Self {
        self.dry_run = true;
        self
    }

    /// Overrides the client's timeout for each step, including retries.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Runs the deletion, and calls `progress` with the number of keys so far after each step but the last.
    ///
    /// # Errors
    /// Fails in the same cases as awaiting the request.
    pub async fn with_progress(self, progress: impl FnMut(u64)) -> Result<RangeDeleted, DeleteRangeError> {
        self.run_steps(|cursor| self.step(cursor, self.timeout), progress).await
    }

    /// Runs the deletion. `send` sends the step at a cursor.
    pub(crate) async fn run_steps<F: Future<Output = Result<pb::DeleteRangeResponse>>>(
        &self,
        send: impl Fn(Bytes) -> F,
        mut progress: impl FnMut(u64),
    ) -> Result<RangeDeleted, DeleteRangeError> {
        if !self.all && self.bounds == Bounds::default() {
            let invalid = ServiceError::invalid("prefix", "or a bound must not be empty: delete_all deletes every key");
            return Err(self.failure(Error::foreseen(invalid), 0));
        }
        let mut total = RangeDeleted::default();
        let mut cursor = Bytes::new();
        loop {
            let step = send(cursor).await.map_err(|error| self.failure(error, total.deleted))?;
            total.deleted += step.deleted;
            total.version = total.version.max(Timestamp(step.commit_timestamp));
            if step.cursor.is_empty() {
                return Ok(RangeDeleted { atomic: step.atomic, ..total });
            }
            progress(total.deleted);
            cursor = step.cursor;
        }
    }

    pub(crate) async fn step(&self, cursor: Bytes, timeout: Option<Duration>) -> Result<pb::DeleteRangeResponse> {
        let message = |header| {
            Request::DeleteRange(pb::DeleteRangeRequest {
                header: Some(header),
                start: self.bounds.start.clone(),
                end: self.bounds.end.clone(),
                prefix: self.bounds.prefix.clone(),
                all: self.all,
                cursor: cursor.clone(),
                dry_run: self.dry_run,
            })
        };
        let (start, _) = self.bounds.ends();
        let operation = Operation {
            target: Target::Near(&start),
            kind: if self.dry_run { Kind::Read } else { Kind::Write },
            deadline: self.scope.deadline(timeout),
            message: &message,
        };
        let answer = self.scope.execute(operation).await?;
        super::response!(answer.response, DeleteRange)
    }

    fn failure(&self, error: Error, deleted: u64) -> DeleteRangeError {
        DeleteRangeError::new(if self.dry_run { 0 } else { deleted }, error)
    }
}

impl IntoFuture for DeleteRange {
    type Output = Result<RangeDeleted, DeleteRangeError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.with_progress(|_| {}))
    }
}
