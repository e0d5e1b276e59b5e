//! A batch whose keys lie in several shards: the parts that it is cut into, and what their answers make together. Pure.
//!
//! Invariants: the first part is that of the first operation's shard, the transaction's home, and the others follow by their shards'
//! ids, so that a batch which comes again finds the parts that were prepared; what is said to be not applied never will be.
//!
//! Not here: asking the shards (serve, transact).

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::ShardId;
use kv_proto::key_range::KeyRange;
use kv_proto::keys;
use kv_proto::limits::TRANSACTION_SHARDS_MAX;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::{
    BatchWriteResponse, Condition, KeptRange, KeyValue, ParticipateResponse, ResponseHeader, TakeSnapshotRequest,
    TransactionState, WriteOperation,
};
use kv_proto::timestamp::Timestamp;
use kv_raft::transaction::Commit;

use super::kind;
use super::writes::{Writes, end_of_range};
use crate::errors::{internal, yielded};
use crate::router::{Situation, Space, creating};

/// What a batch has one shard do.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Part {
    /// Each with its position in the batch.
    pub conditions: Vec<(u32, Condition)>,
    /// In their order.
    pub operations: Vec<WriteOperation>,
    /// What is done if a condition does not hold, at whichever shard; None if nothing is then.
    pub otherwise: Option<Vec<WriteOperation>>,
    /// If not 0: changes of all keys wait, and the state is kept for so long.
    pub keep_ms: u64,
    /// Since an earlier moment, if this is not 0.
    pub since: u64,
    /// The keys it is kept of.
    pub kept: Option<KeptRange>,
}

/// The parts of a batch, that of its home first.
pub fn parts(
    request: &Request,
    situation: &Situation<'_>,
    space: &Space,
) -> Result<Vec<(ShardId, Part)>, ServiceError> {
    let Some(Writes { conditions, operations, otherwise }) = kind(request).batch() else {
        return Err(internal("only writes span shards", Outcome::NotApplied));
    };
    let no_shard = || creating("the shards of the keyspace are being created");
    let shard_of = |key: &Bytes| {
        let shard = situation.view.shard_of_key(&space.encode(key)).map(|shard| shard.id());
        shard.ok_or_else(no_shard)
    };
    let mut parts: BTreeMap<ShardId, Part> = BTreeMap::new();
    for (condition, position) in conditions.iter().zip(0..) {
        let Some(before) = end_of_range(condition) else {
            parts.entry(shard_of(&condition.key)?).or_default().conditions.push((position, condition.clone()));
            continue;
        };
        let mut left = Some(space.range(&condition.key, before, position)?);
        while let Some(range) = left {
            let shard = situation.view.shard_of_key(range.start()).ok_or_else(no_shard)?;
            let of_shard = range.intersection(&shard.range).ok_or_else(no_shard)?;
            left = after(&range, &of_shard);
            parts.entry(shard.id()).or_default().conditions.push((position, no_others(space, &of_shard)));
            check_count(&parts)?;
        }
    }
    let mut home = None;
    for operation in operations {
        let shard = shard_of(operation.key())?;
        home.get_or_insert(shard);
        parts.entry(shard).or_default().operations.push(operation.clone());
    }
    for operation in otherwise {
        let shard = shard_of(operation.key())?;
        home.get_or_insert(shard);
        parts.entry(shard).or_default().otherwise.get_or_insert_default().push(operation.clone());
    }
    check_count(&parts)?;
    if !otherwise.is_empty() {
        parts.values_mut().for_each(|part| _ = part.otherwise.get_or_insert_default());
    }
    let home = home.and_then(|home| parts.remove_entry(&home));
    Ok(home.into_iter().chain(parts).collect())
}

fn check_count(parts: &BTreeMap<ShardId, Part>) -> Result<(), ServiceError> {
    if parts.len() <= TRANSACTION_SHARDS_MAX {
        return Ok(());
    }
    let why = format!("are of {} shards or more; at most {TRANSACTION_SHARDS_MAX}", parts.len());
    Err(ServiceError::invalid("operations", why))
}

/// What is left of a range after its first part; None if nothing is.
fn after(range: &KeyRange, part: &KeyRange) -> Option<KeyRange> {
    (part.end() != range.end()).then(|| KeyRange::new(part.end().clone(), range.end().clone()))?
}

/// The condition on a range of encoded keys, as a client would have it.
fn no_others(space: &Space, range: &KeyRange) -> Condition {
    let is_open = range.end() == keys::keyspace_range(space.id).end();
    let decode = |key: &Bytes| keys::decode(space.layout, key).unwrap_or_default();
    let before = if is_open { Bytes::new() } else { decode(range.end()) };
    Condition { key: decode(range.start()), expected: Some(Expected::NoOthersBefore(before)) }
}

/// The parts of a snapshot: all shards of a keyspace.
#[must_use]
pub fn parts_of_snapshot(
    &TakeSnapshotRequest { keep_ms, since, .. }: &TakeSnapshotRequest,
    situation: &Situation<'_>,
    space: &Space,
) -> Vec<(ShardId, Part)> {
    let shards = situation.view.shards_of(space.id);
    let kept = |range: &KeyRange| Some(KeptRange { start: range.start().clone(), end: range.end().clone() });
    let part = |range: &KeyRange| Part { keep_ms, since, kept: kept(range), ..Part::default() };
    shards.iter().map(|shard| (shard.id(), part(&shard.range))).collect()
}

/// What became of a transaction, from what its participants say.
#[derive(Clone, Debug, PartialEq)]
pub enum Verdict {
    /// All have prepared it, or one has committed it.
    Committed {
        /// When, and which of the two.
        commit: Commit,
        /// How many deletes found a key.
        deleted: u32,
    },
    /// A condition does not hold.
    Refused {
        /// The first such one.
        condition: u32,
        /// Its key as it is.
        current: Option<KeyValue>,
    },
    /// It was given up.
    Aborted,
    /// A participant prepares it no more, and remembers no more what became of it.
    Forgotten,
    /// Nobody knows yet: a participant did not answer, or could not do it now.
    Open {
        /// What it said.
        error: ServiceError,
        /// Whether another one has prepared it.
        prepared: bool,
    },
}

impl Verdict {
    /// As metrics name it.
    #[must_use]
    pub fn label(&self) -> &'static str {
        match self {
            Self::Committed { .. } => "committed",
            Self::Refused { .. } => "refused",
            Self::Aborted => "yielded",
            Self::Forgotten | Self::Open { .. } => "failed",
        }
    }
}

/// What the answers of all participants say together.
#[must_use]
pub fn judge(answers: Vec<Result<ParticipateResponse, ServiceError>>) -> Verdict {
    let (mut at, mut otherwise, mut deleted, mut deleted_otherwise) = (Timestamp(0), false, 0, 0);
    let (mut committed, mut prepared, mut aborted, mut forgotten) = (None, false, false, false);
    let mut refused: Option<(u32, Option<KeyValue>)> = None;
    let mut open: Option<ServiceError> = None;
    for answer in answers {
        let answer = match answer {
            Ok(answer) => answer,
            // One that may have been applied says more than one that was not.
            Err(error) if open.is_none() || error.outcome() == Outcome::Unknown => {
                open = Some(error);
                continue;
            }
            Err(_) => continue,
        };
        let own = Timestamp(answer.commit_timestamp);
        match answer.state() {
            TransactionState::Prepared => {
                (at, otherwise, prepared) = (at.max(own), otherwise || answer.otherwise, true);
                deleted += answer.deleted;
                deleted_otherwise += answer.deleted_otherwise;
            }
            TransactionState::Committed => {
                committed = Some(Commit { at: own, otherwise: answer.otherwise });
                // Only one of the two counts.
                deleted += answer.deleted;
                deleted_otherwise += answer.deleted;
            }
            TransactionState::Refused => {
                if refused.as_ref().is_none_or(|(first, _)| answer.failed_condition < *first) {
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
    match (committed, refused, open) {
        // What the others deleted is to be told as well.
        (Some(_), _, Some(error)) => Verdict::Open { error, prepared: true },
        (Some(commit), _, None) => all_of(commit),
        (None, Some((condition, current)), _) => Verdict::Refused { condition, current },
        (None, None, _) if aborted => Verdict::Aborted,
        (None, None, _) if forgotten => Verdict::Forgotten,
        (None, None, Some(error)) => Verdict::Open { error, prepared },
        (None, None, None) => all_of(Commit { at, otherwise }),
    }
}

/// What the client is told of a batch that was tried first at `began`.
pub fn response(
    verdict: Verdict,
    header: ResponseHeader,
    (sequence, began): (u64, Timestamp),
) -> Result<BatchWriteResponse, ServiceError> {
    let response = BatchWriteResponse { header: Some(header), ..Default::default() };
    match verdict {
        Verdict::Committed { commit, deleted } => {
            Ok(BatchWriteResponse { succeeded: true, commit_timestamp: commit.at.0, deleted, ..response })
        }
        Verdict::Refused { condition, current } => {
            Ok(BatchWriteResponse { failed_condition: condition, current, ..response })
        }
        Verdict::Aborted => Err(yielded(began)),
        Verdict::Forgotten => Err(ServiceError::SessionStale { sequence }),
        Verdict::Open { error, .. } => Err(error),
    }
}
