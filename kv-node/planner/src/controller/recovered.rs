//! Detects shards that `kv-node unsafe-recover` has recovered, and invalidates the watch positions of their
//! keyspaces. Pure.
//!
//! A watcher may have received changes that the recovery lost. The recovery runs offline and cannot write the catalog,
//! so the controller infers it: the group has a single voter, and has dropped voters that no action could have removed.
//!
//! Invariant: this step precedes every step that updates the shard's replicas, because such a step removes the
//! evidence.
//!
//! Not here: the recovery itself (`run/recover`).

use std::collections::BTreeSet;

use kv_node_catalog::change::Change;
use kv_node_catalog::lineage;
use kv_node_catalog::records::Record;
use kv_proto::pb::admin::v1::{Action, ActionKind, ActionState, ReplicaRole, Shard};

use super::cluster_state::ClusterState;
use super::observed::Group;
use super::step::{Step, catalog};
use crate::edits::membership::DesiredMembership;
use crate::edits::nodes::ended;

impl ClusterState<'_> {
    /// Starts a new generation of each keyspace with a recovered shard that the catalog has not recorded yet.
    pub(super) fn note_recoveries(&self) -> Option<Step> {
        if !lineage::is_enabled(self.records) {
            return None;
        }
        let mut change = Change::default();
        let mut keyspace_ids = BTreeSet::new();
        for shard in self.records.shards.values() {
            let Some(group) = self.observed.groups.get(&shard.shard_id) else { continue };
            if is_unrecorded_recovery(shard, group, || self.records.running_action(shard.shard_id).is_some()) {
                change.put(Record::Shard(Shard { recovered_epoch: shard.epoch, ..shard.clone() }));
                keyspace_ids.insert(shard.keyspace_id);
                if let Some(action) = self.records.running_action(shard.shard_id)
                    && needs_former_voters(action, shard, group)
                {
                    let why = "the shard was recovered by force";
                    change.put(Record::Action(ended(action, ActionState::Failed, why, self.observed.now_ms)));
                }
            }
        }
        for mut keyspace in keyspace_ids.iter().filter_map(|id| self.records.keyspaces.get(id)).cloned() {
            lineage::recover(&mut keyspace, self.records, self.observed.now_ms);
            keyspace.epoch += 1;
            change.put(Record::Keyspace(keyspace));
        }
        catalog(change, "shards were recovered by force: watches of their keyspaces must start again")
    }
}

/// Returns whether a membership change aims at other voters than the recovered one. It would wait for the lost nodes
/// forever.
fn needs_former_voters(action: &Action, shard: &Shard, group: &Group) -> bool {
    !matches!(action.kind(), ActionKind::Split | ActionKind::Merge)
        && DesiredMembership::of(action, shard).voters != BTreeSet::from([group.leader_node])
}

/// A false positive only restarts watches. It occurs when an action is cancelled just after it reduced a shard to one
/// voter.
fn is_unrecorded_recovery(shard: &Shard, group: &Group, has_action: impl Fn() -> bool) -> bool {
    if group.voters.len() != 1 || shard.recovered_epoch == shard.epoch {
        return false;
    }
    let voters = shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter);
    match voters.filter(|replica| !group.names(replica.replica_id)).count() {
        0 => false,
        // An action may be removing or moving this voter.
        1 => !has_action(),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::Replica;

    use super::*;

    fn shard(voters: u64) -> Shard {
        let voter = |id| Replica { replica_id: id, node_id: id, role: ReplicaRole::Voter.into() };
        Shard { epoch: 4, replicas: (1..=voters).map(voter).collect(), ..Shard::default() }
    }

    fn group(voters: &[u64]) -> Group {
        Group { voters: voters.iter().copied().collect(), ..Group::default() }
    }

    #[test]
    fn a_sole_voter_that_dropped_the_others_is_recorded_once() {
        assert!(is_unrecorded_recovery(&shard(3), &group(&[2]), || false));
        assert!(is_unrecorded_recovery(&shard(3), &group(&[2]), || true));
        assert!(is_unrecorded_recovery(&shard(2), &group(&[2]), || false));
        assert!(!is_unrecorded_recovery(&Shard { recovered_epoch: 4, ..shard(3) }, &group(&[2]), || false));
    }

    #[test]
    fn a_recovery_ends_a_move_but_not_a_split_or_a_reduction_to_one_voter() {
        let group = Group { leader_node: 2, ..group(&[2]) };
        for (kind, ends) in
            [(ActionKind::MoveReplica, true), (ActionKind::Split, false), (ActionKind::ChangeVoters, false)]
        {
            let action = Action {
                kind: kind.into(),
                from_node_id: 1,
                to_node_id: 4,
                voter_node_ids: vec![2],
                ..Action::default()
            };
            assert_eq!(needs_former_voters(&action, &shard(3), &group), ends, "{kind:?}");
        }
    }

    #[test]
    fn ordinary_membership_changes_are_not_recoveries() {
        assert!(!is_unrecorded_recovery(&shard(1), &group(&[1]), || false));
        assert!(!is_unrecorded_recovery(&shard(1), &group(&[2]), || true));
        assert!(!is_unrecorded_recovery(&shard(2), &group(&[1]), || true));
        assert!(!is_unrecorded_recovery(&shard(3), &group(&[1, 2]), || false));
        let demoted = Group { learners: [2, 3].into(), ..group(&[1]) };
        assert!(!is_unrecorded_recovery(&shard(3), &demoted, || true));
    }
}
