//! MVCC snapshots: consistent reads of a whole keyspace at one timestamp.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_proto::limits::{SNAPSHOT_MS_MAX, TIMEOUT_MS_MAX};
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::timestamp::Timestamp;

use super::batch_get::BatchGet;
use super::get::Get;
use super::release_snapshot::ReleaseSnapshot;
use super::scan::Scan;
use super::watch::Watch;
use crate::data::{Consistency, Data};
use crate::error::Result;
use crate::execute::{Kind, Operation, Target};
use crate::maintenance::is_maintenance;
use crate::scope::Scope;

/// The default lifetime of a snapshot.
const KEEP: Duration = Duration::from_secs(60);

/// The multiple of the client's timeout that a bulk tool gives a snapshot. A snapshot is three commits in sequence,
/// and each may wait for a running disk sync before its own.
const MAINTENANCE_TIMEOUTS: u32 = 6;

/// Takes a [`Snapshot`] of a keyspace, which delays concurrent writes by about two commits. The keyspace needs no
/// retention: overwritten versions are kept for the snapshot's lifetime.
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// let snapshot = client.snapshot().await?;
/// let (ann, bob) = (snapshot.get("ann").await?, snapshot.get("bob").await?);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a request does nothing before it is awaited"]
pub struct TakeSnapshot {
    scope: Arc<Scope>,
    keep: Duration,
    since: Option<Timestamp>,
    /// `None` chooses a new id when the request runs, so that clones of the request do not share one.
    pin_id: Option<u64>,
    purpose: &'static str,
    timeout: Option<Duration>,
}

impl TakeSnapshot {
    pub(crate) fn new(scope: &Arc<Scope>) -> Self {
        Self { scope: scope.clone(), keep: KEEP, since: None, pin_id: None, purpose: "", timeout: None }
    }

    pub(super) fn with_pin(self, pin_id: u64) -> Self {
        Self { pin_id: Some(pin_id), ..self }
    }

    /// Names the holder of the snapshot: up to 32 ASCII letters, digits, spaces and hyphens.
    pub fn purpose(self, purpose: &'static str) -> Self {
        Self { purpose, ..self }
    }

    /// Sets how long the snapshot stays readable. Default one minute, at most one hour.
    pub fn keep(mut self, keep: Duration) -> Self {
        self.keep = keep;
        self
    }

    /// Also extends an earlier snapshot that is still readable to the same lifetime. Repeat this to read for more than
    /// an hour. The two snapshots share a pin, so releasing one releases both. Requires feature level 8.
    pub fn prolonging(mut self, snapshot: &Snapshot) -> Self {
        self.since = Some(snapshot.at);
        self.with_pin(snapshot.pin_id)
    }

    fn maintenance_timeout(&self) -> Option<Duration> {
        let timeout = self.scope.core.timeouts.request * MAINTENANCE_TIMEOUTS;
        is_maintenance().then(|| timeout.min(Duration::from_millis(TIMEOUT_MS_MAX.into())))
    }

    async fn run(self) -> Result<Snapshot> {
        let keep_ms = u64::try_from(self.keep.as_millis()).unwrap_or(u64::MAX).clamp(1, SNAPSHOT_MS_MAX);
        let since = self.since.map_or(0, |since| since.0);
        let pin_id = self.pin_id.unwrap_or_else(new_pin_id);
        let pin =
            Box::new(pb::SnapshotPin { id: pin_id, purpose: self.purpose.to_owned(), ..pb::SnapshotPin::default() });
        let message = |header| {
            Request::TakeSnapshot(pb::TakeSnapshotRequest {
                header: Some(header),
                keep_ms,
                since,
                pin: Some(pin.clone()),
            })
        };
        // Any node can coordinate a snapshot.
        let anywhere = Bytes::new();
        let operation = Operation {
            target: Target::Key(&anywhere),
            kind: Kind::Write,
            deadline: self.scope.deadline(self.timeout.or_else(|| self.maintenance_timeout())),
            message: &message,
        };
        let answer = self.scope.execute(operation).await?;
        let taken = super::response!(answer.response, TakeSnapshot)?;
        Ok(Snapshot { scope: self.scope, at: Timestamp(taken.snapshot_timestamp), pin_id, purpose: self.purpose })
    }
}

super::request!(TakeSnapshot -> Snapshot);

/// Returns a random pin id, which is never 0.
pub(super) fn new_pin_id() -> u64 {
    rand::random::<u64>() | 1
}

/// A read-only view of all shards of a keyspace at one timestamp. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Snapshot {
    scope: Arc<Scope>,
    at: Timestamp,
    pin_id: u64,
    purpose: &'static str,
}

impl Snapshot {
    pub(crate) fn new(scope: &Arc<Scope>, at: Timestamp) -> Self {
        Self::with_pin(scope, at, new_pin_id(), "")
    }

    pub(super) fn with_pin(scope: &Arc<Scope>, at: Timestamp, pin_id: u64, purpose: &'static str) -> Self {
        Self { scope: scope.clone(), at, pin_id, purpose }
    }

    /// Returns the snapshot's timestamp, for [`Consistency::Snapshot`].
    #[must_use]
    pub fn timestamp(&self) -> Timestamp {
        self.at
    }

    /// Keeps this snapshot readable for `keep` from now, unless it has expired. The request returns a snapshot of the
    /// present; see [`TakeSnapshot::prolonging`].
    pub fn renew(&self, keep: Duration) -> TakeSnapshot {
        TakeSnapshot::new(&self.scope).keep(keep).purpose(self.purpose).prolonging(self)
    }

    /// Releases this snapshot and its renewals before they expire; see [`ReleaseSnapshot`].
    pub fn release(&self) -> ReleaseSnapshot {
        ReleaseSnapshot::new(&self.scope, Some(self.pin_id))
    }

    /// Returns the id with which another process of the same user can [release](crate::Keyspace::release_snapshot) the
    /// snapshot.
    #[must_use]
    pub fn pin_id(&self) -> u64 {
        self.pin_id
    }

    fn consistency(&self) -> Consistency {
        Consistency::Snapshot { at: self.at }
    }

    /// Reads a key.
    pub fn get(&self, key: impl Into<Data>) -> Get {
        Get::new(&self.scope, key.into()).consistency(self.consistency())
    }

    /// Reads many keys.
    pub fn batch_get<K: Into<Data>>(&self, keys: impl IntoIterator<Item = K>) -> BatchGet {
        BatchGet::new(&self.scope, keys.into_iter().map(Into::into).collect()).consistency(self.consistency())
    }

    /// Reads ranges of keys.
    pub fn scan(&self) -> Scan {
        Scan::new(&self.scope).consistency(self.consistency())
    }

    /// Watches the changes after this snapshot. Together with [`Snapshot::scan`], this lists and then watches keys with
    /// no gap and no duplicate. Start the watch while the snapshot is readable.
    ///
    /// ```no_run
    /// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
    /// use futures::TryStreamExt as _;
    ///
    /// let snapshot = client.snapshot().await?;
    /// let listed: Vec<_> = snapshot.scan().prefix("config/").stream().try_collect().await?;
    /// let changes = snapshot.watch().prefix("config/").await?;
    /// # Ok(()) }
    /// ```
    pub fn watch(&self) -> Watch {
        Watch::new(&self.scope).after_version(self.at)
    }
}
