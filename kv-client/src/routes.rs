//! The client's routing table for a keyspace: each shard's key range, epoch (descriptor version), leader and replicas.
//!
//! Invariants: routes are in range order and do not overlap; a shard's route is never replaced by one of a lower epoch.
//!
//! Not here: how routes are fetched (route_cache), which replica gets a request (choice).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kv_proto::errors::ServiceError;
use kv_proto::ids::{Epoch, KeyspaceId, NodeId, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::keys::{self, Layout};
use kv_proto::pb::v1 as pb;

use crate::session::WriteSequencer;

/// The location of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaRoute {
    /// The node it is on.
    pub node: NodeId,
    /// Where the node listens.
    pub address: Arc<str>,
    /// False for a learner.
    pub voter: bool,
}

/// Where one shard is served.
#[derive(Debug)]
pub struct ShardRoute {
    shard: ShardId,
    epoch: Epoch,
    range: KeyRange,
    leader: AtomicU64,
    replicas: Vec<ReplicaRoute>,
    sequencer: Arc<WriteSequencer>,
}

impl ShardRoute {
    /// The shard.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// The version of this route.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The encoded keys it holds.
    #[must_use]
    pub fn range(&self) -> &KeyRange {
        &self.range
    }

    /// The node that leads it, as far as known.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        match self.leader.load(Ordering::Relaxed) {
            0 => None,
            node => Some(NodeId(node)),
        }
    }

    /// Its replicas.
    #[must_use]
    pub fn replicas(&self) -> &[ReplicaRoute] {
        &self.replicas
    }

    pub(crate) fn sequencer(&self) -> &Arc<WriteSequencer> {
        &self.sequencer
    }

    /// Returns whether a route of this shard differs at most in its leader. A node's address can change within an epoch.
    fn matches(&self, received: &pb::ShardRoute) -> bool {
        let addresses = received.replicas.iter().map(|replica| replica.address.as_str());
        self.epoch.0 == received.epoch && self.replicas.iter().map(|replica| &*replica.address).eq(addresses)
    }

    fn set_leader(&self, node: u64) {
        self.leader.store(node, Ordering::Relaxed);
    }

    /// Records the leader, after that node served a request that only the leader can serve.
    pub(crate) fn learn_leader(&self, node: NodeId) {
        if node != NodeId(0) {
            self.set_leader(node.0);
        }
    }

    /// Forgets the leader if it is still this one.
    pub(crate) fn forget_leader(&self, node: NodeId) {
        // Another task may already have recorded a newer leader.
        let _ = self.leader.compare_exchange(node.0, 0, Ordering::Relaxed, Ordering::Relaxed);
    }

    fn from_pb(route: &pb::ShardRoute, sequencer: impl FnOnce() -> Arc<WriteSequencer>) -> Option<Self> {
        let replica = |replica: &pb::RouteReplica| ReplicaRoute {
            node: NodeId(replica.node_id),
            address: Arc::from(replica.address.as_str()),
            voter: replica.voter,
        };
        Some(Self {
            shard: ShardId(route.shard_id),
            epoch: Epoch(route.epoch),
            range: KeyRange::new(route.start.clone(), route.end.clone())?,
            leader: AtomicU64::new(route.leader_node_id),
            replicas: route.replicas.iter().map(replica).collect(),
            sequencer: sequencer(),
        })
    }
}

/// The routing table of one keyspace.
#[derive(Clone, Debug)]
pub struct Routes {
    cluster_id: Arc<str>,
    keyspace: KeyspaceId,
    generation: Option<u64>,
    layout: Layout,
    shards: Vec<Arc<ShardRoute>>,
    /// There is one shard, and it holds every key.
    is_whole: bool,
    /// Whether the keyspace holds the rows of a Redis database under another name.
    pub(crate) is_redis_copy: bool,
    pub(crate) is_etcd: bool,
}

/// The effect of a hint on the routes.
#[derive(Debug)]
pub(crate) enum Merged {
    /// Nothing new, or only a leader, which is noted in place.
    InPlace,
    /// Other ranges or replicas.
    Changed(Routes),
}

impl Routes {
    fn new(cluster_id: Arc<str>, keyspace: KeyspaceId, layout: Layout, shards: Vec<Arc<ShardRoute>>) -> Self {
        let is_whole = matches!(shards.as_slice(), [only] if only.range.covers(&keys::keyspace_range(keyspace)));
        Self { cluster_id, keyspace, generation: None, layout, shards, is_whole, is_redis_copy: false, is_etcd: false }
    }

    /// Returns the cluster's id.
    #[must_use]
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// The keyspace's id.
    #[must_use]
    pub fn keyspace(&self) -> KeyspaceId {
        self.keyspace
    }

    /// Distinguishes the keyspaces that have had this id, and grows when a recovery may have lost writes. `None` if the
    /// responding node is of release 0.1.1 or earlier.
    #[must_use]
    pub fn generation(&self) -> Option<u64> {
        self.generation
    }

    /// Whether keys are placed by slot or in order.
    #[must_use]
    pub fn layout(&self) -> Layout {
        self.layout
    }

    /// All shards, in range order.
    #[must_use]
    pub fn shards(&self) -> &[Arc<ShardRoute>] {
        &self.shards
    }

    /// The shard of a user's key.
    #[must_use]
    pub fn shard_of(&self, key: &[u8]) -> Option<&Arc<ShardRoute>> {
        if self.is_whole {
            return self.shards.first();
        }
        self.at(&keys::encode(self.keyspace, self.layout, key))
    }

    /// The shard of an encoded key.
    pub(crate) fn at(&self, encoded: &[u8]) -> Option<&Arc<ShardRoute>> {
        let after = self.shards.partition_point(|route| route.range.start() <= encoded);
        self.shards.get(after.checked_sub(1)?).filter(|route| route.range.contains(encoded))
    }

    /// Builds routes from a response. Keeps the write sequencers of `previous`, and those of its routes that are newer
    /// than the responding node's catalog.
    pub(crate) fn from_pb(answer: &pb::ListRoutesResponse, previous: Option<&Self>) -> Result<Self, ServiceError> {
        let damaged = |why: &str| ServiceError::Foreign {
            code: tonic::Code::DataLoss,
            message: format!("the routes of keyspace {:?} are damaged: {why}", answer.keyspace),
        };
        let sequencer = |shard: u64| {
            move || previous.and_then(|known| known.sequencer_of(shard)).unwrap_or_else(WriteSequencer::new)
        };
        let routes =
            answer.shards.iter().map(|route| ShardRoute::from_pb(route, sequencer(route.shard_id)).map(Arc::new));
        let mut shards = routes.collect::<Option<Vec<_>>>().ok_or_else(|| damaged("an empty range"))?;
        sort(&mut shards);
        if shards.windows(2).any(|pair| matches!(pair, [left, right] if overlap(left, right))) {
            return Err(damaged("overlapping ranges"));
        }
        if let Some(previous) = previous {
            shards = previous.newer_than(shards);
        }
        let layout = if answer.hashed { Layout::Hash } else { Layout::Range };
        let cluster_id = Arc::from(answer.cluster_id.as_str());
        Ok(Self {
            generation: answer.generation,
            is_redis_copy: answer.is_redis_copy,
            is_etcd: answer.is_etcd,
            ..Self::new(cluster_id, KeyspaceId(answer.keyspace_id), layout, shards)
        })
    }

    /// Combines received routes with the cached ones. Cached routes with a newer epoch displace all that they overlap,
    /// and other cached routes fill the resulting gaps.
    fn newer_than(&self, received: Vec<Arc<ShardRoute>>) -> Vec<Arc<ShardRoute>> {
        let is_newer = |known: &ShardRoute| {
            received.iter().any(|received| received.shard == known.shard && received.epoch < known.epoch)
        };
        let mut shards: Vec<_> = self.shards.iter().filter(|known| is_newer(known)).cloned().collect();
        if shards.is_empty() {
            return received;
        }
        for route in received.iter().chain(&self.shards) {
            if !shards.iter().any(|kept| kept.shard == route.shard || overlap(kept, route)) {
                shards.push(route.clone());
            }
        }
        sort(&mut shards);
        shards
    }

    fn sequencer_of(&self, shard: u64) -> Option<Arc<WriteSequencer>> {
        self.shards.iter().find(|route| route.shard.0 == shard).map(|route| route.sequencer.clone())
    }

    /// Applies a node's hint. Removes routes that overlap a newer one; the next lookup in a resulting gap refreshes all
    /// routes.
    pub(crate) fn merge(&self, hint: &pb::RouteHint) -> Merged {
        let mut changed: Option<Self> = None;
        for received in hint.shard.iter().chain(&hint.current) {
            let base = changed.as_ref().unwrap_or(self);
            if let Some(next) = base.merge_one(received) {
                changed = Some(next);
            }
        }
        changed.map_or(Merged::InPlace, Merged::Changed)
    }

    fn merge_one(&self, received: &pb::ShardRoute) -> Option<Self> {
        if received.keyspace_id != self.keyspace.0 {
            return None;
        }
        let known = self.shards.iter().find(|route| route.shard.0 == received.shard_id);
        if known.is_some_and(|known| known.epoch.0 > received.epoch) {
            return None;
        }
        if let Some(known) = known.filter(|known| known.matches(received)) {
            known.set_leader(received.leader_node_id);
            return None;
        }
        let sequencer = || known.map_or_else(WriteSequencer::new, |route| route.sequencer.clone());
        let received = Arc::new(ShardRoute::from_pb(received, sequencer)?);
        let keep = |route: &&Arc<ShardRoute>| route.shard != received.shard && !overlap(route, &received);
        let mut shards: Vec<_> = self.shards.iter().filter(keep).cloned().collect();
        let position = shards.partition_point(|route| route.range.start() < received.range.start());
        shards.insert(position, received);
        Some(Self {
            generation: self.generation,
            is_redis_copy: self.is_redis_copy,
            is_etcd: self.is_etcd,
            ..Self::new(self.cluster_id.clone(), self.keyspace, self.layout, shards)
        })
    }

    /// Returns the addresses of all replicas.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = &Arc<str>> {
        self.shards.iter().flat_map(|route| route.replicas.iter().map(|replica| &replica.address))
    }
}

fn sort(shards: &mut [Arc<ShardRoute>]) {
    shards.sort_by(|left, right| left.range.start().cmp(right.range.start()));
}

fn overlap(left: &ShardRoute, right: &ShardRoute) -> bool {
    left.range.intersection(&right.range).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn received(shard: u64, epoch: u64, start: &str, end: &str, leader: u64) -> pb::ShardRoute {
        let replica = |node_id| pb::RouteReplica { node_id, address: format!("n{node_id}:1"), voter: true };
        pb::ShardRoute {
            shard_id: shard,
            epoch,
            start: Bytes::copy_from_slice(start.as_bytes()),
            end: Bytes::copy_from_slice(end.as_bytes()),
            leader_node_id: leader,
            replicas: vec![replica(1), replica(2)],
            keyspace_id: 9,
        }
    }

    fn routes(shards: Vec<pb::ShardRoute>) -> Routes {
        let answer = pb::ListRoutesResponse { keyspace_id: 9, shards, ..pb::ListRoutesResponse::default() };
        Routes::from_pb(&answer, None).unwrap()
    }

    fn shape(routes: &Routes) -> Vec<(u64, u64, String)> {
        routes.shards.iter().map(|route| (route.shard.0, route.epoch.0, route.range.to_string())).collect()
    }

    #[test]
    fn a_key_is_found_in_the_shard_that_holds_it_and_not_in_a_hole() {
        let routes = routes(vec![received(2, 1, "m", "t", 0), received(1, 1, "a", "m", 0)]);
        let at = |key: &str| routes.at(key.as_bytes()).map(|route| route.shard.0);
        assert_eq!([at("a"), at("lz"), at("m"), at("t"), at("A")], [Some(1), Some(1), Some(2), None, None]);
    }

    #[test]
    fn a_lone_shard_holds_the_keys_of_its_range_and_no_others() {
        let of = |routes: &Routes, key: &str| routes.shard_of(key.as_bytes()).map(|route| route.shard.0);
        let all = routes(vec![received(1, 1, "\0\0\0\x09", "\0\0\0\x0a", 0)]);
        assert_eq!(["", "a", "z"].map(|key| of(&all, key)), [Some(1); 3]);
        let half = pb::RouteHint { shard: None, current: vec![received(1, 2, "\0\0\0\x09", "\0\0\0\x09m", 0)] };
        let Merged::Changed(half) = all.merge(&half) else { panic!("the range changed") };
        assert_eq!(["", "a", "z"].map(|key| of(&half, key)), [Some(1), Some(1), None]);
        let other = pb::RouteHint { shard: None, current: vec![received(7, 2, "\0\0\0\x09m", "\0\0\0\x0a", 0)] };
        let Merged::Changed(both) = half.merge(&other) else { panic!("a shard came") };
        assert_eq!(["", "a", "z"].map(|key| of(&both, key)), [Some(1), Some(1), Some(7)]);
    }

    #[test]
    fn a_hint_of_the_same_epoch_only_changes_the_leader() {
        let routes = routes(vec![received(1, 3, "a", "m", 1)]);
        let hint = pb::RouteHint { shard: Some(received(1, 3, "a", "m", 2)), current: vec![] };
        assert!(matches!(routes.merge(&hint), Merged::InPlace));
        assert_eq!(routes.shards[0].leader(), Some(NodeId(2)));
    }

    #[test]
    fn a_hint_of_the_same_epoch_updates_the_addresses_of_moved_nodes() {
        let before = routes(vec![received(1, 3, "a", "m", 1)]);
        let mut swapped = received(1, 3, "a", "m", 1);
        swapped.replicas[0].address = "n2:1".to_owned();
        swapped.replicas[1].address = "n1:1".to_owned();
        let hint = pb::RouteHint { shard: Some(swapped), current: vec![] };
        let Merged::Changed(after) = before.merge(&hint) else { panic!("the addresses changed") };
        assert_eq!(after.addresses().map(|address| &**address).collect::<Vec<_>>(), ["n2:1", "n1:1"]);
        assert!(Arc::ptr_eq(before.shards[0].sequencer(), after.shards[0].sequencer()));
    }

    #[test]
    fn a_hint_of_an_older_epoch_changes_nothing() {
        let routes = routes(vec![received(1, 3, "a", "m", 1)]);
        let hint = pb::RouteHint { shard: Some(received(1, 2, "a", "z", 2)), current: vec![] };
        assert!(matches!(routes.merge(&hint), Merged::InPlace));
        assert_eq!(routes.shards[0].leader(), Some(NodeId(1)));
    }

    #[test]
    fn a_split_replaces_the_parent_route_and_the_parent_keeps_its_lane() {
        let before = routes(vec![received(1, 3, "a", "m", 1), received(2, 1, "m", "", 1)]);
        let hint =
            pb::RouteHint { shard: None, current: vec![received(1, 4, "a", "g", 1), received(7, 4, "g", "m", 2)] };
        let Merged::Changed(after) = before.merge(&hint) else { panic!("ranges changed") };
        let expected = [(1, 4, "[a, g)"), (7, 4, "[g, m)"), (2, 1, "[m, ∞)")];
        assert_eq!(shape(&after), expected.map(|(shard, epoch, range)| (shard, epoch, range.to_owned())));
        assert!(Arc::ptr_eq(before.shards[0].sequencer(), after.shards[0].sequencer()));
    }

    #[test]
    fn a_hint_of_another_keyspace_changes_nothing() {
        let routes = routes(vec![received(1, 3, "a", "m", 1)]);
        let foreign = pb::ShardRoute { keyspace_id: 8, ..received(1, 9, "a", "z", 2) };
        assert!(matches!(routes.merge(&pb::RouteHint { shard: Some(foreign), current: vec![] }), Merged::InPlace));
    }

    #[test]
    fn routes_from_a_lagging_node_do_not_replace_newer_ones() {
        let known = routes(vec![received(1, 4, "a", "g", 1), received(7, 4, "g", "m", 2), received(2, 1, "m", "", 1)]);
        let lags = vec![received(1, 3, "a", "m", 1), received(2, 2, "m", "", 2)];
        let answer = pb::ListRoutesResponse { keyspace_id: 9, shards: lags, ..pb::ListRoutesResponse::default() };
        let merged = Routes::from_pb(&answer, Some(&known)).unwrap();
        let expected = [(1, 4, "[a, g)"), (7, 4, "[g, m)"), (2, 2, "[m, ∞)")];
        assert_eq!(shape(&merged), expected.map(|(shard, epoch, range)| (shard, epoch, range.to_owned())));
        let recreated = vec![received(11, 1, "a", "", 0)];
        let answer = pb::ListRoutesResponse { keyspace_id: 9, shards: recreated, ..pb::ListRoutesResponse::default() };
        assert_eq!(shape(&Routes::from_pb(&answer, Some(&known)).unwrap()).len(), 1, "a newer answer replaces all");
    }

    #[test]
    fn overlapping_routes_are_refused() {
        let shards = vec![received(1, 1, "a", "n", 0), received(2, 1, "m", "t", 0)];
        let answer = pb::ListRoutesResponse { keyspace_id: 9, shards, ..pb::ListRoutesResponse::default() };
        assert!(Routes::from_pb(&answer, None).is_err());
    }
}
