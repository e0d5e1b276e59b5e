//! Strictly serializable transactions with optimistic concurrency control.
//!
//! A transaction records its reads and buffers its writes. It commits them as one batch, on the condition that nothing
//! it read has changed. After a conflict the application's function runs again, until it commits or times out.
//!
//! Invariants: nothing is written unless every read is still valid at commit; an error from the application's function
//! is returned only if the reads that led to it were consistent.
//!
//! Not here: writes whose conditions are known in advance (`batch`).

mod rerun;
mod scan;

use std::collections::{BTreeMap, BTreeSet};
use std::future::IntoFuture;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::future::BoxFuture;
use kv_proto::errors::Outcome;
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::write_operation::Operation as Write;
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use self::scan::Range;
pub use self::scan::TransactionScan;
use super::batch::{self, BatchResult, Spans};
use super::batch_get::{self, BatchGet, Read};
use super::expiry::{after, at};
use super::get::Get;
use crate::data::{Consistency, Data, Entry};
use crate::error::{Error, Result};
use crate::execute::Deadline;
use crate::scope::Scope;
use crate::service_error::ServiceError;

/// The longest backoff before a rerun. The backoff grows exponentially from a hundredth of this.
const BACKOFF_MAX: Duration = Duration::from_millis(100);

/// The handle through which a transaction reads and writes. Clones refer to the same transaction.
///
/// A run may observe keys from different points in time. Such a run never commits, and is repeated.
#[derive(Clone)]
pub struct Transaction {
    scope: Arc<Scope>,
    deadline: Deadline,
    /// The id under which keys are reserved for this run, or 0.
    reserve: u64,
    /// The snapshot to read from, if the previous run was read-only and conflicted.
    at: Option<Timestamp>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// Entries that were prefetched because the previous run used them.
    ahead: BTreeMap<Bytes, Option<Entry>>,
    /// The first result of reading each key.
    reads: BTreeMap<Bytes, Option<Entry>>,
    /// The ranges that were read completely.
    ranges: BTreeSet<Range>,
    /// The number of read requests, each of which is atomic.
    requests: u32,
    /// Whether two reads of a key disagreed, so that this run cannot commit.
    is_torn: bool,
    /// The last write of each key; `None` is a delete.
    writes: BTreeMap<Bytes, Option<BufferedValue>>,
}

/// A value, and when it expires.
type BufferedValue = (Bytes, Option<pb::Expiry>);

impl State {
    /// Returns the result of an earlier read of the key, alone or as part of a range.
    fn read(&self, key: &Bytes) -> Option<Option<&Entry>> {
        let is_absent = || self.ranges.iter().any(|range| range.contains(key));
        self.reads.get(key).map(Option::as_ref).or_else(|| is_absent().then_some(None))
    }

    /// Records a read, and returns the first result for that key.
    fn note(&mut self, key: Bytes, found: Option<Entry>) -> Option<Entry> {
        let Some(before) = self.read(&key).map(Option::<&Entry>::cloned) else {
            return self.reads.entry(key).or_insert(found).clone();
        };
        self.is_torn |= before != found;
        before
    }

    /// Returns the keys and ranges that the next run should reserve. A range is identified by its start key.
    fn needed(&self) -> (BTreeSet<Bytes>, BTreeSet<Bytes>) {
        let is_alone = |key: &&Bytes| !self.ranges.iter().any(|range| range.contains(key));
        let keys = self.reads.keys().chain(self.writes.keys()).filter(is_alone).cloned().collect();
        let first = |range: &Range| if range.start.is_empty() { Bytes::from_static(&[0]) } else { range.start.clone() };
        (keys, self.ranges.iter().map(first).collect())
    }
}

fn own(key: &Bytes, written: Option<&BufferedValue>) -> Option<Entry> {
    written.map(|(value, _)| Entry { key: key.clone(), value: value.clone(), version: Timestamp(0) })
}

fn consistency(at: Option<Timestamp>) -> Consistency {
    at.map_or(Consistency::Linearizable, |at| Consistency::Snapshot { at })
}

impl Transaction {
    fn new(scope: &Arc<Scope>, deadline: Deadline) -> Self {
        Self { scope: scope.clone(), deadline, reserve: 0, at: None, state: Arc::default() }
    }

    /// Reads a key. Reads are repeatable and see the transaction's own writes, which have version 0.
    ///
    /// # Errors
    /// See [`Keyspace::get`](crate::Keyspace::get).
    pub async fn get(&self, key: impl Into<Data>) -> Result<Option<Entry>> {
        let key = key.into().0;
        if let Some(known) = self.known(&key) {
            return Ok(known);
        }
        let ahead = self.state.lock().ahead.remove(&key);
        let found = match ahead {
            Some(found) => found,
            None => {
                let get = Get::new(&self.scope, Data(key.clone())).consistency(consistency(self.at));
                get.timeout(self.deadline.remaining()).await?
            }
        };
        let mut state = self.state.lock();
        state.requests += 1;
        Ok(state.note(key, found))
    }

    /// Scans a range of keys. Any concurrent change in the range, including an insert, is a conflict.
    pub fn scan(&self) -> TransactionScan {
        TransactionScan::new(self)
    }

    fn known(&self, key: &Bytes) -> Option<Option<Entry>> {
        let state = self.state.lock();
        let written = state.writes.get(key).map(|written| own(key, written.as_ref()));
        written.or_else(|| state.read(key).map(Option::<&Entry>::cloned))
    }

    /// Returns the transaction's keyspace.
    pub(crate) fn keyspace(&self) -> &Scope {
        &self.scope
    }

    /// Writes a key, if the transaction commits.
    pub fn put(&self, key: impl Into<Data>, value: impl Into<Data>) {
        self.state.lock().writes.insert(key.into().0, Some((value.into().0, None)));
    }

    /// Writes a key with a TTL that starts at the commit.
    pub fn put_for(&self, key: impl Into<Data>, value: impl Into<Data>, ttl: Duration) {
        self.state.lock().writes.insert(key.into().0, Some((value.into().0, Some(after(ttl)))));
    }

    /// Writes a key that expires at an absolute time, if the transaction commits.
    pub fn put_expiring(&self, key: impl Into<Data>, value: impl Into<Data>, time: SystemTime) {
        self.state.lock().writes.insert(key.into().0, Some((value.into().0, Some(at(time)))));
    }

    /// Deletes a key, if the transaction commits.
    pub fn delete(&self, key: impl Into<Data>) {
        self.state.lock().writes.insert(key.into().0, None);
    }

    /// Commits, and returns the version of the writes (0 without writes), or `None` after a conflict.
    async fn commit(&self) -> Result<Option<Timestamp>> {
        let (conditions, operations) = {
            let state = self.state.lock();
            if state.is_torn {
                return Ok(None);
            }
            let operation = |(key, written): (&Bytes, &Option<BufferedValue>)| {
                let key = key.clone();
                let operation = Some(match written.clone() {
                    Some((value, expiry)) => Write::Put(pb::PutOperation { key, value, expiry, etcd: None }),
                    None => Write::Delete(pb::DeleteOperation { key }),
                });
                pb::WriteOperation { operation }
            };
            (conditions(&state), state.writes.iter().map(operation).collect::<Vec<_>>())
        };
        if operations.is_empty() {
            return Ok(self.holds().await?.then_some(Timestamp(0)));
        }
        match batch::write(&self.scope, Spans::Any, self.reserve, &conditions, &operations, self.deadline).await? {
            BatchResult::Applied { version, .. } => Ok(Some(version)),
            BatchResult::Refused { .. } => Ok(None),
        }
    }

    /// Returns whether all reads are consistent with one point in time. A single request always is.
    async fn holds(&self) -> Result<bool> {
        let (reads, requests, ranges) = {
            let state = self.state.lock();
            if state.is_torn {
                return Ok(false);
            }
            (state.reads.clone(), state.requests, state.ranges.len())
        };
        if requests < 2 || self.at.is_some() {
            return Ok(true);
        }
        if ranges > 0 {
            return self.holds_at_once().await;
        }
        let keys = reads.keys().cloned().collect();
        let found = match batch_get::read(&self.scope, keys, Consistency::Linearizable, self.deadline).await? {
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
        let now = BatchGet::new(&self.scope, keys).timeout(self.deadline.remaining()).await?;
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
        let conditions = conditions(&self.state.lock());
        match batch::write(&self.scope, Spans::Any, self.reserve, &conditions, &[], self.deadline).await {
            Err(Error::Service { error: ServiceError::Invalid { .. }, .. }) if self.state.lock().writes.is_empty() => {
                Ok(false)
            }
            held => Ok(held?.applied()),
        }
    }
}

/// Returns the commit conditions: the keys read are unchanged, and the scanned ranges contain no other keys.
fn conditions(state: &State) -> Vec<pb::Condition> {
    let condition = |(key, found): (&Bytes, &Option<Entry>)| {
        let version = |found: &Entry| Expected::CommitTimestamp(found.version.0);
        let expected = Some(found.as_ref().map_or(Expected::Exists(false), version));
        pb::Condition { key: key.clone(), expected }
    };
    let no_others = |Range { start, end }: &Range| {
        let expected = Some(Expected::NoOthersBefore(end.clone()));
        pb::Condition { key: start.clone(), expected }
    };
    state.reads.iter().map(condition).chain(state.ranges.iter().map(no_others)).collect()
}

/// Runs a transaction. Resolves to the value that the function returned in the committed run.
///
/// The function may run several times, so it must have no side effects. If it returns an error or runs past the
/// timeout, nothing is written. Keys may be in any shards, but a single shard halves the cost. In a hash keyspace, keys
/// with one hash tag, such as `{user1}:name` and `{user1}:mail`, share a shard.
///
/// ```no_run
/// use kv_client::{Client, Error, Transaction};
///
/// async fn pay(bank: Transaction) -> Result<i64, Error> {
///     let number = |entry: Option<kv_client::Entry>| {
///         entry.and_then(|entry| std::str::from_utf8(&entry.value).ok()?.parse().ok()).unwrap_or(0)
///     };
///     let (ann, bob): (i64, i64) = (number(bank.get("{bank}:ann").await?), number(bank.get("{bank}:bob").await?));
///     bank.put("{bank}:ann", (ann - 10).to_string());
///     bank.put("{bank}:bob", (bob + 10).to_string());
///     Ok(ann - 10)
/// }
/// # async fn run(client: Client) -> Result<(), Error> {
/// println!("Ann has {} left", client.transaction(pay).await?);
/// # Ok(()) }
/// ```
#[must_use = "a transaction does nothing before it is awaited"]
pub struct RunTransaction<F> {
    scope: Arc<Scope>,
    run: F,
    timeout: Option<Duration>,
}

impl<F> RunTransaction<F> {
    pub(crate) fn new(scope: &Arc<Scope>, run: F) -> Self {
        Self { scope: scope.clone(), run, timeout: None }
    }

    /// Sets the timeout for all runs together. The default is the client's request timeout.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Runs the transaction and also returns the version of its writes, or 0 if it wrote nothing.
    ///
    /// # Errors
    /// If the function or one of the transaction's requests fails.
    pub async fn versioned<R, T, E>(self) -> Result<(T, Timestamp), E>
    where
        F: Fn(Transaction) -> R,
        R: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        let deadline = self.scope.deadline(self.timeout);
        let mut runs = 0;
        let mut transaction = Transaction::new(&self.scope, deadline);
        let late = |attempts| Error::DeadlineExceeded {
            timeout: deadline.timeout,
            attempts,
            outcome: Outcome::NotApplied,
            last: None,
        };
        loop {
            runs += 1;
            let run = (self.run)(transaction.clone());
            // The timeout also covers waits other than the function's reads.
            let Ok(ran) = timeout(deadline.remaining(), run).await else {
                transaction.end_turn();
                return Err(late(runs).into());
            };
            match ran {
                Ok(done) => {
                    if let Some(next) = transaction.queue_if_hot().await {
                        if transaction.is_outdated_by(&next) {
                            transaction = next;
                            continue;
                        }
                        transaction.reserve = next.reserve;
                    }
                    let committed = transaction.commit().await;
                    if !matches!(committed, Ok(None)) {
                        transaction.clone().end_turn();
                    }
                    if let Some(version) = committed? {
                        transaction.record_commit();
                        return Ok((done, version));
                    }
                }
                Err(error) => {
                    // The error may result from inconsistent reads.
                    let held = transaction.holds().await;
                    if held != Ok(false) {
                        transaction.end_turn();
                        return Err(held.map_or_else(E::from, |_| error));
                    }
                }
            }
            let pause = (BACKOFF_MAX / 100 * 2_u32.saturating_pow(runs)).min(BACKOFF_MAX).mul_f64(rand::random());
            if deadline.remaining() <= pause {
                return Err(late(runs).into());
            }
            if transaction.reserve == 0 {
                sleep(pause).await;
            }
            transaction.clone().end_turn();
            transaction = transaction.again().await?;
        }
    }
}

impl<F, R, T, E> IntoFuture for RunTransaction<F>
where
    F: Fn(Transaction) -> R + Send + Sync + 'static,
    R: Future<Output = Result<T, E>> + Send + 'static,
    T: Send + 'static,
    E: From<Error> + Send + 'static,
{
    type Output = Result<T, E>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { Ok(self.versioned().await?.0) })
    }
}
