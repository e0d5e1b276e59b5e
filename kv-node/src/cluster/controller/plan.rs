//! From the catalog and what was observed to the steps of this round. Pure.
//!
//! Order: what is finished is written down; running actions go on; shards without an action are brought to agree with
//! their group; then new actions begin, drained nodes are emptied leaders first; last, and only while all is calm, load is
//! spread.
//!
//! Invariants: balance never begins anything while something else is to do.
//!
//! Not here: which new actions there should be (repair, balance); the steps of one action (actions).

use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::{Action, KeyspaceState, MergeShardsRequest, Node, NodeState, Shard};

use super::actions;
use super::observed::{Group, Observed};
use super::picture::Picture;
use super::repair::ACTIONS_MAX;
use super::step::{GroupStepKind, Step, catalog};
use crate::catalog::change::Change;
use crate::catalog::edits::keyspaces;
use crate::catalog::edits::merges::{self, reshaped};
use crate::catalog::edits::nodes::holds;
use crate::catalog::records::{Record, Records, runs};
use crate::catalog::zones::Zones;

/// Most ended actions kept for people to look at.
const ENDED_KEPT: usize = 100;

/// All steps of this round.
#[must_use]
pub fn plan(records: &Records, observed: &Observed) -> Vec<Step> {
    if records.cluster.is_none() {
        return Vec::new();
    }
    let zones = Zones::of(records);
    let picture = Picture { records, observed, zones: &zones };
    let steps = picture.needed();
    if !steps.is_empty() || picture.keeps_from_balance().is_some() {
        return steps;
    }
    let steps = picture.balance().steps;
    if steps.is_empty() { picture.join_smallest().into_iter().collect() } else { steps }
}

impl Picture<'_> {
    /// What is to do in any case, balance left out.
    pub(super) fn needed(&self) -> Vec<Step> {
        if let Some(step) = self.note_recoveries() {
            return vec![step];
        }
        let mut steps: Vec<Step> = Vec::new();
        steps.extend(self.settle_creation());
        steps.extend(self.raise_level());
        steps.extend(self.default_keyspace());
        steps.extend(self.deletions());
        steps.extend(self.nodes_done());
        steps.extend(self.go_on());
        steps.extend(self.settle());
        steps.extend(self.drain_leaders());
        steps.extend(self.begin());
        steps.extend(self.cut_largest());
        // After what depends on the same records.
        steps.extend(self.note_nodes());
        steps.extend(self.forget_ended());
        steps
    }

    /// Shards that elected their first leader, and keyspaces all of whose shards did.
    fn settle_creation(&self) -> Option<Step> {
        let mut change = Change::default();
        let elected = |shard: &&Shard| shard.creating && self.observed.groups.contains_key(&shard.shard_id);
        for shard in self.records.shards.values().filter(elected) {
            change.put(Record::Shard(Shard { creating: false, ..shard.clone() }));
        }
        for keyspace in self.records.keyspaces.values() {
            let creates = |shard: &Shard| {
                let elected = self.observed.groups.contains_key(&shard.shard_id);
                shard.keyspace_id == keyspace.keyspace_id && shard.creating && !elected
            };
            if keyspace.state() == KeyspaceState::Creating && !self.records.shards.values().any(creates) {
                let mut ready = keyspace.clone();
                ready.set_state(KeyspaceState::Ready);
                ready.epoch += 1;
                change.put(Record::Keyspace(ready));
            }
        }
        catalog(change, "shards elected their first leaders")
    }

    fn default_keyspace(&self) -> Option<Step> {
        let cluster = self.records.cluster.as_ref()?;
        if cluster.bootstrap_nodes == 0 || usize::try_from(cluster.bootstrap_nodes).ok()? > self.usable_nodes() {
            return None;
        }
        let usable = |node: u64| self.observed.alive.contains(&node);
        match keyspaces::create_default(self.records, usable, self.observed.now_ms) {
            Ok(change) => catalog(change, "creates the default keyspace"),
            Err(ServiceError::AlreadyExists { .. }) => {
                let mut change = Change::default();
                let mut cluster = cluster.clone();
                cluster.bootstrap_nodes = 0;
                change.put(Record::Cluster(cluster));
                catalog(change, "finds the default keyspace created already")
            }
            Err(error) => {
                tracing::error!(%error, "the default keyspace cannot be created");
                None
            }
        }
    }

    fn deletions(&self) -> Vec<Step> {
        let deleting = self.records.keyspaces.values().filter(|keyspace| keyspace.state() == KeyspaceState::Deleting);
        let step = |change, name: &str| catalog(change, &format!("erases keyspace {name}"));
        deleting
            .filter_map(|keyspace| step(keyspaces::erase(self.records, keyspace.keyspace_id), &keyspace.name))
            .collect()
    }

    /// What was counted of silent nodes, for the controllers to come and for people.
    fn note_nodes(&self) -> Option<Step> {
        let mut change = Change::default();
        for node in self.records.nodes.values() {
            if let Some(silence) = self.observed.silent.record(node, self.observed.now_ms) {
                change.put(Record::Node(Node { silence, ..node.clone() }));
            }
        }
        catalog(change, "notes which nodes are silent")
    }

    /// Drained nodes that are empty, and lost ones whose replicas have been replaced.
    fn nodes_done(&self) -> Option<Step> {
        let mut change = Change::default();
        for node in self.records.nodes.values().filter(|node| holds(self.records, node.node_id).is_empty()) {
            let involved = |action: &Action| {
                runs(action) && (action.from_node_id == node.node_id || action.to_node_id == node.node_id)
            };
            let next = match node.state() {
                NodeState::Draining if !self.records.actions.values().any(involved) => NodeState::Drained,
                NodeState::Lost => NodeState::Removed,
                NodeState::Draining
                | NodeState::Active
                | NodeState::Drained
                | NodeState::Removed
                | NodeState::Unspecified => continue,
            };
            change.put(Record::Node(Node { state: next.into(), ..node.clone() }));
        }
        catalog(change, "nodes hold nothing any more")
    }

    fn go_on(&self) -> Vec<Step> {
        let mut places = ACTIONS_MAX;
        let mut has_place = |action: &&Action| {
            let takes = usize::from(self.takes_a_place(action));
            let has = takes <= places;
            places = places.saturating_sub(takes);
            has
        };
        let running = self.records.actions.values().filter(|action| runs(action)).filter(|action| has_place(action));
        running.filter_map(|action| actions::next(self.records, self.observed, action)).collect()
    }

    /// What a cancelled action left behind.
    fn settle(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        for shard in self.idle_shards() {
            let Some(group) = self.observed.groups.get(&shard.shard_id) else { continue };
            if let Some(taker) = self.cut_short(shard, group) {
                let request = MergeShardsRequest { shard_id: taker.shard_id, epoch: taker.epoch };
                let why = "an earlier merge was cut short";
                if let Ok((change, action)) = merges::merge(self.records, &request, why, self.observed.now_ms) {
                    steps.extend(catalog(change, &format!("action {}: {why}", action.action_id)));
                }
                continue;
            }
            if group.range_epoch > shard.range_epoch && !group.frozen && group.range_end == shard.end {
                // A change of its range was given up: what is planned next goes by the epoch since then.
                let mut change = Change::default();
                change.put(Record::Shard(reshaped(shard, group.range_epoch, self.observed.now_ms)));
                steps.extend(catalog(change, &format!("shard {} keeps its range", shard.shard_id)));
                continue;
            }
            let named = |replica: &u64| shard.replicas.iter().any(|known| known.replica_id == *replica);
            if let Some(replica) = group.learners.iter().find(|replica| !named(replica)) {
                steps.push(self.group_step(
                    shard,
                    group.leader_node,
                    GroupStepKind::RemoveLearner { replica: *replica },
                ));
            } else if let Some((after, check)) = actions::settled(self.records, shard, group) {
                let mut change = Change::default();
                change.put(Record::Shard(after));
                let why = format!("shard {}: the catalog follows the group", shard.shard_id);
                steps.push(Step::Catalog { change, why, check });
            }
        }
        steps
    }

    /// The shard that was taking over keys of this one when that ended, without the catalog having learnt all of it: merging them again
    /// finds out where their border is. A controller that was replaced may still have had a step done.
    fn cut_short<'a>(&'a self, shard: &Shard, group: &Group) -> Option<&'a Shard> {
        if !group.frozen && group.range_epoch <= shard.range_epoch {
            return None;
        }
        let taker = merges::before(self.records, shard)?;
        let taking = self.observed.groups.get(&taker.shard_id)?;
        (group.frozen || taking.range_end != taker.end).then_some(taker)
    }

    /// A node that drains leads nothing for longer than it must.
    fn drain_leaders(&self) -> Vec<Step> {
        let leads_on_draining = |shard: &&Shard| {
            let group = self.observed.groups.get(&shard.shard_id);
            group.is_some_and(|group| self.state(group.leader_node) == NodeState::Draining)
        };
        self.idle_shards().filter(leads_on_draining).filter_map(|shard| self.hand_over(shard)).collect()
    }

    fn hand_over(&self, shard: &Shard) -> Option<Step> {
        let group = self.observed.groups.get(&shard.shard_id)?;
        let successors = shard.replicas.iter().filter(|replica| self.can_lead(shard, group, replica));
        let successor = successors.max_by_key(|replica| group.matched.get(&replica.replica_id))?;
        let kind = GroupStepKind::TransferLeader { replica: successor.replica_id };
        Some(self.group_step(shard, group.leader_node, kind))
    }

    fn forget_ended(&self) -> Option<Step> {
        let ended: Vec<&Action> = self.records.actions.values().filter(|action| !runs(action)).collect();
        let surplus = ended.len().saturating_sub(ENDED_KEPT);
        // A forced drain still needs them: see `was_forced`.
        let needed = |action: &Action| self.state(action.from_node_id) == NodeState::Draining;
        let mut change = Change::default();
        for action in ended.into_iter().take(surplus).filter(|action| !needed(action)) {
            change.delete(crate::catalog::RecordKey::Action(action.action_id));
        }
        catalog(change, "forgets old actions")
    }
}
