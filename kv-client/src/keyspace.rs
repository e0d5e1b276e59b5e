//! A keyspace: the handle that requests on keys begin at.
//!
//! Not here: the requests themselves (requests).

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kv_proto::ids::LeaseId;
use kv_proto::timestamp::Timestamp;

use crate::cached::CacheRequest;
use crate::consumer::{self, ConsumerListing, ConsumerRequest};
use crate::core::Core;
use crate::data::Data;
use crate::error::{Error, Result};
use crate::lease::{self, LeaseInfo, LeaseRequest};
use crate::lock::LockRequest;
use crate::requests::{
    Batch, BatchGet, CompareAndSet, Delete, Expire, Get, GetTimeToLive, Put, RunTransaction, Scan, Snapshot,
    TakeSnapshot, Watch, after, at,
};
use crate::routes::Routes;
use crate::scope::Scope;

/// A keyspace of the cluster. Cheap to clone; all clones share one route cache.
///
/// ```no_run
/// # async fn run() -> Result<(), kv_client::Error> {
/// let client = kv_client::Client::connect(["127.0.0.1:7001"]).await?;
/// let events = client.keyspace("events");
/// events.put("2024-05-01/1", "started").await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Keyspace(pub(crate) Arc<Scope>);

impl Keyspace {
    pub(crate) fn new(core: Arc<Core>, name: Arc<str>) -> Self {
        Self(Scope::new(core, name, 0))
    }

    /// The same for writes that bring it the changes of another cluster's keyspace, which it follows by the link of this number: others it
    /// does not take.
    #[must_use]
    pub fn following(&self, link: u64) -> Self {
        Self(Scope::new(Arc::clone(&self.0.core), Arc::clone(&self.0.name), link))
    }

    /// Its name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Reads a key: `Option<Entry>`.
    pub fn get(&self, key: impl Into<Data>) -> Get {
        Get::new(&self.0, key.into())
    }

    /// Writes a key: its new version.
    pub fn put(&self, key: impl Into<Data>, value: impl Into<Data>) -> Put {
        Put::new(&self.0, key.into(), value.into())
    }

    /// Deletes a key; deleting an absent one succeeds and says so.
    pub fn delete(&self, key: impl Into<Data>) -> Delete {
        Delete::new(&self.0, key.into())
    }

    /// How long a key still exists: `Option<TimeToLive>`.
    pub fn ttl(&self, key: impl Into<Data>) -> GetTimeToLive {
        GetTimeToLive::new(&self.0, key.into())
    }

    /// Has a key cease to exist after this time, instead of when it would have: whether there is such a key.
    pub fn expire(&self, key: impl Into<Data>, ttl: Duration) -> Expire {
        Expire::new(&self.0, key.into(), Some(after(ttl)))
    }

    /// Has a key cease to exist at this moment, or now if that has passed: whether there is such a key.
    pub fn expire_at(&self, key: impl Into<Data>, moment: SystemTime) -> Expire {
        Expire::new(&self.0, key.into(), Some(at(moment)))
    }

    /// Has a key exist until it is deleted: whether there is such a key.
    pub fn persist(&self, key: impl Into<Data>) -> Expire {
        Expire::new(&self.0, key.into(), None)
    }

    /// Writes or deletes a key if it is as expected.
    pub fn compare_and_set(&self, key: impl Into<Data>) -> CompareAndSet {
        CompareAndSet::new(&self.0, key.into())
    }

    /// Reads many keys, from all their shards at once.
    pub fn batch_get<K: Into<Data>>(&self, keys: impl IntoIterator<Item = K>) -> BatchGet {
        BatchGet::new(&self.0, keys.into_iter().map(Into::into).collect())
    }

    /// Collects writes that are applied together.
    pub fn batch(&self) -> Batch {
        Batch::new(&self.0)
    }

    /// Runs a function whose reads and writes take effect together; see [`RunTransaction`].
    pub fn transaction<F>(&self, run: F) -> RunTransaction<F> {
        RunTransaction::new(&self.0, run)
    }

    /// Takes a snapshot, from which everything is read as of one moment; see [`TakeSnapshot`].
    pub fn snapshot(&self) -> TakeSnapshot {
        TakeSnapshot::new(&self.0)
    }

    /// Everything as it was at a moment, as long as that can be read: of a keyspace with retention, or after a snapshot that was taken before.
    #[must_use]
    pub fn as_of(&self, at: Timestamp) -> Snapshot {
        Snapshot::new(&self.0, at)
    }

    /// Reads ranges of keys.
    pub fn scan(&self) -> Scan {
        Scan::new(&self.0)
    }

    /// Tells of changes as they are committed.
    pub fn watch(&self) -> Watch {
        Watch::new(&self.0)
    }

    /// Keeps keys in memory; see [`CacheRequest`].
    pub fn cached(&self) -> CacheRequest {
        CacheRequest::new(&self.0)
    }

    /// Joins a consumer, whose members share what changes and remember how far they have come; see [`ConsumerRequest`].
    pub fn consumer(&self, name: impl Into<String>) -> ConsumerRequest {
        ConsumerRequest::new(&self.0, name)
    }

    /// All consumers.
    ///
    /// # Errors
    /// If the cluster cannot be asked.
    pub async fn consumers(&self) -> Result<Vec<ConsumerListing>> {
        consumer::list(&self.0).await
    }

    /// Claims a lock, which is a name of its own beside the keys; see [`LockRequest`].
    pub fn lock(&self, name: impl Into<String>) -> LockRequest {
        LockRequest::new(&self.0, name)
    }

    /// Begins a lease, as long as which other keys live; see [`LeaseRequest`].
    pub fn lease(&self, ttl: Duration) -> LeaseRequest {
        LeaseRequest::new(&self.0, ttl)
    }

    /// All leases of the keyspace.
    ///
    /// # Errors
    /// If the cluster cannot be asked.
    pub async fn leases(&self) -> Result<Vec<LeaseInfo>> {
        lease::list(&self.0).await
    }

    /// Renews a lease that another process began: for how long, None if it has ended.
    ///
    /// # Errors
    /// If the cluster cannot be asked.
    pub async fn renew_lease(&self, lease: LeaseId) -> Result<Option<Duration>> {
        lease::renew(&self.0, lease).await
    }

    /// Ends a lease that another process began: whether there was such a one. What lives as long as it is deleted within about a second.
    ///
    /// # Errors
    /// If the cluster cannot be asked.
    pub async fn revoke_lease(&self, lease: LeaseId) -> Result<bool> {
        lease::revoke(&self.0, lease).await
    }

    /// Where the keyspace's shards are served, as the cluster knows it now.
    ///
    /// # Errors
    /// If no node can be reached, or the keyspace does not exist.
    pub async fn routes(&self) -> Result<Arc<Routes>> {
        let deadline = self.0.deadline(None);
        let fetched = self.0.routes.refresh(deadline.at).await;
        fetched.map_err(|error| Error::from_call(error, kv_proto::errors::Outcome::NotApplied, 1))
    }
}

impl fmt::Debug for Keyspace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keyspace").field("name", &self.0.name).finish_non_exhaustive()
    }
}
