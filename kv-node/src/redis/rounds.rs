//! Runs execution rounds for Redis jobs on a shard's leader, with optimistic concurrency control: read, evaluate,
//! validate, and retry on a conflict.
//!
//! A round reads the local replica without first checking that it is current. A round that writes is validated by the
//! conditions of its write batch. A read-only round is validated afterwards by confirming that this node still leads
//! and that nothing was applied in the meantime.
//!
//! Invariants:
//! - No response is sent before validation.
//! - A round whose commit may have been applied is never evaluated again.
//!
//! Not here: reading rows (`rows`); retrying the write batch (`calls`).

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future, stream};
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::ShardId;
use kv_proto::limits::BATCH_OPERATIONS_MAX;
use kv_proto::pb::redis::v1::Job;
use kv_raft::panic_failpoint;
use kv_raft::panics::{Panicked, Scope, contain};
use kv_raft::replica::{ReadMode, Replica};
use kv_redis::node::Lane;
use kv_values::fault::Fault;
use kv_values::round::{self, Answer, Bundle, Context, JobResult, Round};
use kv_values::rows::Rows;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use super::calls::Database;
use super::rows::{Home, READS_AT_ONCE, Reader};
use super::{PATIENCE, ROUND_MIN, Redis, stopping, unknown};
use crate::errors::{deadline, internal, locked, no_time};

/// One response per job of a batch. `None` means that the job was not evaluated and must be sent again.
pub(super) type Answers = Result<Vec<Option<Answer>>, ServiceError>;

/// The most job batches in one round.
const BUNDLES_MAX: usize = 256;

/// Once a round has retried for this long, a job whose rows cannot be read fails without holding up the others. An
/// election takes less time.
const READS: Duration = Duration::from_secs(2);

pub(super) struct Waiting {
    bundle: Arc<Bundle>,
    until: Instant,
    answers: oneshot::Sender<Answers>,
}

/// Why an execution round was not committed.
enum Miss {
    /// A row changed after the round read it.
    Conflict,
    /// A row could not be read.
    Unread,
    /// The keyspace does not accept writes.
    Closed(ServiceError),
    Failed(ServiceError),
}

impl Redis {
    /// Evaluates a job batch on this node. Dropping the future withdraws the batch unless its round has started.
    pub(super) async fn evaluate(self: &Arc<Self>, lane: Lane, bundle: Arc<Bundle>, until: Instant) -> Answers {
        if self.stop.is_cancelled() {
            return Err(stopping());
        }
        if lane.shard.is_none() {
            return Ok(self.round(lane, [bundle].into(), until).boxed().await?.pop().unwrap_or_default());
        }
        let (answers, answered) = oneshot::channel();
        if self.bundles.push(lane, Waiting { bundle, until, answers }) {
            self.spawn_lane(lane, Self::lead);
        }
        match answered.await {
            Ok(answers) => answers,
            // The round may have proposed its batch before the shutdown cancelled it.
            Err(_) if self.stop.is_cancelled() => Err(unknown(&stopping())),
            Err(_) => Err(internal("the execution round ended without a response", Outcome::Unknown)),
        }
    }

    async fn lead(self: Arc<Self>, lane: Lane) {
        let mut left = Vec::new();
        loop {
            let mut room = 0..BUNDLES_MAX;
            let Some(mut taken) = self.bundles.next(lane, left, |_| room.next().is_some()) else { return };
            taken.retain(|waiting| !waiting.answers.is_closed());
            left = Vec::new();
            let Some(until) = taken.iter().map(|waiting| waiting.until).max() else { continue };
            let answered =
                self.round(lane, taken.iter().map(|waiting| Arc::clone(&waiting.bundle)).collect(), until).await;
            let mut taken = taken.into_iter();
            match answered {
                Ok(all) => all.into_iter().zip(&mut taken).for_each(|(own, one)| drop(one.answers.send(Ok(own)))),
                Err(error) => taken.by_ref().for_each(|one| drop(one.answers.send(Err(error.clone())))),
            }
            left.extend(taken);
        }
    }

    async fn round(
        &self,
        lane: Lane,
        bundles: Arc<[Arc<Bundle>]>,
        until: Instant,
    ) -> Result<Vec<Vec<Option<Answer>>>, ServiceError> {
        let began = Instant::now();
        let until = until.clamp(began + ROUND_MIN, began + PATIENCE);
        let mut database = self.open(lane.database, until).await?;
        let mut context =
            Context { database: lane.database, notifications: self.notifications(), ..Context::default() };
        let mut misses = 0;
        loop {
            let home = self.home(lane, &database)?;
            match self.attempt((lane, &database), home, &bundles, context.clone()).await {
                Ok(round) => {
                    panic_failpoint!("redis.committed", bundles);
                    let metrics = &self.server.metrics().redis;
                    metrics.rounds.inc();
                    metrics.jobs.inc_by(round.answers.iter().flatten().flatten().count() as u64);
                    return Ok(round.answers);
                }
                Err(Miss::Conflict) => database.conflicts += 1,
                Err(Miss::Unread) => {}
                // Retry with writes refused, so that reads still succeed. A repeated batch fails anyway, because it
                // must write its deduplication row.
                Err(Miss::Closed(why)) if context.refusal.is_none() => {
                    context.refusal = Some(format!("READONLY You can't write against a read only replica. {why}"));
                }
                // For example, the batch spans too many shards. Running one job at a time isolates the job that caused
                // it.
                Err(Miss::Failed(why @ (ServiceError::Invalid { .. } | ServiceError::Refused { .. })))
                    if context.refusal.is_none() =>
                {
                    context.refusal = context.takes_one.then(|| format!("ERR {why}"));
                    context.takes_one = true;
                }
                Err(Miss::Closed(error) | Miss::Failed(error)) => return Err(error),
            }
            self.server.metrics().redis.repeated.inc();
            if Instant::now() >= until {
                return Err(locked(ShardId(lane.shard.unwrap_or(0))));
            }
            (context.is_last_try, misses) = (began.elapsed() >= READS, misses + 1);
            if misses > 1 {
                sleep(Duration::from_millis(rand::random_range(0..=misses.min(20)))).await;
            }
        }
    }

    /// Returns the local replica of the queue's shard if rows can be read from it directly. Fails if this node is not
    /// the leader.
    fn home(&self, lane: Lane, database: &Database) -> Result<Option<Arc<Replica>>, ServiceError> {
        let (shared, view) = (self.shared(), self.shared().view.load());
        let Some(shard) = lane.shard.and_then(|shard| view.shard(ShardId(shard))) else { return Ok(None) };
        let Some(replica) = shared.host.replica(shard.id()).filter(|replica| replica.is_leader()) else {
            return Err(shared.situation(&view).not_leader(shard, self.leader(shard.id())));
        };
        // Encrypted values must be read through the request path, which decrypts them.
        Ok(shared.sealer(database.space.id.0)?.is_none().then_some(replica))
    }

    async fn attempt(
        &self,
        (lane, database): (Lane, &Database),
        replica: Option<Arc<Replica>>,
        bundles: &Arc<[Arc<Bundle>]>,
        mut context: Context,
    ) -> Result<Round, Miss> {
        let home = match replica {
            Some(replica) => {
                let view = replica.read(ReadMode::Stale { max_staleness: None }).await.map_err(|_| Miss::Unread)?;
                Some(Home { replica, view })
            }
            None => None,
        };
        let reader = Reader::new(database.clone(), home.clone());
        let now = self.shared().clock.stamp().ok_or_else(|| Miss::Failed(no_time()))?;
        // The log expires keys by the shard's time. If that is ahead, a TTL counted from the node's time would end at once.
        let last_commit = home.as_ref().map(|home| home.view.last_commit()).or_else(|| {
            // An encrypted keyspace is not read from the local replica.
            Some(self.shared().host.replica(ShardId(lane.shard?))?.last_commit())
        });
        context.now = last_commit.map_or(now, |last_commit| now.max(last_commit)).millis();
        let threads = if lane.shard.is_some() { &self.threads_of_lanes } else { &self.threads_alone };
        let is_scan = bundles.iter().flat_map(|bundle| &bundle.jobs).all(round::only_scans);
        let (permit, bundles) = (Arc::clone(threads).acquire_owned().await, Arc::clone(bundles));
        let evaluated = kv_raft::blocking::spawn_blocking(move || {
            let (_permit, reader) = (permit, Rc::new(reader));
            let round = round::evaluate_guarded(&bundles, &(Rc::clone(&reader) as Rc<dyn Rows>), &context, &guard);
            round.map(|round| (round, reader.stayed_home()))
        });
        let (mut round, stayed_home) = match evaluated.await {
            Ok(Ok(evaluated)) => evaluated,
            Ok(Err(fault)) => return Err(if fault == Fault::Torn { Miss::Conflict } else { Miss::Unread }),
            // A panic outside of any job. After a refusal the round takes one job at a time, which finds the cause.
            Err(error) if error.is_panic() => {
                return Err(Miss::Failed(ServiceError::Refused { why: Panicked.to_string(), force: String::new() }));
            }
            Err(_) => return Err(Miss::Failed(stopping())),
        };
        let holds = if !round.batch.edits.is_empty() {
            for ahead in std::mem::take(&mut round.ahead) {
                // Nothing references these rows yet, so it is safe to retry after an unknown outcome.
                database.commit(ahead).await.map_err(|error| match error.outcome() {
                    Outcome::NotApplied => refused(error),
                    Outcome::Unknown => Miss::Conflict,
                })?;
            }
            database.commit(std::mem::take(&mut round.batch)).await.map_err(refused)?
        } else if is_scan {
            true
        } else {
            let home = home.filter(|_| stayed_home && !round.saw_expired);
            confirm(database, home, &round).await?
        };
        if holds { Ok(round) } else { Err(Miss::Conflict) }
    }
}

/// Runs one job of a round; `None` if it panicked. Only the failpoint reads the job.
fn guard(_job: &Job, run: &mut dyn FnMut() -> JobResult) -> Option<JobResult> {
    let mut result = None;
    let contained = contain(Scope::Redis, || {
        result = Some(run());
        panic_failpoint!("redis.evaluated", _job);
    });
    contained.ok().and(result)
}

fn refused(error: ServiceError) -> Miss {
    if matches!(error, ServiceError::ReadOnly { .. } | ServiceError::KeyspaceClosed { .. }) {
        Miss::Closed(error)
    } else {
        Miss::Failed(error)
    }
}

/// Validates a read-only round: returns whether all its reads were current at one point in time after its jobs arrived.
async fn confirm(database: &Database, home: Option<Home>, round: &Round) -> Result<bool, Miss> {
    if let Some(Home { replica, view }) = home {
        let confirmed = timeout_at(database.until, replica.read(ReadMode::Linearizable)).await;
        let Ok(now) = confirmed.map_err(|_| Miss::Failed(deadline("read", Outcome::NotApplied)))? else {
            return Ok(false);
        };
        // The order of the checks matters: a transaction that has released its locks has been applied.
        if replica.is_unlocked() && view.is_latest() && now.range() == view.range() {
            return Ok(true);
        }
    }
    let conditions = &round.batch.conditions;
    // A version that is read twice existed in between. A key that is missing twice may have been created and deleted
    // (the ABA problem), so such conditions go through the log.
    if (2..=BATCH_OPERATIONS_MAX).contains(&conditions.len()) && conditions.iter().any(|(_, version)| version.is_none())
    {
        match database.commit(round.batch.clone()).await {
            Ok(holds) => return Ok(holds),
            Err(error) if error.outcome() == Outcome::Unknown => return Ok(false),
            // The batch was refused, so fall back to rereading.
            Err(_) => {}
        }
    }
    let again = |(key, version): (Bytes, Option<u64>)| async move {
        Ok(database.get(&key).await?.map(|row| row.version) == version)
    };
    let all = stream::iter(conditions.clone()).map(again).buffer_unordered(READS_AT_ONCE).try_all(future::ready);
    all.await.map_err(|_: ServiceError| Miss::Unread)
}
