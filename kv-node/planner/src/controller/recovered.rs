//! Detects shards that `kv-node unsafe-recover-shard` has recovered, and invalidates the watch positions of their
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
use kv_proto::pb::admin::v1::{ReplicaRole, Shard};

use super::cluster_state::ClusterState;
use super::observed::Group;
use super::step::{Step, catalog};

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
            }
        }
        for mut keyspace in keyspace_ids.iter().filter_map(|id| self.records.keyspaces.get(id)).cloned() {
            lineage::start_generation(&mut keyspace, self.observed.now_ms);
            keyspace.epoch += 1;
            change.put(Record::Keyspace(keyspace));
        }
        catalog(change, "shards were recovered by force: watches of their keyspaces must start again")
    }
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
    fn ordinary_membership_changes_are_not_recoveries() {
        assert!(!is_unrecorded_recovery(&shard(1), &group(&[1]), || false));
        assert!(!is_unrecorded_recovery(&shard(1), &group(&[2]), || true));
        assert!(!is_unrecorded_recovery(&shard(2), &group(&[1]), || true));
        assert!(!is_unrecorded_recovery(&shard(3), &group(&[1, 2]), || false));
        let demoted = Group { learners: [2, 3].into(), ..group(&[1]) };
        assert!(!is_unrecorded_recovery(&shard(3), &demoted, || true));
    }
}
