//! The balancer: plans leader transfers, replica moves and splits that spread load over the nodes, each with a reason
//! for operators. It runs only while no repair is needed. No I/O.
//!
//! In order of priority:
//! 1. return leadership to each shard's preferred replica, unless its node keeps restarting (`restarts`);
//! 2. move one of two replicas that share a zone to another zone;
//! 3. move leaders into their keyspace's leader zones;
//! 4. move leaders, then replicas, off busy nodes, and split a shard that is too hot for any node;
//! 5. even out replica and leader counts among nodes that are not busy.
//!
//! Invariants:
//! - no step reduces the number of zones that a shard is in;
//! - a load-based step relieves the busier of its two nodes by [`RELIEF_MIN`] of its capacity, so even load moves
//!   nothing;
//! - a shard that was moved for load is not moved again for [`MOVE_COOLDOWN_MS`], even by another controller;
//! - the catalog's shard moves only to spread over zones.
//!
//! Not here: measuring node load (`load`), replacing lost replicas (`repair`).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, runs};
use kv_proto::ids::SYSTEM_SHARD;
use kv_proto::levels::SPLITS;
use kv_proto::pb::admin::v1::{Action, BalanceStep, LoadShift, NodeState, Replica, Shard};
use kv_raft::transport::SNAPSHOTS_RECEIVED_AT_ONCE;

use super::cluster_state::ClusterState;
use super::copies::STARTS_PER_ROUND_MAX;
use super::load::{Cost, RELIEF_MIN, ResourceUsage, describe_imbalance, relief};
use super::observed::Group;
use super::step::{AutoSplit, GroupStepKind, Step, catalog};
use crate::edits::actions::{Caller, movement, watch};
use crate::edits::levels::of_cluster;
use crate::edits::{replica_on, voter_nodes};
use crate::placement::{Load, PlacementCounts, is_for_leaders};
use crate::zones::{self, others};

/// Maximum number of moves planned per round. A leader transfer leaves its shard leaderless for a few heartbeats.
/// A large cluster plans more replica moves, whose concurrency is limited per node (`copies`).
const MOVES_PER_ROUND_MAX: usize = 16;

/// Maximum number of node pairs examined per step, most uneven first. Each pair costs a pass over all shards.
const PAIRS_MAX: usize = 64;

/// Uptime after which a node's one-minute load average, which starts at zero, is accurate.
const MEASURED_SECONDS: u64 = 180;

/// How long a shard stays in place after a load-based move.
const MOVE_COOLDOWN_MS: u64 = 600_000;

/// Balancing steps, and their descriptions for operators.
#[derive(Debug, Default)]
pub(super) struct Balance {
    pub(super) steps: Vec<Step>,
    pub(super) descriptions: Vec<BalanceStep>,
}

/// A planned move of a leader or replica to another node.
struct PlannedMove<'a> {
    shard: &'a Shard,
    from: u64,
    to: u64,
    /// The load that moves; set only for load-based moves.
    cost: Option<Cost>,
    why: String,
}

/// Whether a move transfers leadership or a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MoveKind {
    Leader,
    Replica,
}

type UsageByNode = BTreeMap<u64, ResourceUsage>;

/// A node id and the node's load.
type NodeUsage<'a> = (u64, &'a ResourceUsage);

impl<'a> ClusterState<'a> {
    /// Returns why balancing must wait, if it must.
    pub(super) fn balance_blocker(&self) -> Option<String> {
        if self.records.cluster.as_ref().is_some_and(|cluster| cluster.balance_paused) {
            return Some("it is paused".to_owned());
        }
        if let Some(action) = self.records.actions.values().find(|action| runs(action)) {
            return Some(format!("action {} on shard {} must finish first", action.action_id, action.shard_id));
        }
        (!self.observed.calm).then(|| "nodes or shards changed a few seconds ago".to_owned())
    }

    /// Plans the next balancing steps.
    pub(super) fn balance(&self) -> Balance {
        let home = self.restore_preferred_leaders();
        if !home.steps.is_empty() || !self.all_hosts_reachable() {
            return home;
        }
        // Below this level, a controller of an older build could undo load-based moves to even out the counts.
        let by_load = self.records.cluster.as_ref().is_some_and(|cluster| of_cluster(cluster).0 >= SPLITS);
        let usages = if by_load { self.usages() } else { UsageByNode::new() };
        let loads = PlacementCounts::of(self.records);
        let leaders = |shifts| self.move_leaders(shifts);
        let replicas = |shifts| self.move_replicas(shifts);
        let found = self.spread_over_zones(&loads).map(replicas);
        let found = found.or_else(|| self.lead_in_zones(loads.clone()).map(leaders));
        let found = found.or_else(|| self.relieve(&usages, MoveKind::Leader).map(leaders));
        let found = found.or_else(|| self.relieve(&usages, MoveKind::Replica).map(replicas));
        let found = found.or_else(|| self.split_hottest(&usages));
        let found = found.or_else(|| self.even_out(&loads, &usages, MoveKind::Replica).map(replicas));
        found.or_else(|| self.even_out(&loads, &usages, MoveKind::Leader).map(leaders)).unwrap_or_default()
    }

    /// Transfers leadership back to preferred replicas that are able to lead.
    fn restore_preferred_leaders(&self) -> Balance {
        let mut balance = Balance::default();
        let movable = self.idle_shards().filter(|shard| !self.observed.stuck.contains(&shard.shard_id));
        for (shard, group, replica) in movable.filter_map(|shard| self.away(shard)).take(MOVES_PER_ROUND_MAX) {
            let kind = GroupStepKind::TransferLeader { replica: replica.replica_id };
            balance.steps.push(self.group_step(shard, group.leader_node, kind));
            balance.descriptions.push(BalanceStep {
                what: format!("transfers the leadership of shard {} to node {}", shard.shard_id, replica.node_id),
                why: "that node is its preferred leader and is healthy".to_owned(),
            });
        }
        balance
    }

    fn away(&self, shard: &'a Shard) -> Option<(&'a Shard, &'a Group, &'a Replica)> {
        let group = self.observed.groups.get(&shard.shard_id)?;
        let preferred = preferred(shard).filter(|replica| !self.is_held_off(replica.node_id))?;
        let is_due = group.leader != preferred.replica_id && self.can_lead(shard, group, preferred);
        is_due.then_some((shard, group, preferred))
    }

    /// Moves one replica of a shard that has two in one zone, if a node in another zone can host it.
    fn spread_over_zones(&self, loads: &PlacementCounts) -> Option<Vec<PlannedMove<'a>>> {
        let targets = loads.clone().only(|node| self.accepts_replicas(node) && !self.is_held_off(node));
        let shift = |shard: &'a Shard| {
            // Learners stay: an operator placed them.
            let voters = voter_nodes(shard);
            let is_crowded = |replica: &&Replica| {
                let node = replica.node_id;
                voters.contains(&node) && self.zones.crowd(node, &voters) > 1
            };
            let mut crowded: Vec<&Replica> = shard.replicas.iter().filter(is_crowded).collect();
            // Prefer moving a follower.
            crowded.sort_by_key(|replica| replica.replica_id == shard.preferred_leader_replica_id);
            crowded.into_iter().find_map(|replica| {
                let from = replica.node_id;
                let excluded: BTreeSet<u64> = self.without_room_for(shard).chain([from]).collect();
                let to = targets.least(&others(shard, from), &excluded)?;
                let why = || format!("{} has two of its replicas, {} none", self.zone(from), self.zone(to));
                let helps = self.zones.would_spread(shard, from, to);
                helps.then(|| vec![PlannedMove { shard, from, to, cost: None, why: why() }])
            })
        };
        self.idle_shards().find_map(shift)
    }

    fn zone(&self, node: u64) -> String {
        self.records.nodes.get(&node).map_or_else(String::new, zones::name)
    }

    /// Moves leaders that are outside their keyspace's leader zones to a voter inside them.
    fn lead_in_zones(&self, mut loads: PlacementCounts) -> Option<Vec<PlannedMove<'a>>> {
        let mut shifts = Vec::new();
        for shard in self.movable() {
            let Some(from) = preferred(shard).map(|replica| replica.node_id) else { continue };
            if is_for_leaders(self.records, shard, from) {
                continue;
            }
            let successors = self.successors(shard).filter(|node| is_for_leaders(self.records, shard, *node));
            let rank = |node: &u64| (loads.get(*node).map(|load| load.leaders_with(1)), *node);
            let Some(to) = successors.min_by_key(rank) else { continue };
            loads.move_leader(from, to);
            let why = format!("its keyspace prefers leaders in {}", self.zone(to));
            shifts.push(PlannedMove { shard, from, to, cost: None, why });
            if shifts.len() == MOVES_PER_ROUND_MAX {
                break;
            }
        }
        (!shifts.is_empty()).then_some(shifts)
    }

    /// Finds moves from a busy node to a less busy one, largest first, that together bring at least [`RELIEF_MIN`].
    fn relieve(&self, usages: &UsageByNode, kind: MoveKind) -> Option<Vec<PlannedMove<'a>>> {
        if !self.observed.measured {
            return None;
        }
        let movable: Vec<&Shard> = self.movable().collect();
        for ((busy, from), (idle, to)) in self.uneven(usages) {
            let fits = |shard: &&Shard| self.may_go(shard, kind, busy, idle);
            let costs = movable.iter().copied().filter(fits).map(|shard| (shard, self.cost(shard, kind, busy, idle)));
            let mut costs: Vec<(&Shard, Cost)> = costs.collect();
            let size = |cost: &Cost| (cost.cores.into_iter().sum::<f64>(), cost.bytes);
            costs.sort_by(|(_, one), (_, other)| {
                let (cores, bytes) = size(one);
                let (other_cores, other_bytes) = size(other);
                other_cores.total_cmp(&cores).then(other_bytes.total_cmp(&bytes))
            });
            let mut left = *from;
            let mut taken = *to;
            let mut shifts = Vec::new();
            for (shard, cost) in costs {
                let next_left = left.minus(&cost);
                let next_taken = taken.plus(&cost);
                if relief((&left, &taken), (&next_left, &next_taken)) <= 0.0 {
                    continue;
                }
                (left, taken) = (next_left, next_taken);
                let why = describe_imbalance(busy, from, idle, to);
                shifts.push(PlannedMove { shard, from: busy, to: idle, cost: Some(cost), why });
                if relief((from, to), (&left, &taken)) >= RELIEF_MIN {
                    // The remaining moves follow in later rounds.
                    let most = if kind == MoveKind::Leader { MOVES_PER_ROUND_MAX } else { SNAPSHOTS_RECEIVED_AT_ONCE };
                    shifts.truncate(most);
                    return Some(shifts);
                }
            }
        }
        None
    }

    /// Splits a shard that would overload any node, if moving half of its load would help.
    fn split_hottest(&self, usages: &UsageByNode) -> Option<Balance> {
        if !self.observed.measured {
            return None;
        }
        // For a while after a split, the load averages still describe the unsplit shard.
        let is_new = |shard: &Shard| {
            shard.range_changed_ms != 0
                && self.observed.now_ms.saturating_sub(shard.range_changed_ms) < MOVE_COOLDOWN_MS
        };
        let has_split = |node: u64| {
            let leads = |shard: &&Shard| preferred(shard).is_some_and(|replica| replica.node_id == node);
            self.records.shards.values().filter(leads).any(is_new)
        };
        let split = |((busy, from), (idle, to)): (NodeUsage<'_>, NodeUsage<'_>)| {
            if has_split(busy) {
                return None;
            }
            let may_go = |shard: &&Shard| self.may_resize(shard) && self.may_go(shard, MoveKind::Leader, busy, idle);
            let halves = self.movable().filter(may_go).map(|shard| {
                let half = self.cost(shard, MoveKind::Leader, busy, idle).half();
                (relief((from, to), (&from.minus(&half), &to.plus(&half))), shard)
            });
            let (brought, shard) = halves.max_by(|(one, _), (other, _)| one.total_cmp(other))?;
            (brought >= RELIEF_MIN).then(|| (shard, busy, describe_imbalance(busy, from, idle, to)))
        };
        let (shard, leader_node, why) = self.uneven(usages).into_iter().find_map(split)?;
        let Shard { shard_id, epoch, .. } = *shard;
        let descriptions =
            BalanceStep { what: format!("splits shard {shard_id} into two halves of equal load"), why: why.clone() };
        let split = AutoSplit { shard: shard_id, epoch, leader_node, by_load: true, why };
        Some(Balance { steps: vec![Step::AutoSplit(split)], descriptions: vec![descriptions] })
    }

    /// Returns the pairs of nodes whose utilization differs by at least [`RELIEF_MIN`] in both averages, most uneven
    /// first.
    fn uneven<'b>(&self, usages: &'b UsageByNode) -> Vec<(NodeUsage<'b>, NodeUsage<'b>)> {
        let is_measured = |node: u64| {
            let machine = self.observed.machines.get(&node);
            machine.is_some_and(|machine| machine.uptime_seconds >= MEASURED_SECONDS)
        };
        let counts = |node: u64| self.state(node) == NodeState::Active && is_measured(node);
        let active = || usages.iter().filter(|(node, _)| counts(**node));
        let is_uneven = |from: &ResourceUsage, to: &ResourceUsage| {
            let [minute, ten] = from.uses();
            let [other_minute, other_ten] = to.uses();
            minute - other_minute >= RELIEF_MIN && ten - other_ten >= RELIEF_MIN
        };
        let mut pairs: Vec<_> = active()
            .flat_map(|from| active().map(move |to| (from, to)))
            .filter(|((_, from), (_, to))| is_uneven(from, to))
            .map(|((busy, from), (idle, to))| ((*busy, from), (*idle, to)))
            .collect();
        let gap = |from: &ResourceUsage, to: &ResourceUsage| {
            from.uses().into_iter().sum::<f64>() - to.uses().into_iter().sum::<f64>()
        };
        pairs.sort_by(|((_, from), (_, to)), ((_, other_from), (_, other_to))| {
            gap(other_from, other_to).total_cmp(&gap(from, to))
        });
        pairs.truncate(PAIRS_MAX);
        pairs
    }

    /// Evens out replica or leader counts by repeatedly moving one from the fullest node to the emptiest.
    fn even_out(&self, loads: &PlacementCounts, usages: &UsageByNode, kind: MoveKind) -> Option<Vec<PlannedMove<'a>>> {
        let mut loads = loads.clone();
        let mut usages = usages.clone();
        let mut shifts = Vec::new();
        let copies = self.usable_nodes() * (SNAPSHOTS_RECEIVED_AT_ONCE - 1);
        let moves_max = match kind {
            MoveKind::Leader => MOVES_PER_ROUND_MAX,
            MoveKind::Replica => copies.clamp(MOVES_PER_ROUND_MAX, STARTS_PER_ROUND_MAX),
        };
        while shifts.len() < moves_max
            && let Some(shift) = self.next_count_move(&loads, &usages, kind, &shifts)
        {
            let PlannedMove { shard, from, to, .. } = shift;
            let cost = self.cost(shard, kind, from, to);
            usages.entry(from).and_modify(|usage| *usage = usage.minus(&cost));
            usages.entry(to).and_modify(|usage| *usage = usage.plus(&cost));
            if kind == MoveKind::Replica {
                loads.move_replica(from, to);
            }
            if preferred(shard).is_some_and(|replica| replica.node_id == from) {
                loads.move_leader(from, to);
            }
            shifts.push(shift);
        }
        (!shifts.is_empty()).then_some(shifts)
    }

    /// Finds one move from the fullest node to the emptiest, relative to their weights. Skips nodes with busy CPUs.
    fn next_count_move(
        &self,
        loads: &PlacementCounts,
        usages: &UsageByNode,
        kind: MoveKind,
        before: &[PlannedMove<'a>],
    ) -> Option<PlannedMove<'a>> {
        let is_quiet = |node: u64| usages.get(&node).is_none_or(|usage| !usage.is_busy());
        let loads = loads.clone().only(is_quiet);
        let share = |load: &Load, more| match kind {
            MoveKind::Replica => load.replicas_with(more),
            MoveKind::Leader => load.leaders_with(more),
        };
        let mut pairs: Vec<_> = loads
            .iter()
            .flat_map(|full| loads.iter().map(move |empty| (full, empty)))
            .filter(|((_, most), (_, least))| share(least, 1) < share(most, 0))
            .collect();
        pairs.sort_by_key(|((full, most), (empty, least))| (Reverse((share(most, 0), *full)), share(least, 1), *empty));
        let shards: Vec<&Shard> = if pairs.is_empty() { Vec::new() } else { self.movable().collect() };
        pairs.into_iter().take(PAIRS_MAX).find_map(|((full, most), (empty, least))| {
            let stays_quiet = |shard: &&Shard| match (usages.get(&full), usages.get(&empty)) {
                (Some(from), Some(to)) => to.takes_quietly(&self.cost(shard, kind, full, empty), from),
                (None, _) | (_, None) => true,
            };
            // Move a leading replica only if no other can move, or if the node also has too many leaders.
            let prefers_leader = most.leaders >= least.leaders + 2;
            let rank = |shard: &&Shard| {
                let leads = preferred(shard).is_some_and(|replica| replica.node_id == full);
                (leads != prefers_leader, shard.shard_id)
            };
            let movable = shards.iter().copied().filter(|shard| match kind {
                MoveKind::Replica => self.may_take(shard, full, empty),
                MoveKind::Leader => self.may_go(shard, kind, full, empty),
            });
            let is_new = |shard: &&Shard| before.iter().all(|shift| shift.shard.shard_id != shard.shard_id);
            let shard = movable.filter(is_new).filter(stays_quiet).min_by_key(rank)?;
            let why = counts(kind, full, &most, empty, &least);
            Some(PlannedMove { shard, from: full, to: empty, cost: None, why })
        })
    }

    /// Shards that may be moved for balance.
    fn movable(&self) -> impl Iterator<Item = &'a Shard> {
        let rests =
            |shard: &Shard| shard.shift.as_ref().is_some_and(|shift| self.since_shift(shard, shift) < MOVE_COOLDOWN_MS);
        let stays = move |shard: &Shard| {
            let id = shard.shard_id;
            id == SYSTEM_SHARD.0 || self.observed.stuck.contains(&id) || rests(shard)
        };
        self.idle_shards().filter(move |shard| !stays(shard))
    }

    /// Whether the move is allowed. A leading replica is moved only if it is the shard's only replica.
    fn may_go(&self, shard: &Shard, kind: MoveKind, from: u64, to: u64) -> bool {
        let leads = preferred(shard).is_some_and(|replica| replica.node_id == from);
        match kind {
            MoveKind::Leader => {
                let is_for = |node| is_for_leaders(self.records, shard, node);
                leads && (is_for(to) || !is_for(from)) && self.successors(shard).any(|node| node == to)
            }
            MoveKind::Replica => (!leads || shard.replicas.len() == 1) && self.may_take(shard, from, to),
        }
    }

    /// Whether node `to` may take over the shard's replica from node `from`.
    fn may_take(&self, shard: &Shard, from: u64, to: u64) -> bool {
        replica_on(shard, from).is_some()
            && replica_on(shard, to).is_none()
            && self.accepts_replicas(to)
            && !self.is_held_off(to)
            && self.without_room_for(shard).all(|node| node != to)
            && !self.zones.would_crowd(shard, from, to)
    }

    /// Nodes of the voters that could lead a shard now, except nodes that keep restarting.
    fn successors(&self, shard: &'a Shard) -> impl Iterator<Item = u64> {
        let group = self.observed.groups.get(&shard.shard_id);
        let can_lead = move |replica: &&Replica| group.is_some_and(|group| self.can_lead(shard, group, replica));
        shard
            .replicas
            .iter()
            .filter(can_lead)
            .map(|replica| replica.node_id)
            .filter(move |node| !self.is_held_off(*node))
    }

    /// Returns the load that a move shifts from one node to the other.
    fn cost(&self, shard: &Shard, kind: MoveKind, from: u64, to: u64) -> Cost {
        let cores = |node| replica_on(shard, node).map_or([0.0; 2], |replica| self.cores(shard, replica.replica_id));
        match kind {
            MoveKind::Leader => {
                // Leader and follower swap roles, so only the difference moves.
                let [minute, ten] = cores(from);
                let [other_minute, other_ten] = cores(to);
                Cost { cores: [minute - other_minute, ten - other_ten].map(|cores| cores.max(0.0)), bytes: 0.0 }
            }
            MoveKind::Replica => {
                let bytes = self.observed.bytes.get(&shard.shard_id).copied().unwrap_or(0);
                Cost { cores: cores(from), bytes: bytes as f64 }
            }
        }
    }

    /// Changes the shards' preferred leaders. The next round transfers leadership.
    fn move_leaders(&self, shifts: Vec<PlannedMove<'_>>) -> Balance {
        let mut change = Change::default();
        let mut descriptions = Vec::new();
        for shift in shifts {
            let Some(successor) = replica_on(shift.shard, shift.to) else { continue };
            let shard = Shard { preferred_leader_replica_id: successor.replica_id, ..self.noted(&shift) };
            change.put(Record::Shard(shard));
            let PlannedMove { shard, from, to, why, .. } = shift;
            let what = format!("moves the leader of shard {} from node {from} to {to}", shard.shard_id);
            descriptions.push(BalanceStep { what, why });
        }
        balance(change, descriptions)
    }

    /// Starts replica move actions.
    fn move_replicas(&self, mut shifts: Vec<PlannedMove<'_>>) -> Balance {
        let allowed = self.copies_allowed(shifts.iter().map(|shift| (shift.shard.shard_id, shift.to)));
        shifts.truncate(allowed);
        let Some(mut cluster) = self.records.cluster.clone() else { return Balance::default() };
        let mut change = Change::default();
        let mut descriptions = Vec::new();
        for shift in shifts {
            if shift.cost.is_some() {
                change.put(Record::Shard(self.noted(&shift)));
            }
            let PlannedMove { shard, from, to, why, .. } = shift;
            let caller = Caller { now_ms: self.observed.now_ms, epoch: shard.epoch, force: &[] };
            let action = movement(shard, from, to, cluster.next_action_id, &caller);
            cluster.next_action_id += 1;
            watch(&mut change, &action);
            change.put(Record::Action(Action { reason: why.clone(), ..action }));
            let what = format!("moves a replica of shard {} from node {from} to {to}", shard.shard_id);
            descriptions.push(BalanceStep { what, why });
        }
        change.put(Record::Cluster(cluster));
        balance(change, descriptions)
    }

    /// Returns the shard's descriptor with a record of the load that is being moved, if any.
    fn noted(&self, shift: &PlannedMove<'_>) -> Shard {
        let Some(cost) = &shift.cost else { return shift.shard.clone() };
        let [minute, _] = cost.cores;
        let load = LoadShift {
            from_node_id: shift.from,
            to_node_id: shift.to,
            millicores: (minute * 1000.0) as u32,
            at_ms: self.observed.now_ms,
        };
        Shard { shift: Some(load), ..shift.shard.clone() }
    }
}

fn balance(change: Change, descriptions: Vec<BalanceStep>) -> Balance {
    let lines: Vec<String> = descriptions.iter().map(|step| format!("{}: {}", step.what, step.why)).collect();
    Balance { steps: catalog(change, &format!("balances: {}", lines.join("; "))).into_iter().collect(), descriptions }
}

fn preferred(shard: &Shard) -> Option<&Replica> {
    shard.replicas.iter().find(|replica| replica.replica_id == shard.preferred_leader_replica_id)
}

/// Describes the imbalance in counts between two nodes.
fn counts(kind: MoveKind, full: u64, most: &Load, empty: u64, least: &Load) -> String {
    let (things, many, few) = match kind {
        MoveKind::Replica => ("replicas", most.replicas, least.replicas),
        MoveKind::Leader => ("leaders", most.leaders, least.leaders),
    };
    if most.weight == least.weight {
        return format!("node {full} has {many} {things}, node {empty} {few}");
    }
    // In kvctl's unit, in which the default weight is 1.
    let weight = |load: &Load| f64::from(load.weight) / 100.0;
    format!(
        "node {full} of weight {} has {many} {things}, node {empty} of weight {} has {few}",
        weight(most),
        weight(least)
    )
}
