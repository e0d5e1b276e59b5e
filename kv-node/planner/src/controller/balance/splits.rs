//! Chooses a shard to split because of its load.
//!
//! Invariants: a shard is split only if no move relieves its node, and a legal move of a half or a quarter would. Its leader then
//! refuses if the halves would not divide the load.
//!
//! Not here: splits by size (`resize`), choosing the split key (kv-raft).

use std::cmp::Reverse;

use super::goals::Goal;
use super::model::{Amounts, Mobility, Model, Move, MoveKind, NodeIndex, Resource, ShardIndex};
use super::search::Forecast;
use crate::controller::step::AutoSplit;

const GOAL: Goal = Goal::Load(Resource::Cpu);

/// A split is harder to undo than a move, so its node must exceed the mean by this higher factor.
const SPLIT_FACTOR: f64 = 1.2;

/// The parts of a shard that one split and two splits produce.
const PARTS: [f64; 2] = [0.5, 0.25];

/// A part's replica must cause this fraction of the mean utilization, which limits the shards to a few per node.
const PART_COST_MIN: f64 = 0.125;

/// The move of a part must relieve the node by this fraction of its capacity.
const SPLIT_RELIEF_MIN: f64 = 0.03;

/// After a split, the leaders of the halves need this long to sample their keys.
const SAMPLING_MS: u64 = 10_000;

impl Model<'_> {
    /// Returns the split that relieves the busiest node that needs one, if it can start now.
    pub(super) fn split_for_load(&self) -> Option<AutoSplit> {
        let observed = self.state.observed;
        let mut nodes: Vec<NodeIndex> = self.node_indexes().collect();
        nodes.sort_by_key(|node| Reverse(self.rank(GOAL, *node, 0)));
        nodes.into_iter().filter_map(|node| self.move_of_part(node)).find_map(|part| {
            let shard = self[part.shard].record;
            let is_sampled =
                shard.range_changed_ms == 0 || observed.now_ms.abs_diff(shard.range_changed_ms) >= SAMPLING_MS;
            let leader_node = observed.groups.get(&shard.shard_id)?.leader_node;
            (self[part.shard].mobility == Mobility::Ready && is_sampled).then(|| {
                let why = self.describe(GOAL, part.from, part.to);
                AutoSplit { shard: shard.shard_id, epoch: shard.epoch, leader_node, by_load: true, why }
            })
        })
    }

    /// Returns the best move of a part of a shard away from a node that only a split can relieve.
    pub(super) fn move_of_part(&self, from: NodeIndex) -> Option<Move> {
        if !self[from].is_available || !self.exceeds(from, Resource::Cpu, SPLIT_FACTOR) {
            return None;
        }
        let best = PARTS.into_iter().find_map(|part| self.best_move_of(part, from))?;
        self.best_move(GOAL, from, &Forecast::default()).is_none().then_some(best)
    }

    fn best_move_of(&self, part: f64, from: NodeIndex) -> Option<Move> {
        let node = &self[from];
        let may_split = |shard: &ShardIndex| {
            let cost = node.fraction(Resource::Cpu, self.cost(MoveKind::Replica, *shard, from).of(Resource::Cpu));
            let record = self[*shard].record;
            cost * part >= PART_COST_MIN * self.mean.of(Resource::Cpu)
                && self[*shard].mobility != Mobility::Fixed
                && self.state.may_resize(record)
                && !self.state.stays_whole_under_load(record)
                && !self.state.observed.split_refusals.contains_key(&record.shard_id)
        };
        let targets = self.targets(GOAL, from);
        let mut moves = Vec::new();
        for shard in node.shards.iter().copied().filter(may_split) {
            for kind in GOAL.kinds().iter().copied().filter(|kind| self.is_candidate(GOAL, *kind, shard, from)) {
                let cost = Amounts::default().plus(part, self.cost(kind, shard, from));
                moves.extend(targets.iter().map(|to| Move { kind, shard, from, to: *to, cost }));
            }
        }
        let limit = node.utilization(Resource::Cpu) - SPLIT_RELIEF_MIN;
        let pays = |planned: &Move| {
            self.is_legal(planned) && self.improves(GOAL, planned) && self.busier_after(Resource::Cpu, planned) <= limit
        };
        moves.into_iter().filter(pays).min_by_key(|planned| self.preference(GOAL, planned))
    }
}
