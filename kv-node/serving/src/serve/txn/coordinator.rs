//! The coordinator of cross-shard transactions, which runs on the node that receives the batch.
//!
//! The protocol is two-phase commit in which a transaction is committed once every participant has prepared, like
//! CockroachDB's Parallel Commits. The client gets its response then, and the second phase runs in the background.
//!
//! Invariants: a commit is reported only if all participants have prepared; "not applied" is reported only if one
//! participant never will.
//!
//! Not here: the protocol's correctness argument (`kv_raft::transaction`); dividing a batch (`requests::parts`);
//! admission control (`contention::coordinator_queue`); the decision after the votes (`protocol`); the second phase
//! (`resolve`).

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use kv_node_state::errors::{cause, deadline as late, internal, no_time, range_changed, yielded};
use kv_node_state::router::Space;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::ShardId;
use kv_proto::levels::{NAMED_ATTEMPTS, TRANSACTIONS};
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{
    BatchWriteResponse, ParticipateRequest, ParticipateResponse, RequestHeader, ResponseHeader, TakeSnapshotResponse,
    TransactResponse, TransactionStep,
};
use kv_proto::timestamp::Timestamp;
use kv_raft::command::Sums;
use kv_raft::failpoint;
use kv_raft::transaction::{Attempt, encode_participants};
use tokio::time::{Instant, sleep, timeout_at};

use super::protocol::{self, Participants as _, Resolution, Vote};
use super::reference::TransactionRef;
use crate::contention::coordinator_queue::{Contended, CoordinatorTicket, Priority};
use crate::requests::parts::{TransactionPart, Verdict, parts, parts_of_snapshot, response};
use crate::requests::{self, counters};
use crate::serve::{RouteStep, Server};

/// Backoff after a stale route, while this node's catalog catches up with the shard's new range.
const STALE_ROUTE_BACKOFF: Duration = Duration::from_millis(5);

/// Pause before a step is sent again to a shard that only one of two nodes' catalogs lists.
const CATALOG_LAG_BACKOFF: Duration = Duration::from_millis(20);

/// The result of a transaction's prepare phase.
struct PrepareOutcome {
    verdict: Verdict,
    transaction: TransactionRef,
    began: Timestamp,
    /// The highest commit timestamp that a participant reported, including this transaction's own.
    seen: u64,
    /// The results of the adds of all parts.
    sums: Sums,
}

impl Server {
    /// Returns whether a request with keys in several shards can run as a transaction.
    pub(in crate::serve) fn may_span_shards(&self, request: &Request) -> bool {
        requests::may_span_shards(request) && self.shared.host.context().level() >= TRANSACTIONS
    }

    pub(super) fn names_attempts(&self) -> bool {
        self.shared.host.context().level() >= NAMED_ATTEMPTS
    }

    /// Runs a cross-shard request. If a request without a session is aborted in favour of another transaction, it is
    /// retried here under a new sequence, since no client knows the old one.
    pub(in crate::serve) async fn span_shards(
        &self,
        request: &Request,
        space: &Space,
        deadline: Instant,
    ) -> Result<Response, ServiceError> {
        if let Request::DeleteRange(range) = request {
            return Box::pin(self.delete_range(range, space, deadline)).await;
        }
        if let Request::ReleaseSnapshot(release) = request {
            return Box::pin(self.release_snapshot(release, space, deadline)).await;
        }
        let mut header = requests::header(request).clone();
        loop {
            match Box::pin(self.span_once(request, space, &header, deadline)).await {
                Err(ServiceError::Yielded { began }) if header.session.is_none() && Instant::now() < deadline => {
                    header.began = began;
                }
                // A split may have moved the keys to other shards.
                Err(ServiceError::StaleRoute { .. }) if Instant::now() < deadline => {
                    sleep(STALE_ROUTE_BACKOFF).await;
                    // A merge may have put all keys in one shard.
                    if !matches!(
                        self.step(request, requests::Properties::of(request), space, &[], true),
                        Ok(RouteStep::MultiShard)
                    ) {
                        return Box::pin(self.execute(request, space, deadline)).await;
                    }
                }
                answer => return answer,
            }
        }
    }

    async fn span_once(
        &self,
        request: &Request,
        space: &Space,
        header: &RequestHeader,
        deadline: Instant,
    ) -> Result<Response, ServiceError> {
        let view = self.shared.view.load_full();
        let routing = self.shared.routing(&view);
        let space = routing.confirm(space, header)?;
        if let Request::TakeSnapshot(wanted) = request {
            let parts = parts_of_snapshot(wanted, &routing, &space);
            return Box::pin(self.take_snapshot(header, &parts, deadline)).await;
        }
        let parts = parts(request, &routing, &space)?;
        let cipher = if counters::has_adds(request) { self.shared.cipher_for(&space)? } else { None };
        let _ticket = self.admit_transaction(header, &space, &parts, deadline).await?;
        let PrepareOutcome { verdict, transaction, began, seen, sums } =
            Box::pin(self.try_to_commit(header, &parts, deadline)).await?;
        let verdict = protocol::start_commit(self, &transaction, &parts, verdict);
        let succeeded = matches!(verdict, Verdict::Committed { commit, .. } if !commit.otherwise);
        let answered_by = self.header_of(&transaction, seen);
        if let Verdict::AddRefused(add) = verdict {
            return counters::refusal(request, answered_by, add);
        }
        let mut done = response(verdict, answered_by, transaction.session.sequence, began)?;
        if done.succeeded {
            done.values = counters::values(request, &sums, cipher.as_deref())?;
        }
        if matches!(request, Request::BatchWrite(_)) {
            return Ok(Response::BatchWrite(done));
        }
        let BatchWriteResponse { header, commit_timestamp, deleted, .. } = done;
        Ok(Response::Transact(TransactResponse { header, succeeded, commit_timestamp, deleted }))
    }

    /// Waits behind this node's other transactions on the same keys. No participant hears of a refused attempt, so the
    /// client may repeat it under the same sequence.
    async fn admit_transaction(
        &self,
        header: &RequestHeader,
        space: &Space,
        parts: &[(ShardId, TransactionPart)],
        deadline: Instant,
    ) -> Result<CoordinatorTicket<'_>, ServiceError> {
        let mut keys = BTreeSet::new();
        for (_, part) in parts {
            keys.extend(part.all_operations().map(|operation| space.encode(operation.key())));
        }
        let priority = match (header.reserve, header.began) {
            (0, 0) => Priority::New,
            (0, _) => Priority::Aborted,
            _ => Priority::Reserved,
        };
        self.coordinator.queue.admit(keys, priority, deadline).await.map_err(|Contended { key, retry_after }| {
            let shard = self.shared.view.load().shard_of_key(&key).map(|shard| shard.id());
            shard.map_or_else(range_changed, |shard| ServiceError::Locked { shard, retry_after })
        })
    }

    /// Pins one timestamp in all shards of a keyspace, at which none of them has a write in progress.
    async fn take_snapshot(
        &self,
        header: &RequestHeader,
        parts: &[(ShardId, TransactionPart)],
        deadline: Instant,
    ) -> Result<Response, ServiceError> {
        // Writers wait longer for an older snapshot. A snapshot that cannot succeed must not gain that priority.
        let began = if self.have_quorum(parts.iter().map(|(shard, _)| *shard)) { header.began } else { 0 };
        let header = &RequestHeader { began, ..header.clone() };
        let PrepareOutcome { verdict, transaction, began, seen, .. } =
            self.try_to_commit(header, parts, deadline).await?;
        let Verdict::Committed { commit, .. } = verdict else {
            // A snapshot changes no data, so aborting is safe whatever other participants decided.
            self.spawn_resolution(transaction.clone(), Resolution::Abort);
            let answered_by = self.header_of(&transaction, seen);
            response(verdict, answered_by, transaction.session.sequence, began)?;
            return Err(yielded(began));
        };
        // The snapshot is readable only once every shard has reached its timestamp, and none has aborted its part.
        match timeout_at(deadline, self.commit_snapshot(&transaction, commit)).await {
            Ok(Ok(true)) => Ok(Response::TakeSnapshot(TakeSnapshotResponse {
                header: Some(self.header_of(&transaction, seen)),
                snapshot_timestamp: commit.at.0,
            })),
            Ok(Ok(false)) => Err(yielded(began)),
            Ok(Err(error)) => Err(error),
            Err(_) => Err(late("propose", Outcome::Unknown)),
        }
    }

    /// Returns whether this node can reach a quorum of every participant, with disk space for its entries.
    pub(crate) fn have_quorum(&self, participants: impl Iterator<Item = ShardId>) -> bool {
        let view = self.shared.view.load();
        let answers = |node| self.shared.host.context().transport().alive(node);
        let mut shards = participants.filter_map(|shard| view.shard(shard));
        shards.all(|shard| {
            cause::no_quorum(shard, self.shared.node(), answers).is_none() && self.shared.check_commits(shard).is_ok()
        })
    }

    fn header_of(&self, transaction: &TransactionRef, timestamp: u64) -> ResponseHeader {
        let primary = transaction.participants.first().map_or(0, |primary| primary.0);
        ResponseHeader { shard_id: primary, epoch: 0, node_id: self.shared.node().0, timestamp }
    }

    /// Prepares all parts in parallel. Starts the abort if the transaction cannot commit.
    async fn try_to_commit(
        &self,
        header: &RequestHeader,
        parts: &[(ShardId, TransactionPart)],
        deadline: Instant,
    ) -> Result<PrepareOutcome, ServiceError> {
        if parts.len() < 2 {
            // The shards were merged after the request was routed.
            return Err(range_changed());
        }
        // The other participants would keep their locks until that shard can record the abort.
        let view = self.shared.view.load_full();
        parts
            .iter()
            .filter_map(|(shard, _)| view.shard(*shard))
            .try_for_each(|shard| self.shared.check_commits(shard))?;
        // This guard keeps the sequence unfinished for the duration of the attempt.
        let own = header.session.is_none().then(|| self.coordinator.sequencer.begin());
        let session = header.session.clone().or_else(|| own.as_ref().map(|write| write.session()));
        let session = session.ok_or_else(|| internal("a transaction has no session", Outcome::NotApplied))?;
        let now = self.shared.clock.stamp().ok_or_else(no_time)?;
        let division = parts.iter().map(|(shard, part)| (*shard, part.keys()));
        let attempt = self.names_attempts().then(|| Attempt::new(now, division));
        let mut transaction = TransactionRef::new(session, attempt, parts.iter().map(|(shard, _)| *shard).collect());
        transaction.reserve = header.reserve;
        // A retried transaction keeps its age, and thus its wound-wait priority.
        let began = Some(Timestamp(header.began)).filter(|began| began.0 != 0 && *began < now).unwrap_or(now);
        let left = deadline.saturating_duration_since(Instant::now());
        let ahead = u64::try_from((left + self.shared.config.clock_offset_max * 2).as_millis()).unwrap_or(u64::MAX);
        let latest = Timestamp::from_millis(now.millis() + ahead);
        let participants = encode_participants(&transaction.participants);
        // Reserve a tenth of the time for determining the outcome.
        let by = deadline - left / 10;
        let prepares = parts.iter().map(|(shard, part)| {
            let request = ParticipateRequest {
                participants: participants.clone(),
                began: began.0,
                latest: latest.0,
                conditions: part.conditions.iter().map(|(_, condition)| condition.clone()).collect(),
                operations: part.operations.clone(),
                has_otherwise: part.otherwise.is_some(),
                otherwise: part.otherwise.clone().unwrap_or_default(),
                // The pin's lifetime starts when this part is prepared, which may be long before the last part is.
                keep_ms: if part.keep_ms == 0 { 0 } else { part.keep_ms + ahead },
                kept: part.kept.clone().map(Box::new),
                since: part.since,
                pin: part.pin.clone(),
                guarded_leases: part.guarded_leases.clone(),
                ..transaction.step(*shard, TransactionStep::Prepare)
            };
            let mut request = Request::Participate(request);
            let own = requests::header_mut(&mut request);
            own.reserve = header.reserve;
            own.seen_timestamp = header.seen_timestamp;
            own.link = header.link;
            own.maintenance = header.maintenance;
            own.uses_disk_reserve = header.uses_disk_reserve;
            own.trace.clone_from(&header.trace);
            own.lease_caller.clone_from(&header.lease_caller);
            self.prepare(request, part, by)
        });
        let answers = if parts.iter().any(|(_, part)| part.prepares_last) {
            Box::pin(in_two_rounds(prepares.collect(), parts)).await
        } else {
            join_all(prepares).await
        };
        after_all_votes();
        kv_raft::stall_point!("transact.prepared");
        let reported = answers.iter().flatten().filter_map(|answer| answer.header.as_ref());
        let seen = reported.map(|header| header.timestamp).max().unwrap_or(0);
        let with_sums = answers.iter().flatten().filter(|answer| !answer.sums.is_empty());
        let sums = with_sums.fold(Sums::default(), |all, answer| all.union(&Sums(answer.sums.clone())));
        let verdict = protocol::decide(self, &transaction, parts, answers, began, deadline).await;
        self.metrics.transactions.get_or_create(&[("outcome", verdict.label())]).inc();
        // Recovery resolves an undecided transaction, unless the client resends it first.
        let committed = if let Verdict::Committed { commit, .. } = &verdict { commit.at.0 } else { 0 };
        Ok(PrepareOutcome { verdict, transaction, began, seen: seen.max(committed), sums })
    }

    /// Prepares one part, and translates the index of a failed condition to its index in the batch.
    async fn prepare(
        &self,
        request: Request,
        part: &TransactionPart,
        by: Instant,
    ) -> Result<ParticipateResponse, ServiceError> {
        let mut answer = self.send_step(request, by).await?;
        after_one_vote();
        kv_raft::stall_point!("transact.part");
        let position = usize::try_from(answer.failed_condition).ok().and_then(|position| part.conditions.get(position));
        answer.failed_condition = position.map_or(0, |(position, _)| *position);
        Ok(answer)
    }

    /// Sends a step to a participant's leader. A shard that was merged away counts as `Forgotten`, because it held no
    /// part of the transaction at the merge.
    pub(super) async fn participate(
        &self,
        request: ParticipateRequest,
        deadline: Instant,
    ) -> Result<ParticipateResponse, ServiceError> {
        self.send_step(Request::Participate(request), deadline).await
    }

    async fn send_step(&self, request: Request, deadline: Instant) -> Result<ParticipateResponse, ServiceError> {
        let result = self.execute_at_shard(&request, deadline).await;
        protocol::vote(&request, result, |shard| self.shared.view.load().is_gone(shard))
    }

    /// Sends a step to the shard that it names. Nodes learn of a merge or split at different times, so
    /// `SHARD_NOT_FOUND` is final only once this node's own catalog shows that the shard is gone.
    async fn execute_at_shard(&self, request: &Request, deadline: Instant) -> Result<Response, ServiceError> {
        loop {
            // Boxed, because the call is recursive.
            match Box::pin(self.execute_by_shard(request, deadline)).await {
                Err(ServiceError::ShardNotFound { shard })
                    if !self.shared.view.load().is_gone(shard) && Instant::now() + CATALOG_LAG_BACKOFF < deadline =>
                {
                    sleep(CATALOG_LAG_BACKOFF).await;
                }
                answer => return answer,
            }
        }
    }
}

/// Sends the prepares of the parts that prepare last only after all others have voted. Returns the votes in order.
async fn in_two_rounds(prepares: Vec<impl Future<Output = Vote>>, parts: &[(ShardId, TransactionPart)]) -> Vec<Vote> {
    let mut first = Vec::new();
    let mut last = Vec::new();
    for (position, (prepare, (_, part))) in prepares.into_iter().zip(parts).enumerate() {
        let round = if part.prepares_last { &mut last } else { &mut first };
        round.push(async move { (position, prepare.await) });
    }
    let mut votes = join_all(first).await;
    votes.extend(join_all(last).await);
    votes.sort_by_key(|(position, _)| *position);
    votes.into_iter().map(|(_, vote)| vote).collect()
}

/// The failpoint after one participant's vote, for ordinary and staged transactions.
pub(super) fn after_one_vote() {
    failpoint!("transact.part");
}

/// The failpoint at the end of the prepare phase, for ordinary and staged transactions.
pub(super) fn after_all_votes() {
    failpoint!("transact.prepared");
}
