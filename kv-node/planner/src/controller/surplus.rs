//! Chooses the voters to remove from a shard that has too many. No I/O.
//!
//! Invariants:
//! - every voter that stays is reachable, intact and caught up, so the new configuration has all the data and its full
//!   tolerance of failures;
//! - a reduction waits for unavailable voters if it would otherwise keep more voters in one zone;
//! - among equally crowded zones, a node that is full or was recently unfit loses its voter first.
//!
//! Not here: how many voters stay (`edits::voters`), adding voters (`repair`).

use std::collections::BTreeSet;

use kv_proto::pb::admin::v1::{Action, NodeState, Shard};

use super::cluster_state::ClusterState;
use super::observed::Group;
use crate::edits::actions::{Caller, voters};
use crate::edits::voters::reduced_voters;
use crate::edits::{replica_on, voter_nodes};

impl ClusterState<'_> {
    /// Returns the action that removes a shard's surplus voters, if it has any and can spare them now.
    pub(super) fn remove_surplus(&self, shard: &Shard, action_id: u64) -> Option<Action> {
        let wanted = reduced_voters(self.records, shard)?;
        let group = self.observed.groups.get(&shard.shard_id)?;
        let is_sound = |node: &u64| {
            let replica = replica_on(shard, *node).map_or(0, |replica| replica.replica_id);
            self.observed.held.contains(&(shard.shard_id, replica))
                && !self.observed.unfit.contains_key(node)
                && !self.is_damaged(shard, replica)
                && group.voters.contains(&replica)
                && group.caught_up(replica)
        };
        let all = voter_nodes(shard);
        let kept = self.choose_survivors(shard, group, all.iter().copied().filter(is_sound).collect(), wanted)?;
        let ideal = self.choose_survivors(shard, group, all.clone(), wanted)?;
        let largest_zone = |nodes: &BTreeSet<u64>| nodes.iter().map(|node| self.zones.crowd(*node, nodes)).max();
        if largest_zone(&kept) > largest_zone(&ideal) {
            return None;
        }
        let caller = Caller { now_ms: self.observed.now_ms, epoch: shard.epoch, force: &[] };
        let reason = format!("it has {} voters, and needs {wanted}", all.len());
        Some(Action { reason, ..voters(shard, &kept, action_id, &caller) })
    }

    /// Reduces the candidate nodes to `wanted`. Returns `None` if there are too few.
    fn choose_survivors(
        &self,
        shard: &Shard,
        group: &Group,
        mut kept: BTreeSet<u64>,
        wanted: usize,
    ) -> Option<BTreeSet<u64>> {
        while kept.len() > wanted {
            // Ties go to another position in each shard, so that all nodes lose about as many replicas.
            let rank = |(position, node): &(u64, u64)| {
                let is_leaving = self.state(*node) != NodeState::Active;
                let is_impaired = self.observed.full.contains(node) || !self.observed.is_fit(*node);
                let turn = (position + shard.shard_id) % kept.len() as u64;
                (is_leaving, self.zones.crowd(*node, &kept), is_impaired, *node != group.leader_node, turn)
            };
            let (_, node) = (0..).zip(kept.iter().copied()).max_by_key(rank)?;
            kept.remove(&node);
        }
        (kept.len() == wanted).then_some(kept)
    }
}
