//! One node's lists of nodes and shards: when they are in doubt, and how another node's lists correct them. No I/O.
//!
//! Invariants: a process that the cluster rejects contributes nothing; a shard whose state is unknown is omitted, and
//! never shown as unavailable.

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::pb::access::v1::Tenant;
use kv_proto::pb::admin::v1::{Catalog, FullTenant, GetCatalogResponse, NodeListing, NodeStatus, ShardListing};

use crate::assessment::{Assessment, isolated_observer, witnesses};
use crate::nodes::is_member;
use crate::shards::{Outage, ReplicaState};

/// How many of the unanswering nodes, and how many endpoints, are asked for a second opinion.
const OPINIONS_MAX: usize = 3;

/// The state of a cluster at one time.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// The newest catalog of the nodes that were asked.
    pub catalog: Catalog,
    /// The tenants that have used up their space quota.
    pub full_tenants: Vec<FullTenant>,
    /// The deleted tenants that remain for their keys.
    pub deleted_tenants: Vec<Tenant>,
    /// All nodes, ordered by ID.
    pub nodes: Vec<NodeListing>,
    /// The requested shards, without the outdated ones.
    pub shards: Vec<ShardListing>,
    /// The shards that were merged, moved or deleted according to a newer catalog, which could not be read.
    pub outdated_shards: Vec<u64>,
}

impl Sample {
    pub(super) fn new(response: GetCatalogResponse, mut nodes: Vec<NodeListing>, shards: Vec<ShardListing>) -> Self {
        let GetCatalogResponse { catalog, full_tenants, deleted_tenants } = response;
        nodes.sort_by_key(id);
        let catalog = catalog.unwrap_or_default();
        Self { catalog, full_tenants, deleted_tenants, nodes, shards, outdated_shards: Vec::new() }
    }

    /// Assesses the cluster.
    pub fn assess(&self) -> Assessment {
        Assessment::of(&self.nodes, &self.shards)
    }

    /// Returns why the sample has no shards, if the node that was asked cannot know their state.
    pub fn obstacle(&self) -> Option<String> {
        let node = isolated_observer(&self.nodes)?;
        Some(format!(
            "node {node} cannot connect to the other nodes, and does not know the state of the shards; ask another node"
        ))
    }

    fn statuses(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes.iter().filter_map(|listing| listing.status.as_ref())
    }

    fn status(&self, node: u64) -> Option<&NodeStatus> {
        self.statuses().find(|status| status.node_id == node)
    }

    /// Returns the unanswering nodes whose processes the others reject, because their data is old or duplicated.
    fn rejected(&self) -> BTreeSet<u64> {
        let mut rejected = BTreeSet::new();
        for status in self.statuses() {
            rejected.extend(status.refused.iter().map(|process| process.node_id));
            rejected.extend(&status.given_up_node_ids);
        }
        rejected.retain(|node| self.status(*node).is_none());
        rejected
    }

    /// Returns whether a shard seems unavailable, and a node with a newer catalog no longer has its replica.
    fn is_outdated(&self, listing: &ShardListing) -> bool {
        let mut absent = listing.replicas.iter().filter(|status| ReplicaState::reported(status) == ReplicaState::Down);
        let is_newer = |node| self.status(node).is_some_and(|status| status.catalog_version > self.catalog.version);
        absent.any(|replica| is_newer(replica.node_id))
            && Outage::of(listing, &[]).is_some()
            && listing.shard.as_ref().is_some_and(|shard| !shard.creating)
    }

    /// Returns the addresses of the nodes that may know better. There are none if the answering nodes are a majority,
    /// and agree about the others.
    pub(super) fn second_opinions(&self, endpoints: &[String]) -> Vec<String> {
        let assessment = self.assess();
        let rejected = self.rejected();
        let members = self.nodes.iter().filter(|listing| is_member(listing));
        let missing: Vec<u64> = members.clone().filter(|listing| listing.status.is_none()).map(id).collect();
        let is_minority = !missing.is_empty() && missing.len() * 2 >= members.count();
        let mut nodes = BTreeSet::new();
        let mut unexplained = 0;
        for &node in missing.iter().filter(|node| !rejected.contains(node)) {
            let has_cause = assessment.node(node).sickness().is_some_and(|sickness| sickness.cause().is_some());
            let witness = witnesses(node, &self.nodes).max_by_key(|(_, peer)| peer.connected);
            if !has_cause && (is_minority || witness.is_some()) && unexplained < OPINIONS_MAX {
                unexplained += 1;
                nodes.insert(node);
                nodes.extend(witness.filter(|(_, peer)| peer.connected).map(|(witness, _)| witness));
            }
        }
        if self.shards.iter().any(|listing| self.is_outdated(listing)) {
            nodes.extend(self.statuses().max_by_key(|status| status.catalog_version).map(|status| status.node_id));
        }
        let records = self.nodes.iter().filter_map(|listing| listing.node.as_ref());
        let mut addresses: BTreeSet<&str> =
            records.filter(|node| nodes.contains(&node.node_id)).map(|node| node.address.as_str()).collect();
        // The advertised addresses may not be reachable from here, as with containers.
        if !addresses.is_empty() && endpoints.len() > 1 {
            addresses.extend(endpoints.iter().take(OPINIONS_MAX).map(|endpoint| endpoint.trim()));
        }
        addresses.into_iter().map(str::to_owned).collect()
    }

    /// Takes the lists with the newer catalog, and adds the nodes that answered only the other node.
    pub(super) fn merge(self, later: Self) -> Self {
        let is_foreign = later.catalog.cluster_id != self.catalog.cluster_id;
        if is_foreign || self.rejected().iter().any(|node| later.status(*node).is_some()) {
            return self;
        }
        let rank = |sample: &Self| (sample.catalog.version, sample.statuses().count());
        let (mut merged, other) = if rank(&later) >= rank(&self) { (later, self) } else { (self, later) };
        let rejected = merged.rejected();
        let mut replicas = BTreeMap::new();
        for listing in merged.nodes.iter_mut().filter(|listing| listing.status.is_none() && is_member(listing)) {
            let node = id(listing);
            let Some(status) = other.status(node).filter(|_| !rejected.contains(&node)) else { continue };
            replicas.extend(status.replicas.iter().map(|replica| ((replica.shard_id, replica.replica_id), replica)));
            listing.status = Some(status.clone());
            listing.unreachable_reason.clear();
        }
        for replica in merged.shards.iter_mut().flat_map(|listing| &mut listing.replicas) {
            if let Some(found) = replicas.get(&(replica.shard_id, replica.replica_id)) {
                replica.clone_from(found);
            }
        }
        merged
    }

    /// Removes the shards whose state the sample cannot show.
    pub(super) fn without_unknown_shards(mut self) -> Self {
        let shards = std::mem::take(&mut self.shards);
        if self.obstacle().is_none() {
            let (outdated, known): (Vec<_>, Vec<_>) = shards.into_iter().partition(|listing| self.is_outdated(listing));
            self.outdated_shards = outdated.iter().filter_map(|old| Some(old.shard.as_ref()?.shard_id)).collect();
            self.shards = known;
        }
        self
    }
}

fn id(listing: &NodeListing) -> u64 {
    listing.node.as_ref().map_or(0, |node| node.node_id)
}
