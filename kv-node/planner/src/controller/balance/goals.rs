//! The balancer's goals in order of priority, and the effect of a move on each of them.
//!
//! A move is made only if it improves one goal and worsens none of higher priority. Each goal is a quantity that such
//! moves can lower only finitely often, so under a steady load the balancer comes to rest.
//!
//! Invariants:
//! - no legal move puts more of a shard's replicas into one zone, or takes its leader out of its leader zones;
//! - other goals may fill a node only to a level below the one at which it sheds load, so noise moves nothing back;
//! - the catalog's shard moves only to spread over zones.
//!
//! Not here: finding moves (`search`).

use std::cmp::Ordering;

use kv_proto::limits::REPLICAS_ROOM;

use super::model::{Model, ModelNode, Move, MoveKind, NodeIndex, Resource, ShardIndex};
use crate::placement::{excess_share, share};
use crate::zones;

/// A node sheds load if its utilization exceeds both this fraction of its capacity and this multiple of the mean.
const OVERLOAD_MIN: f64 = 0.3;
const OVERLOAD_FACTOR: f64 = 1.15;

/// Other goals may fill a node up to this fraction of its capacity, or these multiples of the mean. Sizes are measured
/// more precisely than CPU time.
const FILL_MIN: f64 = 0.25;
const CPU_FILL_FACTOR: f64 = 1.05;
const DISK_FILL_FACTOR: f64 = 1.12;

/// A move relieves its source only if the target stays below this fraction of the source's utilization.
const RELIEF_FACTOR: f64 = 0.95;

/// The target must also stay below the source by this fraction of the moved load, whose estimate has an error in
/// proportion. Otherwise a shard that dominates its node would wander between similar nodes, instead of being split.
const RELIEF_PER_COST: f64 = 0.15;

/// Relative to a node's average replica: the load that is worth a move, and the load that any node can take.
const SIGNIFICANT_COST: f64 = 0.25;
const NEGLIGIBLE_COST: f64 = 0.05;

/// For this long after a move for load, no move for load takes the shard back, even under another controller.
const NO_RETURN_MS: u64 = 600_000;

/// Below this utilization, a node keeps a shard as long as the load that drove the shard to it may return.
const URGENT_UTILIZATION: f64 = 0.7;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// A shard's voters are spread evenly over the zones.
    Zones,
    /// A shard's leader is in its keyspace's leader zones.
    LeaderZones,
    /// No node uses much more of a resource than the mean.
    Load(Resource),
    /// No node has more than its share of a keyspace's replicas or leaders.
    Keyspace(MoveKind, usize),
    /// Replicas or leaders are in proportion to the nodes' weights.
    Total(MoveKind),
}

impl Goal {
    /// The kinds of move that can improve the goal, cheapest first.
    pub(super) fn kinds(self) -> &'static [MoveKind] {
        match self {
            Self::Load(Resource::Cpu) => &[MoveKind::Leader, MoveKind::Replica],
            Self::LeaderZones | Self::Keyspace(MoveKind::Leader, _) | Self::Total(MoveKind::Leader) => {
                &[MoveKind::Leader]
            }
            Self::Zones | Self::Load(_) | Self::Keyspace(MoveKind::Replica, _) | Self::Total(MoveKind::Replica) => {
                &[MoveKind::Replica]
            }
        }
    }
}

/// The goals about counts that a move of one of this keyspace's shards affects, in order of priority.
fn count_goals(keyspace: usize) -> [Goal; 4] {
    let [replica, leader] = [MoveKind::Replica, MoveKind::Leader];
    [Goal::Keyspace(replica, keyspace), Goal::Total(replica), Goal::Keyspace(leader, keyspace), Goal::Total(leader)]
}

impl Model<'_> {
    /// Returns all goals after [`Goal::Zones`], in order of priority.
    pub(super) fn balancing_goals(&self) -> Vec<Goal> {
        let mut goals = vec![Goal::LeaderZones, Goal::Load(Resource::Disk), Goal::Load(Resource::Cpu)];
        for kind in [MoveKind::Replica, MoveKind::Leader] {
            goals.extend((0..self.state.records.keyspaces.len()).map(|keyspace| Goal::Keyspace(kind, keyspace)));
            goals.push(Goal::Total(kind));
        }
        goals
    }

    /// Whether a node's utilization is high, and above a multiple of the mean.
    pub(super) fn exceeds(&self, node: NodeIndex, resource: Resource, factor: f64) -> bool {
        self[node].utilization(resource) > OVERLOAD_MIN.max(factor * self.mean.of(resource))
    }

    /// Whether moves away from a node could improve a goal.
    pub(super) fn is_source(&self, goal: Goal, node: NodeIndex) -> bool {
        self[node].is_available
            && match goal {
                Goal::Zones | Goal::LeaderZones | Goal::Total(_) => true,
                Goal::Load(resource) => self.exceeds(node, resource, OVERLOAD_FACTOR),
                Goal::Keyspace(..) => fullness(goal, &self[node], 0) > 0,
            }
    }

    /// Orders nodes by how full they are for a goal, with `more` replicas or leaders.
    pub(super) fn rank(&self, goal: Goal, node: NodeIndex, more: u64) -> (u64, u64) {
        let kind = goal.kinds().first().copied().unwrap_or(MoveKind::Replica);
        (fullness(goal, &self[node], more), fullness(Goal::Total(kind), &self[node], more))
    }

    /// Whether any move between two nodes could improve a goal.
    pub(super) fn may_improve(&self, goal: Goal, from: NodeIndex, to: NodeIndex) -> bool {
        let (source, target) = (&self[from], &self[to]);
        match goal {
            Goal::Zones | Goal::LeaderZones => source.zone != target.zone,
            Goal::Load(resource) => {
                target.capacity.of(resource) > 0.0
                    && target.utilization(resource) < source.utilization(resource) * RELIEF_FACTOR
            }
            Goal::Keyspace(..) | Goal::Total(_) => fullness(goal, target, 1) < fullness(goal, source, 0),
        }
    }

    /// Returns the shards with a voter on a node that a goal is about.
    pub(super) fn shards_for(&self, goal: Goal, node: NodeIndex) -> &[ShardIndex] {
        let shards = self[node].shards.as_slice();
        let Goal::Keyspace(_, keyspace) = goal else { return shards };
        let [start, end] =
            [keyspace, keyspace + 1].map(|next| shards.partition_point(|shard| self[*shard].keyspace < next));
        shards.get(start..end).unwrap_or_default()
    }

    /// Whether moving such a shard's replica or leadership off a node, to any other, could improve a goal.
    pub(super) fn is_candidate(&self, goal: Goal, kind: MoveKind, index: ShardIndex, from: NodeIndex) -> bool {
        let shard = &self[index];
        let leads = shard.leader == from;
        if (kind == MoveKind::Leader && !leads) || (shard.is_catalog && goal != Goal::Zones) {
            return false;
        }
        match goal {
            // Of two voters in a zone, one is a follower.
            Goal::Zones => !leads && self.crowd(&shard.voters, from, from) > 0,
            Goal::LeaderZones => !self.is_for_leaders(shard, from),
            Goal::Load(resource) => {
                self.cost(kind, index, from).of(resource) >= SIGNIFICANT_COST * average_cost(&self[from], resource)
            }
            Goal::Keyspace(..) | Goal::Total(_) => true,
        }
    }

    /// Counts the members other than `leaving` in the zone of `node`.
    fn crowd(&self, members: &[NodeIndex], leaving: NodeIndex, node: NodeIndex) -> usize {
        let zone = self[node].zone;
        members.iter().filter(|member| **member != leaving && self[**member].zone == zone).count()
    }

    /// Returns `Less` if moving a voter spreads the shard over the zones more evenly, with and without its learners.
    pub(super) fn zone_effect(&self, shard: ShardIndex, from: NodeIndex, to: NodeIndex) -> Ordering {
        let shard = &self[shard];
        let [left, joined] = [from, to].map(|node| self.crowd(&shard.voters, from, node));
        let [left_learners, joined_learners] = [from, to].map(|node| self.crowd(&shard.learners, from, node));
        joined.cmp(&left).max((joined + joined_learners).cmp(&(left + left_learners)))
    }

    /// Whether the placement rules and the target's state allow a move.
    pub(super) fn is_legal(&self, planned: &Move) -> bool {
        let Move { kind, from, to, .. } = *planned;
        let (shard, target) = (&self[planned.shard], &self[to]);
        let fits = match kind {
            MoveKind::Leader => shard.voters.contains(&to),
            MoveKind::Replica => {
                target.accepts_replicas
                    && !shard.voters.contains(&to)
                    && !shard.learners.contains(&to)
                    && target.room >= shard.bytes.saturating_mul(REPLICAS_ROOM)
                    && self.zone_effect(planned.shard, from, to).is_le()
            }
        };
        let may_lead =
            || target.accepts_leaders && (self.is_for_leaders(shard, to) || !self.is_for_leaders(shard, from));
        fits && (shard.leader != from || may_lead())
    }

    /// Whether a legal move of a candidate improves a goal, and worsens none of higher priority.
    pub(super) fn improves(&self, goal: Goal, planned: &Move) -> bool {
        let shard = &self[planned.shard];
        match goal {
            Goal::Zones => self.zone_effect(planned.shard, planned.from, planned.to).is_lt(),
            Goal::LeaderZones => self.is_for_leaders(shard, planned.to),
            Goal::Load(resource) => {
                self.relieves(resource, planned)
                    && !self.is_early_return(resource, planned)
                    && (resource == Resource::Disk || self.tolerates(Resource::Disk, planned))
            }
            Goal::Keyspace(..) | Goal::Total(_) => {
                let mut higher = count_goals(shard.keyspace).into_iter().take_while(|other| *other != goal);
                let resources = [Resource::Disk, Resource::Cpu, Resource::PeakCpu];
                self.count_effect(goal, planned).is_lt()
                    && higher.all(|other| self.count_effect(other, planned).is_le())
                    && resources.into_iter().all(|resource| self.tolerates(resource, planned))
            }
        }
    }

    /// Orders the moves that improve a goal, best first.
    pub(super) fn preference(&self, goal: Goal, planned: &Move) -> (u64, [Ordering; 4], bool, ShardIndex) {
        let busier =
            if let Goal::Load(resource) = goal { fixed_point(self.busier_after(resource, planned)) } else { 0 };
        let counts = count_goals(self[planned.shard].keyspace).map(|other| self.count_effect(other, planned));
        (busier, counts, self[planned.shard].leader == planned.from, planned.shard)
    }

    /// Returns the utilization of the busier of a move's two nodes afterwards.
    pub(super) fn busier_after(&self, resource: Resource, planned: &Move) -> f64 {
        let source = &self[planned.from];
        let left = source.fraction(resource, source.used.of(resource) - planned.cost.of(resource));
        left.max(self.target_after(resource, planned))
    }

    fn target_after(&self, resource: Resource, planned: &Move) -> f64 {
        let target = &self[planned.to];
        target.fraction(resource, target.used.of(resource) + planned.cost.of(resource))
    }

    fn relieves(&self, resource: Resource, planned: &Move) -> bool {
        let source = self[planned.from].utilization(resource);
        let moved = self[planned.to].fraction(resource, planned.cost.of(resource));
        self.target_after(resource, planned) <= (source * RELIEF_FACTOR).min(source - moved * RELIEF_PER_COST)
    }

    /// Whether a move would undo the shard's last move for load too soon.
    fn is_early_return(&self, resource: Resource, planned: &Move) -> bool {
        let shift = self[planned.shard].record.shift;
        shift.filter(|shift| shift.from_node_id == self[planned.to].record.node_id).is_some_and(|shift| {
            let is_urgent =
                resource == Resource::Disk || self[planned.from].utilization(resource) >= URGENT_UTILIZATION;
            self.state.observed.now_ms.abs_diff(shift.at_ms) < NO_RETURN_MS
                || !(is_urgent || self.tolerates(Resource::PeakCpu, planned))
        })
    }

    /// Whether a move for another goal keeps a resource balanced.
    fn tolerates(&self, resource: Resource, planned: &Move) -> bool {
        let factor = if resource == Resource::Disk { DISK_FILL_FACTOR } else { CPU_FILL_FACTOR };
        self.target_after(resource, planned) <= FILL_MIN.max(factor * self.mean.of(resource))
            || self.relieves(resource, planned)
            || planned.cost.of(resource) <= NEGLIGIBLE_COST * average_cost(&self[planned.to], resource)
    }

    /// Returns `Less` if a move evens out the counts of a goal.
    fn count_effect(&self, goal: Goal, planned: &Move) -> Ordering {
        let is_counted = if goal.kinds() == [MoveKind::Leader] {
            self[planned.shard].leader == planned.from
        } else {
            planned.kind == MoveKind::Replica
        };
        if !is_counted {
            return Ordering::Equal;
        }
        fullness(goal, &self[planned.to], 1).cmp(&fullness(goal, &self[planned.from], 0))
    }

    /// Describes, for operators, why a move between two nodes improves a goal.
    pub(super) fn describe(&self, goal: Goal, from: NodeIndex, to: NodeIndex) -> String {
        let (source, target) = (&self[from], &self[to]);
        let [full, empty] = [source, target].map(|node| node.record.node_id);
        let (things, [many, few]) = match goal {
            Goal::Zones => {
                let [crowded, other] = [source, target].map(|node| zones::name(node.record));
                return format!("{crowded} has more of its replicas than {other}");
            }
            Goal::LeaderZones => return format!("its keyspace prefers leaders in {}", zones::name(target.record)),
            Goal::Load(resource) => {
                let [high, low] = [source, target].map(|node| node.utilization(resource) * 100.0);
                return format!("node {full} uses {high:.0} % of its {}, node {empty} {low:.0} %", name(resource));
            }
            Goal::Keyspace(kind, keyspace) => {
                let name = self.state.records.keyspaces.values().nth(keyspace).map_or("", |known| &known.name);
                let counts = [source, target].map(|node| node.part(keyspace).held.of(kind));
                (format!("{} of keyspace {name:?}", plural(kind)), counts)
            }
            Goal::Total(kind) => (plural(kind).to_owned(), [source, target].map(|node| node.counts.of(kind))),
        };
        if source.weight == target.weight {
            return format!("node {full} has {many} {things}, node {empty} {few}");
        }
        // In kvctl's unit, in which the default weight is 1.
        let [heavy, light] = [source, target].map(|node| f64::from(node.weight) / 100.0);
        format!("node {full} of weight {heavy} has {many} {things}, node {empty} of weight {light} has {few}")
    }
}

/// Returns how full a node is for a goal, with `more` replicas or leaders.
fn fullness(goal: Goal, node: &ModelNode<'_>, more: u64) -> u64 {
    match goal {
        Goal::Zones | Goal::LeaderZones => 0,
        Goal::Load(resource) => fixed_point(node.utilization(resource)),
        Goal::Keyspace(kind, keyspace) => {
            let part = node.part(keyspace);
            excess_share(part.held.of(kind) + more, part.quota.of(kind), node.weight)
        }
        Goal::Total(kind) => share(node.counts.of(kind) + more, node.weight),
    }
}

/// Converts a utilization to ten-thousandths, so that rounding errors do not decide between equal ones.
fn fixed_point(utilization: f64) -> u64 {
    (utilization * 10_000.0).round() as u64
}

fn average_cost(node: &ModelNode<'_>, resource: Resource) -> f64 {
    node.used.of(resource).max(0.0) / (node.counts.of(MoveKind::Replica) + 1) as f64
}

pub(super) fn name(resource: Resource) -> &'static str {
    if resource == Resource::Disk { "disk" } else { "CPU" }
}

fn plural(kind: MoveKind) -> &'static str {
    if kind == MoveKind::Leader { "leaders" } else { "replicas" }
}
