//! Searches the legal moves for one goal at a time: from the fullest node, to the emptiest that one of its shards can
//! go to.
//!
//! Invariants: a node waits for the copy slots of its best move, since a move to a fuller node would have to be
//! corrected later. Only a zone correction takes the next best node.
//!
//! Not here: judging a move (`goals`), turning moves into catalog changes (`balance`).

use std::cmp::{Ordering, Reverse};

use super::goals::Goal;
use super::model::{Mobility, Model, Move, MoveKind, NodeIndex, ShardIndex};

/// Decides which of the moves that improve a goal can be made.
pub(super) trait Schedule {
    /// Whether any more moves of this kind can be made.
    fn has_capacity(&self, kind: MoveKind) -> bool;

    /// Whether shards that are in the middle of another change count as movable.
    fn includes_busy_shards(&self) -> bool;

    /// Whether a node can receive another copy for a goal now.
    fn can_receive(&self, model: &Model<'_>, goal: Goal, node: NodeIndex) -> bool;

    /// Whether the shard's leader can make the move now.
    fn allows(&self, model: &Model<'_>, goal: Goal, planned: &Move) -> bool;

    /// Takes a move, before it is applied to the model.
    fn take(&mut self, model: &Model<'_>, goal: Goal, planned: &Move);
}

/// The result of searching the moves of one kind away from one node.
enum Found {
    Move(Move),
    /// The best moves cannot be made now.
    Wait,
    Nothing,
}

impl Model<'_> {
    /// Makes the moves that improve a goal and that the schedule allows. Returns whether there were any.
    pub(super) fn pursue(&mut self, goal: Goal, schedule: &mut impl Schedule) -> bool {
        let mut sources: Vec<NodeIndex> = self.node_indexes().filter(|node| self.is_source(goal, *node)).collect();
        let mut has_moved = false;
        while goal.kinds().iter().any(|kind| schedule.has_capacity(*kind))
            && let Some(from) = sources.iter().copied().max_by_key(|node| (self.rank(goal, *node, 0), *node))
        {
            let Some(planned) = self.best_move(goal, from, schedule) else {
                sources.retain(|node| *node != from);
                continue;
            };
            schedule.take(self, goal, &planned);
            self.apply(&planned);
            self[planned.shard].mobility = Mobility::Busy;
            has_moved = true;
        }
        has_moved
    }

    /// Returns the best move away from a node.
    pub(super) fn best_move(&self, goal: Goal, from: NodeIndex, schedule: &impl Schedule) -> Option<Move> {
        for kind in goal.kinds().iter().filter(|_| self.is_source(goal, from)) {
            match self.search(goal, *kind, from, schedule) {
                Found::Move(planned) => return Some(planned),
                Found::Wait => return None,
                Found::Nothing => {}
            }
        }
        None
    }

    fn search(&self, goal: Goal, kind: MoveKind, from: NodeIndex, schedule: &impl Schedule) -> Found {
        let is_movable = |shard: ShardIndex| match self[shard].mobility {
            Mobility::Ready => true,
            Mobility::Busy => schedule.includes_busy_shards(),
            Mobility::Fixed => false,
        };
        let mut targets = self.targets(goal, from);
        let shards = self.shards_for(goal, from).iter().copied().take_while(|_| !targets.is_empty());
        let shards = shards.filter(|shard| is_movable(*shard) && self.is_candidate(goal, kind, *shard, from));
        let candidates: Vec<Move> =
            shards.map(|shard| Move { kind, shard, from, to: from, cost: self.cost(kind, shard, from) }).collect();
        if candidates.is_empty() {
            return Found::Nothing;
        }
        targets.sort_by_cached_key(|node| Reverse((self.rank(goal, *node, 1), *node)));
        let mut blocked_rank = None;
        let mut closed_zones = Vec::new();
        let zone_effect_max = if goal == Goal::Zones { Ordering::Less } else { Ordering::Equal };
        while let Some(to) = targets.pop() {
            let rank = self.rank(goal, to, 1);
            if goal != Goal::Zones && blocked_rank.is_some_and(|blocked| blocked < rank) {
                break;
            }
            let is_open =
                schedule.has_capacity(kind) && (kind == MoveKind::Leader || schedule.can_receive(self, goal, to));
            // With uneven zones, most pairs of nodes allow no move. Finding that out once per zone is much faster.
            if closed_zones.contains(&self[to].zone) || (goal == Goal::Zones && !is_open) {
                continue;
            }
            let may_enter = |candidate: &Move| self.zone_effect(candidate.shard, from, to) <= zone_effect_max;
            if kind == MoveKind::Replica && !candidates.iter().any(may_enter) {
                closed_zones.push(self[to].zone);
                continue;
            }
            let moves = candidates.iter().map(|candidate| Move { to, ..*candidate });
            let mut moves = moves.filter(|planned| self.is_legal(planned) && self.improves(goal, planned)).peekable();
            if moves.peek().is_none() {
                continue;
            }
            let allowed = moves.take_while(|_| is_open).filter(|planned| schedule.allows(self, goal, planned));
            if let Some(best) = allowed.min_by_key(|planned| self.preference(goal, planned)) {
                return Found::Move(best);
            }
            // A follower that cannot lead now may lag for good, so a leader waits only for its turn.
            if kind == MoveKind::Replica || !is_open {
                blocked_rank = Some(rank);
            }
        }
        if blocked_rank.is_some() { Found::Wait } else { Found::Nothing }
    }

    /// Returns the nodes to which a move from this one could improve a goal.
    pub(super) fn targets(&self, goal: Goal, from: NodeIndex) -> Vec<NodeIndex> {
        self.node_indexes().filter(|to| self[*to].is_available && self.may_improve(goal, from, *to)).collect()
    }
}

/// A schedule without limits in time, which only counts the moves.
#[derive(Default)]
pub(super) struct Forecast {
    pub(super) replica_moves: u32,
    pub(super) leader_moves: u32,
    pub(super) bytes: u64,
}

impl Forecast {
    /// Bounds the time that a forecast takes. Doubling a cluster of 5,000 shards needs 7,500 moves.
    const MOVES_MAX: u32 = 20_000;

    /// Makes all moves in the model, until it is at rest.
    pub(super) fn of(model: &mut Model<'_>) -> Self {
        let mut forecast = Self::default();
        let goals: Vec<Goal> = [Goal::Zones].into_iter().chain(model.balancing_goals()).collect();
        while goals.iter().filter(|goal| model.pursue(**goal, &mut forecast)).count() > 0 {}
        forecast
    }
}

impl Schedule for Forecast {
    fn has_capacity(&self, _: MoveKind) -> bool {
        self.replica_moves + self.leader_moves < Self::MOVES_MAX
    }

    fn includes_busy_shards(&self) -> bool {
        true
    }

    fn can_receive(&self, _: &Model<'_>, _: Goal, _: NodeIndex) -> bool {
        true
    }

    fn allows(&self, _: &Model<'_>, _: Goal, _: &Move) -> bool {
        true
    }

    fn take(&mut self, model: &Model<'_>, _: Goal, planned: &Move) {
        if planned.kind == MoveKind::Leader {
            self.leader_moves += 1;
        } else {
            self.replica_moves += 1;
            self.bytes = self.bytes.saturating_add(model[planned.shard].bytes);
        }
    }
}
