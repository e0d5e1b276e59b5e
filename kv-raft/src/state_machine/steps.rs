//! A participant's side of two-phase commit: evaluates prepare, inquire, finish and forget as pure functions.
//! [`crate::transaction`] describes the protocol.
//!
//! Invariants: a refusal is final; the first decision stands; a prepared record takes precedence over the client's
//! session; a step changes only the record of its own attempt; the answer to a named attempt holds until that attempt
//! has expired.
//!
//! Not here: storing transaction records (`transactions`); single-shard commands (`decide`).

use kv_proto::ids::Sequence;
use kv_proto::timestamp::Timestamp;

use super::decide::{Decision, Edit, View, denial, operate, operate_as_of, refusal, snapshot_pin};
use super::session::{Admission, Outcome, StoredReply};
use super::transactions::Finish;
use super::{counter, leases};
use crate::command::{Command, Condition, EncodedCommand, Operation, Reply, SessionTag};
use crate::data_engine::TransactionRecord;
use crate::transaction::{Attempt, Commit, PRIMARY_PART, Prepared, Step, decode_participants, is_staged};

/// Evaluates a step at `commit`. [`finish`] handles the step that resolves a prepared transaction.
pub(super) fn decide<'a, V: View>(
    view: &V,
    commit: Timestamp,
    command: &Command<'a>,
    step: Step<'a>,
) -> Result<Decision<'a>, V::Error> {
    let Some(tag) = command.session else { return Ok(unchanged(Reply::SessionStale)) };
    let attempt = command.attempt();
    let record = view.transactions().txn_record(tag.transaction());
    let prepared = if let Some(TransactionRecord::Prepared { command, .. }) = record { Some(command) } else { None };
    let is_own = record.is_some_and(|record| record.belongs_to(attempt));
    match step {
        // The prepared attempt must be resolved first.
        Step::Prepare { .. } if prepared.is_some_and(|before| !is_own || !is_same(before, command)) => {
            Ok(unchanged(Reply::Locked))
        }
        Step::Prepare { latest, .. } => prepare(view, commit, command, tag, latest),
        // The prepared attempt will settle the session, so this one never prepares here. But that attempt may have
        // committed, so this is no proof that the write is not applied.
        Step::Inquire | Step::Finish { .. } if prepared.is_some() && !is_own => Ok(unchanged(Reply::SessionStale)),
        Step::Inquire | Step::Finish { .. } => Ok(abort_unless_prepared(view, commit, tag, attempt)),
        Step::Forget => {
            let is_over = is_own && prepared.is_none();
            let edits = is_over.then_some(Edit::SetTransaction { id: tag.transaction(), txn_record: None });
            Ok(Decision { reply: Reply::Written { commit, deleted: 0 }, edits: edits.into_iter().collect() })
        }
    }
}

/// Returns the reply to a single-shard write if a cross-shard attempt of the same write forbids it. The keys need not
/// conflict, because that attempt may have only conditions here.
pub(super) fn other_attempt<V: View>(view: &V, tag: SessionTag) -> Option<Reply> {
    match view.transactions().txn_record(tag.transaction()).filter(|record| record.attempt().is_some())? {
        TransactionRecord::Prepared { .. } => Some(Reply::Locked),
        TransactionRecord::Committed { .. } => {
            (view.sessions().admit(&tag) == Admission::Fresh).then_some(Reply::SessionStale)
        }
    }
}

pub(super) fn unchanged<'a>(reply: Reply) -> Decision<'a> {
    Decision { reply, edits: Vec::new() }
}

/// Returns whether `command` repeats the prepared command, with the same participants, conditions and writes. The
/// leader may have computed other sums for the same adds.
fn is_same(prepared: &[u8], command: &Command<'_>) -> bool {
    let participants = |command: &Command<'_>| {
        if let Some(Step::Prepare { participants, .. }) = command.step() { participants.to_vec() } else { Vec::new() }
    };
    let is_change = |operation: &&Operation<'_>| {
        !matches!(
            operation,
            Operation::Step(_)
                | Operation::StepOf(..)
                | Operation::PinSnapshot { .. }
                | Operation::Since { .. }
                | Operation::SinceReadable { .. }
                | Operation::HeldBy { .. }
                | Operation::Assume(_)
                | Operation::CheckLeases(_)
                | Operation::Add { .. }
        )
    };
    Command::decode(prepared).is_ok_and(|before| {
        let changes = before.operations.iter().filter(is_change);
        let conditions = before.conditions.iter().copied().map(Condition::as_requested);
        participants(&before) == participants(command)
            && conditions.eq(command.conditions.iter().copied().map(Condition::as_requested))
            && changes.eq(command.operations.iter().filter(is_change))
            && counter::adds(&before)
                .map(|(position, _)| position)
                .eq(counter::adds(command).map(|(position, _)| position))
    })
}

/// Returns the transaction's recorded state as a reply, or `None` if this shard knows nothing that holds for `attempt`.
fn known<V: View>(view: &V, tag: SessionTag, attempt: Option<Attempt>, now: Timestamp) -> Option<Reply> {
    let admission = view.sessions().admit(&tag);
    match view.transactions().txn_record(tag.transaction()) {
        Some(TransactionRecord::Prepared { prepared, command, .. }) => {
            return Some(Command::decode(command).map_or(Reply::Prepared(*prepared), |part| vote(&part, *prepared)));
        }
        // Only the session has the sums.
        Some(TransactionRecord::Committed { .. }) if matches!(admission, Admission::Repeated(Outcome::Added(_))) => {}
        Some(TransactionRecord::Committed { commit, deleted, .. }) => {
            let Commit { at: commit, otherwise } = *commit;
            return Some(StoredReply { commit, deleted: *deleted, otherwise }.into());
        }
        None => {}
    }
    match admission {
        Admission::Repeated(Outcome::Written(written)) => Some(written.into()),
        Admission::Repeated(Outcome::Added(added)) => Some(Reply::from(&*added)),
        // The shard may have applied the expired attempt, forgotten it, and then refused a retry.
        Admission::Repeated(Outcome::Refused) => (!has_expired(attempt, now)).then_some(Reply::Aborted),
        Admission::Stale | Admission::Repeated(Outcome::Counted(_) | Outcome::Etcd(_)) => Some(Reply::SessionStale),
        Admission::Full => Some(Reply::SessionsFull),
        Admission::Fresh => None,
    }
}

/// Returns the reply of a part that has prepared.
fn vote(part: &Command<'_>, prepared: Prepared) -> Reply {
    if part.has_adds() {
        Reply::PreparedAdds(prepared, counter::adds(part).collect())
    } else {
        Reply::Prepared(prepared)
    }
}

fn prepare<'a, V: View>(
    view: &V,
    commit: Timestamp,
    command: &Command<'a>,
    tag: SessionTag,
    latest: Timestamp,
) -> Result<Decision<'a>, V::Error> {
    let attempt = command.attempt();
    let known = known(view, tag, attempt, commit);
    if let Some(reply) = known.as_ref().filter(|reply| **reply != Reply::Aborted) {
        return Ok(repeat(view, tag, attempt, reply.clone()));
    }
    if known.is_none() && has_expired(attempt, commit) {
        return Ok(unchanged(Reply::ClockAhead { commit }));
    }
    if view.transactions().lock_out(command) {
        return Ok(unchanged(Reply::Locked));
    }
    if let Some(denial) = denial(view, commit, &command.conditions)? {
        return Ok(unchanged(denial));
    }
    let (then, otherwise) = command.either();
    let refusal = refusal(view, commit, &command.conditions)?;
    let is_refused = refusal.is_some();
    if let Some(refusal) = refusal.filter(|_| otherwise.is_none()) {
        let refused = Edit::Settle { tag, outcome: Some(Outcome::Refused) };
        return Ok(Decision { reply: refusal, edits: vec![refused] });
    }
    if known.is_some() {
        // The client may have seen the abort, so the transaction must not prepare now.
        return Ok(repeat(view, tag, attempt, Reply::Aborted));
    }
    if command.has_adds()
        && let Some(decision) = counter::check_adds(view, commit, command)?
    {
        return Ok(decision);
    }
    if let Some(decision) = leases::check_attachments(view, commit, command)? {
        return Ok(decision);
    }
    if commit > latest {
        return Ok(unchanged(Reply::ClockAhead { commit }));
    }
    let prepared = Prepared {
        commit,
        otherwise: is_refused,
        deleted: deletes(view, commit, then)?,
        deleted_otherwise: deletes(view, commit, otherwise.unwrap_or_default())?,
    };
    let mut expiring = Vec::new();
    for (condition, position) in command.conditions.iter().zip(0..) {
        if view.stamp(condition.key)?.is_some_and(|stamp| stamp.ends.at().is_some()) {
            expiring.push(position);
        }
    }
    let encoded = EncodedCommand::new(command).as_bytes().clone();
    let txn_record = TransactionRecord::Prepared { command: encoded, prepared, expiring, attempt };
    // The locks keep the state unchanged until the commit, but time may pass, so pin the snapshot now.
    let snapshot_pin = snapshot_pin(command);
    let edits = snapshot_pin
        .into_iter()
        .chain([Edit::SetTransaction { id: tag.transaction(), txn_record: Some(Box::new(txn_record)) }])
        .collect();
    Ok(Decision { reply: vote(command, prepared), edits })
}

/// Counts the keys that `operations` will delete. The keys are locked, so the count still holds at commit.
fn deletes<V: View>(view: &V, commit: Timestamp, operations: &[Operation<'_>]) -> Result<u32, V::Error> {
    let any = operations.iter().any(|operation| matches!(operation, Operation::Delete { .. }));
    if any { Ok(operate(view, commit, operations)?.1) } else { Ok(0) }
}

/// Returns the transaction's state, and aborts it if it has not prepared. The abort is recorded even if the session
/// table is full, because the other participants are waiting.
fn abort_unless_prepared<'a, V: View>(
    view: &V,
    commit: Timestamp,
    tag: SessionTag,
    attempt: Option<Attempt>,
) -> Decision<'a> {
    match known(view, tag, attempt, commit).filter(|reply| *reply != Reply::SessionsFull) {
        Some(reply) => repeat(view, tag, attempt, reply),
        // The shard may have applied the part and forgotten it.
        None if has_expired(attempt, commit) => unchanged(Reply::SessionStale),
        None => Decision { reply: Reply::Aborted, edits: vec![Edit::Settle { tag, outcome: Some(Outcome::Refused) }] },
    }
}

fn has_expired(attempt: Option<Attempt>, now: Timestamp) -> bool {
    attempt.is_some_and(|attempt| now > attempt.expires)
}

/// Gives a known state as the reply. Unless the part is prepared, that promises never to prepare it, so the session must
/// outlive the attempt.
fn repeat<'a, V: View>(view: &V, tag: SessionTag, attempt: Option<Attempt>, reply: Reply) -> Decision<'a> {
    if attempt.is_none() || matches!(reply, Reply::Prepared(_) | Reply::PreparedAdds(..) | Reply::SessionsFull) {
        return unchanged(reply);
    }
    // The primary's record may be older than the session.
    let outcome = match (view.transactions().txn_record(tag.transaction()), view.sessions().admit(&tag)) {
        (Some(TransactionRecord::Committed { commit, deleted, .. }), Admission::Fresh | Admission::Full) => {
            Some(Outcome::Written(StoredReply { commit: commit.at, deleted: *deleted, otherwise: commit.otherwise }))
        }
        _ => None,
    };
    Decision { reply, edits: vec![Edit::Settle { tag, outcome }] }
}

/// Commits or aborts a prepared transaction. `prepared` is its decoded prepare command.
pub(super) fn finish<'a, V: View>(
    view: &V,
    &Finish { tag, commit, prepared_at, is_repeated, .. }: &Finish,
    prepared: &Command<'a>,
) -> Result<Decision<'a>, V::Error> {
    let id = tag.transaction();
    if is_repeated {
        // The write is applied, so it must not count as refused. Its results are lost, as after an eviction.
        let tag = SessionTag { lowest_unfinished: Sequence(tag.sequence.0.saturating_add(1)), ..tag };
        let edits = vec![Edit::SetTransaction { id, txn_record: None }, Edit::Settle { tag, outcome: None }];
        return Ok(Decision { reply: Reply::SessionStale, edits });
    }
    let Some(commit) = commit else {
        let settle = Edit::Settle { tag, outcome: Some(Outcome::Refused) };
        return Ok(Decision {
            reply: Reply::Aborted,
            edits: vec![Edit::SetTransaction { id, txn_record: None }, settle],
        });
    };
    let Commit { at, otherwise } = commit;
    let (then, instead) = prepared.either();
    let attempt = prepared.attempt();
    // Replicas of older builds apply an unnamed part to the keys that are alive at the commit.
    let checked = if attempt.is_some() { prepared_at } else { at };
    let operations = if otherwise { instead.unwrap_or_default() } else { then };
    let (mut edits, deleted) = operate_as_of(view, checked, at, operations)?;
    let decided = match prepared.step() {
        Some(Step::Prepare { participants, began, .. }) => {
            let is_first_part = !is_staged(participants) || tag.sequence == PRIMARY_PART;
            let participants = decode_participants(participants);
            let is_primary = is_first_part && participants.len() > 1 && participants.first() == Some(&view.shard());
            is_primary.then(|| Box::new(TransactionRecord::Committed { participants, began, commit, deleted, attempt }))
        }
        _ => None,
    };
    edits.push(Edit::SetTransaction { id, txn_record: decided });
    let (reply, outcome) = counter::applied(prepared, StoredReply { commit: at, deleted, otherwise });
    edits.push(Edit::Settle { tag, outcome: Some(outcome) });
    Ok(Decision { reply, edits })
}
