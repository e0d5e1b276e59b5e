//! [`Keyspace`], the handle of a named set of keys, whose methods create all data requests.
//!
//! Not here: the request builders (`requests`).

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kv_proto::ids::LeaseId;
use kv_proto::timestamp::Timestamp;

use crate::cached::CacheRequest;
use crate::consumer::{self, ConsumerListing, ConsumerRequest};
use crate::core::Core;
use crate::data::Data;
use crate::election::Election;
use crate::error::{Error, Result};
use crate::lease::{self, LeaseInfo, LeaseRequest};
use crate::lock::LockRequest;
use crate::requests::{
    Batch, BatchGet, CompareAndSet, Delete, DeleteRange, Expire, Get, GetTimeToLive, Increment, Put, ReleaseSnapshot,
    RunTransaction, Scan, Snapshot, SnapshotGuard, TakeSnapshot, Watch, after, at,
};
use crate::routes::Routes;
use crate::scope::{Identity, Scope};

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
        Self(Scope::new(core, name, 0, None))
    }

    /// Returns a handle whose writes carry the id of a replication link. A standby keyspace accepts only such writes.
    #[must_use]
    pub fn following(&self, link: u64) -> Self {
        Self(Scope::new(Arc::clone(&self.0.core), Arc::clone(&self.0.name), link, self.0.identity))
    }

    /// Returns a handle whose reads and writes fail once a later keyspace has this name. Watches, and
    /// nodes up to release 0.1.1, still follow the name.
    #[doc(hidden)] // Public for kvctl and its libraries.
    #[must_use]
    pub fn bound_to(&self, routes: &Routes) -> Self {
        let identity = routes.generation().map(|_| Identity::of(routes));
        Self(Scope::new(Arc::clone(&self.0.core), Arc::clone(&self.0.name), self.0.link, identity))
    }

    /// Returns the keyspace's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Reads a key. Resolves to `None` if the key does not exist.
    pub fn get(&self, key: impl Into<Data>) -> Get {
        Get::new(&self.0, key.into())
    }

    /// Writes a key. Resolves to its new version.
    pub fn put(&self, key: impl Into<Data>, value: impl Into<Data>) -> Put {
        Put::new(&self.0, key.into(), value.into())
    }

    /// Deletes a key. Deleting a missing key succeeds; the result says whether it existed.
    pub fn delete(&self, key: impl Into<Data>) -> Delete {
        Delete::new(&self.0, key.into())
    }

    /// Deletes the keys with a prefix, which must not be empty; see [`DeleteRange`].
    pub fn delete_prefix(&self, prefix: impl Into<Data>) -> DeleteRange {
        DeleteRange::prefix(&self.0, prefix.into())
    }

    /// Deletes the keys from `start` to before `end`. One bound may be empty, for unbounded; see [`DeleteRange`].
    pub fn delete_range(&self, start: impl Into<Data>, end: impl Into<Data>) -> DeleteRange {
        DeleteRange::range(&self.0, start.into(), end.into())
    }

    /// Deletes every key of the keyspace; see [`DeleteRange`].
    pub fn delete_all(&self) -> DeleteRange {
        DeleteRange::all(&self.0)
    }

    /// Atomically adds to a counter. `delta` may be negative; see [`Increment`].
    pub fn increment(&self, key: impl Into<Data>, delta: i64) -> Increment {
        Increment::new(&self.0, key.into(), delta)
    }

    /// Reads a key's remaining TTL. Resolves to `None` if the key does not exist.
    pub fn ttl(&self, key: impl Into<Data>) -> GetTimeToLive {
        GetTimeToLive::new(&self.0, key.into())
    }

    /// Sets or replaces a key's TTL. Resolves to whether the key exists.
    pub fn expire(&self, key: impl Into<Data>, ttl: Duration) -> Expire {
        Expire::new(&self.0, key.into(), Some(after(ttl)))
    }

    /// Sets a key's expiry time; a past time deletes the key. Resolves to whether the key existed.
    pub fn expire_at(&self, key: impl Into<Data>, time: SystemTime) -> Expire {
        Expire::new(&self.0, key.into(), Some(at(time)))
    }

    /// Removes a key's TTL. Resolves to whether the key exists.
    pub fn persist(&self, key: impl Into<Data>) -> Expire {
        Expire::new(&self.0, key.into(), None)
    }

    /// Writes or deletes a key if a condition on it holds (compare-and-set).
    pub fn compare_and_set(&self, key: impl Into<Data>) -> CompareAndSet {
        CompareAndSet::new(&self.0, key.into())
    }

    /// Reads many keys, from all their shards at once.
    pub fn batch_get<K: Into<Data>>(&self, keys: impl IntoIterator<Item = K>) -> BatchGet {
        BatchGet::new(&self.0, keys.into_iter().map(Into::into).collect())
    }

    /// Starts an atomic batch of writes.
    pub fn batch(&self) -> Batch {
        Batch::new(&self.0)
    }

    /// Runs a function as a serializable transaction; see [`RunTransaction`].
    pub fn transaction<F>(&self, run: F) -> RunTransaction<F> {
        RunTransaction::new(&self.0, run)
    }

    /// Takes a snapshot for consistent reads at one timestamp; see [`TakeSnapshot`].
    pub fn snapshot(&self) -> TakeSnapshot {
        TakeSnapshot::new(&self.0)
    }

    /// Returns a guard that takes snapshots for a [purpose](TakeSnapshot::purpose), and releases them when it is dropped.
    pub fn snapshot_guard(&self, purpose: &'static str) -> SnapshotGuard {
        SnapshotGuard::new(&self.0, purpose)
    }

    /// Releases this user's snapshot with a [`Snapshot::pin_id`].
    pub fn release_snapshot(&self, pin_id: u64) -> ReleaseSnapshot {
        ReleaseSnapshot::new(&self.0, Some(pin_id))
    }

    /// Releases the snapshots of all users, which fails their running backups and exports. Needs the manage permission.
    pub fn release_all_snapshots(&self) -> ReleaseSnapshot {
        ReleaseSnapshot::new(&self.0, None)
    }

    /// Reads the keyspace at a past timestamp, which must be covered by its retention or by an earlier snapshot.
    ///
    /// A keyspace with retention is empty before its creation, even if a deleted one of this name had keys then.
    /// [`Routes::keyspace`] distinguishes the two.
    #[must_use]
    pub fn as_of(&self, at: Timestamp) -> Snapshot {
        Snapshot::new(&self.0, at)
    }

    /// Reads ranges of keys.
    pub fn scan(&self) -> Scan {
        Scan::new(&self.0)
    }

    /// Streams changes as they are committed.
    pub fn watch(&self) -> Watch {
        Watch::new(&self.0)
    }

    /// Caches keys in memory; see [`CacheRequest`].
    pub fn cached(&self) -> CacheRequest {
        CacheRequest::new(&self.0)
    }

    /// Joins a consumer group, whose members share the change stream and store their progress; see [`ConsumerRequest`].
    pub fn consumer(&self, name: impl Into<String>) -> ConsumerRequest {
        ConsumerRequest::new(&self.0, name)
    }

    /// Lists the consumer groups.
    ///
    /// # Errors
    /// If the request to the cluster fails.
    pub async fn consumers(&self) -> Result<Vec<ConsumerListing>> {
        consumer::list(&self.0).await
    }

    /// Acquires a named lock, which is independent of any key of that name; see [`LockRequest`].
    pub fn lock(&self, name: impl Into<String>) -> LockRequest {
        LockRequest::new(&self.0, name)
    }

    /// Returns a named leader election; see [`Election`].
    pub fn election(&self, name: impl Into<String>) -> Election {
        Election::new(&self.0, name)
    }

    /// Grants a lease, to which keys can be attached; see [`LeaseRequest`].
    pub fn lease(&self, ttl: Duration) -> LeaseRequest {
        LeaseRequest::new(&self.0, ttl)
    }

    /// Lists the leases of the keyspace.
    ///
    /// # Errors
    /// If the request to the cluster fails.
    pub async fn leases(&self) -> Result<Vec<LeaseInfo>> {
        lease::list(&self.0).await
    }

    /// Renews a lease by its id. Returns its TTL, or `None` if it has ended.
    ///
    /// # Errors
    /// If the request to the cluster fails.
    pub async fn renew_lease(&self, lease: LeaseId) -> Result<Option<Duration>> {
        lease::renew(&self.0, lease).await
    }

    /// Revokes a lease by its id, and returns whether it existed. Its keys are deleted within about a second.
    ///
    /// # Errors
    /// If the request to the cluster fails.
    pub async fn revoke_lease(&self, lease: LeaseId) -> Result<bool> {
        lease::revoke(&self.0, lease).await
    }

    /// Returns whether the keyspace is a Redis database, or by its cached routes a copy of one under another name.
    ///
    /// # Errors
    /// If no node can be reached, or the keyspace does not exist.
    #[doc(hidden)] // Public for kvctl and its libraries.
    pub async fn holds_redis_rows(&self) -> Result<bool> {
        let is_database = kv_proto::redis_rows::database(self.name()).is_some();
        Ok(is_database || self.0.known_routes(self.0.deadline(None)).await?.is_redis_copy)
    }

    /// Fetches the current routes to the keyspace's shards.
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
