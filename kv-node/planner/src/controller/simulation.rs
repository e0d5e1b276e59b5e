//! Test support: runs the controller's planner on a simulated cluster in simulated time, counts its moves, and checks
//! after every round that no shard has become less safe.
//!
//! Not here: executing steps (`world`), the tests (`balance`).

use std::collections::{BTreeMap, BTreeSet};

use kv_node_catalog::records::{Record, runs};
use kv_proto::levels::NEWEST;
use kv_proto::pb::admin::v1::{Action, ActionKind, ActionState, CreateKeyspaceRequest, KeyspaceKind, Node, Shard};
use kv_proto::timestamp::Timestamp;

use super::copies::SLOTS;
use super::downtime::DowntimeTracker;
use super::observed::{Levels, Observed};
use super::plan::plan;
use super::step::Step;
use super::world::{SILENCE_MAX, World};
use crate::edits::actions::ended;
use crate::edits::{keyspaces, replica_on, voter_nodes};

pub(super) const DISK_BYTES: u64 = 1 << 40;

pub(super) struct Simulation {
    pub(super) world: World,
    /// The time between two rounds without steps.
    pub(super) idle_seconds: u64,
    /// Whether nine in ten moves finish in the round that starts them, which saves a large cluster most of its rounds.
    pub(super) skips_steps: bool,
    /// The rounds that had steps.
    pub(super) rounds: u64,
    pub(super) replica_moves: u64,
    pub(super) leader_moves: u64,
    pub(super) splits: u64,
    /// How often each shard was moved.
    pub(super) moves_by_shard: BTreeMap<u64, u64>,
    last_step_seconds: u64,
}

impl Simulation {
    /// Returns a cluster without nodes.
    pub(super) fn new() -> Self {
        let mut world = World { silences: DowntimeTracker::new(SILENCE_MAX), calm: true, ..World::default() };
        world.costs.disk = Some(DISK_BYTES);
        Self {
            world,
            idle_seconds: 5,
            skips_steps: false,
            rounds: 0,
            replica_moves: 0,
            leader_moves: 0,
            splits: 0,
            moves_by_shard: BTreeMap::new(),
            last_step_seconds: 0,
        }
    }

    pub(super) fn add_node(&mut self, zone: &str, weight: u32) -> u64 {
        let world = &mut self.world;
        let id = world.records.nodes.len() as u64 + 1;
        world.nodes(id).unwrap();
        let node = Node { zone: zone.to_owned(), weight, ..world.records.nodes[&id].clone() };
        world.records.insert(Record::Node(node), Timestamp(world.commit));
        world.levels.insert(id, Levels { known: NEWEST, noted: NEWEST });
        let cluster = world.records.cluster.as_mut().unwrap();
        (cluster.feature_level, cluster.next_feature_level) = (NEWEST, NEWEST);
        id
    }

    pub(super) fn create_keyspace(&mut self, shards: u32, replicas: u32) {
        let name = format!("keyspace{}", self.world.records.keyspaces.len());
        let kind = KeyspaceKind::Hash.into();
        let request = CreateKeyspaceRequest { name, kind, replicas, shards, ..Default::default() };
        let created = keyspaces::create(&self.world.records, &request, |node| self.world.is_up(node), 5);
        self.world.edit(created).unwrap();
    }

    /// Returns all shards except the catalog's.
    pub(super) fn shard_ids(&self) -> Vec<u64> {
        self.world.records.shards.keys().copied().skip(1).collect()
    }

    pub(super) fn changes(&self) -> u64 {
        self.replica_moves + self.leader_moves + self.splits
    }

    pub(super) fn reset_counts(&mut self) {
        (self.rounds, self.replica_moves, self.leader_moves, self.splits) = (0, 0, 0, 0);
        self.moves_by_shard.clear();
    }

    pub(super) fn run_for(&mut self, seconds: u64) {
        let end = self.world.costs.seconds + seconds;
        while self.world.costs.seconds < end {
            self.round();
        }
    }

    /// Runs until a condition holds, and returns the seconds that this took.
    #[track_caller]
    pub(super) fn run_until(&mut self, seconds_max: u64, is_done: impl Fn(&Self) -> bool) -> u64 {
        let start = self.world.costs.seconds;
        let mut last = String::new();
        while !is_done(self) {
            let steps = self.round();
            last = if steps.is_empty() { last } else { steps };
            let is_late = self.world.costs.seconds - start > seconds_max;
            assert!(!is_late, "not done after {seconds_max} s; the last steps:\n{last}{}", self.world.outlook());
        }
        self.world.costs.seconds - start
    }

    /// Runs until there has been no step for `quiet_seconds`, and returns the seconds until the last step.
    #[track_caller]
    pub(super) fn run_to_rest(&mut self, seconds_max: u64, quiet_seconds: u64) -> u64 {
        let start = self.world.costs.seconds;
        self.last_step_seconds = start;
        self.run_until(seconds_max + quiet_seconds, |cluster| {
            cluster.world.costs.seconds - cluster.last_step_seconds >= quiet_seconds
                && !cluster.world.records.actions.values().any(runs)
        });
        self.last_step_seconds - start
    }

    /// Runs one round, and returns its steps.
    fn round(&mut self) -> String {
        if self.world.groups.len() != self.world.records.shards.len() || !self.world.dead.is_empty() {
            self.world.live();
        }
        let waits = self.world.records.actions.values().any(runs);
        let is_idle = !waits && self.world.costs.seconds > self.last_step_seconds + 1;
        let observed = self.world.pass(if is_idle { self.idle_seconds } else { 1 });
        let steps = plan(&self.world.records, &observed);
        if steps.is_empty() {
            if waits {
                self.world.live();
            }
            return String::new();
        }
        (self.rounds, self.last_step_seconds) = (self.rounds + 1, self.world.costs.seconds);
        steps.iter().for_each(|step| self.check(step, &observed));
        let base = self.world.records.clone();
        let lines = self.world.execute(&base, steps);
        assert!(!lines.contains(" => "), "a step failed:\n{lines}");
        self.check_copies();
        if self.skips_steps {
            self.finish_new_moves();
        }
        lines
    }

    fn finish_new_moves(&mut self) {
        let World { records, groups, held, costs, .. } = &mut self.world;
        let is_new = |action: &&mut Action| action.kind() == ActionKind::MoveReplica && action.progress == "queued";
        for action in records.actions.values_mut().filter(is_new).filter(|action| !action.action_id.is_multiple_of(10))
        {
            let shard = records.shards.get_mut(&action.shard_id).unwrap();
            let group = groups.get_mut(&action.shard_id).unwrap();
            let replica = shard.replicas.iter_mut().find(|replica| replica.node_id == action.from_node_id).unwrap();
            let (old, new) = (replica.replica_id, shard.next_replica_id);
            (replica.replica_id, replica.node_id) = (new, action.to_node_id);
            (shard.next_replica_id, shard.epoch) = (new + 1, shard.epoch + 1);
            if shard.preferred_leader_replica_id == old {
                shard.preferred_leader_replica_id = new;
            }
            if group.leader == old {
                (group.leader, group.leader_node) = (new, action.to_node_id);
            }
            group.voters.remove(&old);
            group.voters.insert(new);
            group.matched.insert(new, group.last);
            held.insert((shard.shard_id, new));
            *action = ended(action, ActionState::Done, "done", costs.seconds * 1000);
        }
    }

    /// Counts a step's moves, and checks that they keep their shards safe.
    fn check(&mut self, step: &Step, observed: &Observed) {
        self.splits += u64::from(matches!(step, Step::AutoSplit(_)));
        let Step::Catalog { change, .. } = step else { return };
        for record in change.writes().filter_map(|(_, record)| record) {
            let records = &self.world.records;
            if let Record::Action(action) = record
                && !records.actions.contains_key(&action.action_id)
                && action.kind() == ActionKind::MoveReplica
            {
                self.check_move(action, observed);
                self.replica_moves += 1;
                *self.moves_by_shard.entry(action.shard_id).or_default() += 1;
            } else if let Record::Shard(shard) = record
                && let Some(before) = records.shards.get(&shard.shard_id)
            {
                let [old, new] = [before, shard].map(|shard| voter_nodes(shard).len());
                assert!(new >= old || shard.shard_id == 1, "{before:?} became {shard:?}");
                if before.epoch == shard.epoch
                    && before.preferred_leader_replica_id != shard.preferred_leader_replica_id
                {
                    let node = self.world.node_of(shard.shard_id, shard.preferred_leader_replica_id);
                    assert!(observed.alive.contains(&node) && observed.is_fit(node), "{shard:?}");
                    self.leader_moves += 1;
                    *self.moves_by_shard.entry(shard.shard_id).or_default() += 1;
                }
            }
        }
    }

    fn check_move(&self, action: &Action, observed: &Observed) {
        let shard = &self.world.records.shards[&action.shard_id];
        let (from, to) = (action.from_node_id, action.to_node_id);
        let works = |node: u64| observed.alive.contains(&node) && observed.is_fit(node);
        assert!(works(to) && replica_on(shard, to).is_none(), "{action:?}");
        let is_repair = ["has been", "is draining"].iter().any(|words| action.reason.contains(words));
        if !is_repair {
            assert!(voter_nodes(shard).into_iter().all(works), "{action:?} moves {shard:?}");
            assert!(self.crowding(shard, from, to) <= self.crowding(shard, from, from), "{action:?} moves {shard:?}");
        }
    }

    /// Returns the number of pairs of voters that share a zone after a move.
    pub(super) fn crowding(&self, shard: &Shard, from: u64, to: u64) -> usize {
        let nodes: BTreeSet<u64> = voter_nodes(shard).into_iter().filter(|node| *node != from).chain([to]).collect();
        let zone = |node: &u64| &self.world.records.nodes[node].zone;
        let partners = |one: &u64| nodes.range(..one).filter(|other| zone(other) == zone(one)).count();
        nodes.iter().filter(|node| !zone(node).is_empty()).map(partners).sum()
    }

    fn check_copies(&self) {
        let mut receiving = BTreeMap::<u64, usize>::new();
        for action in self.world.records.actions.values().filter(|action| runs(action)) {
            let Some(group) = self.world.groups.get(&action.shard_id) else { continue };
            for learner in group.learners.iter().filter(|learner| !group.caught_up(**learner)) {
                *receiving.entry(self.world.node_of(action.shard_id, *learner)).or_default() += 1;
            }
        }
        assert!(receiving.values().all(|copies| *copies <= SLOTS), "{receiving:?}");
    }
}
