//! Cross-shard transactions: two-phase commit that is committed once every participant has prepared, like CockroachDB's
//! Parallel Commits. This module defines the messages.
//!
//! Each participating shard **prepares** in one log entry: it checks its conditions, locks its keys and stores the
//! writes without applying them. Once all have prepared, the transaction is committed at the highest of their
//! timestamps, and the client can be acknowledged. The first participant, the **primary shard**, then logs the decision
//! before any other applies its writes, and keeps that record until all have.
//!
//! Any node can therefore resolve an abandoned transaction by querying the participants. A participant that has not
//! prepared by then promises never to do so, which aborts the transaction.
//!
//! A transaction with a failure branch prepares even if a condition fails. The results of all participants select the
//! branch.
//!
//! A **staged** transaction is too large for one log entry per shard. It is divided into parts with disjoint keys, and
//! each part is a participant of its own, so a shard may appear several times in the participant list. The parts share
//! a client id that is used for nothing else, and their sequence numbers count up from [`PRIMARY_PART`].
//!
//! A client's retries have the same [`TransactionId`], but their coordinators may divide the keys differently. Each
//! step therefore names an [`Attempt`].
//!
//! Invariants: a participant that has refused, or promised not to prepare, never prepares; the primary shard applies
//! its writes first; a prepared part is valid only for the attempt that prepared it; an attempt expires before any
//! shard can forget it.
//!
//! Not here: applying a step (`state_machine::steps`); the coordinator (kv-node, `serve::txn`).

use std::fmt;

use bincode::{BorrowDecode, Decode, Encode};
use bytes::{BufMut as _, Bytes, BytesMut};
use kv_proto::ids::{ClientId, Sequence, ShardId};
use kv_proto::limits::TIMEOUT_MS_MAX;
use kv_proto::timestamp::Timestamp;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

use crate::limits::Limit;

/// Ends the participant list of a staged transaction. No shard has this id. Requires feature level
/// [`kv_proto::levels::STAGED_TRANSACTIONS`].
pub const STAGED_MARKER: ShardId = ShardId(0);

/// The sequence number of a staged transaction's first part, which records the decision.
pub const PRIMARY_PART: Sequence = Sequence(1);

/// Identifies a transaction by its client and sequence number, like any other write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransactionId {
    /// The client.
    pub client: ClientId,
    /// The write's sequence number.
    pub sequence: Sequence,
}

impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of client {}", self.sequence, self.client)
    }
}

/// Coordinators that start within the same period and divide a transaction alike share an attempt. Duplicate requests
/// then complete each other's work instead of aborting it.
const ATTEMPT_PERIOD_MS: u64 = 15_000;

/// The longest time from the start of an attempt to its expiry: the rest of its period, the longest request, and one
/// more period for clocks that differ.
pub(crate) const ATTEMPT_LIFETIME_MS_MAX: u64 = 2 * ATTEMPT_PERIOD_MS + TIMEOUT_MS_MAX as u64;

/// One way to divide a transaction into parts, for a limited time. No vote or decision of one attempt counts for another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub struct Attempt {
    /// A digest of the participants and their keys.
    pub division: u64,
    /// No shard prepares the attempt after this timestamp.
    pub expires: Timestamp,
}

impl Attempt {
    /// Names an attempt that starts at `now`. `parts` yields each participant with its keys.
    pub fn new<'k>(now: Timestamp, parts: impl Iterator<Item = (ShardId, impl Iterator<Item = &'k [u8]>)>) -> Self {
        let mut division = Xxh3Default::new();
        for (shard, keys) in parts {
            for key in keys {
                division.update(&shard.0.to_be_bytes());
                division.update(&(key.len() as u64).to_be_bytes());
                division.update(key);
            }
        }
        Self::starting(now, division.digest())
    }

    /// Names an attempt that starts at `now`, given the digest of its division.
    #[must_use]
    pub fn starting(now: Timestamp, division: u64) -> Self {
        let period_start = now.millis() - now.millis() % Limit::TimeoutMultipleMs.of(ATTEMPT_PERIOD_MS);
        let expires = period_start + Limit::TimeoutMultipleMs.of(ATTEMPT_LIFETIME_MS_MAX);
        Self { division, expires: Timestamp::from_millis(expires) }
    }

    /// Names the attempt of a part that was prepared without a name, by its encoded participants. It never expires.
    #[must_use]
    pub fn unnamed(participants: &[u8]) -> Self {
        Self { division: xxh3_64(participants), expires: Timestamp(u64::MAX) }
    }
}

/// The decision to commit a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Commit {
    /// The commit timestamp.
    pub at: Timestamp,
    /// Whether a condition failed on any participant, so that all apply the failure branch.
    pub otherwise: bool,
}

/// A participant's reply to a successful prepare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prepared {
    /// The transaction commits at this timestamp at the earliest.
    pub commit: Timestamp,
    /// Whether a condition failed, so that the transaction commits its failure branch.
    pub otherwise: bool,
    /// The number of keys that the success branch will delete.
    pub deleted: u32,
    /// The number of keys that the failure branch will delete.
    pub deleted_otherwise: u32,
}

/// A two-phase commit message to one participant. The session tag of its command identifies the transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub enum Step<'a> {
    /// Locks the command's keys and stores its other operations unapplied, if all conditions hold.
    Prepare {
        /// The output of [`encode_participants`].
        participants: &'a [u8],
        /// The time of the client's first attempt. A transaction that waits long for a younger one aborts it
        /// (wound-wait).
        began: Timestamp,
        /// The latest permitted commit timestamp, so that one fast clock cannot advance the timestamps of all shards.
        latest: Timestamp,
    },
    /// Queries whether the participant has prepared. If it has not, it never will.
    Inquire,
    /// Commits or aborts the prepared part. The first decision that reaches the primary shard is final.
    Finish {
        /// `None` aborts.
        commit: Option<Commit>,
    },
    /// Deletes the primary shard's transaction record after all other participants have finished.
    Forget,
}

/// Encodes the participating shards, with the primary shard first.
#[must_use]
pub fn encode_participants(shards: &[ShardId]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(shards.len() * 8);
    shards.iter().for_each(|shard| bytes.put_u64(shard.0));
    bytes.freeze()
}

/// The inverse of [`encode_participants`].
#[must_use]
pub fn decode_participants(bytes: &[u8]) -> Vec<ShardId> {
    let (shards, _) = bytes.as_chunks();
    shards.iter().map(|shard| ShardId(u64::from_be_bytes(*shard))).collect()
}

/// Returns whether an encoded participant list belongs to a staged transaction.
#[must_use]
pub fn is_staged(participants: &[u8]) -> bool {
    participants.ends_with(&STAGED_MARKER.0.to_be_bytes())
}

/// A transaction that a shard has not fully resolved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnresolvedTransaction {
    /// The transaction's id.
    pub id: TransactionId,
    /// The attempt that has prepared this part.
    pub attempt: Attempt,
    /// Whether the prepare named its attempt. Only steps that name it too then apply to the part.
    pub is_named: bool,
    /// The participating shards, with the primary shard first.
    pub participants: Vec<ShardId>,
    /// The time of the client's first attempt.
    pub began: Timestamp,
    /// The decision, on the primary shard of a committed transaction. Other participants may not know it yet.
    pub committed: Option<Commit>,
    /// Whether the transaction only pins a snapshot. It writes nothing, so it may be aborted at any time.
    pub is_snapshot: bool,
    /// Whether this is one part of a staged transaction. `participants` then has the shard of each part.
    pub is_staged: bool,
}

impl UnresolvedTransaction {
    /// Returns an undecided transaction, given its participant list as stored.
    pub(crate) fn new(
        id: TransactionId,
        named: Option<Attempt>,
        mut participants: Vec<ShardId>,
        began: Timestamp,
    ) -> Self {
        let attempt = named.unwrap_or_else(|| Attempt::unnamed(&encode_participants(&participants)));
        let is_staged = participants.pop_if(|last| *last == STAGED_MARKER).is_some();
        let is_named = named.is_some();
        Self { id, attempt, is_named, participants, began, committed: None, is_snapshot: false, is_staged }
    }

    /// Returns each participating shard once.
    #[must_use]
    pub fn shards(&self) -> Vec<ShardId> {
        let mut shards = self.participants.clone();
        shards.dedup();
        shards
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_are_equal_only_with_the_same_keys_in_the_same_shards_and_period() {
        let attempt = |now_ms, parts: [(u64, &'static str); 2]| {
            let parts = parts.into_iter().map(|(shard, keys)| (ShardId(shard), keys.split(' ').map(str::as_bytes)));
            Attempt::new(Timestamp::from_millis(now_ms), parts)
        };
        let first = attempt(0, [(2, "a b"), (3, "c")]);
        let last = attempt(ATTEMPT_PERIOD_MS - 1, [(2, "a b"), (3, "c")]);
        assert_eq!(first, last);
        assert!(last.expires.millis() > ATTEMPT_PERIOD_MS + u64::from(TIMEOUT_MS_MAX));
        assert_ne!(first, attempt(ATTEMPT_PERIOD_MS, [(2, "a b"), (3, "c")]));
        assert_ne!(first, attempt(0, [(2, "a"), (3, "b c")]));
        assert_ne!(first, attempt(0, [(2, "a b"), (4, "c")]));
    }

    #[test]
    fn participants_are_decoded_in_their_original_order() {
        for shards in [vec![], vec![ShardId(7)], vec![ShardId(u64::MAX), ShardId(2), ShardId(1)]] {
            assert_eq!(decode_participants(&encode_participants(&shards)), shards);
        }
    }
}
