//! Builders of batch writes: the atomic, conditional [`Batch`], and [`SpreadBatch`], which is split by shard.

use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::StreamExt as _;
use kv_proto::errors::Outcome;
use kv_proto::etcd::lease_ttl_ms;
use kv_proto::ids::LeaseId;
use kv_proto::limits::{ENTRY_OVERHEAD_BYTES, TTL_MS_MAX};
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::write_operation::Operation as Write;
use kv_proto::timestamp::Timestamp;

use super::add::{self, AddError, OutOfBounds};
use super::by_shard::by_shard;
use super::either::Either;
use super::expiry::{after, at, with};
use super::fan_out::{Demand, FanOut, WRITE_BYTES_MAX};
use crate::data::{Data, Entry};
use crate::error::{Error, Result};
use crate::execute::{Deadline, Kind, Operation, Target};
use crate::routes::Routes;
use crate::scope::Scope;
use crate::service_error::ServiceError;
use kv_proto::pb::v1::pipeline_call::Request;

/// An atomic batch: if all conditions hold, all writes are applied; otherwise none is. Keys may be in any shards, but a
/// single shard is cheapest. In a hash keyspace, keys with one hash tag, such as `{user1}:name` and `{user1}:mail`,
/// share a shard. For bulk loads see [`Batch::spread`].
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// use kv_client::BatchResult;
///
/// let result = client
///     .batch()
///     .require_absent("{order7}:state")
///     .put("{order7}:state", "open")
///     .put("{order7}:items", "3")
///     .delete("{order7}:draft")
///     .await?;
/// if let BatchResult::Refused { condition, current } = result {
///     println!("condition {condition} did not hold: {current:?}");
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a request does nothing before it is awaited"]
pub struct Batch {
    scope: Arc<Scope>,
    conditions: Vec<pb::Condition>,
    operations: Vec<pb::WriteOperation>,
    timeout: Option<Duration>,
}

/// The result of a batch. A failed condition is a result, not an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BatchResult {
    /// All conditions held; all writes are applied.
    Applied {
        /// The version of every key it wrote.
        version: Timestamp,
        /// How many deletes found a key.
        deleted: u32,
    },
    /// A condition did not hold; nothing changed.
    Refused {
        /// Position of the first such condition, in the order they were required.
        condition: usize,
        /// The current entry of that condition's key, if the key exists.
        current: Option<Entry>,
    },
}

impl BatchResult {
    /// Returns whether the batch was applied.
    #[must_use]
    pub fn applied(&self) -> bool {
        match self {
            Self::Applied { .. } => true,
            Self::Refused { .. } => false,
        }
    }
}

/// The result of [`Batch::with_values`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Added {
    /// Whether the conditions held.
    pub result: BatchResult,
    /// The counter's value after each add, in the order of the adds. Empty if a condition failed.
    pub values: Vec<i64>,
}

impl Batch {
    pub(crate) fn new(scope: &Arc<Scope>) -> Self {
        Self { scope: scope.clone(), conditions: vec![], operations: vec![], timeout: None }
    }

    fn require(mut self, key: Data, expected: Expected) -> Self {
        self.conditions.push(pb::Condition { key: key.0, expected: Some(expected) });
        self
    }

    /// Requires that the key does not exist.
    pub fn require_absent(self, key: impl Into<Data>) -> Self {
        self.require(key.into(), Expected::Exists(false))
    }

    /// Requires that the key exists.
    pub fn require_exists(self, key: impl Into<Data>) -> Self {
        self.require(key.into(), Expected::Exists(true))
    }

    /// Requires that the key holds exactly this value.
    pub fn require_value(self, key: impl Into<Data>, value: impl Into<Data>) -> Self {
        self.require(key.into(), Expected::Value(value.into().0))
    }

    /// Requires that the key was last written at this version.
    pub fn require_version(self, key: impl Into<Data>, version: Timestamp) -> Self {
        self.require(key.into(), Expected::CommitTimestamp(version.0))
    }

    /// Writes a key.
    pub fn put(mut self, key: impl Into<Data>, value: impl Into<Data>) -> Self {
        self.operations.push(put(key.into().0, value.into().0, None));
        self
    }

    /// Writes a key with a TTL.
    pub fn put_for(self, key: impl Into<Data>, value: impl Into<Data>, ttl: Duration) -> Self {
        self.put_until(key, value, after(ttl))
    }

    /// Writes a key with an expiry time. A past time deletes the key.
    pub fn put_expiring(self, key: impl Into<Data>, value: impl Into<Data>, time: SystemTime) -> Self {
        self.put_until(key, value, at(time))
    }

    /// Writes a key that is attached to a lease.
    pub fn put_leased(self, key: impl Into<Data>, value: impl Into<Data>, lease: impl Into<LeaseId>) -> Self {
        self.put_until(key, value, with(lease.into()))
    }

    /// Copies an entry of one etcd keyspace into another, which should be a standby or be restoring. A key keeps its
    /// lease, `create_revision` and `version`. A lease keeps its id, and its TTL starts when the keyspace opens.
    ///
    /// Needs permission to write the whole keyspace. Check first that the cluster has feature level 23, because nodes
    /// of earlier releases make an ordinary put of it.
    pub fn put_etcd_copy(mut self, entry: pb::KeyValue) -> Self {
        let expiry = if entry.is_lease() {
            Some(pb::Expiry { when: Some(When::LeaseMs(lease_ttl_ms(&entry.value).clamp(1, TTL_MS_MAX))) })
        } else {
            (entry.lease_id != 0).then(|| with(LeaseId(entry.lease_id)))
        };
        let etcd = Some(entry.etcd.unwrap_or_default());
        let put = pb::PutOperation { key: entry.key, value: entry.value, expiry, etcd };
        self.operations.push(pb::WriteOperation { operation: Some(Write::Put(put)) });
        self
    }

    pub(crate) fn put_until(mut self, key: impl Into<Data>, value: impl Into<Data>, expiry: pb::Expiry) -> Self {
        self.operations.push(put(key.into().0, value.into().0, Some(expiry)));
        self
    }

    /// Deletes a key.
    pub fn delete(mut self, key: impl Into<Data>) -> Self {
        self.operations
            .push(pb::WriteOperation { operation: Some(Write::Delete(pb::DeleteOperation { key: key.into().0 })) });
        self
    }

    /// Adds to a [counter](crate::Increment) without conflicting with other adds. If the conditions hold but the sum is
    /// outside `bounds`, the whole batch fails. Requires feature level 24.
    ///
    /// ```no_run
    /// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
    /// use kv_client::AddError;
    ///
    /// match client.batch().add("{bank}:ann", -30, 0..).add("{bank}:bob", 30, ..).with_values().await {
    ///     Ok(added) => println!("the new balances are {:?}", added.values),
    ///     Err(AddError::OutOfBounds(account)) => println!("ann has only {}", account.current),
    ///     Err(AddError::Failed(error)) => return Err(error),
    /// }
    /// # Ok(()) }
    /// ```
    pub fn add(mut self, key: impl Into<Data>, delta: i64, bounds: impl RangeBounds<i64>) -> Self {
        self.operations.push(add::operation(key.into().0, delta, &bounds, None));
        self
    }

    /// Like [`Batch::add`], and sets the key's TTL if the add creates it. An existing key keeps its expiry.
    pub fn add_for(mut self, key: impl Into<Data>, delta: i64, bounds: impl RangeBounds<i64>, ttl: Duration) -> Self {
        self.operations.push(add::operation(key.into().0, delta, &bounds, Some(after(ttl))));
        self
    }

    /// Sends the batch, and also returns the new values of its counters.
    ///
    /// # Errors
    /// Distinguishes a violated bound from other errors. Awaiting the batch itself reports it as `REFUSED`.
    pub async fn with_values(self) -> Result<Added, AddError> {
        let deadline = self.scope.deadline(self.timeout);
        Box::pin(write_with_values(&self.scope, Spans::Any, 0, &self.conditions, &self.operations, deadline)).await
    }

    /// Adds an else branch, as in an etcd transaction: `other` is applied atomically if a condition fails.
    ///
    /// ```no_run
    /// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
    /// let taken = client.batch().put("seat/7/refused", "ann");
    /// let result = client.batch().require_absent("seat/7").put("seat/7", "ann").otherwise(taken).await?;
    /// println!("{}", if result.succeeded { "booked" } else { "already taken" });
    /// # Ok(()) }
    /// ```
    pub fn otherwise(self, other: Self) -> Either {
        Either::new(self, other)
    }

    pub(super) fn into_parts(self) -> (Arc<Scope>, Vec<pb::Condition>, Vec<pb::WriteOperation>, Option<Duration>) {
        (self.scope, self.conditions, self.operations, self.timeout)
    }

    /// Returns the batch's keyspace.
    pub(crate) fn keyspace(&self) -> &Scope {
        &self.scope
    }

    /// Returns the number of conditions.
    pub(crate) fn conditions(&self) -> usize {
        self.conditions.len()
    }

    /// Returns the number of writes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.operations.len()
    }

    /// Returns whether the batch has no writes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// Splits the batch by shard and by request limits, for bulk loads. Each part is atomic, but the whole is **not**:
    /// some parts may be applied while others fail.
    pub fn spread(self) -> SpreadBatch {
        SpreadBatch { batch: self, spans: Spans::One }
    }

    async fn run(self) -> Result<BatchResult> {
        let deadline = self.scope.deadline(self.timeout);
        write(&self.scope, Spans::Any, &self.conditions, &self.operations, deadline).await
    }
}

super::request!(Batch -> BatchResult);

fn put(key: Bytes, value: Bytes, expiry: Option<pb::Expiry>) -> pb::WriteOperation {
    pb::WriteOperation { operation: Some(Write::Put(pb::PutOperation { key, value, expiry, etcd: None })) }
}

/// Whether a batch may span shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Spans {
    /// One shard only; otherwise the batch fails with `CROSS_SHARD`.
    One,
    /// One shard only, whose replicas are asked to ingest the batch.
    OneIngesting,
    Any,
}

/// Returns the approximate last key of a range condition, which shows whether the range reaches other shards.
fn end_of_range(condition: &pb::Condition) -> Option<&Bytes> {
    static LAST: Bytes = Bytes::from_static(&[u8::MAX]);
    let Some(Expected::NoOthersBefore(before)) = &condition.expected else { return None };
    Some(if before.is_empty() { &LAST } else { before })
}

async fn write(
    scope: &Scope,
    spans: Spans,
    conditions: &[pb::Condition],
    operations: &[pb::WriteOperation],
    deadline: Deadline,
) -> Result<BatchResult> {
    Ok(write_with_values(scope, spans, 0, conditions, operations, deadline).await?.result)
}

pub(super) async fn write_with_values(
    scope: &Scope,
    spans: Spans,
    reserve: u64,
    conditions: &[pb::Condition],
    operations: &[pb::WriteOperation],
    deadline: Deadline,
) -> Result<Added, AddError> {
    let read = conditions.iter().flat_map(|condition| [&condition.key].into_iter().chain(end_of_range(condition)));
    let keys: Vec<&Bytes> = read.chain(operations.iter().map(pb::WriteOperation::key)).collect();
    if keys.is_empty() {
        return Err(Error::foreseen(ServiceError::invalid("operations", "a batch needs at least one operation")).into());
    }
    let message = |header| {
        let conditions = conditions.to_vec();
        let operations = operations.to_vec();
        let header = Some(pb::RequestHeader { reserve, ingest: spans == Spans::OneIngesting, ..header });
        Request::BatchWrite(pb::BatchWriteRequest { header, conditions, operations })
    };
    let target = if spans == Spans::Any { Target::Spread(&keys) } else { Target::Keys(&keys) };
    let operation = Operation { target, kind: Kind::Write, deadline, message: &message };
    let answer = scope.execute(operation).await;
    let answer = if operations.is_empty() { answer.map_err(Error::of_no_write) } else { answer }?;
    let response = super::response!(answer.response, BatchWrite)?;
    if let Some(violation) = response.bound_violation {
        return Err(AddError::OutOfBounds(OutOfBounds::of(*violation, operations).after(answer.attempts)));
    }
    let result = if response.succeeded {
        BatchResult::Applied { version: Timestamp(response.commit_timestamp), deleted: response.deleted }
    } else {
        let condition = usize::try_from(response.failed_condition).unwrap_or(usize::MAX);
        BatchResult::Refused { condition, current: response.current.map(Entry::from) }
    };
    Ok(Added { result, values: response.values })
}

/// A batch that is atomic only within each part. Resolves to the result of each part. The parts of one shard are
/// written in order, but a part with an unknown outcome may still be applied after later ones.
#[derive(Clone, Debug)]
#[must_use = "a request does nothing before it is awaited"]
pub struct SpreadBatch {
    batch: Batch,
    spans: Spans,
}

/// The result of one part of a spread batch.
#[derive(Clone, Debug)]
pub struct SpreadPart {
    /// Positions in the batch of the writes in this part.
    pub operations: Vec<usize>,
    /// The result of these writes.
    pub result: Result<BatchResult>,
}

impl SpreadBatch {
    /// Overrides the client's timeout for the whole batch, including retries.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.batch.timeout = Some(timeout);
        self
    }

    /// Chooses whether each part asks its shard for ingestion.
    pub(crate) fn ingesting(self, ingests: bool) -> Self {
        Self { spans: if ingests { Spans::OneIngesting } else { Spans::One }, ..self }
    }

    pub(crate) fn len(&self) -> usize {
        self.batch.len()
    }

    async fn run(self) -> Result<Vec<SpreadPart>> {
        let Batch { scope, conditions, operations, timeout } = self.batch;
        if !conditions.is_empty() {
            return Err(Error::usage(
                "a spread batch takes no conditions: they could hold in one shard and not in another",
            ));
        }
        if operations.iter().any(|write| write.as_add().is_some()) {
            return Err(Error::usage("a spread batch takes no adds: a bound must be able to refuse the whole batch"));
        }
        let scope = &scope;
        let deadline = scope.deadline(timeout);
        let mut waiting: Vec<(usize, pb::WriteOperation)> = operations.into_iter().enumerate().collect();
        let mut done = vec![];
        while !waiting.is_empty() {
            let routes = scope.known_routes(deadline).await?;
            let shards = by_shard(&routes, std::mem::take(&mut waiting), |(_, write)| (write.key(), bytes_of(write)));
            let mut fan_out = FanOut::new(WRITE_BYTES_MAX);
            for parts in shards {
                fan_out.add(demand(&routes, &parts), parts);
            }
            let mut writes = fan_out.run(|parts| write_in_order(scope, self.spans, parts, deadline));
            while let Some((written, left)) = writes.next().await {
                done.extend(written);
                waiting.extend(left);
            }
        }
        done.sort_by(|left, right| left.operations.cmp(&right.operations));
        Ok(done)
    }
}

impl std::future::IntoFuture for SpreadBatch {
    type Output = Result<Vec<SpreadPart>>;
    type IntoFuture = futures::future::BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

type Part = Vec<(usize, pb::WriteOperation)>;

/// In an encrypted keyspace each value grows before the limit of a request is checked.
fn bytes_of(write: &pb::WriteOperation) -> usize {
    write.bytes() + ENTRY_OVERHEAD_BYTES
}

/// Returns the demand of one shard's parts. They are in flight one at a time, so the largest counts.
fn demand(routes: &Routes, parts: &[Part]) -> Demand {
    let key = parts.iter().flatten().next().map(|(_, write)| write.key());
    let sizes = parts.iter().map(|part| part.iter().map(|(_, write)| bytes_of(write)).sum());
    Demand::of(routes, key, sizes.max().unwrap_or(0))
}

/// Writes one shard's parts in order, since they may repeat a key. Also returns the writes to regroup after a shard
/// split.
async fn write_in_order(scope: &Scope, spans: Spans, parts: Vec<Part>, deadline: Deadline) -> (Vec<SpreadPart>, Part) {
    let mut done = vec![];
    let mut parts = parts.into_iter();
    while let Some(part) = parts.next() {
        let (positions, operations): (Vec<_>, Vec<_>) = part.into_iter().unzip();
        match write(scope, spans, &[], &operations, deadline).await {
            // The shard was split first, so regroup this part and the later ones.
            Err(Error::Service { error: ServiceError::CrossShard { .. }, outcome: Outcome::NotApplied, .. }) => {
                return (done, positions.into_iter().zip(operations).chain(parts.flatten()).collect());
            }
            result => done.push(SpreadPart { operations: positions, result }),
        }
    }
    (done, vec![])
}
