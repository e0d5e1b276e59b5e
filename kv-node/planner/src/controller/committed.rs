//! What a Raft group has committed, as its leader confirms in the response to a step.
//!
//! A status report ([`Group`](super::observed::Group)) may come from a leader that has not applied its log, or that was
//! replaced. It therefore only says when to try a step. A step that removes data takes a type of this module instead,
//! which no status report converts into (ADR 0112).

use std::collections::BTreeSet;

use bytes::Bytes;
use kv_proto::pb::raft::v1::ReplicaStepResponse;

/// A shard's key range after an entry that its leader has just committed and applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedRange {
    end: Bytes,
    epoch: u64,
}

impl CommittedRange {
    /// Reads the response to a step that commits an entry: cede, absorb, fence or thaw.
    #[must_use]
    pub fn of(response: &ReplicaStepResponse) -> Self {
        Self { end: response.range_end.clone(), epoch: response.range_epoch }
    }

    /// Returns the encoded end key.
    #[must_use]
    pub fn end(&self) -> &Bytes {
        &self.end
    }

    /// Returns the range epoch.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }
}

/// Returns whether the response to a report step shows that the group has reached this range epoch. Only a group that
/// was recovered by force can be behind the catalog.
#[must_use]
pub fn has_range_epoch(response: &ReplicaStepResponse, range_epoch: u64) -> bool {
    response.leader.as_ref().is_some_and(|leader| leader.range_epoch >= range_epoch)
}

/// Returns whether the response to a report step shows a committed configuration with exactly these members.
#[must_use]
pub fn has_members(response: &ReplicaStepResponse, voters: &BTreeSet<u64>, learners: &BTreeSet<u64>) -> bool {
    let is_same = |ids: &[u64], expected: &BTreeSet<u64>| ids.iter().copied().collect::<BTreeSet<_>>() == *expected;
    response.leader.as_ref().is_some_and(|leader| {
        !leader.joint && is_same(&leader.voter_replica_ids, voters) && is_same(&leader.learner_replica_ids, learners)
    })
}
