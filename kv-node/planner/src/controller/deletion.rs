//! Completes the deletion of a keyspace.
//!
//! Requests use the cached catalog, so a majority of a shard's voters that is cut off goes on serving a deleted
//! keyspace. The keyspace's record therefore reserves its name until no such majority is left (ADR 0112). Its shards are
//! removed at once, which returns their space even if their disks are full or they have no leader.
//!
//! An etcd keyspace that a restore has replaced has already passed its name on (ADR 0103). Its shard is frozen through
//! its own log before the pause of its successor ends.
//!
//! Invariants: a name is freed only once no node serves the deleted keyspace, except nodes that were declared lost; a
//! pause ends early only after the freeze has committed; a replaced shard that cannot be frozen is erased all the same.
//!
//! Not here: the swap that starts the pause (`edits::keyspaces`).

use std::collections::BTreeSet;

use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, RecordKey, Records};
use kv_node_catalog::view::{is_member, serves};
use kv_proto::pb::admin::v1::{EtcdKeyspace, Keyspace, Shard, VoterSet};
use kv_proto::staging::PAUSE_TIMEOUT_MS;

use super::observed::{Observed, Reconciled};
use super::step::{GroupCheck, GroupCondition, Step, catalog};
use crate::edits::membership::DesiredMembership;
use crate::edits::{keyspaces, voter_nodes};

/// A shard without a known leader is erased this long before the pause expires. Its leader may only be cut off from the
/// controller, and loses its quorum when the other nodes destroy their replicas.
const DESTRUCTION_MARGIN_MS: u64 = PAUSE_TIMEOUT_MS / 2;

/// Returns the next step for a keyspace that is being deleted, or `None` while it must wait.
pub(super) fn next(records: &Records, observed: &Observed, deleted: &Keyspace) -> Option<Step> {
    let is_successor =
        |other: &&Keyspace| other.store_id() == deleted.store_id() && serves(other) && !other.is_staging();
    match records.keyspaces.values().find(is_successor).filter(|_| !deleted.is_staging()) {
        Some(successor) => erase_replaced(records, observed, deleted, successor),
        None => free_name(records, observed, deleted),
    }
}

/// Erases the keyspace at once if all its nodes know of the deletion. Otherwise it removes the shards, waits until each
/// has lost its majority, and then waits for the leases of their leaders.
fn free_name(records: &Records, observed: &Observed, deleted: &Keyspace) -> Option<Step> {
    let name = &deleted.name;
    let written = *records.commits.get(&RecordKey::Keyspace(deleted.keyspace_id))?;
    let erase = || catalog(keyspaces::erase(records, deleted.keyspace_id), &format!("erases keyspace {name}"));
    let is_lost = |node: &u64| !records.nodes.get(node).is_some_and(is_member) || observed.given_up.contains(node);
    let informed = |node: &u64| observed.reconciled.get(node).filter(|known| known.catalog_version >= written.0);
    let shards: Vec<&Shard> =
        records.shards.values().filter(|shard| shard.keyspace_id == deleted.keyspace_id).collect();
    let mut sets: BTreeSet<Vec<u64>> = deleted.former_voters.iter().map(|set| set.node_ids.clone()).collect();
    sets.extend(shards.iter().flat_map(|shard| voter_sets(records, shard)).map(Vec::from_iter));
    if sets.is_empty() {
        return erase().filter(|_| observed.now_ms.abs_diff(written.millis()) >= observed.lease_ms);
    }
    if sets.iter().flatten().all(|node| is_lost(node) || informed(node).is_some()) {
        return erase();
    }
    let put = |mut change: Change, former_voters: Vec<VoterSet>, why: &str| {
        change.put(Record::Keyspace(Keyspace { former_voters, ..deleted.clone() }));
        catalog(change, why)
    };
    if !shards.is_empty() {
        let former_voters = sets.into_iter().map(|node_ids| VoterSet { node_ids }).collect();
        let why = format!("removes the shards of keyspace {name}");
        return put(keyspaces::erase(records, deleted.keyspace_id), former_voters, &why);
    }
    // A node that only knows of the deletion would still vote, and acknowledge the entries of a leader that does not.
    let has_destroyed = |known: &Reconciled| known.shards.iter().all(|shard| records.shards.contains_key(shard));
    let may_vote = |node: &&u64| !is_lost(node) && !informed(node).is_some_and(has_destroyed);
    if sets.iter().any(|set| set.iter().filter(may_vote).count() * 2 > set.len()) {
        return None;
    }
    put(Change::default(), Vec::new(), &format!("no shard of keyspace {name} has a majority left"))
}

/// Returns the sets of nodes that may be the shard's voters: a running action passes from the first set to the second,
/// perhaps through their union.
fn voter_sets(records: &Records, shard: &Shard) -> [BTreeSet<u64>; 3] {
    let listed = voter_nodes(shard);
    let action = records.running_action(shard.shard_id);
    let goal = action.map_or_else(|| listed.clone(), |action| DesiredMembership::of(action, shard).voters);
    [&listed | &goal, listed, goal]
}

/// Erases a keyspace that a restore has replaced. Returns `None` while its shard may still elect a leader.
fn erase_replaced(records: &Records, observed: &Observed, deleted: &Keyspace, successor: &Keyspace) -> Option<Step> {
    let mut change = keyspaces::erase(records, deleted.keyspace_id);
    let why = format!("erases keyspace {}", deleted.name);
    let Some(etcd) = successor.etcd.filter(|etcd| observed.now_ms < etcd.paused_until_ms) else {
        return catalog(change, &why);
    };
    let shard = records.shards.values().find(|shard| shard.keyspace_id == deleted.keyspace_id);
    let Some((shard, group)) = shard.and_then(|shard| Some((shard, observed.groups.get(&shard.shard_id)?))) else {
        return catalog(change, &why).filter(|_| observed.now_ms + DESTRUCTION_MARGIN_MS >= etcd.paused_until_ms);
    };
    let etcd = Some(EtcdKeyspace { paused_until_ms: 0, ..etcd });
    change.put(Record::Keyspace(Keyspace { etcd, epoch: successor.epoch + 1, ..successor.clone() }));
    let check = GroupCheck::new(shard, group, GroupCondition::Frozen);
    Some(Step::Catalog { change, why: format!("{why}, and opens keyspace {}", successor.name), check: Some(check) })
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::{KeyspaceState, Node, NodeState, Replica, ReplicaRole};
    use kv_proto::timestamp::Timestamp;

    use super::*;
    use crate::controller::observed::Group;

    const DELETED_ID: u32 = 2;
    const SUCCESSOR_ID: u32 = 3;
    const SHARD_ID: u64 = 7;

    /// Plans at a time after a swap. Returns the step's precondition, and the end of the pause after the step.
    fn plan(deleted: EtcdKeyspace, has_leader: bool, now_ms: u64) -> Option<(Option<GroupCondition>, u64)> {
        let paused =
            EtcdKeyspace { original_keyspace_id: DELETED_ID, paused_until_ms: PAUSE_TIMEOUT_MS, ..Default::default() };
        let mut records = Records::default();
        for (keyspace_id, state, etcd) in
            [(DELETED_ID, KeyspaceState::Deleting, deleted), (SUCCESSOR_ID, KeyspaceState::Ready, paused)]
        {
            let keyspace = Keyspace { keyspace_id, state: state.into(), etcd: Some(etcd), ..Keyspace::default() };
            records.insert(Record::Keyspace(keyspace), Timestamp(1));
        }
        records.shards.insert(SHARD_ID, Shard { shard_id: SHARD_ID, keyspace_id: DELETED_ID, ..Shard::default() });
        let groups = has_leader.then(|| (SHARD_ID, Group::default())).into_iter().collect();
        let observed = Observed { now_ms, groups, ..Observed::default() };
        let step = next(&records, &observed, &records.keyspaces[&DELETED_ID])?;
        let Step::Catalog { change, check, .. } = step else { panic!("unexpected step: {step}") };
        let after = change.applied_to(&records, Timestamp(1));
        assert!(after.shards.is_empty() && !after.keyspaces.contains_key(&DELETED_ID));
        Some((check.map(|check| check.condition), after.keyspaces[&SUCCESSOR_ID].etcd.unwrap().paused_until_ms))
    }

    #[test]
    fn only_the_freeze_of_the_replaced_shard_ends_a_pause_early() {
        let replaced = EtcdKeyspace::default();
        let only_erases = Some((None, PAUSE_TIMEOUT_MS));
        assert_eq!(plan(replaced, true, PAUSE_TIMEOUT_MS - 1), Some((Some(GroupCondition::Frozen), 0)));
        assert_eq!(plan(replaced, true, PAUSE_TIMEOUT_MS), only_erases);
        assert_eq!(plan(replaced, false, 0), None);
        assert_eq!(plan(replaced, false, PAUSE_TIMEOUT_MS - DESTRUCTION_MARGIN_MS), only_erases);
        let staging = EtcdKeyspace { replaces_keyspace_id: SUCCESSOR_ID, ..replaced };
        assert_eq!(plan(staging, true, 0), only_erases);
    }

    const LEASE_MS: u64 = 900;

    /// A cluster of five nodes in which a keyspace with voters on nodes 3, 4 and 5 is being deleted.
    struct Deletion {
        records: Records,
        observed: Observed,
    }

    impl Deletion {
        fn new() -> Self {
            let mut records = Records::default();
            for node_id in 1..=5 {
                records.nodes.insert(node_id, Node { node_id, state: NodeState::Active.into(), ..Node::default() });
            }
            let voter = |id| Replica { replica_id: id, node_id: id, role: ReplicaRole::Voter.into() };
            let replicas = [3, 4, 5].map(voter).into();
            records
                .shards
                .insert(SHARD_ID, Shard { shard_id: SHARD_ID, keyspace_id: DELETED_ID, replicas, ..Shard::default() });
            let keyspace =
                Keyspace { keyspace_id: DELETED_ID, state: KeyspaceState::Deleting.into(), ..Keyspace::default() };
            records.insert(Record::Keyspace(keyspace), Timestamp(1));
            records.version = 1;
            Self { records, observed: Observed { lease_ms: LEASE_MS, ..Observed::default() } }
        }

        /// Lets nodes report the current catalog with these shards, and takes one step. Returns whether the name is free.
        fn step(&mut self, nodes: &[u64], shards: &[u64]) -> bool {
            self.observed.now_ms += 1;
            let known = Reconciled { catalog_version: self.records.version, shards: shards.to_vec() };
            self.observed.reconciled.extend(nodes.iter().map(|node| (*node, known.clone())));
            if let Some(Step::Catalog { change, .. }) =
                next(&self.records, &self.observed, &self.records.keyspaces[&DELETED_ID])
            {
                self.records = change.applied_to(&self.records, Timestamp::from_millis(self.observed.now_ms));
            }
            self.records.keyspaces.is_empty()
        }

        /// Like `step`, but takes several steps, each after a lease.
        fn settle(&mut self, nodes: &[u64], shards: &[u64]) -> bool {
            (0..4).any(|_| {
                self.observed.now_ms += LEASE_MS;
                self.step(nodes, shards)
            })
        }
    }

    #[test]
    fn a_keyspace_whose_nodes_know_of_its_deletion_is_erased_in_one_step() {
        let mut deletion = Deletion::new();
        assert!(deletion.step(&[3, 4, 5], &[SHARD_ID]) && deletion.records.shards.is_empty());
    }

    #[test]
    fn a_name_stays_reserved_while_a_majority_of_a_shard_may_serve_it() {
        let mut deletion = Deletion::new();
        assert!(!deletion.settle(&[1, 2, 3], &[]));
        assert!(deletion.records.shards.is_empty(), "the space returns meanwhile");
        assert!(!deletion.settle(&[4], &[SHARD_ID]), "node 4 still acknowledges the entries of node 5");
        assert!(!deletion.step(&[4], &[]) && !deletion.step(&[4], &[]), "node 5 may have a lease");
        assert!(deletion.settle(&[], &[]));
    }

    #[test]
    fn a_deletion_does_not_wait_for_nodes_that_were_declared_lost() {
        let mut deletion = Deletion::new();
        assert!(!deletion.settle(&[3], &[]));
        deletion.records.nodes.get_mut(&4).unwrap().set_state(NodeState::Lost);
        deletion.observed.given_up.insert(5);
        assert!(deletion.step(&[3], &[]));
    }
}
