//! A model of three nodes with a catalog shard and a data shard, and the lists that each node would return.

use std::collections::BTreeMap;

use kv_proto::pb::admin::v1 as pb;
use kv_proto::pb::admin::v1::UnfitCause;

use crate::fake::Lists;

/// The data shard.
pub(super) const SHARD: u64 = 4;

const NODES: [u64; 3] = [1, 2, 3];

pub(super) struct Cluster {
    pub(super) catalog: pb::Catalog,
    /// Node 1's catalog, if that is older.
    pub(super) old_catalog: Option<pb::Catalog>,
    /// The statuses of the running nodes.
    pub(super) statuses: BTreeMap<u64, pb::NodeStatus>,
    /// Pairs of nodes of which the first gets no status from the second.
    unanswered: Vec<(u64, u64)>,
}

impl Cluster {
    /// Node 1 leads both shards.
    pub(super) fn healthy() -> Self {
        let node = |node_id| pb::Node { node_id, state: pb::NodeState::Active.into(), ..Default::default() };
        let keyspace = |keyspace_id, name: &str| pb::Keyspace {
            keyspace_id,
            name: name.into(),
            replicas: 3,
            state: pb::KeyspaceState::Ready.into(),
            ..Default::default()
        };
        let catalog = pb::Catalog {
            cluster_id: "fake".into(),
            version: 10,
            feature_level: kv_proto::levels::NEWEST,
            nodes: NODES.map(node).into(),
            keyspaces: vec![keyspace(kv_proto::ids::SYSTEM_KEYSPACE.0, "system"), keyspace(2, "default")],
            shards: vec![shard(1, kv_proto::ids::SYSTEM_KEYSPACE.0), shard(SHARD, 2)],
            ..Default::default()
        };
        Self { catalog, old_catalog: None, statuses: NODES.map(|id| (id, status(id))).into(), unanswered: Vec::new() }
    }

    pub(super) fn status(&mut self, node: u64) -> &mut pb::NodeStatus {
        self.statuses.get_mut(&node).unwrap()
    }

    /// Returns the other nodes' views of a node.
    fn peers(&mut self, node: u64) -> impl Iterator<Item = &mut pb::PeerStatus> {
        self.statuses.values_mut().flat_map(|status| &mut status.peers).filter(move |peer| peer.node_id == node)
    }

    /// Ends a node. The leader has not noticed yet.
    pub(super) fn kill(&mut self, node: u64) {
        self.statuses.remove(&node);
        for peer in self.peers(node) {
            (peer.connected, peer.last_heard_ms) = (false, 5000);
        }
    }

    pub(super) fn make_unfit(&mut self, node: u64, cause: UnfitCause) {
        let unfitness = Some(pb::Unfitness { cause: cause.into(), duration_ms: 4000, sync_ms: 7000 });
        self.status(node).unfitness = unfitness;
        self.status(node).may_lead = false;
        self.peers(node).for_each(|peer| peer.unfitness = unfitness);
    }

    /// Makes a node stop answering the others' requests for its status. Its heartbeats continue.
    pub(super) fn mute(&mut self, node: u64) {
        self.unanswered.extend(NODES.map(|from| (from, node)));
    }

    /// Drops the connections that one node opens to another.
    pub(super) fn cut(&mut self, from: u64, to: u64) {
        self.unanswered.push((from, to));
        self.status(from).peers.iter_mut().filter(|peer| peer.node_id == to).for_each(|peer| peer.connected = false);
    }

    /// Gives node 1 a catalog with another shard, which the other nodes have merged away.
    pub(super) fn merge_without_node_1(&mut self) {
        let mut old = pb::Catalog { version: 9, ..self.catalog.clone() };
        old.shards.push(shard(5, 2));
        self.old_catalog = Some(old);
        self.status(1).catalog_version = 9;
        self.status(1).replicas.push(pb::ReplicaStatus { role: "candidate".into(), ..replica(5, 1) });
    }

    /// Returns the lists of one node. `addresses` are those of all nodes.
    pub(super) fn lists(&self, observer: u64, addresses: &[String]) -> Lists {
        let mut catalog = self.old_catalog.clone().filter(|_| observer == 1).unwrap_or_else(|| self.catalog.clone());
        for (node, address) in catalog.nodes.iter_mut().zip(addresses) {
            node.address.clone_from(address);
        }
        let answer = |node: u64| self.statuses.get(&node).filter(|_| !self.unanswered.contains(&(observer, node)));
        let node = |node: &pb::Node| pb::NodeListing {
            node: Some(node.clone()),
            status: answer(node.node_id).cloned(),
            unreachable_reason: String::new(),
        };
        let shard = |shard: &pb::Shard| {
            let held = |node| {
                let found =
                    answer(node).and_then(|status| status.replicas.iter().find(|it| it.shard_id == shard.shard_id));
                found
                    .cloned()
                    .unwrap_or_else(|| pb::ReplicaStatus { role: "down".into(), ..replica(shard.shard_id, node) })
            };
            let keyspace = if shard.shard_id == 1 { "system" } else { "default" }.to_owned();
            pb::ShardListing { shard: Some(shard.clone()), keyspace, replicas: NODES.map(held).into() }
        };
        Lists {
            nodes: catalog.nodes.iter().map(node).collect(),
            shards: catalog.shards.iter().map(shard).collect(),
            catalog,
        }
    }
}

fn shard(shard_id: u64, keyspace_id: u32) -> pb::Shard {
    let voter = |id| pb::Replica { replica_id: id, node_id: id, role: pb::ReplicaRole::Voter.into() };
    pb::Shard { shard_id, keyspace_id, replicas: NODES.map(voter).into(), ..Default::default() }
}

fn replica(shard_id: u64, node_id: u64) -> pb::ReplicaStatus {
    pb::ReplicaStatus {
        shard_id,
        replica_id: node_id,
        node_id,
        role: if node_id == 1 { "leader" } else { "follower" }.into(),
        last_index: 9,
        voter_replica_ids: NODES.into(),
        ..Default::default()
    }
}

fn status(node_id: u64) -> pb::NodeStatus {
    let peer = |node_id| pb::PeerStatus { node_id, connected: true, last_heard_ms: 50, ..Default::default() };
    pb::NodeStatus {
        node_id,
        may_lead: true,
        catalog_version: 10,
        peers: NODES.into_iter().filter(|other| *other != node_id).map(peer).collect(),
        replicas: vec![replica(1, node_id), replica(SHARD, node_id)],
        ..Default::default()
    }
}
