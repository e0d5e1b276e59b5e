//! The steps of the placement controller's plan: catalog writes, Raft membership changes, shard splits and merges.
//!
//! Not here: executing steps (`run`).

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use kv_node_catalog::change::Change;
use kv_proto::pb::admin::v1::Shard;
use kv_proto::timestamp::Timestamp;

use super::observed::Group;

/// One conditional step.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// A change of the catalog.
    Catalog {
        /// The records to write.
        change: Change,
        /// A one-line description for the log.
        why: String,
        /// A precondition to verify at the group's leader just before the write.
        check: Option<GroupCheck>,
    },
    /// A step on a group's membership.
    Group(GroupStep),
    /// Finds a split key and starts a split.
    AutoSplit(AutoSplit),
    /// A step of merging a shard into its left neighbour.
    Merge(Merge),
}

/// A step of a merge, which ends with a committed boundary between the two shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merge {
    /// The id of the merge action.
    pub action: u64,
    /// The shard that receives the keys.
    pub target: MergeParticipant,
    /// The shard that gives up the keys.
    pub source: MergeParticipant,
    /// The operation.
    pub kind: MergeKind,
}

/// The operation of a [`Merge`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeKind {
    /// Moves the next chunk of keys.
    MoveChunk {
        /// Whether keys of one hash slot must move together.
        is_hashed: bool,
    },
    /// Fences both shards against steps in flight, and resumes the source with the keys that the target has not taken.
    Resolve {
        /// Why the merge ends here, if it does.
        refusal: Option<&'static str>,
    },
}

/// One of the shards of a merge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MergeParticipant {
    /// The shard.
    pub shard: u64,
    /// The shard's epoch.
    pub epoch: u64,
    /// The node that leads, as observed.
    pub leader_node: u64,
    /// The version of the shard's key range in the catalog.
    pub range_epoch: u64,
}

/// An automatic split whose split key is still to be chosen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AutoSplit {
    /// The shard.
    pub shard: u64,
    /// The epoch this was planned from.
    pub epoch: u64,
    /// The node that leads, as observed.
    pub leader_node: u64,
    /// Whether to halve the requests rather than the data.
    pub by_load: bool,
    /// The reason, for operators.
    pub why: String,
}

/// A check that a Raft group has committed the precondition of a catalog change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupCheck {
    /// The shard.
    pub shard: u64,
    /// The shard's epoch.
    pub epoch: u64,
    /// The node that leads, as observed.
    pub leader_node: u64,
    /// The precondition.
    pub condition: GroupCondition,
}

impl GroupCheck {
    pub(super) fn new(shard: &Shard, group: &Group, condition: GroupCondition) -> Self {
        Self { shard: shard.shard_id, epoch: shard.epoch, leader_node: group.leader_node, condition }
    }
}

/// The precondition of a [`GroupCheck`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupCondition {
    /// The group's configuration is not joint, and has exactly these voters and learners.
    Members {
        /// The voters' replica ids.
        voters: BTreeSet<u64>,
        /// The learners' replica ids.
        learners: BTreeSet<u64>,
    },
    /// The group was not split at this key. The check itself fences the split.
    Unsplit {
        /// The encoded start key of the shard that the split would have created.
        key: Bytes,
        /// The range epoch that the split was planned from.
        range_epoch: u64,
    },
    /// The shard serves no more requests. The check itself freezes it.
    Frozen,
}

/// A step that the leader of a Raft group executes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStep {
    /// The shard.
    pub shard: u64,
    /// The epoch the step was planned from.
    pub epoch: u64,
    /// The node that leads, as observed.
    pub leader_node: u64,
    /// The operation.
    pub kind: GroupStepKind,
}

/// The operation of a [`GroupStep`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupStepKind {
    /// Adds a replica as a learner.
    AddLearner {
        /// The learner's replica id.
        replica: u64,
        /// The learner's node.
        node: u64,
    },
    /// Joint consensus to exactly these voters.
    ChangeVoters {
        /// Replica ids.
        voters: BTreeSet<u64>,
    },
    /// Drops a learner.
    RemoveLearner {
        /// The learner's replica id.
        replica: u64,
    },
    /// Transfers leadership.
    TransferLeader {
        /// The new leader's replica id.
        replica: u64,
    },
    /// Splits the shard in two.
    Split {
        /// The encoded start key of the new shard.
        key: Bytes,
        /// The new shard's id.
        child: u64,
        /// The range epoch that this was planned from.
        range_epoch: u64,
    },
    /// Raises the range epoch, so that the group can never apply a split that was planned from it.
    GiveUpSplit {
        /// The key of the aborted split.
        key: Bytes,
        /// The range epoch that the aborted split was planned from.
        range_epoch: u64,
    },
    /// Commits a no-op, so that the shard's watchers get a newer position.
    Reach {
        /// Nothing is committed if the last commit is at least this recent.
        timestamp: Timestamp,
    },
}

/// A change of the catalog that needs no check; None if it changes nothing.
pub(super) fn catalog(change: Change, why: &str) -> Option<Step> {
    (!change.is_empty()).then(|| Step::Catalog { change, why: why.to_owned(), check: None })
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Catalog { why, .. } => f.write_str(why),
            Self::Group(step) => step.fmt(f),
            Self::AutoSplit(AutoSplit { shard, epoch, why, .. }) => {
                write!(f, "shard {shard} epoch {epoch} is split: {why}")
            }
            Self::Merge(Merge { target, source, kind, .. }) => {
                let does = match kind {
                    MergeKind::MoveChunk { .. } => "takes keys from",
                    MergeKind::Resolve { .. } => "checks which keys it took from",
                };
                write!(
                    f,
                    "shard {} at node {} {does} shard {} at node {}",
                    target.shard, target.leader_node, source.shard, source.leader_node
                )
            }
        }
    }
}

/// Only the alternate form (`{:#}`) names a split key, which is user data and must stay out of logs and reports.
impl fmt::Display for GroupStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { shard, epoch, leader_node, kind } = self;
        write!(f, "shard {shard} epoch {epoch} at node {leader_node}: ")?;
        let names_key = f.alternate();
        let at = |key: &[u8]| if names_key { format!(" at {}", key.escape_ascii()) } else { String::new() };
        match kind {
            GroupStepKind::AddLearner { replica, node } => write!(f, "add learner {replica} on node {node}"),
            GroupStepKind::ChangeVoters { voters } => write!(f, "change voters to {voters:?}"),
            GroupStepKind::RemoveLearner { replica } => write!(f, "remove learner {replica}"),
            GroupStepKind::TransferLeader { replica } => write!(f, "transfer leadership to replica {replica}"),
            GroupStepKind::Split { key, child, .. } => write!(f, "split off shard {child}{}", at(key)),
            GroupStepKind::GiveUpSplit { key, .. } => write!(f, "abort the split{}", at(key)),
            GroupStepKind::Reach { .. } => f.write_str("commit a no-op, which prepares a merge"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_names_its_split_key_only_on_request() {
        let split = GroupStepKind::Split { key: "private".into(), child: 3, range_epoch: 0 };
        for kind in [split, GroupStepKind::GiveUpSplit { key: "private".into(), range_epoch: 0 }] {
            let step = Step::Group(GroupStep { shard: 2, epoch: 1, leader_node: 1, kind });
            assert!(!step.to_string().contains("private"), "{step}");
            assert!(format!("{step:#}").ends_with(" at private"), "{step:#}");
        }
    }
}
