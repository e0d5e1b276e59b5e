//! Serves the read-only Redis jobs of several shards from this node's replicas, with one ReadIndex for each shard.
//!
//! The node starts to observe the writes of all these replicas, and only then brings them up to date. A row that was not
//! written since had its value at the instant between those two steps, so all such rows belong to one state. A row that was
//! written is still current, but other replicas may not have reached its time. It can answer a job with one key, and the
//! later jobs of that connection wait for the next batch.
//!
//! Invariants: a job sees every write that was acknowledged before it began, and no older state than an earlier job of
//! its connection.
//!
//! Not here: the jobs that these replicas cannot answer, which run as a round (`reads`).

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use kv_node_catalog::ShardInfo;
use kv_node_state::router::Space;
use kv_proto::ids::KeyspaceId;
use kv_proto::levels::PEER_STREAMS;
use kv_proto::timestamp::Timestamp;
use kv_raft::data_engine::ObservedWrites;
use kv_raft::replica::{ReadMode, Replica};
use kv_redis::node::ShardQueueId;
use kv_values::errors::{CommandError, Result};
use kv_values::round::{CurrentRows, JobBatch, declared_keys, evaluate_reads, is_fast};
use kv_values::rows::{Among, Position, Row, Rows, head_key};
use tokio::time::{Instant, timeout};

use super::rows::{LocalReplica, READ_TIMEOUT, RowReader};
use super::threads::guard;
use super::{Executor, JobResponses};

/// How long a batch waits for a replica that is writing a large entry.
const LARGE_WRITE_TIMEOUT: Duration = Duration::from_millis(100);

/// A replica with a view from before its ReadIndex, and the keys that it has written since.
struct ObservedReplica {
    local: LocalReplica,
    writes: ObservedWrites,
}

impl ObservedReplica {
    async fn open(replica: Arc<Replica>) -> Option<Self> {
        let LocalReplica { replica, view } = LocalReplica::open(replica).await?;
        let (view, writes) = view.observe_writes(LARGE_WRITE_TIMEOUT)?;
        Some(Self { local: LocalReplica { replica, view }, writes })
    }

    /// Waits until the replica has applied all acknowledged writes. Returns `None` if it cannot, or has lost keys.
    async fn catch_up(self) -> Option<Self> {
        let current = self.local.replica.read(ReadMode::Stale { max_staleness: Some(Duration::ZERO) });
        let view = timeout(READ_TIMEOUT, current).await.ok()?.ok()?;
        view.serves(self.local.view.range()).then_some(self)
    }
}

/// The unlocked rows of replicas that have just caught up.
struct ReplicaRows {
    reader: RowReader,
    /// Makes requests.
    leaders: RowReader,
    space: Space,
    /// In key order.
    replicas: Vec<ObservedReplica>,
    /// The Unix time of the running job, in milliseconds.
    now: Cell<u64>,
    /// The number of reads of rows that were written during the batch.
    written_rows: Cell<u64>,
    is_ahead: Cell<bool>,
}

impl ReplicaRows {
    fn replica_of(&self, encoded: &Bytes) -> Result<&ObservedReplica> {
        let after = self.replicas.partition_point(|replica| replica.local.view.range().start() <= encoded);
        let replica = after.checked_sub(1).and_then(|index| self.replicas.get(index));
        replica.filter(|replica| replica.local.view.range().contains(encoded)).ok_or(CommandError::Unreadable)
    }
}

impl Rows for ReplicaRows {
    fn get(&self, key: &Bytes) -> Result<Option<Row>> {
        let encoded = self.space.encode(key);
        let ObservedReplica { local, writes } = self.replica_of(&encoded)?;
        // The transaction may have been acknowledged already.
        if local.replica.is_write_locked(&encoded) {
            return Err(CommandError::Unreadable);
        }
        let row = self.reader.read(&local.view, key, &encoded)?;
        // The reader makes a request for a row that it cannot decrypt, and that may return a later state.
        if writes.contains(&encoded).ok_or(CommandError::Unreadable)? || !self.reader.is_all_local() {
            self.written_rows.update(|rows| rows + 1);
            self.is_ahead.set(true);
        }
        let is_newer = row.as_ref().is_some_and(|row| Timestamp(row.version).millis() > self.now.get());
        if is_newer { Err(CommandError::Torn) } else { Ok(row) }
    }

    fn expect_pages(&self, keys: Vec<Bytes>) {
        self.reader.expect_pages(keys);
    }

    fn reserve_memory(&self, bytes: usize) -> Option<usize> {
        self.reader.reserve_memory(bytes)
    }

    fn absence_versions(&self, keys: &[Bytes]) -> Result<Vec<u64>> {
        // Only the leader's versions can be conditions of a commit. WATCH is correct even if its keys' versions are from
        // different times: it takes effect at the last, unless one has changed by then and so aborts the transaction.
        self.is_ahead.set(true);
        self.leaders.absence_versions(keys)
    }

    fn keys(&self, _: &Among, _: Option<&Position>, _: usize) -> Result<(Vec<Bytes>, Option<Position>)> {
        Err(CommandError::Unreadable)
    }
}

impl CurrentRows for ReplicaRows {
    fn generation(&self) -> u64 {
        self.written_rows.get()
    }

    fn advance_time(&self) -> u64 {
        let commits = self.replicas.iter().map(|replica| replica.local.view.latest_commit().millis());
        self.now.set(commits.fold(self.now.get(), u64::max));
        self.now.get()
    }

    fn take_is_ahead(&self) -> bool {
        self.is_ahead.take()
    }
}

impl Executor {
    /// Returns whether this node's replicas can serve reads of all shards of a database.
    pub(in crate::redis) fn reads_all_shards(&self, database: u32) -> bool {
        let (view, now) = (self.shared().view.load(), Instant::now());
        let mut shards = view.shards_in_order(KeyspaceId(view.redis_keyspace(database).id));
        shards.all(|shard| self.readable_replica(shard, now).is_some())
    }

    /// Returns this node's replica of a shard, if it can probably catch up at once.
    fn readable_replica(&self, shard: &ShardInfo, now: Instant) -> Option<Arc<Replica>> {
        let (host, locator) = (&self.shared().host, &self.shared().locator);
        // The read index of an older leader can precede a write that its own reads have returned.
        let is_readable = host.context().level() >= PEER_STREAMS
            && !self.lagging_replicas.is_paused(shard.id(), now)
            && !locator.lacks_leader(shard);
        is_readable.then(|| locator.current_replica(shard.id())).flatten()
    }

    /// Returns this node's replicas of the shards of these jobs, in key order, or `None` if it cannot read one.
    fn replicas_of(&self, space: Space, job_batch: &JobBatch) -> Option<Vec<Arc<Replica>>> {
        let (view, now) = (self.shared().view.load(), Instant::now());
        let shard_count = view.shards_in_order(space.id).count();
        let mut replicas = BTreeMap::new();
        for key in job_batch.jobs.iter().flat_map(declared_keys) {
            let shard = view.shard_of_key(&space.encode(&head_key(key)))?;
            if !replicas.contains_key(shard.range.start()) {
                replicas.insert(shard.range.start(), self.readable_replica(shard, now)?);
            }
            if replicas.len() == shard_count {
                break;
            }
        }
        Some(replicas.into_values().collect())
    }

    /// Observes replicas and brings them up to date. Those that fail are left out, also of later batches.
    async fn catch_up(&self, replicas: Vec<Arc<Replica>>) -> Vec<ObservedReplica> {
        // All observations must have begun before the first ReadIndex does.
        let observed = join_all(replicas.iter().cloned().map(ObservedReplica::open)).await;
        let current = join_all(observed.into_iter().map(|replica| async { replica?.catch_up().await })).await;
        for (replica, _) in replicas.iter().zip(&current).filter(|(_, current)| current.is_none()) {
            self.lagging_replicas.pause(replica.shard(), Instant::now());
        }
        current.into_iter().flatten().collect()
    }

    /// Returns the responses to a prefix of the jobs, with `None` for each job that this node's replicas did not answer.
    pub(super) async fn read_replicas(
        &self,
        queue_id: ShardQueueId,
        job_batch: &Arc<JobBatch>,
        until: Instant,
    ) -> JobResponses {
        let defer_all = || Ok(vec![None; job_batch.jobs.len()]);
        let database = self.databases.open(queue_id.database, std::slice::from_ref(job_batch), until).await?;
        let Some(replicas) = self.replicas_of(database.space, job_batch) else { return defer_all() };
        let replicas = self.catch_up(replicas).await;
        let context = self.context(queue_id, &database);
        let large_round = Arc::clone(&database.large_round);
        let rows = ReplicaRows {
            space: database.space,
            leaders: RowReader::new(database.clone(), None),
            reader: RowReader::new(database, None),
            replicas,
            now: Cell::new(self.round_time(None)?),
            written_rows: Cell::new(0),
            is_ahead: Cell::new(false),
        };
        rows.advance_time();
        let views = rows.replicas.iter().map(|replica| replica.local.view.clone()).collect();
        rows.reader.expect_jobs(std::slice::from_ref(job_batch), views);
        let is_fast = job_batch.jobs.iter().all(is_fast);
        if !is_fast {
            rows.reader.expect_blocking_thread();
        }
        let jobs = Arc::clone(job_batch);
        let evaluation = move || evaluate_reads(&jobs.jobs, Rc::new(rows), context, &guard);
        let evaluated = self.read_threads.run(is_fast, evaluation).await;
        let (Ok(answers), false) = (evaluated, large_round.take_refusal()) else { return defer_all() };
        if answers.iter().any(Option::is_some) {
            self.count_round(answers.iter());
        }
        Ok(answers)
    }
}
