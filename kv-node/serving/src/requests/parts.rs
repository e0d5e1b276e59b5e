//! Divides a cross-shard transaction into one part per shard, and combines the participants' votes into a verdict. Does
//! no I/O.
//!
//! Invariants:
//! - the first part belongs to the primary shard, which is the shard of the first operation. The others follow in shard
//!   id order, so a resent batch matches the parts that were already prepared;
//! - a transaction that is reported as not applied is never applied later.
//!
//! Not here: sending the parts to the shards (`serve::txn::coordinator`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_node_state::errors::{internal, yielded};
use kv_node_state::router::{RoutingState, Space, no_shard};
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::{LeaseId, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::keys;
use kv_proto::limits::TRANSACTION_SHARDS_MAX;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{
    BatchWriteResponse, Condition, KeptRange, KeyValue, ParticipateResponse, RefusedAdd, ResponseHeader, SnapshotPin,
    TakeSnapshotRequest, TransactionState, WriteOperation,
};
use kv_proto::timestamp::Timestamp;
use kv_raft::transaction::Commit;

use super::attachments::{attached, guarded_leases};
use super::key_writes::KeyWrite;
use super::writes::{Writes, heads_range, no_other_heads, range_of};
use super::{key_writes, kind};

/// One shard's part of a cross-shard transaction.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TransactionPart {
    /// The conditions on this shard, each with its index in the batch.
    pub conditions: Vec<(u32, Condition)>,
    /// The operations on this shard, in batch order.
    pub operations: Vec<WriteOperation>,
    /// The operations to apply if a condition fails on any shard. `None` if the transaction has no such branch.
    pub otherwise: Option<Vec<WriteOperation>>,
    /// If nonzero, the part is a snapshot: it blocks changes to all keys, and pins the state for this many
    /// milliseconds.
    pub keep_ms: u64,
    /// If nonzero, also pins the history since this timestamp.
    pub since: u64,
    /// The key range that the snapshot must cover.
    pub kept: Option<KeptRange>,
    /// The holder of the snapshot.
    pub pin: Option<Box<SnapshotPin>>,
    /// The leases that the part attaches keys to, and that the transaction requires to exist or creates.
    pub guarded_leases: Vec<u64>,
    /// The part deletes or renews a lease that another participant may have to read, so it must lock that lease last.
    pub prepares_last: bool,
}

impl TransactionPart {
    /// Returns the operations of both branches.
    pub fn all_operations(&self) -> impl Iterator<Item = &WriteOperation> {
        self.operations.iter().chain(self.otherwise.iter().flatten())
    }

    /// Returns the keys that the part reads or changes. A range counts as its first key.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        let read = self.conditions.iter().map(|(_, condition)| &condition.key);
        let kept = self.kept.iter().map(|range| &range.start);
        read.chain(self.all_operations().map(WriteOperation::key)).chain(kept).map(|key| &key[..])
    }

    /// Returns whether the response depends on what the part finds: its deletes are counted, and its adds have sums.
    #[must_use]
    pub fn has_results(&self) -> bool {
        self.all_operations().any(|write| matches!(write.operation, Some(Operation::Delete(_) | Operation::Add(_))))
    }
}

/// Divides a batch into its parts, with the primary shard first.
pub fn parts(
    request: &Request,
    routing: &RoutingState<'_>,
    space: &Space,
) -> Result<Vec<(ShardId, TransactionPart)>, ServiceError> {
    let Some(Writes { conditions, operations, otherwise }) = kind(request).batch() else {
        return Err(internal("only writes span shards", Outcome::NotApplied));
    };
    let shard_of = |key: &Bytes| {
        let shard = routing.view.shard_of_key(&space.encode(key)).map(|shard| shard.id());
        shard.ok_or_else(no_shard)
    };
    let mut parts: BTreeMap<ShardId, TransactionPart> = BTreeMap::new();
    for (condition, position) in conditions.iter().zip(0..) {
        let Some(range) = range_of(condition, space, position)? else {
            parts.entry(shard_of(&condition.key)?).or_default().conditions.push((position, condition.clone()));
            continue;
        };
        for (shard, range) in by_shard(range, routing)? {
            let part = if heads_range(condition).is_some() { no_other_heads(&range) } else { no_others(space, &range) };
            parts.entry(shard).or_default().conditions.push((position, part));
            check_count(&parts)?;
        }
    }
    let mut primary = None;
    for (operation, position) in operations.iter().zip(0..) {
        let shard = shard_of(operation.key())?;
        primary.get_or_insert(shard);
        let mut operation = operation.clone();
        if let Some(Operation::Add(add)) = &mut operation.operation {
            add.position = position;
        }
        parts.entry(shard).or_default().operations.push(operation);
    }
    for operation in otherwise {
        let shard = shard_of(operation.key())?;
        primary.get_or_insert(shard);
        parts.entry(shard).or_default().otherwise.get_or_insert_default().push(operation.clone());
    }
    check_count(&parts)?;
    if !otherwise.is_empty() {
        parts.values_mut().for_each(|part| _ = part.otherwise.get_or_insert_default());
    }
    plan_lease_reads(request, &mut parts);
    let primary = primary.and_then(|primary| parts.remove_entry(&primary));
    Ok(primary.into_iter().chain(parts).collect())
}

/// Marks the leases that participants need not read, and the parts whose locks would block the other reads.
fn plan_lease_reads(request: &Request, parts: &mut BTreeMap<ShardId, TransactionPart>) {
    let all = attached(key_writes(request));
    if all.is_empty() {
        return;
    }
    let guarded: BTreeSet<LeaseId> = guarded_leases(request).collect();
    for part in parts.values_mut() {
        let leases = attached(part.all_operations().filter_map(KeyWrite::of));
        part.guarded_leases = leases.intersection(&guarded).map(|lease| lease.0).collect();
        let is_read = |lease: LeaseId| all.contains(&lease) && !guarded.contains(&lease);
        let locks_a_read = part.all_operations().filter_map(|operation| LeaseId::of_key(operation.key())).any(is_read);
        part.prepares_last = locks_a_read;
    }
}

fn check_count(parts: &BTreeMap<ShardId, TransactionPart>) -> Result<(), ServiceError> {
    if parts.len() <= TRANSACTION_SHARDS_MAX {
        return Ok(());
    }
    let why = format!("span {} shards or more; at most {TRANSACTION_SHARDS_MAX}", parts.len());
    Err(ServiceError::invalid("operations", why))
}

/// Divides a range of encoded keys among its shards, in key order.
pub fn by_shard(range: KeyRange, routing: &RoutingState<'_>) -> Result<Vec<(ShardId, KeyRange)>, ServiceError> {
    let mut pieces = Vec::new();
    let mut left = Some(range);
    while let Some(range) = left {
        let shard = routing.view.shard_of_key(range.start()).ok_or_else(no_shard)?;
        let of_shard = range.intersection(&shard.range).ok_or_else(no_shard)?;
        left = after(&range, &of_shard);
        pieces.push((shard.id(), of_shard));
    }
    Ok(pieces)
}

/// Returns the rest of `range` after its leading `part`, or `None` if nothing remains.
fn after(range: &KeyRange, part: &KeyRange) -> Option<KeyRange> {
    (part.end() != range.end()).then(|| KeyRange::new(part.end().clone(), range.end().clone()))?
}

/// Converts a range of encoded keys back into a range condition on user keys.
fn no_others(space: &Space, range: &KeyRange) -> Condition {
    let is_open = range.end() == keys::keyspace_range(space.id).end();
    let decode = |key: &Bytes| keys::decode(space.layout, key).unwrap_or_default();
    let before = if is_open { Bytes::new() } else { decode(range.end()) };
    Condition { key: decode(range.start()), expected: Some(Expected::NoOthersBefore(before)) }
}

/// Returns the parts of a snapshot: one for each shard of the keyspace.
#[must_use]
pub fn parts_of_snapshot(
    snapshot: &TakeSnapshotRequest,
    routing: &RoutingState<'_>,
    space: &Space,
) -> Vec<(ShardId, TransactionPart)> {
    let shards = routing.view.shards_of(space.id);
    let kept = |range: &KeyRange| Some(KeptRange { start: range.start().clone(), end: range.end().clone() });
    let part = |range: &KeyRange| TransactionPart {
        keep_ms: snapshot.keep_ms,
        since: snapshot.since,
        kept: kept(range),
        pin: snapshot.pin.clone(),
        ..TransactionPart::default()
    };
    shards.iter().map(|shard| (shard.id(), part(&shard.range))).collect()
}

/// The outcome of a transaction according to its participants' responses.
#[derive(Clone, Debug, PartialEq)]
pub enum Verdict {
    /// All participants have prepared, or one has committed.
    Committed {
        /// The commit timestamp and the branch that was taken.
        commit: Commit,
        /// How many deletes found a key.
        deleted: u32,
    },
    /// The transaction was committed, but a participant no longer remembers its part, and may have prepared it again.
    PartlyForgotten(Commit),
    /// A condition does not hold.
    Refused {
        /// The index of the first failed condition.
        condition: u32,
        /// The current entry of that condition's key.
        current: Option<KeyValue>,
    },
    /// An add is impossible, and every participant found its conditions true when it voted.
    AddRefused(RefusedAdd),
    /// A participant has aborted the transaction.
    Aborted,
    /// A participant will not prepare the transaction, and no longer remembers its outcome.
    Forgotten,
    /// Undecided, because a participant did not respond or returned an error.
    Undecided {
        /// That participant's error.
        error: ServiceError,
        /// Whether another participant has prepared.
        prepared: bool,
    },
}

impl Verdict {
    /// Returns the value of the `outcome` metric label.
    #[must_use]
    pub fn label(&self) -> &'static str {
        match self {
            Self::Committed { .. } | Self::PartlyForgotten(_) => "committed",
            Self::Refused { .. } | Self::AddRefused(_) => "refused",
            Self::Aborted => "yielded",
            Self::Forgotten | Self::Undecided { .. } => "failed",
        }
    }
}

/// Combines the responses of all participants into a verdict.
#[must_use]
pub fn combine_votes(answers: Vec<Result<ParticipateResponse, ServiceError>>) -> Verdict {
    let mut at = Timestamp(0);
    let mut otherwise = false;
    let mut deleted = 0;
    let mut deleted_otherwise = 0;
    let mut committed = None;
    let mut prepared = false;
    let mut aborted = false;
    let mut forgotten = false;
    let mut refused: Option<(u32, Option<KeyValue>)> = None;
    let mut refused_add: Option<RefusedAdd> = None;
    let mut open: Option<ServiceError> = None;
    for answer in answers {
        let answer = match answer {
            Ok(answer) => answer,
            // An unknown outcome takes precedence over "not applied".
            Err(error) if open.is_none() || error.outcome() == Outcome::Unknown => {
                open = Some(error);
                continue;
            }
            Err(_) => continue,
        };
        let own = Timestamp(answer.commit_timestamp);
        match answer.state() {
            TransactionState::Prepared => {
                at = at.max(own);
                otherwise = otherwise || answer.otherwise;
                prepared = true;
                deleted += answer.deleted;
                deleted_otherwise += answer.deleted_otherwise;
            }
            TransactionState::Committed => {
                committed = Some(Commit { at: own, otherwise: answer.otherwise });
                // Only the sum of the committed branch is used.
                deleted += answer.deleted;
                deleted_otherwise += answer.deleted;
            }
            TransactionState::Refused => {
                if let Some(add) = answer.refused_add {
                    refused_add = refused_add.filter(|first| first.position < add.position).or(Some(*add));
                } else if refused.as_ref().is_none_or(|(first, _)| answer.failed_condition < *first) {
                    refused = Some((answer.failed_condition, answer.current));
                }
            }
            TransactionState::Aborted => aborted = true,
            TransactionState::Forgotten | TransactionState::Unspecified => forgotten = true,
        }
    }
    let all_of = |commit: Commit| Verdict::Committed {
        commit,
        deleted: if commit.otherwise { deleted_otherwise } else { deleted },
    };
    let has_declined = aborted || forgotten || refused.is_some() || refused_add.is_some();
    // A bound is reported only once all conditions are known to hold. Otherwise the duplicate of a completed transfer
    // could be reported as an overdraft.
    if let (Some(add), None, None, None, false) = (refused_add, committed, &refused, &open, aborted || forgotten) {
        return Verdict::AddRefused(add);
    }
    match (committed, refused, open) {
        // The response needs the delete counts of all participants.
        (Some(_), _, Some(error)) => Verdict::Undecided { error, prepared: true },
        (Some(commit), _, None) if has_declined || at > commit.at => Verdict::PartlyForgotten(commit),
        (Some(commit), _, None) => all_of(commit),
        (None, Some((condition, current)), _) => Verdict::Refused { condition, current },
        (None, None, _) if aborted => Verdict::Aborted,
        (None, None, _) if forgotten => Verdict::Forgotten,
        (None, None, Some(error)) => Verdict::Undecided { error, prepared },
        (None, None, None) => all_of(Commit { at, otherwise }),
    }
}

/// Like [`combine_votes`] for a snapshot, but accepts the commit of an earlier attempt only if every shard reports it.
///
/// A pin names no keys, so a shard that was split after the request was routed still applies it. Its stored reply then
/// says nothing about the new shard, which may already have dropped the versions at that timestamp.
///
/// A duplicate request cannot abort a snapshot that its client holds: the client gets the timestamp only after every
/// shard has committed its part, and an abort removes no committed pin.
#[must_use]
pub fn combine_snapshot_votes(answers: Vec<Result<ParticipateResponse, ServiceError>>) -> Verdict {
    let committed = answers.iter().flatten().filter(|answer| answer.state() == TransactionState::Committed).count();
    if committed == 0 || committed == answers.len() { combine_votes(answers) } else { Verdict::Aborted }
}

/// Converts a verdict into the client's response, without the results of adds. `began` is the timestamp of the first
/// attempt.
pub fn response(
    verdict: Verdict,
    header: ResponseHeader,
    sequence: u64,
    began: Timestamp,
) -> Result<BatchWriteResponse, ServiceError> {
    let response = BatchWriteResponse { header: Some(header), ..Default::default() };
    match verdict {
        Verdict::Committed { commit, deleted } => {
            Ok(BatchWriteResponse { succeeded: true, commit_timestamp: commit.at.0, deleted, ..response })
        }
        Verdict::Refused { condition, current } => {
            Ok(BatchWriteResponse { failed_condition: condition, current, ..response })
        }
        Verdict::AddRefused(_) => Ok(response),
        Verdict::Aborted => Err(yielded(began)),
        Verdict::Forgotten | Verdict::PartlyForgotten(_) => Err(ServiceError::SessionStale { sequence }),
        Verdict::Undecided { error, .. } => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_is_reported_only_if_all_conditions_are_known_to_hold() {
        use TransactionState::{Aborted, Forgotten, Prepared, Refused};
        let add = |position| RefusedAdd { position, current: Some(0) };
        let vote = |state: TransactionState| ParticipateResponse { state: state.into(), ..Default::default() };
        let bound = |position| ParticipateResponse { refused_add: Some(Box::new(add(position))), ..vote(Refused) };
        let beside = |other| combine_votes(vec![Ok(bound(1)), other]);
        for (other, first) in [(vote(Prepared), 1), (bound(2), 1), (bound(0), 0)] {
            assert_eq!(beside(Ok(other)), Verdict::AddRefused(add(first)));
        }
        assert_eq!(beside(Ok(vote(Refused))), Verdict::Refused { condition: 0, current: None });
        assert_eq!(beside(Ok(vote(Aborted))), Verdict::Aborted);
        assert_eq!(beside(Ok(vote(Forgotten))), Verdict::Forgotten);
        assert_eq!(beside(Err(no_shard())), Verdict::Undecided { error: no_shard(), prepared: false });
    }

    #[test]
    fn a_snapshot_repeats_an_earlier_commit_only_if_every_shard_has_it() {
        use TransactionState::{Aborted, Committed, Forgotten, Prepared};
        let verdict = |votes: [(TransactionState, u64); 2]| {
            let answers = votes.map(|(state, commit_timestamp)| ParticipateResponse {
                state: state.into(),
                commit_timestamp,
                ..Default::default()
            });
            combine_snapshot_votes(answers.into_iter().map(Ok).collect())
        };
        let committed = |at| Verdict::Committed { commit: Commit { at: Timestamp(at), otherwise: false }, deleted: 0 };
        assert_eq!(verdict([(Prepared, 5), (Prepared, 9)]), committed(9));
        assert_eq!(verdict([(Committed, 5), (Committed, 5)]), committed(5));
        for state in [Prepared, Aborted, Forgotten] {
            assert_eq!(verdict([(Committed, 5), (state, 9)]), Verdict::Aborted, "{state:?}");
        }
    }
}
