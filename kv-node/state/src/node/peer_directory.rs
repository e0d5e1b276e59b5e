//! Gives the Raft transport the addresses and zones of nodes, from the catalog view.

use std::sync::Arc;

use kv_node_catalog::current::CurrentCatalog;
use kv_proto::ids::NodeId;
use kv_raft::transport::Directory;

pub(super) struct PeerDirectory(pub(super) Arc<CurrentCatalog>);

impl Directory for PeerDirectory {
    fn address(&self, node: NodeId) -> Option<String> {
        self.0.load().address(node).map(str::to_owned)
    }

    fn found(&self, node: NodeId, address: &str) {
        self.0.found(node, address);
    }

    fn are_in_different_zones(&self, one: NodeId, other: NodeId) -> bool {
        let view = self.0.load();
        let zone = |node| view.node(node).map(|node| node.zone.as_str()).filter(|zone| !zone.is_empty());
        zone(one).zip(zone(other)).is_some_and(|(one, other)| one != other)
    }
}
