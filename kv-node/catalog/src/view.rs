//! An immutable version of the catalog, indexed so that a request can look up its keyspace, shard and permissions.
//!
//! Invariants: the shards of a keyspace do not overlap; lookups allocate only to build their result.
//!
//! Not here: current shard leaders (`leaders`), loading the records (`store`, `current`).

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use kv_proto::ids::{KeyspaceId, NodeId, SYSTEM_SHARD, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::keys::Layout;
use kv_proto::pb::access::v1::SecurityMode;
use kv_proto::pb::admin::v1::{Catalog, Keyspace, KeyspaceKind, KeyspaceState, Node, NodeState, ReplicaRole};
use kv_proto::pb::v1::{KeyspaceIdentity, RouteReplica, ShardRoute};
use kv_proto::{levels, redis_rows};

use super::access::Access;
use super::leaders::Leaders;
use super::links::Links;
use super::policies::Policies;
pub use super::shard_info::ShardInfo;
use super::split_children::{self, SplitChild};

/// Why a catalog cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ViewError {
    /// Written by a newer version of this software.
    #[error("the catalog has format {0}, this node knows only format {known}", known = super::records::FORMAT)]
    Format(u32),
    /// A shard's bounds are not a range.
    #[error("shard {0} has an empty range")]
    Range(ShardId),
}

/// One version of the catalog. The empty view (version 0) is what a node has before it knows any.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CatalogView {
    catalog: Arc<Catalog>,
    keyspaces: BTreeMap<String, Keyspace>,
    /// The keyspaces that serve Redis databases, by database number.
    databases: BTreeMap<u32, KeyspaceIdentity>,
    shards: BTreeMap<ShardId, Arc<ShardInfo>>,
    /// By first key. System and user keyspaces share one order, since encoded keys begin with the keyspace id.
    by_start: BTreeMap<Bytes, Arc<ShardInfo>>,
    access: Access,
    policies: Policies,
    links: Links,
    /// Nodes that were found at another address than the catalog lists.
    moved: BTreeMap<NodeId, AddressOverride>,
    /// Shards from local splits that the catalog does not list yet.
    split_children: Vec<SplitChild>,
    /// The splits whose actions a forced recovery of the catalog has discarded.
    lost_splits: Vec<SplitChild>,
}

/// An address that a node reported and that differs from the catalog's.
#[derive(Clone, Debug, PartialEq, Eq)]
struct AddressOverride {
    /// The catalog's address at that time. Any other address in the catalog is newer and ends the override.
    from: String,
    to: String,
}

impl CatalogView {
    /// Indexes a catalog; refuses one this version cannot read.
    pub fn new(catalog: Catalog) -> Result<Self, ViewError> {
        if catalog.version > 0 && catalog.format != super::records::FORMAT {
            return Err(ViewError::Format(catalog.format));
        }
        let keyspaces = catalog.keyspaces.iter().map(|keyspace| (keyspace.name.clone(), keyspace.clone())).collect();
        let mut shards = BTreeMap::new();
        for descriptor in &catalog.shards {
            let range = KeyRange::new(descriptor.start.clone(), descriptor.end.clone())
                .ok_or(ViewError::Range(ShardId(descriptor.shard_id)))?;
            let info = Arc::new(ShardInfo { descriptor: descriptor.clone(), range });
            shards.insert(info.id(), info);
        }
        let by_start = by_start(&shards);
        let access = Access::new(catalog.security(), &catalog.users, &catalog.roles);
        let policies = Policies::new(&catalog.keyspaces, &catalog.tenants);
        let links = Links::new(&catalog.keyspaces);
        let serving = catalog.keyspaces.iter().filter(|keyspace| serves(keyspace));
        let databases = serving
            .filter_map(|keyspace| Some((redis_rows::database(&keyspace.name)?, keyspace.lasting_identity())))
            .collect();
        let catalog = Arc::new(catalog);
        Ok(Self { catalog, keyspaces, databases, shards, by_start, access, policies, links, ..Self::default() })
    }

    /// Carries over the previous view's address overrides and split children, unless this catalog supersedes them.
    #[must_use]
    pub fn following(mut self, before: &Self) -> Self {
        self.moved.clone_from(&before.moved);
        let catalog = &self.catalog;
        let moved = &mut self.moved;
        moved.retain(|id, moved| catalog.nodes.iter().any(|node| node.node_id == id.0 && node.address == moved.from));
        self.lost_splits.clone_from(&before.lost_splits);
        self.add_split_children(before.split_children.clone());
        self
    }

    fn add_split_children(&mut self, split_children: Vec<SplitChild>) {
        if !split_children.is_empty() {
            self.split_children.extend(split_children);
            split_children::show(&self.catalog, &mut self.split_children, &self.lost_splits, &mut self.shards);
            self.by_start = by_start(&self.shards);
        }
    }

    /// Returns a copy that includes shards from local splits; `None` if nothing changes.
    #[must_use]
    pub fn with_split_children(&self, mut split_children: Vec<SplitChild>) -> Option<Self> {
        split_children.retain(|child| !self.shards.contains_key(&child.shard) && !self.split_children.contains(child));
        if split_children.is_empty() {
            return None;
        }
        let mut view = self.clone();
        view.add_split_children(split_children);
        (view.split_children != self.split_children).then_some(view)
    }

    /// Returns whether the catalog was ever recovered by force.
    #[must_use]
    pub fn was_recovered(&self) -> bool {
        self.shard(SYSTEM_SHARD).is_some_and(|system| system.descriptor.recovered_epoch != 0)
    }

    /// Returns the local splits that stay hidden, because this catalog is either outdated or has lost their actions.
    #[must_use]
    pub fn splits_without_action(&self) -> Vec<SplitChild> {
        let is_hidden =
            |child: &&SplitChild| !self.is_being_split_off(child.shard) && !self.lost_splits.contains(child);
        self.split_children.iter().filter(|_| self.was_recovered()).filter(is_hidden).cloned().collect()
    }

    /// Returns a copy that shows those of `splits` that still have no action; `None` if nothing changes. The caller must
    /// have brought the catalog up to date after the splits were applied.
    #[must_use]
    pub fn with_lost_splits(&self, splits: &[SplitChild]) -> Option<Self> {
        let mut lost = self.splits_without_action();
        lost.retain(|child| splits.contains(child));
        if lost.is_empty() {
            return None;
        }
        let mut view = self.clone();
        view.lost_splits.extend(lost);
        let split_children = std::mem::take(&mut view.split_children);
        view.add_split_children(split_children);
        Some(view)
    }

    /// Returns a copy in which a member has this address; `None` if nothing changes.
    #[must_use]
    pub fn with_moved(&self, id: NodeId, to: &str) -> Option<Self> {
        let from = &self.node(id).filter(|node| is_member(node) && self.address(id) != Some(to))?.address;
        let mut view = self.clone();
        if from == to {
            view.moved.remove(&id);
        } else {
            view.moved.insert(id, AddressOverride { from: from.clone(), to: to.to_owned() });
        }
        Some(view)
    }

    /// Returns the members whose address differs from the catalog's, with their current addresses.
    pub fn moved(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.moved.iter().map(|(id, moved)| (*id, moved.to.as_str()))
    }

    /// Returns the active and the pending feature level. They are equal unless an upgrade is being finished.
    #[must_use]
    #[inline]
    pub fn feature_levels(&self) -> (u32, u32) {
        levels::of_catalog(self.catalog.feature_level, self.catalog.next_feature_level)
    }

    /// The records.
    #[must_use]
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    pub(super) fn shared_catalog(&self) -> Arc<Catalog> {
        Arc::clone(&self.catalog)
    }

    /// Returns the per-keyspace request policies.
    #[must_use]
    pub fn policies(&self) -> &Policies {
        &self.policies
    }

    /// Returns the replication links to other clusters.
    #[must_use]
    pub fn links(&self) -> &Links {
        &self.links
    }

    /// Returns the users and their permissions.
    #[must_use]
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// Returns the view of a node without a catalog. With a cluster secret, it requires authentication until a catalog
    /// says otherwise.
    #[must_use]
    pub fn unknown(is_secured: bool) -> Self {
        let mut view = Self::default();
        view.access.mode = if is_secured { SecurityMode::Required } else { SecurityMode::Unspecified };
        view
    }

    /// Returns the version, which increases with every change; 0 before any catalog is known.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.catalog.version
    }

    /// The cluster's id; empty before any catalog is known.
    #[must_use]
    #[inline]
    pub fn cluster_id(&self) -> &str {
        &self.catalog.cluster_id
    }

    /// Looks up a keyspace by name.
    #[must_use]
    #[inline]
    pub fn keyspace(&self, name: &str) -> Option<&Keyspace> {
        self.keyspaces.get(name)
    }

    /// Returns the keyspace that serves a Redis database, or [`KeyspaceIdentity::ABSENT`].
    #[must_use]
    #[inline]
    pub fn redis_keyspace(&self, database: u32) -> KeyspaceIdentity {
        self.databases.get(&database).copied().unwrap_or(KeyspaceIdentity::ABSENT)
    }

    /// Looks up a keyspace by id.
    #[must_use]
    #[inline]
    pub fn keyspace_by_id(&self, id: KeyspaceId) -> Option<&Keyspace> {
        self.catalog.keyspaces.iter().find(|keyspace| keyspace.keyspace_id == id.0)
    }

    /// Looks up a shard by id.
    #[must_use]
    #[inline]
    pub fn shard(&self, id: ShardId) -> Option<&Arc<ShardInfo>> {
        self.shards.get(&id)
    }

    /// Returns false only if the shard is known to belong to a keyspace that is not a Redis database. A keyspace is
    /// never renamed, so an outdated view cannot be wrong about that.
    #[must_use]
    pub fn may_hold_redis_keys(&self, id: ShardId) -> bool {
        let keyspace = self.shard(id).and_then(|shard| self.keyspace_by_id(shard.keyspace()));
        keyspace.is_none_or(|keyspace| redis_rows::database(&keyspace.name).is_some())
    }

    /// Whether a shard was deleted or merged away. False for the system shard and for the child of a running split,
    /// which both exist before a view lists them.
    #[must_use]
    pub fn is_gone(&self, id: ShardId) -> bool {
        let is_known = id != SYSTEM_SHARD && id.0 < self.catalog().next_shard_id && self.shard(id).is_none();
        is_known && !self.is_being_split_off(id)
    }

    /// Whether a running action of the catalog splits off this shard.
    #[must_use]
    pub fn is_being_split_off(&self, id: ShardId) -> bool {
        split_children::action_of(self.catalog(), id).is_some()
    }

    /// The shard that holds an encoded key.
    #[must_use]
    #[inline]
    pub fn shard_of_key(&self, encoded: &[u8]) -> Option<&Arc<ShardInfo>> {
        let up_to = (Bound::Unbounded, Bound::Included(encoded));
        let (_, info) = self.by_start.range::<[u8], _>(up_to).next_back()?;
        info.range.contains(encoded).then_some(info)
    }

    /// The shard that holds the encoded keys just below `end`.
    #[must_use]
    pub fn shard_below(&self, end: &[u8]) -> Option<&Arc<ShardInfo>> {
        let (_, info) = self.by_start.range::<[u8], _>((Bound::Unbounded, Bound::Excluded(end))).next_back()?;
        (info.range.contains(end) || info.range.end().as_ref() == end).then_some(info)
    }

    /// The shards that overlap a range of encoded keys, in key order.
    #[must_use]
    pub fn shards_in(&self, range: &KeyRange) -> Vec<Arc<ShardInfo>> {
        let overlaps = |info: &&Arc<ShardInfo>| info.range.intersection(range).is_some();
        self.by_start.values().filter(overlaps).map(Arc::clone).collect()
    }

    /// All shards of a keyspace, in key order.
    #[must_use]
    pub fn shards_of(&self, keyspace: KeyspaceId) -> Vec<Arc<ShardInfo>> {
        self.shards_in_order(keyspace).map(Arc::clone).collect()
    }

    /// Like [`Self::shards_of`], without allocating.
    pub fn shards_in_order(&self, keyspace: KeyspaceId) -> impl Iterator<Item = &Arc<ShardInfo>> {
        let start = keyspace.0.to_be_bytes();
        let from_start = self.by_start.range::<[u8], _>((Bound::Included(&start[..]), Bound::Unbounded));
        from_start.map(|(_, info)| info).take_while(move |info| info.keyspace() == keyspace)
    }

    /// All shards, by id.
    pub fn shards(&self) -> impl Iterator<Item = &Arc<ShardInfo>> {
        self.shards.values()
    }

    /// Looks up a node, including lost and removed ones.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.catalog.nodes.iter().find(|node| node.node_id == id.0)
    }

    /// Returns the nodes that are neither lost nor removed.
    pub fn members(&self) -> impl Iterator<Item = &Node> {
        self.catalog.nodes.iter().filter(|node| is_member(node))
    }

    /// Returns a node's address; `None` if the node is unknown, lost or removed.
    #[must_use]
    pub fn address(&self, id: NodeId) -> Option<&str> {
        let node = self.node(id).filter(|node| is_member(node))?;
        Some(self.moved.get(&id).map_or(node.address.as_str(), |moved| moved.to.as_str()))
    }

    /// Returns a shard's routing information for clients.
    #[must_use]
    pub fn route(&self, shard: &ShardInfo, leaders: &Leaders) -> ShardRoute {
        let replicas = shard.descriptor.replicas.iter().filter_map(|replica| {
            let address = self.address(NodeId(replica.node_id))?.to_owned();
            Some(RouteReplica { node_id: replica.node_id, address, voter: replica.role() == ReplicaRole::Voter })
        });
        ShardRoute {
            shard_id: shard.descriptor.shard_id,
            epoch: shard.descriptor.epoch,
            start: shard.descriptor.start.clone(),
            end: shard.descriptor.end.clone(),
            leader_node_id: leaders.leader(shard.id()).map_or(0, |leader| leader.node.0),
            replicas: replicas.collect(),
            keyspace_id: shard.descriptor.keyspace_id,
        }
    }
}

fn by_start(shards: &BTreeMap<ShardId, Arc<ShardInfo>>) -> BTreeMap<Bytes, Arc<ShardInfo>> {
    shards.values().map(|info| (info.range.start().clone(), Arc::clone(info))).collect()
}

/// Whether the node is neither lost nor removed.
#[must_use]
pub fn is_member(node: &Node) -> bool {
    match node.state() {
        NodeState::Active | NodeState::Draining | NodeState::Drained => true,
        NodeState::Lost | NodeState::Removed | NodeState::Unspecified => false,
    }
}

/// Returns the keyspace's key encoding.
#[must_use]
#[inline]
pub fn layout(keyspace: &Keyspace) -> Layout {
    match keyspace.kind() {
        KeyspaceKind::Hash | KeyspaceKind::Unspecified => Layout::Hash,
        KeyspaceKind::Range => Layout::Range,
    }
}

/// Whether the keyspace accepts requests. False once its deletion has begun.
#[must_use]
#[inline]
pub fn serves(keyspace: &Keyspace) -> bool {
    match keyspace.state() {
        KeyspaceState::Creating | KeyspaceState::Ready => true,
        KeyspaceState::Deleting | KeyspaceState::Unspecified => false,
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::ids::SYSTEM_KEYSPACE;
    use kv_proto::keys;
    use kv_proto::pb::admin::v1::Shard;

    use super::*;

    fn view(shards: Vec<Shard>) -> CatalogView {
        let format = super::super::records::FORMAT;
        CatalogView::new(Catalog { format, version: 1, shards, ..Default::default() }).unwrap()
    }

    fn shard(id: u64, range: &KeyRange) -> Shard {
        Shard { shard_id: id, start: range.start().clone(), end: range.end().clone(), ..Default::default() }
    }

    #[test]
    fn every_key_of_a_keyspace_belongs_to_exactly_one_shard() {
        let ranges = keys::split_by_slots(KeyspaceId(2), 7);
        let view = view(ranges.iter().zip(2..).map(|(range, id)| shard(id, range)).collect());
        for number in 0..1000_u32 {
            let key = keys::encode(KeyspaceId(2), Layout::Hash, &number.to_be_bytes());
            let holders: Vec<_> =
                view.shards().filter(|info| info.range.contains(&key)).map(|info| info.id()).collect();
            assert_eq!(holders, [view.shard_of_key(&key).unwrap().id()]);
        }
    }

    #[test]
    fn a_shard_may_hold_redis_keys_unless_its_keyspace_is_known_to_be_another() {
        let keyspace = |keyspace_id, name: &str| Keyspace { keyspace_id, name: name.to_owned(), ..Default::default() };
        let keyspaces = vec![keyspace(2, "redis3"), keyspace(3, "orders"), keyspace(4, "redis16")];
        let whole = |id| Shard { keyspace_id: id, ..shard(id.into(), &keys::keyspace_range(KeyspaceId(id))) };
        let (format, shards) = (super::super::records::FORMAT, (2..=5).map(whole).collect());
        let view = CatalogView::new(Catalog { format, version: 1, keyspaces, shards, ..Default::default() }).unwrap();
        assert_eq!([2, 3, 4].map(|id| view.may_hold_redis_keys(ShardId(id))), [true, false, false]);
        assert!(view.may_hold_redis_keys(ShardId(5)), "its keyspace is not listed");
        assert!(view.may_hold_redis_keys(ShardId(6)), "the child of a split exists before the catalog lists it");
    }

    #[test]
    fn a_key_of_another_keyspace_belongs_to_no_shard() {
        let view = view(vec![shard(1, &keys::keyspace_range(SYSTEM_KEYSPACE))]);
        assert!(view.shard_of_key(&keys::encode(KeyspaceId(2), Layout::Range, b"a")).is_none());
        assert!(view.shard_of_key(b"").is_none());
    }

    #[test]
    fn a_moved_node_keeps_its_reported_address_until_the_catalog_updates_it() {
        let catalog = |version, address: &str| {
            let node = Node { node_id: 3, address: address.to_owned(), state: 1, ..Default::default() };
            let format = super::super::records::FORMAT;
            CatalogView::new(Catalog { format, version, nodes: vec![node], ..Default::default() }).unwrap()
        };
        let (old, id) = (catalog(1, "a:1"), NodeId(3));
        assert_eq!(
            (old.address(id), old.with_moved(id, "a:1"), old.with_moved(NodeId(4), "b:1")),
            (Some("a:1"), None, None)
        );
        let moved = old.with_moved(id, "b:1").unwrap();
        assert_eq!((moved.address(id), moved.node(id).unwrap().address.as_str()), (Some("b:1"), "a:1"));
        assert_eq!(catalog(2, "a:1").following(&moved).address(id), Some("b:1"), "something else changed");
        for now in ["b:1", "c:1"] {
            let newer = catalog(2, now).following(&moved);
            assert_eq!((newer.address(id), newer.moved().count()), (Some(now), 0));
        }
        assert_eq!(moved.with_moved(id, "a:1").unwrap().moved().count(), 0, "it is back");
    }

    #[test]
    fn a_catalog_of_an_unknown_format_is_refused() {
        let catalog = Catalog { format: 99, version: 1, ..Default::default() };
        assert_eq!(CatalogView::new(catalog), Err(ViewError::Format(99)));
    }
}
