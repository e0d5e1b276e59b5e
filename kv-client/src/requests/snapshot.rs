//! Reading a whole keyspace as it was at one moment.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_proto::limits::SNAPSHOT_MS_MAX;
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::timestamp::Timestamp;

use super::batch_get::BatchGet;
use super::get::Get;
use super::scan::Scan;
use crate::data::{Consistency, Data};
use crate::error::Result;
use crate::execute::{Kind, Operation, Target};
use crate::scope::Scope;

/// How long a snapshot can be read unless something else is asked for.
const KEEP: Duration = Duration::from_secs(60);

/// Takes a snapshot of a keyspace; awaiting it gives a [`Snapshot`]. Writes wait for it for about two commits. It needs no retention: what
/// is overwritten is kept as long as the snapshot can be read.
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
    timeout: Option<Duration>,
}

impl TakeSnapshot {
    pub(crate) fn new(scope: &Arc<Scope>) -> Self {
        Self { scope: scope.clone(), keep: KEEP, since: None, timeout: None }
    }

    /// How long it can be read: a minute unless set, an hour at most.
    pub fn keep(mut self, keep: Duration) -> Self {
        self.keep = keep;
        self
    }

    /// Has an earlier snapshot last for as long, if it can still be read: whoever reads for longer than an hour asks for this now and then.
    /// Takes nodes of feature level 8.
    pub fn prolonging(mut self, snapshot: &Snapshot) -> Self {
        self.since = Some(snapshot.at);
        self
    }

    async fn run(self) -> Result<Snapshot> {
        let keep_ms = u64::try_from(self.keep.as_millis()).unwrap_or(u64::MAX).clamp(1, SNAPSHOT_MS_MAX);
        let since = self.since.map_or(0, |since| since.0);
        let message = |header| Request::TakeSnapshot(pb::TakeSnapshotRequest { header: Some(header), keep_ms, since });
        // Any node can lead it.
        let anywhere = Bytes::new();
        let operation = Operation {
            target: Target::Key(&anywhere),
            kind: Kind::Write,
            deadline: self.scope.deadline(self.timeout),
            message: &message,
        };
        let answer = self.scope.execute(operation).await?;
        let taken = super::response!(answer.response, TakeSnapshot)?;
        Ok(Snapshot { scope: self.scope, at: Timestamp(taken.snapshot_timestamp) })
    }
}

super::request!(TakeSnapshot -> Snapshot);

/// A keyspace as it was at one moment, in all of its shards. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Snapshot {
    scope: Arc<Scope>,
    at: Timestamp,
}

impl Snapshot {
    pub(crate) fn new(scope: &Arc<Scope>, at: Timestamp) -> Self {
        Self { scope: scope.clone(), at }
    }

    /// Its moment, as [`Consistency::Snapshot`] takes it.
    #[must_use]
    pub fn timestamp(&self) -> Timestamp {
        self.at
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
}
