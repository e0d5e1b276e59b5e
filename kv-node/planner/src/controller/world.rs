//! Test support: an in-memory model of a cluster that executes the controller's plans. Nodes create the replicas in the
//! catalog, learners catch up, and Raft groups change their membership.
//!
//! Not here: the script commands (`scripts`).

mod output;

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::Write as _;
use std::time::Duration;

use kv_node_catalog::Change;
use kv_node_catalog::records::{Record, Records};
use kv_node_catalog::view::layout;
use kv_proto::errors::ServiceError;
use kv_proto::keys::Layout;
use kv_proto::levels::FIRST;
use kv_proto::pb::access::v1::SecurityMode;
use kv_proto::pb::admin::v1::{Node, NodeState, Shard, SplitShardRequest, UnfitCause};
use kv_proto::pb::raft::v1::ReplicaStepResponse;
use kv_proto::slot::Slot;
use kv_proto::timestamp::Timestamp;

use super::committed::CommittedRange;
use super::costs::Costs;
use super::downtime::DowntimeTracker;
use super::load::LoadTracker;
use super::merge::{MergeBoundary, follow};
use super::observed::{Group, Levels, Observed, Reconciled, SplitRefusal};
use super::plan::plan;
use super::restarts::RestartTracker;
use super::retention::CommitTracker;
use super::step::{
    AutoSplit, GroupCheck, GroupCondition, GroupStep, GroupStepKind, Merge, MergeKind, MergeParticipant, Step,
};
use crate::edits::{bootstrap, levels, splits};

const LAST_INDEX: u64 = 1000;
pub(super) const POLL_INTERVAL_SECONDS: u64 = 10;
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(600);
const WATCH_INTERVAL_SECONDS: u64 = 15;
const ROUNDS_MAX: usize = 200;

#[derive(Default)]
pub(super) struct World {
    pub(super) records: Records,
    pub(super) commit: u64,
    pub(super) groups: BTreeMap<u64, Group>,
    pub(super) dead: BTreeSet<u64>,
    pub(super) slow: BTreeSet<u64>,
    pub(super) unfit: BTreeMap<u64, UnfitCause>,
    /// When each slow disk became slow, in seconds.
    pub(super) slow_since: BTreeMap<u64, u64>,
    pub(super) on_probation: BTreeSet<u64>,
    /// How long a learner takes to catch up.
    pub(super) copy_seconds: u64,
    /// When each shard's latest learner was added.
    pub(super) copies_started: BTreeMap<u64, u64>,
    pub(super) tracker: LoadTracker,
    pub(super) commits: CommitTracker,
    pub(super) split_refusals: BTreeMap<u64, SplitRefusal>,
    pub(super) held: BTreeSet<(u64, u64)>,
    pub(super) damaged: BTreeSet<(u64, u64)>,
    pub(super) stuck: BTreeSet<u64>,
    pub(super) full: BTreeSet<u64>,
    pub(super) room: BTreeMap<u64, u64>,
    pub(super) deaf: BTreeSet<u64>,
    pub(super) levels: BTreeMap<u64, Levels>,
    pub(super) silences: DowntimeTracker,
    pub(super) restarts: RestartTracker,
    pub(super) calm: bool,
    pub(super) kept: Option<(Records, Vec<Step>)>,
    pub(super) costs: Costs,
    /// Outdated groups, which leaders that have not applied their logs report instead of the real ones.
    pub(super) lagging: BTreeMap<u64, Group>,
    pub(super) remembered: Group,
    /// Shards that have no split key.
    pub(super) whole: BTreeSet<u64>,
    /// The end key of the next merge chunk; `None` moves all keys.
    pub(super) piece: Option<String>,
}

pub(super) type ScriptResult = Result<String, Box<dyn Error>>;

impl World {
    pub(super) fn apply(&mut self, base: &Records, change: &Change) -> Result<(), String> {
        let change = kv_node_catalog::references::enforce(base, change).map_err(|error| error.to_string())?;
        for (key, at) in change.conditions(base) {
            if self.records.commits.get(&key).copied() != at {
                return Err(format!("{key:?} changed"));
            }
        }
        self.commit += 1;
        self.records.version = self.commit;
        for (key, record) in change.writes() {
            match record {
                Some(record) => self.records.insert(record.clone(), Timestamp(self.commit)),
                None => self.records.remove(key),
            }
        }
        Ok(())
    }

    pub(super) fn edit<T>(&mut self, edited: Result<(Change, T), ServiceError>) -> Result<T, Box<dyn Error>> {
        let (change, answer) = edited.map_err(|error| error.to_string())?;
        let base = self.records.clone();
        self.apply(&base, &change)?;
        Ok(answer)
    }

    pub(super) fn is_up(&self, node: u64) -> bool {
        !self.dead.contains(&node)
    }

    /// Whether a node is up, and its disk and links work.
    fn works(&self, node: u64) -> bool {
        self.is_up(node) && self.unfit.get(&node).is_none_or(|cause| !cause.is_out_of_service())
    }

    pub(super) fn node_of(&self, shard: u64, replica: u64) -> u64 {
        self.records.shards.get(&shard).map_or(0, |shard| node_of(shard, replica))
    }

    pub(super) fn levels_of(&self, node: u64) -> Levels {
        self.levels.get(&node).copied().unwrap_or(Levels { known: FIRST, noted: FIRST })
    }

    /// Makes nodes persist the pending feature level if their build supports it.
    pub(super) fn note_level(&mut self) {
        let next = self.records.cluster.as_ref().map_or(FIRST, |cluster| levels::of_cluster(cluster).1);
        for node in self.records.nodes.keys().copied().filter(|node| !self.dead.contains(node)) {
            let levels = self.levels_of(node);
            if levels.known >= next {
                self.levels.insert(node, Levels { noted: next.max(levels.noted), ..levels });
            }
        }
    }

    /// Simulates the time between two rounds: nodes apply the catalog, groups elect leaders, and learners catch up.
    pub(super) fn live(&mut self) {
        self.note_level();
        let mut held = Vec::new();
        let mut groups = std::mem::take(&mut self.groups);
        for shard in self.records.shards.values() {
            for replica in &shard.replicas {
                if self.is_up(replica.node_id) || self.held.contains(&(shard.shard_id, replica.replica_id)) {
                    held.push((shard.shard_id, replica.replica_id));
                }
            }
            let group = groups.entry(shard.shard_id).or_insert_with(|| {
                let voters = shard.replicas.iter().map(|replica| replica.replica_id).collect();
                let leader = shard.preferred_leader_replica_id;
                let last = LAST_INDEX;
                let range_epoch = shard.range_epoch;
                let range_end = shard.end.clone();
                Group { leader, term: 1, voters, last, range_epoch, range_end, ..Group::default() }
            });
            self.replicate(shard, group);
        }
        groups.retain(|shard, _| self.records.shards.contains_key(shard));
        (self.held, self.groups) = (held.into_iter().collect(), groups);
    }

    fn replicate(&self, shard: &Shard, group: &mut Group) {
        let up = |replica: &u64| self.works(node_of(shard, *replica));
        if !up(&group.leader) && group.voters.iter().filter(|replica| up(replica)).count() * 2 > group.voters.len() {
            group.leader = group.voters.iter().copied().find(up).unwrap_or(group.leader);
            group.term += 1;
        }
        group.leader_node = node_of(shard, group.leader);
        for replica in group.voters.iter().chain(&group.learners).filter(|replica| up(replica)) {
            let is_copying = |started: &u64| self.costs.seconds < started + self.copy_seconds;
            let is_behind = self.slow.contains(&node_of(shard, *replica))
                || (group.learners.contains(replica)
                    && self.copies_started.get(&shard.shard_id).is_some_and(is_copying));
            group.matched.insert(*replica, if is_behind { LAST_INDEX / 2 } else { LAST_INDEX });
        }
    }

    pub(super) fn observe(&mut self) -> Observed {
        self.poll(Duration::ZERO)
    }

    /// Polls the nodes, `passed` after the previous poll.
    fn poll(&mut self, passed: Duration) -> Observed {
        let members = self.records.nodes.values().filter(|node| kv_node_catalog::view::is_member(node));
        let members: Vec<u64> = members.map(|node| node.node_id).collect();
        let heard = members.iter().copied().filter(|node| self.works(*node)).collect();
        let silent = self.silences.note(&self.records, &heard, passed);
        let alive: BTreeSet<u64> =
            members.into_iter().filter(|node| self.is_up(*node) && !self.deaf.contains(node)).collect();
        let mut machines = self.costs.machines(&self.records);
        machines.retain(|node, _| alive.contains(node));
        let held_off = self.restarts.note(&machines, Duration::from_secs(self.costs.seconds));
        let held = self.held.iter().filter(|(shard, id)| self.dead.is_empty() || self.is_up(self.node_of(*shard, *id)));
        let led = self.groups.iter().filter(|(_, group)| self.works(group.leader_node));
        let current = Reconciled { catalog_version: self.records.version, shards: Vec::new() };
        let age = |since: u64| Duration::from_secs(self.costs.seconds - since);
        let mut observed = Observed {
            now_ms: 5 + self.costs.seconds * 1000,
            may_lead: alive.clone(),
            unfit: self.unfit.clone(),
            slow_for: self.slow_since.iter().map(|(node, since)| (*node, age(*since))).collect(),
            on_probation: self.on_probation.clone(),
            silent,
            full: self.full.clone(),
            room: self.room.clone(),
            bytes: self.records.shards.keys().map(|shard| (*shard, self.costs.bytes(*shard))).collect(),
            held_off,
            machines,
            costs: self.costs.of_replicas(),
            levels: alive.iter().map(|node| (*node, self.levels_of(*node))).collect(),
            reconciled: alive.iter().map(|node| (*node, current.clone())).collect(),
            alive,
            held: held.copied().collect(),
            damaged: self.damaged.intersection(&self.held).copied().collect(),
            groups: led.map(|(shard, group)| (*shard, self.lagging.get(shard).unwrap_or(group).clone())).collect(),
            stuck: self.stuck.clone(),
            unsplittable: self.whole.clone(),
            split_refusals: self.split_refusals.clone(),
            merge_after_ms: 2 * 3600 * 1000,
            calm: self.calm,
            ..Observed::default()
        };
        observed.aged_commits = self.commits.note(&self.records, &observed);
        observed.loads = self.tracker.note(&self.records, &observed, passed);
        observed
    }

    pub(super) fn execute(&mut self, base: &Records, steps: Vec<Step>) -> String {
        let mut lines = String::new();
        for step in steps {
            let result = match &step {
                Step::Catalog { change, check, .. } => {
                    let fails = |check: &GroupCheck| {
                        let GroupCondition::Members { voters, learners } = &check.condition else { return false };
                        let group = self.groups.get(&check.shard);
                        group.is_some_and(|group| {
                            group.is_joint || group.voters != *voters || group.learners != *learners
                        })
                    };
                    if check.as_ref().is_some_and(fails) {
                        Err("the group has committed other members".to_owned())
                    } else {
                        self.apply(base, change)
                    }
                }
                Step::Group(step) => self.group(step),
                Step::AutoSplit(split) => self.split(base, split),
                Step::Merge(step) => self.merge(base, step),
            };
            let _ = match result {
                Ok(()) => writeln!(lines, "{step:#}"),
                Err(why) => writeln!(lines, "{step:#} => {why}"),
            };
        }
        self.live();
        lines
    }

    /// Finds a key as the leader would: the next number, or in a hash keyspace a key of the middle slot.
    fn split(&mut self, base: &Records, split: &AutoSplit) -> Result<(), String> {
        let next = base.cluster.as_ref().map_or(0, |cluster| cluster.next_shard_id);
        let numbers = (0..100).rev().map(|number| format!("{number:02}"));
        let keys =
            std::iter::once(format!("{next}")).chain(numbers).chain((0..1000).map(|more| format!("{next}.{more}")));
        let keys = middle_slot_key(base, split.shard).into_iter().chain(keys);
        let now_ms = 5 + self.costs.seconds * 1000;
        let mut begun = keys.filter_map(|at| {
            let request = SplitShardRequest { shard_id: split.shard, at: at.into(), epoch: split.epoch };
            splits::split(base, &request, &split.why, now_ms).ok()
        });
        let (change, _) = begun.next().ok_or("no key of it is found")?;
        self.apply(base, &change)?;
        if split.by_load {
            self.costs.halve(split.shard, next);
        }
        Ok(())
    }

    /// Simulates a merge step. A source that is already frozen resumes with the keys that the target has not taken.
    fn merge(&mut self, base: &Records, step: &Merge) -> Result<(), String> {
        let action = base.actions.get(&step.action).ok_or("no action")?;
        let shard = |side: &MergeParticipant| base.shards.get(&side.shard).ok_or("no shard");
        let target = shard(&step.target)?;
        let source = shard(&step.source)?;
        let mut target_group = self.groups.remove(&target.shard_id).ok_or("no group")?;
        if matches!(step.kind, MergeKind::MoveChunk { .. }) {
            let encoded = |key: String| [&source.start[..4], key.as_bytes()].concat().into();
            target_group.range_end = self.piece.take().map_or_else(|| source.end.clone(), encoded);
        }
        target_group.range_epoch += 1;
        let source_group = self.groups.get_mut(&source.shard_id).ok_or("no group")?;
        (source_group.frozen, source_group.range_epoch) = (false, source_group.range_epoch + 2);
        let committed = |group: &Group| {
            let range_end = group.range_end.clone();
            CommittedRange::of(&ReplicaStepResponse { range_end, range_epoch: group.range_epoch, ..Default::default() })
        };
        let refusal = if let MergeKind::Resolve { refusal } = step.kind { refusal.map(str::to_owned) } else { None };
        let boundary = MergeBoundary { target: committed(&target_group), source: committed(source_group), refusal };
        self.groups.insert(target.shard_id, target_group);
        let Step::Catalog { change, .. } = follow(action, [target, source], &boundary, 5) else { return Ok(()) };
        self.apply(base, &change)
    }

    pub(super) fn group(&mut self, step: &GroupStep) -> Result<(), String> {
        let epoch = self.records.shards.get(&step.shard).map_or(0, |shard| shard.epoch);
        if epoch != step.epoch {
            return Err(format!("conflict: shard {} is at epoch {epoch}", step.shard));
        }
        let group = self.groups.get_mut(&step.shard).ok_or("no group")?;
        match &step.kind {
            GroupStepKind::AddLearner { replica, .. } => {
                group.learners.insert(*replica);
                self.copies_started.insert(step.shard, self.costs.seconds);
            }
            GroupStepKind::RemoveLearner { replica } => _ = group.learners.remove(replica),
            GroupStepKind::TransferLeader { replica } => {
                group.leader = *replica;
                group.term += 1;
            }
            GroupStepKind::Split { key, range_epoch, .. } => {
                if group.range_epoch == *range_epoch {
                    (group.range_epoch, group.range_end) = (range_epoch + 1, key.clone());
                }
            }
            GroupStepKind::GiveUpSplit { range_epoch, .. } => {
                group.range_epoch = group.range_epoch.max(range_epoch + 1);
            }
            GroupStepKind::Reach { timestamp } => {
                let commits = group.commits.as_mut().filter(|commits| commits.last < *timestamp);
                commits.ok_or("the shard needs no commit")?.last = Timestamp::from_millis(self.costs.seconds * 1000);
            }
            GroupStepKind::ChangeVoters { voters } => {
                group.learners.retain(|learner| !voters.contains(learner));
                group.voters.clone_from(voters);
            }
        }
        Ok(())
    }

    pub(super) fn round(&mut self) -> String {
        self.live();
        let base = self.records.clone();
        let steps = plan(&base, &self.observe());
        self.execute(&base, steps)
    }

    pub(super) fn settle(&mut self) -> ScriptResult {
        let mut lines = String::new();
        for _ in 0..ROUNDS_MAX {
            let done = self.round();
            if done.is_empty() {
                return Ok(lines);
            }
            lines.push_str(&done);
        }
        Err(format!("does not settle:\n{lines}").into())
    }

    /// Advances time and polls the nodes once.
    pub(super) fn pass(&mut self, seconds: u64) -> Observed {
        self.costs.pass(seconds, &self.records, &self.groups);
        self.poll(Duration::from_secs(seconds))
    }

    /// Advances time, and returns the balancing steps taken.
    pub(super) fn watch(&mut self, minutes: u64) -> ScriptResult {
        let mut lines = String::new();
        for look in 1..=minutes * 60 / WATCH_INTERVAL_SECONDS {
            self.pass(WATCH_INTERVAL_SECONDS);
            let minute = look * WATCH_INTERVAL_SECONDS / 60;
            let is_balancing = |line: &&str| line.contains("balances: ") || line.contains(" is split: ");
            for line in self.settle()?.lines().filter(is_balancing) {
                let _ = writeln!(lines, "minute {minute}: {line}");
            }
        }
        Ok(lines)
    }

    pub(super) fn nodes(&mut self, count: u64) -> ScriptResult {
        if self.records.cluster.is_none() {
            let node = Node { node_id: 1, address: "n1".into(), state: NodeState::Active.into(), ..Default::default() };
            let sizes = bootstrap::InitialSizes { bootstrap_nodes: 0, default_shards: 6 };
            let change = bootstrap::first_records("c", node, sizes, FIRST, SecurityMode::Open, Vec::new());
            self.apply(&Records::default(), &change)?;
        }
        for _ in 0..count {
            let Some(mut cluster) = self.records.cluster.clone() else { return Err("no cluster".into()) };
            let node_id = cluster.next_node_id;
            if node_id > count {
                break;
            }
            cluster.next_node_id += 1;
            let address = format!("n{node_id}");
            let joined_ms = self.costs.seconds * 1000;
            let node = Node { node_id, address, joined_ms, state: NodeState::Active.into(), ..Default::default() };
            let mut change = Change::default();
            change.put(Record::Node(node)).put(Record::Cluster(cluster));
            let base = self.records.clone();
            self.apply(&base, &change)?;
        }
        Ok(String::new())
    }

    pub(super) fn set_node(&mut self, id: u64, state: NodeState) -> ScriptResult {
        let mut node = self.records.nodes.get(&id).ok_or("no such node")?.clone();
        node.set_state(state);
        let mut change = Change::default();
        change.put(Record::Node(node));
        let base = self.records.clone();
        self.apply(&base, &change)?;
        Ok(String::new())
    }
}

fn node_of(shard: &Shard, replica: u64) -> u64 {
    shard.replicas.iter().find(|known| known.replica_id == replica).map_or(0, |known| known.node_id)
}

/// Returns a key in the middle slot of a hash keyspace's shard.
fn middle_slot_key(records: &Records, shard: u64) -> Option<String> {
    let shard = records.shards.get(&shard)?;
    let keyspace = records.keyspaces.get(&shard.keyspace_id).filter(|keyspace| layout(keyspace) == Layout::Hash)?;
    let slot = |key: &[u8]| {
        key.get(4..6)
            .filter(|_| key.starts_with(&keyspace.keyspace_id.to_be_bytes()))
            .map(|slot| u16::from_be_bytes([slot[0], slot[1]]))
    };
    let middle = slot(&shard.start).unwrap_or(0).midpoint(slot(&shard.end).unwrap_or(1 << 14));
    (0_u32..).map(|number| number.to_string()).find(|key| Slot::of(key.as_bytes()).get() == middle)
}
