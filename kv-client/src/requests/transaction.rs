//! Reads and writes that take effect together, as if nobody else did anything meanwhile.
//!
//! A transaction reads as it goes and keeps its writes to itself. To commit, it sends them with the condition that whatever it read is as it
//! was. If that does not hold, all of it runs again, until it holds or the time is up.
//!
//! Invariants: nothing is written unless every read still holds at that moment; a failure of the caller's own is told only if it
//! does as well.
//!
//! Not here: writes with conditions that are known beforehand (batch).

mod scan;

use std::collections::{BTreeMap, BTreeSet};
use std::future::IntoFuture;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use kv_proto::errors::Outcome;
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::pipeline_call::Request;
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
use super::snapshot::TakeSnapshot;
use crate::data::{Consistency, Data, Entry};
use crate::error::{Error, Result};
use crate::execute::{Deadline, Kind, Operation, Target};
use crate::scope::Scope;
use crate::service_error::ServiceError;

/// Longest wait before a transaction runs again; it begins with a hundredth of that.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// How long a transaction waits at most for what only helps it.
const ADVICE: Duration = Duration::from_secs(2);

/// Most keys that are held for a transaction that runs again. One with more takes its chances.
const HELD_MAX: usize = 32;

/// What a transaction is made of; clones are of the same one.
///
/// It may find keys as they were at different moments. Then it does not commit, and runs again.
#[derive(Clone)]
pub struct Transaction {
    scope: Arc<Scope>,
    deadline: Deadline,
    /// If not 0: the keys it is likely to need are held for it.
    reserve: u64,
    /// Reads see a snapshot: the last run read only, and what it read had changed.
    at: Option<Timestamp>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// What was read before it ran, since it was needed the last time.
    ahead: BTreeMap<Bytes, Option<Entry>>,
    /// As found first.
    reads: BTreeMap<Bytes, Option<Entry>>,
    /// Of which all keys were read.
    ranges: BTreeSet<Range>,
    /// How many requests read all this, each at one moment.
    requests: u32,
    /// A key was found otherwise than before: whatever is there when it commits, this run has seen two states.
    is_torn: bool,
    /// The last of each key; None for one that is deleted.
    writes: BTreeMap<Bytes, Option<Written>>,
}

/// A value, and when it expires.
type Written = (Bytes, Option<pb::Expiry>);

impl State {
    /// What a key was when it was read, by itself or as one of a range.
    fn read(&self, key: &Bytes) -> Option<Option<&Entry>> {
        let is_absent = || self.ranges.iter().any(|range| range.contains(key));
        self.reads.get(key).map(Option::as_ref).or_else(|| is_absent().then_some(None))
    }

    /// Keeps what was found of a key, unless it was read before; gives what counts.
    fn note(&mut self, key: Bytes, found: Option<Entry>) -> Option<Entry> {
        let Some(before) = self.read(&key).map(Option::<&Entry>::cloned) else {
            return self.reads.entry(key).or_insert(found).clone();
        };
        self.is_torn |= before != found;
        before
    }

    /// What the next run is likely to need for itself. A range is named by its first key, whichever keys it holds by then.
    fn needed(&self) -> (BTreeSet<Bytes>, BTreeSet<Bytes>) {
        let is_alone = |key: &&Bytes| !self.ranges.iter().any(|range| range.contains(key));
        let keys = self.reads.keys().chain(self.writes.keys()).filter(is_alone).cloned().collect();
        let first = |range: &Range| if range.start.is_empty() { Bytes::from_static(&[0]) } else { range.start.clone() };
        (keys, self.ranges.iter().map(first).collect())
    }
}

fn own(key: &Bytes, written: Option<&Written>) -> Option<Entry> {
    written.map(|(value, _)| Entry { key: key.clone(), value: value.clone(), version: Timestamp(0) })
}

fn consistency(at: Option<Timestamp>) -> Consistency {
    at.map_or(Consistency::Linearizable, |at| Consistency::Snapshot { at })
}

impl Transaction {
    fn new(scope: &Arc<Scope>, deadline: Deadline) -> Self {
        Self { scope: scope.clone(), deadline, reserve: 0, at: None, state: Arc::default() }
    }

    /// The next run. One that only read gets a snapshot. Others wait until it is their turn to have the keys of this run, which are
    /// read ahead.
    async fn again(&self) -> Result<Self> {
        let next = Self::new(&self.scope, self.deadline);
        let ((keys, ranges), writes) = {
            let state = self.state.lock();
            (state.needed(), !state.writes.is_empty())
        };
        if !writes {
            let left = self.deadline.remaining();
            // Where no snapshot can be had now it tries as before.
            let snapshot = TakeSnapshot::new(&self.scope).keep(left).timeout(left.min(ADVICE)).await;
            return Ok(Self { at: snapshot.ok().map(|snapshot| snapshot.timestamp()), ..next });
        }
        if keys.len() + ranges.len() > HELD_MAX {
            return Ok(next);
        }
        let next = Self { reserve: rand::random::<u64>() | 1, ..next };
        // Without its turn it takes its chances.
        let _ = next.turn(keys.union(&ranges).cloned().collect()).await;
        let read = |key: Bytes| {
            let get = Get::new(&self.scope, Data(key.clone())).timeout(self.deadline.remaining());
            let get = get.reserve(next.reserve).into_future();
            async move { Ok::<_, Error>((key, get.await?)) }
        };
        let found = try_join_all(keys.into_iter().map(read)).await?;
        next.state.lock().ahead.extend(found);
        Ok(next)
    }

    /// Waits for its turn; without keys, ends it.
    async fn turn(&self, keys: Vec<Bytes>) -> Result<()> {
        let message = |header| {
            let header = Some(pb::RequestHeader { reserve: self.reserve, ..header });
            Request::TakeTurn(pb::TakeTurnRequest { header, keys: keys.clone() })
        };
        // All ask the same node.
        let place = Bytes::new();
        let (target, kind) = (Target::Key(&place), Kind::reading(Consistency::Linearizable));
        let deadline = Deadline::after(self.deadline.remaining().min(ADVICE));
        self.scope.execute(Operation { target, kind, deadline, message: &message }).await.map(drop)
    }

    /// Others have their turn, without a wait for the answer.
    fn end_turn(self) {
        if self.reserve != 0 {
            let pool = self.scope.core.pool.clone();
            // If it fails, the turn runs out.
            pool.spawn(async move { drop(self.turn(Vec::new()).await) });
        }
    }

    /// Reads a key, as it will be after what this transaction wrote before. What it wrote itself has version 0. A key that is read again
    /// is as it was the first time.
    ///
    /// # Errors
    /// As of [`Keyspace::get`](crate::Keyspace::get).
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

    /// Reads a range of keys, and goes by all of it.
    pub fn scan(&self) -> TransactionScan {
        TransactionScan::new(self)
    }

    fn known(&self, key: &Bytes) -> Option<Option<Entry>> {
        let state = self.state.lock();
        let written = state.writes.get(key).map(|written| own(key, written.as_ref()));
        written.or_else(|| state.read(key).map(Option::<&Entry>::cloned))
    }

    /// Where its keys lie.
    pub(crate) fn keyspace(&self) -> &Scope {
        &self.scope
    }

    /// Writes a key, if the transaction commits.
    pub fn put(&self, key: impl Into<Data>, value: impl Into<Data>) {
        self.state.lock().writes.insert(key.into().0, Some((value.into().0, None)));
    }

    /// The same, of a key that ceases to exist so long after the commit.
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

    /// The version of what was written, or 0 if nothing was; None if something that was read has changed.
    async fn commit(&self) -> Result<Option<Timestamp>> {
        let (conditions, operations) = {
            let state = self.state.lock();
            if state.is_torn {
                return Ok(None);
            }
            let operation = |(key, written): (&Bytes, &Option<Written>)| {
                let key = key.clone();
                let operation = Some(match written.clone() {
                    Some((value, expiry)) => Write::Put(pb::PutOperation { key, value, expiry }),
                    None => Write::Delete(pb::DeleteOperation { key }),
                });
                pb::WriteOperation { operation }
            };
            (conditions(&state), state.writes.iter().map(operation).collect::<Vec<_>>())
        };
        if operations.is_empty() {
            return Ok(self.holds().await?.then_some(Timestamp(0)));
        }
        match batch::write(&self.scope, (Spans::Any, self.reserve), &conditions, &operations, self.deadline).await? {
            BatchResult::Applied { version, .. } => Ok(Some(version)),
            BatchResult::Refused { .. } => Ok(None),
        }
    }

    /// Whether all that was read was so at one moment. What one request read was.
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

    /// The same of keys in several shards or answers, which are read at different moments. One that has the same version twice had it all the
    /// while, so all had when the first was read again. One that was not there twice may have come and gone: the shards are asked
    /// to look at one moment, as for a write.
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

    /// The same, by the shards' logs. Of more than a request may ask it is not known: one that does not write then reads a snapshot.
    async fn holds_at_once(&self) -> Result<bool> {
        let conditions = conditions(&self.state.lock());
        match batch::write(&self.scope, (Spans::Any, self.reserve), &conditions, &[], self.deadline).await {
            Err(Error::Service { error: ServiceError::Invalid { .. }, .. }) if self.state.lock().writes.is_empty() => {
                Ok(false)
            }
            held => Ok(held?.applied()),
        }
    }
}

/// That keys are as they were read, and that ranges hold no others.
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

/// Runs a transaction; awaiting it gives what the caller's function returned in the run that was committed.
///
/// The function may run several times, so it does nothing but read, write and compute. Its error ends the transaction, and nothing is
/// written; so does the end of its time, also if the function waits for ever. Its keys may lie in any shards; within one shard it costs half. In a hash keyspace those with the same hash tag share one, as
/// `{user1}:name` and `{user1}:mail`.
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

    /// Time all runs get together, instead of the client's for one request.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Tells also the version of every key it wrote; 0 if it wrote none.
    ///
    /// # Errors
    /// Those of the function, and of the requests it took, as a whole.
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
            // Also of one that waits for something else than its reads.
            let Ok(ran) = timeout(deadline.remaining(), run).await else {
                transaction.end_turn();
                return Err(late(runs).into());
            };
            match ran {
                Ok(done) => {
                    let committed = transaction.commit().await;
                    if !matches!(committed, Ok(None)) {
                        transaction.clone().end_turn();
                    }
                    if let Some(version) = committed? {
                        return Ok((done, version));
                    }
                }
                Err(error) => {
                    // What it went by may never have been so.
                    let held = transaction.holds().await;
                    if held != Ok(false) {
                        transaction.end_turn();
                        return Err(held.map_or_else(E::from, |_| error));
                    }
                }
            }
            let pause = (PAUSE_MAX / 100 * 2_u32.saturating_pow(runs)).min(PAUSE_MAX).mul_f64(rand::random());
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
