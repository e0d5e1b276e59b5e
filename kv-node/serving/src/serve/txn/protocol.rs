//! The steps that a coordinator or a resolver sends once it has the votes on a transaction, and the conclusions that it
//! draws from their answers. All I/O goes through [`Participants`], so the model check (kv-model) runs this code too.
//!
//! Invariants: except for a snapshot, a commit is recorded first at the primary shard (the first participant), and all
//! other participants follow its decision; a transaction is aborted only if some participant will never prepare it.
//!
//! Not here: the protocol's correctness argument (`kv_raft::transaction`); sending the prepares (`coordinator`); timers
//! and tasks (`resolve`).

use futures::future::join_all;
use kv_node_state::errors::{deadline as late, internal, outcome_unknown, range_changed, yielded};
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::ShardId;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{ParticipateRequest, ParticipateResponse, TransactionState, TransactionStep};
use kv_proto::timestamp::Timestamp;
use kv_raft::failpoint;
use kv_raft::transaction::{Commit, UnresolvedTransaction};
use tokio::time::Instant;

use super::bounds::confirmed_verdict;
pub use super::recovery::Recovery;
pub use super::reference::TransactionRef;
use super::reference::shard_of;
use crate::requests::parts::{TransactionPart, Verdict, combine_snapshot_votes};

/// A participant's answer to a step.
pub type Vote = Result<ParticipateResponse, ServiceError>;

/// A node's means of reaching the participants of a transaction.
pub trait Participants {
    /// Sends a step to the leader of the shard that it names.
    fn send(&self, step: ParticipateRequest, deadline: Instant) -> impl Future<Output = Vote>;
    /// Like [`Self::send`], but repeats the step a few times after an error.
    fn send_with_retries(&self, step: ParticipateRequest) -> impl Future<Output = Vote>;
    /// Returns the deadline for a step that no client waits for.
    fn step_deadline(&self) -> Instant;
    /// Resolves a transaction in the background.
    fn spawn_resolution(&self, transaction: TransactionRef, resolution: Resolution);
    /// Sends a forget step in the background.
    fn spawn_forget(&self, forget: ParticipateRequest);
}

/// How to resolve a prepared transaction.
#[derive(Clone, Copy, Debug)]
pub enum Resolution {
    /// All participants have prepared.
    Commit(Commit),
    /// Some participant will never prepare.
    Abort,
    /// The outcome is unknown, and the participants must be queried.
    Query,
}

impl Resolution {
    /// Returns how a leader resolves a transaction of which its shard has this record.
    #[must_use]
    pub fn of(record: &UnresolvedTransaction) -> Self {
        let unknown = if record.is_snapshot { Self::Abort } else { Self::Query };
        record.committed.map_or(unknown, Self::Commit)
    }
}

/// Converts the result of a step into the participant's answer. `is_gone` returns whether a shard was merged away.
pub fn vote(step: &Request, result: Result<Response, ServiceError>, is_gone: impl Fn(ShardId) -> bool) -> Vote {
    match result {
        Ok(Response::Participate(answer)) => Ok(answer),
        Ok(_) => Err(internal("a participant returned a response of another kind", Outcome::Unknown)),
        Err(ServiceError::ShardNotFound { shard }) if is_gone(shard) => {
            let Request::Participate(part) = step else { return Err(range_changed()) };
            if part.step() == TransactionStep::Prepare {
                return Err(range_changed());
            }
            Ok(ParticipateResponse { state: TransactionState::Forgotten.into(), ..Default::default() })
        }
        // The shard was split between keys of the same part, or the catalogs still differ. The client named no
        // shard.
        Err(ServiceError::CrossShard { .. } | ServiceError::ShardNotFound { .. }) => Err(range_changed()),
        Err(error) => Err(error),
    }
}

/// Reaches a verdict from the answers to the prepares of all `parts`. Starts the abort if the transaction cannot commit.
pub async fn decide(
    node: &impl Participants,
    transaction: &TransactionRef,
    parts: &[(ShardId, TransactionPart)],
    answers: Vec<Vote>,
    began: Timestamp,
    deadline: Instant,
) -> Verdict {
    let missing: Vec<ShardId> =
        parts.iter().zip(&answers).filter(|(_, answer)| answer.is_err()).map(|((shard, _), _)| *shard).collect();
    let has_committed = answers.iter().flatten().any(|answer| answer.state() == TransactionState::Committed);
    let is_snapshot = parts.iter().any(|(_, part)| part.keep_ms > 0);
    let inquire = |shard| node.send(transaction.step(shard, TransactionStep::Inquire), deadline);
    let mut verdict =
        if is_snapshot { combine_snapshot_votes(answers) } else { confirmed_verdict(parts, answers, inquire).await };
    if let Verdict::Undecided { error, prepared: true } = verdict {
        verdict = if has_committed {
            // An earlier attempt committed, so never abort, even if the primary shard was merged away since.
            undecided(error, &missing, deadline)
        } else {
            try_abort(node, transaction, &missing, error, began, deadline).await
        };
    }
    if matches!(verdict, Verdict::Refused { .. } | Verdict::AddRefused(_) | Verdict::Aborted) {
        // An abort without a name could hit a part of an earlier attempt whose commit only the primary remembers.
        let is_primary_missing = missing.first() == transaction.participants.first();
        let needs_primary = transaction.attempt.is_none() && is_primary_missing && !is_snapshot;
        node.spawn_resolution(transaction.clone(), if needs_primary { Resolution::Query } else { Resolution::Abort });
    }
    verdict
}

/// Starts the second phase if the transaction has committed. Returns the verdict for the client.
pub fn start_commit(
    node: &impl Participants,
    transaction: &TransactionRef,
    parts: &[(ShardId, TransactionPart)],
    verdict: Verdict,
) -> Verdict {
    if let Verdict::Committed { commit, .. } = verdict {
        node.spawn_resolution(transaction.clone(), Resolution::Commit(commit));
    } else if let Verdict::PartlyForgotten(commit) = verdict {
        node.spawn_resolution(transaction.clone(), Resolution::Query);
        if !parts.iter().any(|(_, part)| part.has_results()) {
            return Verdict::Committed { commit, deleted: 0 };
        }
    }
    verdict
}

/// Tries to abort a transaction whose `missing` participants failed to prepare. That succeeds if one of them
/// confirms that it never will. Otherwise the transaction may still commit.
async fn try_abort(
    node: &impl Participants,
    transaction: &TransactionRef,
    missing: &[ShardId],
    error: ServiceError,
    began: Timestamp,
    deadline: Instant,
) -> Verdict {
    let ask = |shard: &ShardId| node.send(transaction.step(*shard, TransactionStep::Inquire), deadline);
    let responses = join_all(missing.iter().map(ask)).await;
    let says = |state| responses.iter().flatten().any(|answer| answer.state() == state);
    // A shard that was merged away never prepares. It may have finished earlier, but then the primary shard has
    // committed.
    let is_dropped = says(TransactionState::Forgotten) && abort_at_primary(node, transaction, missing, deadline).await;
    if is_dropped || says(TransactionState::Aborted) {
        node.spawn_resolution(transaction.clone(), Resolution::Abort);
        return Verdict::Undecided { error: abort_error(error, began), prepared: false };
    }
    undecided(error, missing, deadline)
}

/// Aborts a partly prepared transaction at its primary shard, unless it has committed. Returns whether the abort is
/// certain.
async fn abort_at_primary(
    node: &impl Participants,
    transaction: &TransactionRef,
    missing: &[ShardId],
    deadline: Instant,
) -> bool {
    let Some(primary) = transaction.participants.first() else { return false };
    let Ok(answer) = node.send_with_retries(transaction.step(*primary, TransactionStep::Finish)).await else {
        return false;
    };
    let mut states = Vec::new();
    if answer.state() == TransactionState::Forgotten {
        let ask = |shard: &ShardId| node.send(transaction.step(*shard, TransactionStep::Inquire), deadline);
        let prepared = transaction.participants.iter().filter(|shard| !missing.contains(shard));
        states.extend(join_all(prepared.map(ask)).await.iter().flatten().map(ParticipateResponse::state));
    }
    is_aborted(answer.state(), &states)
}

/// Returns the steps that resolve a transaction, after querying its participants if its outcome is unknown.
pub async fn plan_recovery(
    node: &impl Participants,
    transaction: &TransactionRef,
    resolution: Resolution,
) -> Result<Recovery, ServiceError> {
    match resolution {
        Resolution::Commit(commit) => Ok(Recovery::Propose { commit: Some(commit), repeated: Vec::new() }),
        Resolution::Abort => Ok(Recovery::Abort),
        Resolution::Query => {
            let ask = |step| node.send(step, node.step_deadline());
            Recovery::of(join_all(transaction.steps(TransactionStep::Inquire).map(ask)).await)
        }
    }
}

/// Commits or aborts all parts of a transaction.
pub async fn finish(
    node: &impl Participants,
    transaction: &TransactionRef,
    recovery: Recovery,
) -> Result<(), ServiceError> {
    let Recovery::Propose { commit, repeated } = recovery else {
        return finish_parts(node, transaction, 0, None).await.map(drop);
    };
    // A shard discards a repeated part by itself if the commit names its attempt.
    let repeated = repeated.into_iter().filter(|_| transaction.attempt.is_none());
    for abort in repeated.filter_map(|part| transaction.steps(TransactionStep::Finish).nth(part)) {
        node.send_with_retries(abort).await?;
    }
    let Some(primary) = transaction.participants.first() else { return Ok(()) };
    let mut decision = with_decision(transaction.step(*primary, TransactionStep::Finish), commit);
    // The primary does not see the waiters in other shards. The reservation shows that the keys are contended.
    decision.header.get_or_insert_default().reserve = transaction.reserve;
    let reported = node.send_with_retries(decision).await?;
    failpoint!("transact.decided", await);
    let commit = match reported.state() {
        TransactionState::Committed => {
            Some(Commit { at: Timestamp(reported.commit_timestamp), otherwise: reported.otherwise })
        }
        TransactionState::Aborted => None,
        // If the primary has forgotten it, either all others have finished or it never committed.
        TransactionState::Forgotten
        | TransactionState::Prepared
        | TransactionState::Refused
        | TransactionState::Unspecified => commit,
    };
    finish_parts(node, transaction, 1, commit).await?;
    failpoint!("transact.finished", await);
    if commit.is_some() {
        node.spawn_forget(transaction.step(*primary, TransactionStep::Forget));
    }
    Ok(())
}

/// Commits or aborts the parts from index `first` on, and returns whether all of them have committed. Shards work
/// in parallel. Each applies its parts one at a time, so that its other writes run in between.
pub(super) async fn finish_parts(
    node: &impl Participants,
    transaction: &TransactionRef,
    first: usize,
    commit: Option<Commit>,
) -> Result<bool, ServiceError> {
    let steps = transaction.steps(TransactionStep::Finish).skip(first);
    let steps: Vec<_> = steps.map(|step| with_decision(step, commit)).collect();
    let shards: Vec<_> =
        steps.chunk_by(|a, b| shard_of(a) == shard_of(b)).map(|steps| finish_in_order(node, steps)).collect();
    join_all(shards).await.into_iter().try_fold(true, |all, shard| Ok(shard? && all))
}

async fn finish_in_order(node: &impl Participants, steps: &[ParticipateRequest]) -> Result<bool, ServiceError> {
    let mut all_committed = true;
    for step in steps {
        all_committed &= node.send_with_retries(step.clone()).await?.state() == TransactionState::Committed;
    }
    Ok(all_committed)
}

/// Makes a finish step commit, or abort if `commit` is `None`.
fn with_decision(step: ParticipateRequest, commit: Option<Commit>) -> ParticipateRequest {
    ParticipateRequest {
        commit_timestamp: commit.map_or(0, |commit| commit.at.0),
        is_otherwise: commit.is_some_and(|commit| commit.otherwise),
        ..step
    }
}

/// Returns whether a transaction can never commit, given the primary shard's state and the later states of participants
/// that had prepared.
///
/// `Forgotten` at the primary proves nothing by itself: recovery may have committed the transaction in the meantime,
/// and a merge may have removed the primary. But a primary forgets a commit only after all participants have applied
/// it.
fn is_aborted(primary: TransactionState, others: &[TransactionState]) -> bool {
    let is_unapplied =
        |state: &TransactionState| matches!(state, TransactionState::Prepared | TransactionState::Aborted);
    primary == TransactionState::Aborted || primary == TransactionState::Forgotten && others.iter().any(is_unapplied)
}

/// The verdict on a transaction that may have committed, while the `missing` participants have not answered.
fn undecided(error: ServiceError, missing: &[ShardId], deadline: Instant) -> Verdict {
    let error = match missing.first() {
        _ if error.outcome() == Outcome::Unknown => error,
        Some(shard) if Instant::now() < deadline => outcome_unknown(*shard),
        Some(_) | None => late("propose", Outcome::Unknown),
    };
    Verdict::Undecided { error, prepared: true }
}

/// Converts a participant's error, whose outcome may be unknown, into the error of a transaction that is certainly
/// aborted.
pub(super) fn abort_error(error: ServiceError, began: Timestamp) -> ServiceError {
    if let ServiceError::DeadlineExceeded { stage, .. } = error {
        return ServiceError::DeadlineExceeded { stage, outcome: Outcome::NotApplied };
    }
    // The participants remember the sequence as refused, so the client needs a new one.
    let was_reshaped = matches!(error, ServiceError::StaleRoute { .. } | ServiceError::NotReady { .. });
    if error.outcome() == Outcome::NotApplied && !was_reshaped { error } else { yielded(began) }
}

#[cfg(test)]
mod tests {
    use kv_node_base::refusals::not_ready;

    use super::*;

    #[test]
    fn a_transaction_that_a_merge_aborted_is_repeated_under_a_new_sequence() {
        let began = Timestamp(7);
        assert_eq!(abort_error(range_changed(), began), yielded(began));
        let merging = not_ready("shard 3 is being merged with another one", std::time::Duration::ZERO);
        assert_eq!(abort_error(merging, began), yielded(began));
        let no_leader = ServiceError::NoLeader { shard: ShardId(3), retry_after: std::time::Duration::ZERO };
        assert_eq!(abort_error(no_leader.clone(), began), no_leader);
    }

    #[test]
    fn a_home_that_was_merged_away_does_not_prove_an_abort() {
        use TransactionState::{Aborted, Committed, Forgotten, Prepared};
        for others in [&[][..], &[Committed], &[Forgotten], &[Forgotten, Committed]] {
            assert!(!is_aborted(Forgotten, others), "{others:?}");
        }
        assert!(is_aborted(Forgotten, &[Prepared]) && is_aborted(Forgotten, &[Forgotten, Aborted]));
        assert!(is_aborted(Aborted, &[]) && !is_aborted(Committed, &[Prepared]));
    }
}
