//! The coordinator of staged transactions: atomic batches that are too large for one log entry per shard.
//!
//! The batch is divided into parts of about a megabyte, and each part is a participant in ordinary two-phase commit.
//! Prepared parts are invisible, and recovery aborts or commits them if this node fails.
//!
//! Invariants:
//! - each attempt uses a new client id, and starts only after the previous one is certainly aborted;
//! - the last part is sent only after all others have prepared, so any earlier failure is a certain abort.
//!
//! Not here: batches that fit one request (`coordinator`); the second phase (`resolve`).

mod parts;

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_node_state::errors::{internal, no_time, outcome_unknown, yielded};
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::ClientId;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::{BatchWriteRequest, ParticipateRequest, ParticipateResponse, TransactionState, TransactionStep};
use kv_proto::timestamp::Timestamp;
use kv_raft::failpoint;
use kv_raft::transaction::{Attempt, Commit, STAGED_MARKER, encode_participants};
use tokio::time::{Instant, sleep, timeout_at};

use super::coordinator::{after_all_votes, after_one_vote};
use super::protocol::{Participants as _, Resolution, abort_error};
use super::reference::{TransactionRef, shard_of};
use crate::requests::{self, Origin, Properties, validate};
use crate::serve::policy::{Arrival, RateCharge};
use crate::serve::{Requester, Server};

/// How often a transaction starts if it is aborted by an older transaction, a split or a merge.
const ATTEMPTS_MAX: u32 = 6;

/// How long a part is retried, unless it waits for locks. This outlasts a few elections.
const PART_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout of one prepare request, which bounds the wait for a hung leader.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(3);

const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// The most shards that prepare a part at the same time.
const SHARDS_AT_ONCE: usize = 4;

/// Why a transaction was not committed.
enum Failure {
    /// A condition does not hold.
    Refused,
    /// Some part will never prepare.
    Aborted(ServiceError),
    /// The last part may have prepared.
    Undecided(ServiceError),
}

impl Server {
    /// Commits a batch of any size with this node's permissions, and returns its commit timestamp, or `None` if a
    /// condition did not hold. Its only range condition may be one `no_other_heads`. It is not deduplicated, so it must not be sent
    /// again after an unknown outcome.
    pub async fn commit_staged(
        &self,
        batch: BatchWriteRequest,
        deadline: Instant,
    ) -> Result<Option<Timestamp>, ServiceError> {
        let batch = Arc::new(batch);
        let began = self.shared.clock.stamp().ok_or_else(no_time)?;
        let mut attempts = 0;
        loop {
            attempts += 1;
            let started = Instant::now();
            let server = self.clone();
            let batch = Arc::clone(&batch);
            let planned = kv_raft::blocking::spawn_blocking(move || server.plan_staged(&batch, began)).await;
            let (transaction, prepares) =
                planned.map_err(|_| internal("dividing a transaction failed", Outcome::NotApplied))??;
            let result = self.with_heartbeats(&transaction, self.run_staged(&transaction, prepares, deadline)).await;
            let (outcome, result) = match result {
                Ok(at) => ("committed", Ok(Some(at))),
                Err(Failure::Refused) => ("refused", Ok(None)),
                Err(Failure::Aborted(error)) => ("yielded", Err(abort_error(error, began))),
                Err(Failure::Undecided(error)) => ("failed", Err(error)),
            };
            self.metrics.transactions.get_or_create(&[("outcome", outcome)]).inc();
            let may_repeat = attempts < ATTEMPTS_MAX && started.elapsed() < PART_TIMEOUT && Instant::now() < deadline;
            if !(may_repeat && matches!(result, Err(ServiceError::Yielded { .. }))) {
                return result;
            }
            sleep(RETRY_BACKOFF * attempts).await;
        }
    }

    /// Divides, validates and encrypts a batch, and returns the prepare request of each part. Blocking.
    fn plan_staged(
        &self,
        batch: &BatchWriteRequest,
        began: Timestamp,
    ) -> Result<(TransactionRef, Vec<ParticipateRequest>), ServiceError> {
        let view = self.shared.view.load_full();
        let header = validate::header_of(&batch.header);
        let space = self.shared.routing(&view).space(header)?;
        let mut heads = Vec::new();
        for (position, condition) in batch.conditions.iter().enumerate() {
            if let Some(range) = requests::range_of(condition, &space, position)? {
                heads = requests::parts::by_shard(range, &self.shared.routing(&view))?;
            }
        }
        let parts = parts::divide(batch, &heads, |key| space.encode(key), |key| Some(view.shard_of_key(key)?.id()))?;
        let shards: Vec<_> = parts.iter().map(|(shard, _)| *shard).collect();
        let participants = encode_participants(&[&shards[..], &[STAGED_MARKER]].concat());
        // The client id already distinguishes the attempts, so the name adds only the expiry.
        let now = self.shared.clock.stamp().ok_or_else(no_time)?;
        let attempt = self.names_attempts().then(|| Attempt::starting(now, 0));
        let transaction = TransactionRef::staged(ClientId(rand::random()), attempt, shards);
        let arrival = Arrival { requester: &Requester::NODE, origin: Origin::Internal, view: &view, space: &space };
        let mut prepares = Vec::with_capacity(parts.len());
        for (mut step, (_, part)) in transaction.steps(TransactionStep::Prepare).zip(parts) {
            let mut part = Request::BatchWrite(part);
            let mut properties = Properties::of(&part);
            self.apply_policy(arrival, &mut part, &mut properties, RateCharge::RateLimits)?;
            requests::check(&part, self.shared.cluster_id(), validate::grpc_timeout(None))?;
            let Request::BatchWrite(BatchWriteRequest { conditions, operations, .. }) = part else {
                return Err(internal("a policy changed the kind of a request", Outcome::NotApplied));
            };
            let own = step.header.get_or_insert_default();
            own.reserve = header.reserve;
            own.uses_disk_reserve = header.uses_disk_reserve;
            prepares.push(ParticipateRequest {
                participants: participants.clone(),
                began: began.0,
                conditions,
                operations,
                ..step
            });
        }
        Ok((transaction, prepares))
    }

    /// Runs both phases. After a commit it waits for the second, so that the caller's next reads meet no locks.
    async fn run_staged(
        &self,
        transaction: &TransactionRef,
        prepares: Vec<ParticipateRequest>,
        deadline: Instant,
    ) -> Result<Timestamp, Failure> {
        let prepared = self.prepare_all(prepares, deadline).await;
        after_all_votes();
        kv_raft::stall_point!("transact.prepared");
        let resolution = match &prepared {
            Ok(at) => Resolution::Commit(Commit { at: *at, otherwise: false }),
            Err(Failure::Refused | Failure::Aborted(_)) => Resolution::Abort,
            Err(Failure::Undecided(_)) => Resolution::Query,
        };
        if prepared.is_err() {
            // A shard may be unavailable, so do not wait.
            self.spawn_resolution(transaction.clone(), resolution);
            return prepared;
        }
        // The outcome does not depend on this phase. If it fails or takes too long, recovery completes it.
        let _ = timeout_at(deadline, self.resolve(transaction, resolution)).await;
        prepared
    }

    /// Prepares all parts, and returns the commit timestamp.
    async fn prepare_all(
        &self,
        mut prepares: Vec<ParticipateRequest>,
        deadline: Instant,
    ) -> Result<Timestamp, Failure> {
        let last = prepares.pop().ok_or_else(|| Failure::Aborted(ServiceError::invalid("operations", "is empty")))?;
        let shards = prepares.chunk_by(|a, b| shard_of(a) == shard_of(b));
        let shards: Vec<_> = shards.map(|parts| self.prepare_in_order(parts, deadline)).collect();
        let timestamps: Vec<_> = stream::iter(shards).buffer_unordered(SHARDS_AT_ONCE).try_collect().await?;
        let at = self.prepare_last(&last, deadline).await?;
        Ok(timestamps.into_iter().fold(at, Timestamp::max))
    }

    async fn prepare_in_order(&self, parts: &[ParticipateRequest], deadline: Instant) -> Result<Timestamp, Failure> {
        let mut at = Timestamp(0);
        for part in parts {
            at = at.max(vote(&self.prepare_part(part, deadline).await.map_err(Failure::Aborted)?, part)?);
            after_one_vote();
            kv_raft::stall_point!("transact.part");
        }
        Ok(at)
    }

    /// Prepares the part that commits the transaction. After an error, only its shard knows the outcome.
    async fn prepare_last(&self, part: &ParticipateRequest, deadline: Instant) -> Result<Timestamp, Failure> {
        let undecided = || Failure::Undecided(outcome_unknown(shard_of(part)));
        let prepared = async {
            failpoint!("staged.request", outcome_unknown(shard_of(part)));
            let answer = self.prepare_part(part, deadline).await?;
            failpoint!("staged.response", outcome_unknown(shard_of(part)));
            Ok::<_, ServiceError>(answer)
        };
        let answer = match prepared.await {
            Ok(answer) => answer,
            Err(error) if error.outcome() == Outcome::NotApplied => return Err(Failure::Aborted(error)),
            Err(_) => {
                let inquiry = ParticipateRequest {
                    header: part.header.clone(),
                    step: TransactionStep::Inquire.into(),
                    attempt_division: part.attempt_division,
                    attempt_expires: part.attempt_expires,
                    ..Default::default()
                };
                self.send_with_retries(inquiry).await.map_err(|_| undecided())?
            }
        };
        // Recovery may have committed the transaction before its shard was merged away.
        if answer.state() == TransactionState::Forgotten { Err(undecided()) } else { vote(&answer, part) }
    }

    /// Sends a part until its shard responds. The error has an unknown outcome if any attempt had one.
    async fn prepare_part(
        &self,
        part: &ParticipateRequest,
        deadline: Instant,
    ) -> Result<ParticipateResponse, ServiceError> {
        let until = deadline.min(Instant::now() + PART_TIMEOUT);
        let mut unknown = None;
        loop {
            let error = match self.prepare_once(part.clone(), deadline).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            let until = if matches!(error, ServiceError::Locked { .. }) { deadline } else { until };
            let is_final = matches!(error, ServiceError::StaleRoute { .. } | ServiceError::ReadOnly { .. });
            if is_final || !error.retry().helps() || Instant::now() >= until {
                return Err(unknown.unwrap_or(error));
            }
            if error.outcome() == Outcome::Unknown {
                unknown = Some(error);
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    async fn prepare_once(
        &self,
        mut part: ParticipateRequest,
        deadline: Instant,
    ) -> Result<ParticipateResponse, ServiceError> {
        let now = self.shared.clock.stamp().ok_or_else(no_time)?;
        let ahead = PREPARE_TIMEOUT + self.shared.config.clock_offset_max * 2;
        part.latest = Timestamp::from_millis(now.millis() + ahead.as_millis() as u64).0;
        self.participate(part, deadline.min(Instant::now() + PREPARE_TIMEOUT)).await
    }
}

/// Returns the earliest commit timestamp that a part's shard allows.
fn vote(answer: &ParticipateResponse, part: &ParticipateRequest) -> Result<Timestamp, Failure> {
    match answer.state() {
        TransactionState::Prepared | TransactionState::Committed => Ok(Timestamp(answer.commit_timestamp)),
        TransactionState::Refused => Err(Failure::Refused),
        TransactionState::Aborted | TransactionState::Forgotten | TransactionState::Unspecified => {
            Err(Failure::Aborted(yielded(Timestamp(part.began))))
        }
    }
}
