//! A conditional batch with a then branch and an else branch, like an etcd transaction.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::timestamp::Timestamp;

use super::batch::Batch;
use crate::error::{Error, Result};
use crate::execute::{Kind, Operation, Target};
use crate::scope::Scope;

/// A batch with another that is applied if a condition of the first does not hold; see [`Batch::otherwise`].
#[derive(Clone, Debug)]
#[must_use = "a request does nothing before it is awaited"]
pub struct Either {
    scope: Arc<Scope>,
    conditions: Vec<pb::Condition>,
    operations: Vec<pb::WriteOperation>,
    otherwise: Vec<pb::WriteOperation>,
    is_plain: bool,
    timeout: Option<Duration>,
}

/// Which of two batches was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EitherResult {
    /// Whether all conditions held.
    pub succeeded: bool,
    /// The version of every key that was written; 0 if there was nothing to do.
    pub version: Timestamp,
    /// How many deletes found a key.
    pub deleted: u32,
}

impl Either {
    pub(super) fn new(first: Batch, second: Batch) -> Self {
        let (scope, conditions, operations, timeout) = first.into_parts();
        let (_, others, otherwise, _) = second.into_parts();
        Self { scope, conditions, operations, otherwise, is_plain: others.is_empty(), timeout }
    }

    async fn run(self) -> Result<EitherResult> {
        if !self.is_plain {
            return Err(Error::usage(
                "the `otherwise` batch must have no conditions: it is applied when a condition of the first \
                 batch fails",
            ));
        }
        let read = self.conditions.iter().map(|condition| &condition.key);
        let changed = self.operations.iter().chain(&self.otherwise).map(pb::WriteOperation::key);
        let keys: Vec<&Bytes> = read.chain(changed).collect();
        if keys.is_empty() {
            return Err(Error::usage("a batch needs at least one operation"));
        }
        let message = |header| {
            let conditions = self.conditions.clone();
            let operations = self.operations.clone();
            let otherwise = self.otherwise.clone();
            Request::Transact(pb::TransactRequest { header: Some(header), conditions, operations, otherwise })
        };
        let deadline = self.scope.deadline(self.timeout);
        let operation = Operation { target: Target::Spread(&keys), kind: Kind::Write, deadline, message: &message };
        let answer = self.scope.execute(operation).await?;
        let done = super::response!(answer.response, Transact)?;
        let version = Timestamp(done.commit_timestamp);
        Ok(EitherResult { succeeded: done.succeeded, version, deleted: done.deleted })
    }
}

super::request!(Either -> EitherResult);
