//! Opens the keyspace behind a Redis database, and reads and writes its rows with ordinary gets, scans and batches. The
//! requests run with the node's permissions and are retried until a deadline.
//!
//! Invariants: all attempts of a batch share one session; a batch fails with an unknown outcome if any attempt had one;
//! a job runs only in the keyspace for which it was admitted, and all requests of an open database go to one keyspace.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use kv_client::latest::{LocalRetry, RetryPolicy, WriteSequencer};
use kv_memory::{Class, Owner};
use kv_node_base::refusals::refused;
use kv_node_catalog::CatalogView;
use kv_node_catalog::view::serves;
use kv_node_state::errors::internal;
use kv_node_state::node::NodeShared;
use kv_node_state::router::{Space, creating, replaced};
use kv_node_state::security::tenants::cipher::TenantCipher;
use kv_node_state::timeouts::grpc_timeout;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::ShardId;
use kv_proto::keys::{self, Layout};
use kv_proto::levels::{REDIS, STAGED_TRANSACTIONS};
use kv_proto::limits::KEY_BYTES_MAX;
use kv_proto::pb::redis::v1::Job;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{self as pb, KeyspaceIdentity, RequestHeader};
use kv_proto::redis_rows::BlockingSetting;
use kv_proto::timestamp::Timestamp;
use kv_raft::replica::Replica;
use kv_values::round::JobBatch;
use kv_values::rows::{Among, Batch, Edit, Fence, Position, Row, keyspace};
use tokio::time::{Instant, sleep, timeout};

use super::large_rounds::LargeRoundClaim;
use super::tasks::Tasks;
use super::{COMMAND_TIMEOUT, LARGE_JOB_TIMEOUT, unknown};
use crate::requests::scan::{cursor, ranges::Bounds};
use crate::requests::{self};
use crate::serve::{Requester, Server};

/// A snapshot needs every shard. A lock in one that the read does not use must leave time for an attempt without it.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout of one attempt, which bounds the wait for a hung node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// A read-only node fails a request at once, unless a retry may still resolve an unknown outcome.
const RETRY_POLICY: RetryPolicy = RetryPolicy {
    backoff: Duration::from_millis(10),
    attempt_time_min: Duration::ZERO,
    fails_fast: |error, outcome| matches!(error, ServiceError::ReadOnly { .. }) && outcome == Outcome::NotApplied,
};

/// The simulation stages batches of more edits than this, because it cannot afford batches that exceed a request.
const SIMULATED_EDITS_MAX: usize = 8;

/// Opens the databases of a node, which share its write sessions.
pub(super) struct Databases {
    server: Server,
    sequencer: Arc<WriteSequencer>,
    /// See [`LargeRoundClaim::new`].
    resident_bytes_max: u64,
    tasks: Tasks,
}

/// The keyspace of a database, for one round.
#[derive(Clone)]
pub(super) struct Database {
    pub(super) server: Server,
    pub(super) sequencer: Arc<WriteSequencer>,
    pub(super) tasks: Tasks,
    pub(super) name: String,
    pub(super) space: Space,
    /// Decrypts rows that are read directly from a replica, if the keyspace is encrypted.
    pub(super) cipher: Option<Arc<TenantCipher>>,
    pub(super) until: Instant,
    /// The number of conflicts of this round. After the first, reads reserve their keys, which briefly blocks other
    /// writers.
    pub(super) conflicts: u32,
    /// The id under which keys are reserved.
    pub(super) owner: u64,
    /// The timestamp at which gets read, instead of the latest state.
    pub(super) snapshot: Option<Timestamp>,
    pub(super) large_round: Arc<LargeRoundClaim>,
    /// Whether the round has only commands that need no storage, so that a nearly full disk accepts its writes.
    pub(super) uses_disk_reserve: bool,
}

impl Databases {
    pub(super) fn new(server: Server, tasks: Tasks) -> Self {
        let resident_bytes_max = server.shared().config.memory_budget() / 2;
        Self { server, sequencer: WriteSequencer::new(), resident_bytes_max, tasks }
    }

    /// Returns a database's keyspace, if its options allow Redis data.
    pub(super) fn space(&self, name: String) -> Result<Space, ServiceError> {
        let header = RequestHeader { keyspace: name, ..RequestHeader::default() };
        let view = self.shared().view.load();
        let space = self.shared().routing(&view).space(&header)?;
        let why = match view.keyspace(&header.keyspace).and_then(BlockingSetting::of) {
            None => return Ok(space),
            Some(BlockingSetting::MaxAge) => {
                "has a maximum key age, which would expire parts of large Redis values: remove the maximum age"
            }
            Some(BlockingSetting::RangeKind) => {
                "is a range keyspace, but a Redis database needs a hash keyspace: delete it"
            }
        };
        Err(refused(format!("keyspace {:?} {why}", header.keyspace)))
    }

    /// Opens a database for these jobs, and creates its keyspace on first use.
    pub(super) async fn open(
        &self,
        database: u32,
        job_batches: &[Arc<JobBatch>],
        until: Instant,
    ) -> Result<Database, ServiceError> {
        check_level(self.shared())?;
        let name = keyspace(database);
        let check = |current| {
            let view = self.shared().view.load();
            job_batches.iter().try_for_each(|job_batch| check_admitted(&view, current, &job_batch.jobs))
        };
        let space = match self.space(name.clone()) {
            Err(ServiceError::KeyspaceNotFound { .. }) => {
                // A job of a deleted keyspace must not create it again.
                check(KeyspaceIdentity::ABSENT)?;
                self.create(&name).boxed().await?
            }
            found => found?,
        };
        check(space.identity())?;
        self.open_space(name, space, until)
    }

    /// Opens an existing keyspace with Redis rows, which may be a copy of a database.
    pub(super) fn open_space(&self, name: String, space: Space, until: Instant) -> Result<Database, ServiceError> {
        let server = self.server.clone();
        let sequencer = Arc::clone(&self.sequencer);
        let owner = rand::random_range(1..u64::MAX);
        let charge =
            self.shared().admission.memory().charge(Class::RedisRounds, Owner { tenant: space.tenant, client: 0 });
        Ok(Database {
            server,
            sequencer,
            tasks: self.tasks.clone(),
            name,
            space,
            cipher: self.shared().cipher_for(&space)?,
            until,
            conflicts: 0,
            uses_disk_reserve: false,
            owner,
            snapshot: None,
            large_round: Arc::new(LargeRoundClaim::new(charge, self.resident_bytes_max)),
        })
    }

    async fn create(&self, name: &str) -> Result<Space, ServiceError> {
        let refusal = self.shared().administration.create_on_first_use(Arc::clone(self.shared()), name, false).await?;
        let why = refusal.as_ref().map_or("its shards are electing leaders", tonic::Status::message);
        self.space(name.to_owned()).map_err(|_| creating(&format!("keyspace {name:?} is being created: {why}")))
    }

    fn shared(&self) -> &Arc<NodeShared> {
        self.server.shared()
    }
}

/// Fails unless all jobs were admitted for the keyspace `current`.
///
/// A job for a missing database has only the grants for all keyspaces, and was neither audited nor charged to a tenant.
/// It may therefore run in a keyspace without a policy, such as the one that it creates.
pub(super) fn check_admitted<'j>(
    view: &CatalogView,
    current: KeyspaceIdentity,
    jobs: impl IntoIterator<Item = &'j Job>,
) -> Result<(), ServiceError> {
    let is_current = |admitted: KeyspaceIdentity| {
        admitted == current || (admitted == KeyspaceIdentity::ABSENT && view.policies().of(current.id).is_none())
    };
    if jobs.into_iter().filter_map(|job| job.keyspace).all(is_current) { Ok(()) } else { Err(replaced()) }
}

/// Like [`check_admitted`], for the keyspace that serves the database now.
pub(super) fn check_current(shared: &NodeShared, database: u32, jobs: &[Job]) -> Result<(), ServiceError> {
    let view = shared.view.load();
    check_admitted(&view, view.redis_keyspace(database), jobs)
}

/// Fails unless the cluster's feature level allows Redis commands.
pub(super) fn check_level(shared: &NodeShared) -> Result<(), ServiceError> {
    requests::local::check_level(shared, &shared.view.load(), REDIS)
}

/// A snapshot of a database. Dropping it releases its pin, because a shard stores only a few pins separately.
pub(super) struct PinnedSnapshot {
    pub(super) at: Timestamp,
    database: Database,
    pin_id: u64,
}

impl Drop for PinnedSnapshot {
    fn drop(&mut self) {
        let Database { server, tasks, .. } = &self.database;
        let header = Some(RequestHeader { reserve: 0, ..self.database.header(Instant::now() + ATTEMPT_TIMEOUT) });
        let release =
            Request::ReleaseSnapshot(pb::ReleaseSnapshotRequest { header, pin_id: self.pin_id, ..Default::default() });
        let server = server.clone();
        // The pin expires if the release fails, or overtakes a prepare that timed out.
        tasks.spawn(async move { drop(server.call(&Requester::NODE, release, grpc_timeout(None)).boxed().await) });
    }
}

impl Database {
    /// Returns whether the keyspace has been deleted or replaced since it was opened, so that no retry can succeed.
    pub(super) fn is_gone(&self) -> bool {
        let view = self.server.shared().view.load();
        view.version() != self.space.catalog_version
            && view
                .keyspace(&self.name)
                .is_none_or(|now| !serves(now) || now.lasting_identity() != self.space.identity())
    }

    /// Takes a snapshot of the database, which stays readable for at most [`COMMAND_TIMEOUT`]. Returns `None` if that
    /// fails.
    pub(super) async fn take_snapshot(&self) -> Option<PinnedSnapshot> {
        let shards = self.server.shared().view.load().shards_of(self.space.id);
        // The attempt would only block the writers of the other shards.
        if !self.server.have_quorum(shards.iter().map(|shard| shard.id())) {
            return None;
        }
        // An attempt that fails may leave pins too.
        let mut snapshot =
            PinnedSnapshot { at: Timestamp(0), database: self.clone(), pin_id: rand::random_range(1..u64::MAX) };
        let pin = pb::SnapshotPin { id: snapshot.pin_id, purpose: "Redis read".to_owned(), ..Default::default() };
        let keep_ms = COMMAND_TIMEOUT.as_millis() as u64;
        let request = pb::TakeSnapshotRequest { keep_ms, pin: Some(pin.into()), ..Default::default() };
        let taken = timeout(SNAPSHOT_TIMEOUT, self.call(Request::TakeSnapshot(request))).await;
        let Ok(Ok(Response::TakeSnapshot(taken))) = taken else { return None };
        snapshot.at = Timestamp(taken.snapshot_timestamp);
        Some(snapshot)
    }

    /// Reads a row linearizably, or from the snapshot.
    pub(super) async fn get(&self, key: &Bytes) -> Result<Option<Row>, ServiceError> {
        if key.len() > KEY_BYTES_MAX {
            return Ok(None);
        }
        let read = self.snapshot.map(|at| pb::ReadOptions {
            consistency: pb::Consistency::Snapshot.into(),
            snapshot_timestamp: at.0,
            ..Default::default()
        });
        let Response::Get(found) =
            self.call(Request::Get(pb::GetRequest { header: None, key: key.clone(), read })).await?
        else {
            return Err(mismatched());
        };
        let expires = found.entry.as_ref().map(|entry| entry.expires_ms).filter(|at| *at != 0);
        Ok(found.entry.map(|entry| Row { value: entry.value, version: entry.commit_timestamp, expires }))
    }

    /// Returns the version of a row's absence from its shard's leader, or `None` if the row exists.
    pub(super) async fn absence_version(&self, key: &Bytes) -> Result<Option<u64>, ServiceError> {
        let read = Some(pb::ReadOptions { tracks_absence: true, ..Default::default() });
        let Response::Get(found) =
            self.call(Request::Get(pb::GetRequest { header: None, key: key.clone(), read })).await?
        else {
            return Err(mismatched());
        };
        Ok(Some(found.absence_version).filter(|version| *version != 0))
    }

    /// Briefly reserves the keys of every shard, including absent ones. The round must have had a conflict.
    pub(super) async fn reserve_all_keys(&self) {
        let shards = self.server.shared().view.load().shards_of(self.space.id);
        let among = &(Bytes::new(), Bytes::new());
        let reserve = |start: Bytes| async move {
            let from = keys::slot_of(&start).zip(keys::decode(Layout::Hash, &start));
            // A scan reserves the rest of its shard. A failure only makes another conflict more likely.
            let _ = self.scan(among, from.as_ref(), 1).await;
        };
        join_all(shards.iter().map(|shard| reserve(shard.range.start().clone()))).await;
    }

    /// Returns one page of keys, the position of the next, and the number of stored keys that were visited.
    pub(super) async fn scan(
        &self,
        among: &Among,
        from: Option<&Position>,
        most: usize,
    ) -> Result<(Vec<Bytes>, Option<Position>, u32), ServiceError> {
        let (page, next) = self.scan_page(among, from, most).await?;
        Ok((page.entries.into_iter().map(|entry| entry.key).collect(), next, page.examined))
    }

    /// Returns one page of entries without their values, and the position of the next.
    pub(super) async fn scan_page(
        &self,
        (start, end): &Among,
        from: Option<&Position>,
        most: usize,
    ) -> Result<(pb::ScanResponse, Option<Position>), ServiceError> {
        let start = start.clone();
        let end = end.clone();
        let page_size = i32::try_from(most).unwrap_or(i32::MAX);
        let mut scan = pb::ScanRequest { start, end, page_size, keys_only: true, ..Default::default() };
        let bounds = Bounds::new(self.space.id, Layout::Hash, &scan);
        if let Some((slot, key)) = from {
            let position = keys::encode_at(self.space.id, Some(*slot), key).max(bounds.first());
            scan.cursor = cursor::encode(bounds.fingerprint(), &position);
        }
        let Response::Scan(page) = self.call(Request::Scan(scan)).await? else { return Err(mismatched()) };
        let next = cursor::decode(bounds.fingerprint(), &page.cursor).ok();
        let next = next.and_then(|next| keys::slot_of(&next).zip(keys::decode(Layout::Hash, &next)));
        Ok((page, next))
    }

    /// Deletes the heads from the row `first` on, as many as its shard deletes in one log entry.
    pub(super) async fn delete_heads(&self, first: &[u8]) -> Result<pb::DeleteRangeResponse, ServiceError> {
        let response = self.call(Request::DeleteRange(requests::delete_range::heads::request(first))).await?;
        if let Response::DeleteRange(written) = response { Ok(written) } else { Err(mismatched()) }
    }

    /// Returns whether [`Database::commit`] accepts batches that do not fit one request.
    pub(super) fn can_stage(&self) -> bool {
        self.server.shared().host.context().level() >= STAGED_TRANSACTIONS
    }

    /// Commits a batch, and returns its commit timestamp, or `None` if a condition did not hold.
    pub(super) async fn commit(&self, batch: Batch) -> Result<Option<Timestamp>, ServiceError> {
        let is_large = !batch.fits_encrypted() || cfg!(feature = "sim") && batch.edits.len() > SIMULATED_EDITS_MAX;
        let is_staged = is_large && self.can_stage();
        let condition = |(key, version): (Bytes, Option<u64>)| pb::Condition {
            key,
            expected: Some(version.map_or(Expected::Exists(false), Expected::CommitTimestamp)),
        };
        let fences = batch.fences.into_iter().map(|fence| match fence {
            Fence::StillAbsent { key, version } => {
                pb::Condition { key, expected: Some(Expected::AbsenceVersion(version)) }
            }
            Fence::AbsentUntil { key, expires } => {
                pb::Condition { key, expected: Some(Expected::AbsentUntilMs(expires)) }
            }
            Fence::NoOtherKeys => requests::no_other_heads(&keys::keyspace_range(self.space.id)),
        });
        let conditions = batch.conditions.into_iter().map(condition).chain(fences).collect();
        let operations = batch.edits.into_iter().map(operation).collect();
        if is_staged {
            let batch = pb::BatchWriteRequest { header: Some(self.header(self.until)), conditions, operations };
            return self.server.commit_staged(batch, Instant::now() + LARGE_JOB_TIMEOUT).boxed().await;
        }
        let Response::BatchWrite(written) =
            self.call(Request::BatchWrite(pb::BatchWriteRequest { header: None, conditions, operations })).await?
        else {
            return Err(mismatched());
        };
        Ok(written.succeeded.then_some(Timestamp(written.commit_timestamp)))
    }

    /// Returns the header for the next attempt of a request.
    fn header(&self, until: Instant) -> RequestHeader {
        let time_left = until.saturating_duration_since(Instant::now());
        RequestHeader {
            keyspace: self.name.clone(),
            keyspace_identity: Some(self.space.identity()),
            uses_disk_reserve: self.uses_disk_reserve,
            timeout_ms: time_left.clamp(RETRY_POLICY.backoff, ATTEMPT_TIMEOUT).as_millis() as u32,
            reserve: if self.conflicts > 0 { self.owner } else { 0 },
            ..RequestHeader::default()
        }
    }

    /// Returns the shard that owns an encoded key.
    pub(super) fn shard_of(&self, encoded: &Bytes) -> Option<ShardId> {
        self.server.shared().view.load().shard_of_key(encoded).map(|shard| shard.id())
    }

    /// Returns this node's replica of the shard that owns an encoded key.
    pub(super) fn replica_of(&self, encoded: &Bytes) -> Option<Arc<Replica>> {
        self.server.shared().locator.current_replica(self.shard_of(encoded)?)
    }

    /// Boxes the future, so that the whole request path is not compiled into each caller.
    fn call(&self, request: Request) -> BoxFuture<'_, Result<Response, ServiceError>> {
        Box::pin(self.call_with_retries(request))
    }

    async fn call_with_retries(&self, request: Request) -> Result<Response, ServiceError> {
        let mut write = requests::is_write(&request).then(|| self.sequencer.begin());
        let mut retry = LocalRetry::new(RETRY_POLICY, write.is_some());
        let mut until = self.until;
        loop {
            let mut attempt = request.clone();
            *requests::header_mut(&mut attempt) = RequestHeader {
                session: write.as_ref().map(|write| write.session()),
                began: retry.began(),
                maintenance: requests::header(&request).maintenance,
                ..self.header(until)
            };
            let error = match self.server.call(&Requester::NODE, attempt, grpc_timeout(None)).await {
                Ok((response, _)) => return Ok(response),
                Err(failure) => failure.error,
            };
            let renew_sequence = || {
                write = Some(self.sequencer.begin());
                true
            };
            if matches!(error, ServiceError::Locked { shard, .. } if self.server.is_staging(shard)) {
                // Wait for a large job, as a client of Redis would.
                until = (Instant::now() + 2 * ATTEMPT_TIMEOUT).clamp(until, self.until + LARGE_JOB_TIMEOUT);
            }
            if let ServiceError::Overloaded { retry_after, .. } = error {
                // Wait for flow control. The other half of the time lets the refusal reach the jobs' node, which queues
                // them again.
                let next_attempt = Instant::now() + retry_after + ATTEMPT_TIMEOUT;
                until = until.max(next_attempt.min(self.until + LARGE_JOB_TIMEOUT / 2));
            }
            let time_left = until.saturating_duration_since(Instant::now());
            let pause = retry.after_failure(&error, time_left, renew_sequence);
            if let Some(pause) = pause {
                sleep(pause).await;
            }
            // After a long pause of the process, the shard may have forgotten the session.
            if pause.is_none() || Instant::now() >= until || self.is_gone() {
                return Err(if retry.outcome() == Outcome::Unknown { unknown(&error) } else { error });
            }
        }
    }
}

fn operation(Edit { key, value, expires }: Edit) -> pb::WriteOperation {
    let expiry = expires.map(|at| pb::Expiry { when: Some(When::AtMs(at)) });
    pb::WriteOperation {
        operation: Some(match value {
            Some(value) => Operation::Put(pb::PutOperation { key, value, expiry, etcd: None }),
            None => Operation::Delete(pb::DeleteOperation { key }),
        }),
    }
}

fn mismatched() -> ServiceError {
    internal("the response does not match the request", Outcome::Unknown)
}
