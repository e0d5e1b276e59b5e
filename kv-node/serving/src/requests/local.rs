//! Executes a request on the local replica: pre-write checks, Raft proposals, and read views at the requested
//! consistency.
//!
//! Not here: choosing the replica (`router`); behaviour specific to a request kind (`requests`); applying commands
//! (kv-raft).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_node_base::refusals::{not_ready, refused};
use kv_node_catalog::{CatalogView, ShardInfo};
use kv_node_state::disk_reads::ReadPlan;
use kv_node_state::errors::{self, internal};
use kv_node_state::node::NodeShared;
use kv_node_state::router::{RoutingState, Space};
use kv_node_state::work::ReadKind;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::key_range::KeyRange;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::{Consistency, KeptRange, KeyValue, ReadOptions, RequestHeader, ResponseHeader};
use kv_proto::timestamp::Timestamp;
use kv_raft::command::{EncodedCommand, Lifetime, Reply, Versioned};
use kv_raft::data_engine::{DataError, PointRead, ReadKeys, ReadView, WaiterGuard};
use kv_raft::metrics::LockWaiter;
use kv_raft::replica::{ProposeResult, ReadError, ReadMode, Replica, ResultSlot};
use kv_raft::transaction::TransactionId;
use tokio::time::{Instant, timeout_at};

use super::{Properties, key_value};
use crate::contention::Contention;

/// Retry delay while the node activates a new feature level from the catalog.
const LEVEL_ACTIVATION_RETRY: Duration = Duration::from_millis(20);

/// The context in which the local replica serves one request.
pub struct Call<'a> {
    /// The node.
    pub shared: &'a NodeShared,
    /// The node's queues for conflicting transactions.
    pub contention: &'a Contention,
    /// The catalog the request was routed by.
    pub catalog: &'a Arc<CatalogView>,
    /// The request's keyspace.
    pub space: Space,
    /// The request's shard.
    pub shard: &'a ShardInfo,
    /// The local replica of the shard.
    pub replica: &'a Replica,
    /// The request's properties.
    pub properties: Properties,
    /// The request's deadline.
    pub deadline: Instant,
}

impl Call<'_> {
    /// Returns the header for a response that reflects all commits up to `seen`.
    fn header_at(&self, seen: Timestamp) -> ResponseHeader {
        let shard = self.shard;
        let node_id = self.shared.node().0;
        ResponseHeader {
            shard_id: shard.id().0,
            epoch: shard.epoch().0,
            node_id,
            timestamp: self.shared.response_timestamp(seen),
        }
    }

    /// Returns the header for a response that reflects the replica's latest commit.
    #[must_use]
    pub fn header(&self) -> ResponseHeader {
        self.header_at(self.replica.last_commit())
    }

    /// Returns whether the shard owns all of `keys`, according to the locally applied log.
    #[must_use]
    pub fn holds(&self, keys: &KeyRange) -> bool {
        self.replica.range().is_ok_and(|(range, _)| range.covers(keys))
    }

    /// Like [`Self::holds`], for the range of a snapshot's part.
    #[must_use]
    pub fn holds_kept(&self, kept: &KeptRange) -> bool {
        KeyRange::new(kept.start.clone(), kept.end.clone()).is_some_and(|range| self.holds(&range))
    }

    /// Returns the routing state that the request was routed with.
    #[must_use]
    pub fn routing(&self) -> RoutingState<'_> {
        self.shared.routing(self.catalog)
    }

    /// Fails unless the cluster has reached feature level `needed`.
    pub fn check_level(&self, needed: u32) -> Result<(), ServiceError> {
        check_level(self.shared, self.catalog, needed)
    }

    /// Rejects a change to a keyspace that cluster replication has made read-only for this caller.
    ///
    /// This is the last check before the Raft log and uses the newest local catalog, so it holds however long the
    /// request waited and whichever node received it.
    pub fn check_link(&self, request: &Request) -> Result<(), ServiceError> {
        let view = self.shared.view.load();
        let number = super::header(request).link;
        if (number == 0 && view.links().is_none()) || !self.properties.changes_keys {
            return Ok(());
        }
        let Some(why) = view.links().refusal(self.space.id.0, number) else { return Ok(()) };
        let name = view.keyspace_by_id(self.space.id).map(|keyspace| keyspace.name.clone()).unwrap_or_default();
        Err(ServiceError::KeyspaceClosed { name, why })
    }

    /// Proposes a write without waiting. Its result arrives later in the given slot of the result set.
    pub fn propose(
        &self,
        command: EncodedCommand,
        slot: ResultSlot<'_>,
        batch_delay: Duration,
    ) -> Result<(), ServiceError> {
        let proposed = self.replica.propose_patiently(command, Some(self.deadline), slot, batch_delay);
        proposed.map_err(|error| errors::propose(error, &self.routing(), self.shard))
    }

    /// Converts a proposal's result into the state machine's reply and a response header.
    pub fn reply(&self, answer: ProposeResult) -> Result<(ResponseHeader, Reply), ServiceError> {
        let reply = answer.map_err(|error| errors::propose(error, &self.routing(), self.shard))?;
        Ok((reply.commit().map_or_else(|| self.header(), |commit| self.header_at(commit)), reply))
    }

    /// Advances the hybrid logical clock, so that the next write is ordered after everything the client has seen.
    pub fn follow(&self, header: &RequestHeader) {
        // A timestamp that is too far ahead comes from a faulty clock, and is ignored.
        let _ = self.shared.clock.observe(Timestamp(header.seen_timestamp));
    }

    /// Returns a read view for the keys, and the snapshot timestamp if the request has one.
    ///
    /// Waits for prepared cross-shard transactions that may have changed the keys. A multi-key read can still fail on a
    /// lock, and must then wait with [`Call::released`].
    pub async fn view(
        &self,
        options: Option<&ReadOptions>,
        among: ReadKeys<'_>,
    ) -> Result<(ReadView, Option<Timestamp>), ServiceError> {
        let (mode, at) = read_mode(options)?;
        if !matches!(mode, ReadMode::Stale { max_staleness: None } | ReadMode::Snapshot { .. }) {
            self.shared.check_reads(self.shard, self.replica)?;
        }
        let may_lag = matches!(mode, ReadMode::Stale { max_staleness: Some(_) } | ReadMode::Snapshot { .. });
        let read = if may_lag {
            // Boxed to keep the future small for all other reads.
            timeout_at(self.deadline, Box::pin(self.shared.locator.read_unless_bypassed(self.replica, mode))).await
        } else {
            timeout_at(self.deadline, self.replica.read(mode)).await
        };
        let view = match read {
            Ok(Ok(view)) => view,
            Ok(Err(error)) => return Err(errors::read(error, &self.routing(), self.shard, asked(at))),
            Err(_) => return Err(errors::deadline("read", Outcome::NotApplied)),
        };
        let is_stale = matches!(mode, ReadMode::Stale { .. });
        // Without a confirmed clock, only the log decides which keys have expired.
        let now = || Timestamp::from_millis(self.shared.clock.millis().unwrap_or(0));
        let by_clock = |view: ReadView| if is_stale { view.as_of(now()) } else { view };
        if mode == (ReadMode::Stale { max_staleness: None }) {
            // A read that accepts any staleness never waits for transactions.
            return Ok((by_clock(view), at));
        }
        if self.replica.is_unlocked() || (at.is_none() && !matches!(among, ReadKeys::Keys([_]))) {
            return Ok((by_clock(view).heeding_locks(), at));
        }
        // Boxed to keep the future small for reads that meet no transaction.
        match timeout_at(self.deadline, Box::pin(self.replica.settled(among, at))).await {
            Ok(Ok(view)) => Ok((by_clock(view).heeding_locks(), at)),
            Ok(Err(error)) => Err(errors::read(error, &self.routing(), self.shard, asked(at))),
            Err(_) => Err(errors::locked(self.shard.id())),
        }
    }

    /// Converts a stored entry to the wire format. A lease's TTL is measured by this replica's clock.
    #[must_use]
    pub fn key_value(&self, key: Bytes, found: Versioned) -> KeyValue {
        let ends = found.ends;
        let entry = key_value(key, found, &self.shared.clock);
        if let Lifetime::Lease { until, .. } = ends {
            KeyValue { ttl_ms: Some(self.replica.lease_left(until)), ..entry }
        } else {
            entry
        }
    }

    /// Reserves a key for a retrying transaction. Does nothing if `owner` is 0.
    pub fn reserve(&self, key: &Bytes, owner: u64) {
        if owner != 0 {
            self.contention.reservations.hold(key, owner);
        }
    }

    /// Waits for the transactions whose locks blocked a multi-key read. New prepares yield to the read while
    /// `priority` lives. A follower cannot delay prepares, so it redirects a read that is blocked for the second time.
    pub async fn released<'c>(
        &'c self,
        transactions: &[TransactionId],
        priority: &mut Option<WaiterGuard<'c>>,
    ) -> Result<(), ServiceError> {
        if priority.replace(self.replica.read_first()).is_some() && !self.replica.is_leader() {
            let error = ReadError::NotLeader { leader: self.replica.leader() };
            return Err(errors::read(error, &self.routing(), self.shard, 0));
        }
        let _timer = self.replica.time_lock_wait(LockWaiter::Read);
        let released = timeout_at(self.deadline, self.replica.released(transactions)).await;
        released.map_err(|_| errors::locked(self.shard.id()))
    }

    /// Returns whether a read must be repeated because an entry has expired by this node's clock but not yet in the
    /// log. In that case it first waits for the log to reach the expiry time. Followers rely on the log alone.
    pub async fn has_expired(&self, at: Option<Timestamp>, expires: Option<Timestamp>) -> Result<bool, ServiceError> {
        let Some(expires) = expires.filter(|_| at.is_none() && self.replica.is_leader()) else { return Ok(false) };
        if self.shared.clock.millis().is_none_or(|now_ms| expires.millis() > now_ms) {
            return Ok(false);
        }
        match timeout_at(self.deadline, self.replica.reach(expires)).await {
            Ok(Ok(())) => Ok(true),
            Ok(Err(error)) => Err(errors::read(error, &self.routing(), self.shard, 0)),
            Err(_) => Err(errors::deadline("read", Outcome::NotApplied)),
        }
    }

    /// Converts the error of a read at timestamp `at`.
    #[must_use]
    pub fn failed(&self, error: DataError, at: Option<Timestamp>) -> ServiceError {
        if matches!(error, DataError::TooOld { .. }) && !self.space.keeps_history {
            let why = "the keyspace keeps no history (its retention is 0), and no snapshot is pinned at that timestamp";
            return ServiceError::SnapshotUnavailable { asked: asked(at), why: why.to_owned() };
        }
        errors::data(error, self.shard, asked(at))
    }

    /// Returns the size of the keyspace's largest possible value.
    #[must_use]
    pub fn value_bytes_max(&self) -> usize {
        if self.space.is_etcd { kv_proto::etcd::VALUE_BYTES_MAX } else { kv_proto::limits::VALUE_BYTES_MAX }
    }

    /// Runs a disk read that returns at most `bytes_max` on a blocking thread, and stops waiting for it at the deadline.
    pub async fn blocking<T: Send + 'static>(
        &self,
        kind: ReadKind,
        bytes_max: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServiceError> {
        let plan = ReadPlan { tenant: self.space.tenant, kind, bytes_max };
        self.by_deadline(self.shared.disk_reads.alone(plan, work)).await
    }

    /// Reads a key from disk. Reads of the latest version are batched with those of other requests.
    pub async fn get_from_disk(
        &self,
        view: ReadView,
        key: &Bytes,
        at: Option<Timestamp>,
    ) -> Result<Option<Versioned>, ServiceError> {
        let key = key.clone();
        let plan = ReadPlan { tenant: self.space.tenant, kind: ReadKind::Point, bytes_max: self.value_bytes_max() };
        let found = match at {
            None => self.by_deadline(self.shared.disk_reads.batched(plan, PointRead { view, key })).await?,
            Some(at) => self.blocking(plan.kind, plan.bytes_max, move || view.get_at(&key, at)).await?,
        };
        found.map_err(|error| self.failed(error, at))
    }

    async fn by_deadline<T>(&self, read: impl Future<Output = Option<T>>) -> Result<T, ServiceError> {
        match timeout_at(self.deadline, read).await {
            Ok(Some(done)) => Ok(done),
            Ok(None) => Err(internal("a read was cancelled", Outcome::NotApplied)),
            Err(_) => Err(errors::deadline("read", Outcome::NotApplied)),
        }
    }
}

/// Fails unless the cluster has reached feature level `needed`.
#[inline]
pub fn check_level(shared: &NodeShared, catalog: &CatalogView, needed: u32) -> Result<(), ServiceError> {
    let level = shared.host.context().level();
    if needed <= level {
        return Ok(());
    }
    // A pending level may already be active, because this node's copy of the catalog can lag.
    if needed <= catalog.feature_levels().1 {
        let why = "it is activating a new feature level (see `kvctl upgrade status` for progress)".to_owned();
        return Err(not_ready(why, LEVEL_ACTIVATION_RETRY));
    }
    let why = format!(
        "the cluster is at feature level {level}, and this needs {needed}: once every node runs the new build, \
             `kvctl upgrade finish` raises it"
    );
    Err(refused(why))
}

fn read_mode(options: Option<&ReadOptions>) -> Result<(ReadMode, Option<Timestamp>), ServiceError> {
    let Some(options) = options else { return Ok((ReadMode::Linearizable, None)) };
    match Consistency::try_from(options.consistency).unwrap_or_default() {
        Consistency::Unspecified | Consistency::Linearizable => Ok((ReadMode::Linearizable, None)),
        Consistency::Lease => Ok((ReadMode::Lease, None)),
        Consistency::Stale => {
            let most = (options.max_staleness_ms != 0).then(|| Duration::from_millis(options.max_staleness_ms));
            Ok((ReadMode::Stale { max_staleness: most }, None))
        }
        Consistency::Snapshot => {
            let at = Timestamp(options.snapshot_timestamp);
            Ok((ReadMode::Snapshot { at }, Some(at)))
        }
    }
}

fn asked(at: Option<Timestamp>) -> u64 {
    at.map_or(0, |at| at.0)
}
