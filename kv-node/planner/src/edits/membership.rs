//! The goal of an action: the nodes that should have a shard's voters and learners when the action has ended. The goal
//! follows from the action and the shard descriptor alone.
//!
//! Not here: the steps towards the goal (`controller::actions`).

use std::collections::BTreeSet;

use kv_node_catalog::records::Records;
use kv_proto::pb::admin::v1::{Action, ActionKind, Replica, ReplicaRole, Shard};

use super::{learner_nodes, replica_on, voter_nodes};

/// The desired membership of a shard, by node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredMembership {
    /// Nodes with voters.
    pub voters: BTreeSet<u64>,
    /// Nodes with learners.
    pub learners: BTreeSet<u64>,
}

impl DesiredMembership {
    /// Returns an action's goal, which is the same before, during and after its steps.
    #[must_use]
    pub fn of(action: &Action, shard: &Shard) -> Self {
        let mut voters = voter_nodes(shard);
        let mut learners = learner_nodes(shard);
        let from = action.from_node_id;
        let to = action.to_node_id;
        match action.kind() {
            ActionKind::AddLearner => {
                if !voters.contains(&to) {
                    learners.insert(to);
                }
            }
            ActionKind::Promote => {
                learners.remove(&to);
                voters.insert(to);
            }
            ActionKind::RemoveReplica => {
                voters.remove(&from);
                learners.remove(&from);
            }
            ActionKind::MoveReplica => {
                let moves_learner = learners.remove(&from);
                voters.remove(&from);
                learners.remove(&to);
                if moves_learner {
                    learners.insert(to)
                } else {
                    voters.insert(to)
                };
            }
            ActionKind::ChangeVoters => {
                voters = action.voter_node_ids.iter().copied().collect();
                learners.retain(|node| !voters.contains(node));
            }
            ActionKind::Split | ActionKind::Merge | ActionKind::Unspecified => {}
        }
        // The learner of a cancelled move may never catch up, and must not hold up the next action.
        let is_left_over =
            |node: u64| node != to && replica_on(shard, node).is_some_and(|on| is_provisional(shard, on));
        learners.retain(|node| !is_left_over(*node));
        Self { voters, learners }
    }

    /// Returns the goal of a rollback: the current membership without the learner on `node`, and without the action's
    /// other learners, which may never catch up either.
    pub(crate) fn without(node: u64, shard: &Shard) -> Self {
        let mut learners = learner_nodes(shard);
        let is_added = |other: u64| replica_on(shard, other).is_some_and(|replica| is_provisional(shard, replica));
        learners.retain(|other| *other != node && !is_added(*other));
        Self { voters: voter_nodes(shard), learners }
    }
}

/// Returns the descriptor as the shard's running action will leave it. An idle shard loses the learners of a cancelled
/// action. Only the replicas' nodes and roles are set.
pub(super) fn after_action(records: &Records, shard: &Shard) -> Shard {
    let goal = DesiredMembership::of(records.running_action(shard.shard_id).unwrap_or(&Action::default()), shard);
    let voters = goal.voters.into_iter().map(|node| (node, ReplicaRole::Voter));
    let learners = goal.learners.into_iter().map(|node| (node, ReplicaRole::Learner));
    let replicas = voters.chain(learners).map(|(node_id, role)| Replica { node_id, role: role.into(), replica_id: 0 });
    Shard { replicas: replicas.collect(), ..shard.clone() }
}

/// Whether an action has added this learner for its own use, and has not finished.
pub(crate) fn is_provisional(shard: &Shard, replica: &Replica) -> bool {
    shard.provisional_replica_ids.contains(&replica.replica_id)
}
