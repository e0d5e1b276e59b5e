//! Strictly serializable transactions with optimistic concurrency control.
//!
//! A transaction records its reads and buffers its writes. It commits them as one batch, on the condition that nothing
//! it read has changed. After a conflict the application's function runs again, until it commits or times out.
//!
//! Invariants: nothing is written unless every read is still valid at commit; an error from the application's function
//! is returned only if the reads that led to it were consistent.
//!
//! Not here: writes whose conditions are known in advance (`batch`).

mod run;
mod commit;
mod rerun;
mod scan;
mod state;
mod contention;

use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;

use self::contention::Contention;
pub use self::run::RunTransaction;
pub use self::scan::TransactionScan;
use self::state::State;
use super::add;
use super::expiry::{after, at};
use super::get::Get;
use crate::data::{Consistency, Data, Entry};
use crate::error::Result;
use crate::execute::Deadline;
use crate::scope::Scope;

/// The handle through which a transaction reads and writes. Clones refer to the same transaction.
///
/// A run may observe keys from different points in time. Such a run never commits, and is repeated.
#[derive(Clone)]
pub struct Transaction {
    scope: Arc<Scope>,
    contention: Contention,
    /// The id under which keys are reserved for this run, or 0.
    reserve: u64,
    /// The snapshot to read from, if the previous run was read-only and conflicted.
    snapshot: Option<RunSnapshot>,
    state: Arc<Mutex<State>>,
}

#[derive(Clone)]
struct RunSnapshot {
    at: Timestamp,
    /// Bound to the snapshot's keyspace, because a later keyspace of the same name would seem empty at the timestamp.
    scope: Arc<Scope>,
}

impl Transaction {
    fn new(scope: &Arc<Scope>, contention: Contention) -> Self {
        Self { scope: scope.clone(), contention, reserve: 0, snapshot: None, state: Arc::default() }
    }

    fn deadline(&self) -> Deadline {
        self.contention.deadline
    }

    /// Returns the scope of this run's requests.
    fn target(&self) -> &Arc<Scope> {
        self.snapshot.as_ref().map_or(&self.scope, |snapshot| &snapshot.scope)
    }

    fn consistency(&self) -> Consistency {
        self.snapshot.as_ref().map_or(Consistency::Linearizable, |snapshot| Consistency::Snapshot { at: snapshot.at })
    }

    /// Reads a key. Reads are repeatable and see the transaction's own writes, which have version 0.
    ///
    /// # Errors
    /// See [`Keyspace::get`](crate::Keyspace::get). `INVALID_REQUEST` after an [add](Transaction::add) to the key.
    pub async fn get(&self, key: impl Into<Data>) -> Result<Option<Entry>> {
        let key = key.into().0;
        if let Some(known) = self.state.lock().known(&key)? {
            return Ok(known);
        }
        let ahead = self.state.lock().ahead.remove(&key);
        let found = match ahead {
            Some(found) => found,
            None => {
                let get = Get::new(self.target(), Data(key.clone())).consistency(self.consistency());
                get.timeout(self.deadline().remaining()).read().await.map_err(|error| self.contention.explain(error))?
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

    /// Returns the transaction's keyspace.
    pub(crate) fn keyspace(&self) -> &Scope {
        &self.scope
    }

    /// Writes a key, if the transaction commits. This removes the key's TTL; see [`Transaction::put_keeping_ttl`].
    pub fn put(&self, key: impl Into<Data>, value: impl Into<Data>) {
        self.state.lock().write(key.into().0, Some((value.into().0, None)));
    }

    /// Writes a key with a TTL that starts at the commit.
    pub fn put_for(&self, key: impl Into<Data>, value: impl Into<Data>, ttl: Duration) {
        self.state.lock().write(key.into().0, Some((value.into().0, Some(after(ttl)))));
    }

    /// Writes a key that expires at an absolute time, if the transaction commits.
    pub fn put_expiring(&self, key: impl Into<Data>, value: impl Into<Data>, time: SystemTime) {
        self.state.lock().write(key.into().0, Some((value.into().0, Some(at(time)))));
    }

    /// Writes a key and keeps its expiry time or lease. Reads the key, unless the run has already read or written it.
    ///
    /// # Errors
    /// As for [`Transaction::get`]. `INVALID_REQUEST` if the key is itself a lease or the claim of a lock.
    pub async fn put_keeping_ttl(&self, key: impl Into<Data>, value: impl Into<Data>) -> Result<()> {
        let key = key.into().0;
        let value = value.into().0;
        self.get(&key).await?;
        let mut state = self.state.lock();
        let expiry = state.kept_expiry(&key)?;
        state.write(key, Some((value, expiry)));
        Ok(())
    }

    /// Deletes a key, if the transaction commits.
    pub fn delete(&self, key: impl Into<Data>) {
        self.state.lock().write(key.into().0, None);
    }

    /// Adds to a [counter](crate::Increment) at the commit, without reading it and so without a conflict. If the sum is
    /// outside `bounds`, the transaction writes nothing and is not retried; see [`RunTransaction::checked`].
    ///
    /// A run has at most 64 adds. It fails with `INVALID_REQUEST` if it reads the key after the add, or also puts or
    /// deletes it. Requires feature level 24.
    pub fn add(&self, key: impl Into<Data>, delta: i64, bounds: impl RangeBounds<i64>) {
        self.state.lock().add(add::operation(key.into().0, delta, &bounds, None));
    }

    /// Like [`Transaction::add`], and sets the key's TTL if the add creates it. An existing key keeps its expiry.
    pub fn add_for(&self, key: impl Into<Data>, delta: i64, bounds: impl RangeBounds<i64>, ttl: Duration) {
        self.state.lock().add(add::operation(key.into().0, delta, &bounds, Some(after(ttl))));
    }

    fn require(&self, key: Data, expected: Expected) {
        self.state.lock().required.push(pb::Condition { key: key.0, expected: Some(expected) });
    }

    /// Requires that the key exists at the commit, before the transaction's own writes. Otherwise the transaction fails
    /// with `REFUSED`, writes nothing, and is not retried.
    pub fn require_exists(&self, key: impl Into<Data>) {
        self.require(key.into(), Expected::Exists(true));
    }

    /// Requires that the key does not exist; see [`Transaction::require_exists`].
    pub fn require_absent(&self, key: impl Into<Data>) {
        self.require(key.into(), Expected::Exists(false));
    }

    /// Requires that the key holds exactly this value; see [`Transaction::require_exists`].
    pub fn require_value(&self, key: impl Into<Data>, value: impl Into<Data>) {
        self.require(key.into(), Expected::Value(value.into().0));
    }

    /// Requires that the key was last written at this version; see [`Transaction::require_exists`].
    pub fn require_version(&self, key: impl Into<Data>, version: Timestamp) {
        self.require(key.into(), Expected::CommitTimestamp(version.0));
    }
}
