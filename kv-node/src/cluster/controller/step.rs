//! What a plan is made of.
//!
//! Not here: how steps are carried out (run).

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;

use crate::catalog::change::Change;

/// One conditional step.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// A change of the catalog.
    Catalog {
        /// What to write.
        change: Change,
        /// In one line, for the log.
        why: String,
        /// Must be seen from the group's leader right before.
        check: Option<GroupCheck>,
    },
    /// A step on a group's membership.
    Group(GroupStep),
    /// Finds a key to cut a shard at, and begins to.
    Cut(Cut),
    /// Has the first keys of a shard go to the one before it.
    Merge(Merge),
}

/// One part of a merge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merge {
    /// The action that this belongs to.
    pub action: u64,
    /// The shard that takes the keys over.
    pub taker: Side,
    /// The shard that has them.
    pub giver: Side,
    /// Keys of one slot go together.
    pub is_hashed: bool,
    /// It was frozen by a step that did not end: what became of that is found out.
    pub is_frozen: bool,
}

/// One of the shards of a merge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Side {
    /// The shard.
    pub shard: u64,
    /// Its epoch.
    pub epoch: u64,
    /// The node that leads, as observed.
    pub leader_node: u64,
    /// How often its range was changed, as observed.
    pub range_epoch: u64,
}

/// A shard that the cluster cuts by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cut {
    /// The shard.
    pub shard: u64,
    /// The epoch this was planned from.
    pub epoch: u64,
    /// The node that leads, as observed.
    pub leader_node: u64,
    /// Half of the requests on either side, rather than half of the data.
    pub by_load: bool,
    /// The reason, for people.
    pub why: String,
}

/// Replicas that the group's committed membership must not name any more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupCheck {
    /// The shard.
    pub shard: u64,
    /// Its epoch.
    pub epoch: u64,
    /// The node to ask.
    pub leader_node: u64,
    /// Neither voters nor learners.
    pub gone: BTreeSet<u64>,
}

/// A step the leader of a group takes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStep {
    /// The shard.
    pub shard: u64,
    /// The epoch the step was planned from.
    pub epoch: u64,
    /// The node that leads, as observed.
    pub leader_node: u64,
    /// What it does.
    pub kind: GroupStepKind,
}

/// See [`GroupStep`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupStepKind {
    /// Adds a replica as a learner.
    AddLearner {
        /// Its id.
        replica: u64,
        /// Where it is.
        node: u64,
    },
    /// Joint consensus to exactly these voters.
    ChangeVoters {
        /// Replica ids.
        voters: BTreeSet<u64>,
    },
    /// Drops a learner.
    RemoveLearner {
        /// Its id.
        replica: u64,
    },
    /// Hands leadership over.
    TransferLeader {
        /// To whom.
        replica: u64,
    },
    /// Cuts the shard in two.
    Split {
        /// Where the new one begins, encoded.
        key: Bytes,
        /// The new one.
        child: u64,
        /// The range epoch that this was planned from.
        range_epoch: u64,
    },
    /// Has the group never make a split that was planned from this range epoch.
    GiveUpSplit {
        /// As of the split.
        key: Bytes,
        /// As of the split.
        range_epoch: u64,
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
            Self::Cut(Cut { shard, epoch, why, .. }) => write!(f, "shard {shard} epoch {epoch} is cut: {why}"),
            Self::Merge(Merge { taker, giver, is_frozen, .. }) => {
                let does = if *is_frozen { "finds out what it took of" } else { "takes keys of" };
                write!(
                    f,
                    "shard {} at node {} {does} shard {} at node {}",
                    taker.shard, taker.leader_node, giver.shard, giver.leader_node
                )
            }
        }
    }
}

impl fmt::Display for GroupStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { shard, epoch, leader_node, kind } = self;
        write!(f, "shard {shard} epoch {epoch} at node {leader_node}: ")?;
        match kind {
            GroupStepKind::AddLearner { replica, node } => write!(f, "add learner {replica} on node {node}"),
            GroupStepKind::ChangeVoters { voters } => write!(f, "change voters to {voters:?}"),
            GroupStepKind::RemoveLearner { replica } => write!(f, "remove learner {replica}"),
            GroupStepKind::TransferLeader { replica } => write!(f, "transfer leadership to replica {replica}"),
            GroupStepKind::Split { key, child, .. } => write!(f, "split off shard {child} at {}", key.escape_ascii()),
            GroupStepKind::GiveUpSplit { key, .. } => write!(f, "give up the split at {}", key.escape_ascii()),
        }
    }
}
