//! Gives the Raft transport the addresses and zones of nodes, from the catalog view and the address book.

use std::sync::Arc;

use kv_node_catalog::current::CurrentCatalog;
use kv_proto::ids::NodeId;
use kv_raft::transport::Directory;

use crate::cluster::address_book::AddressBook;

pub(super) struct PeerDirectory {
    pub(super) current: Arc<CurrentCatalog>,
    pub(super) address_book: Arc<AddressBook>,
}

impl Directory for PeerDirectory {
    fn address(&self, node: NodeId) -> Option<String> {
        self.current.load().address(node).map(|advertised| self.address_book.dialled(advertised))
    }

    fn found(&self, node: NodeId, address: &str) {
        self.current.found(node, address);
    }

    fn are_in_different_zones(&self, one: NodeId, other: NodeId) -> bool {
        let view = self.current.load();
        let zone = |node| view.node(node).map(|node| node.zone.as_str()).filter(|zone| !zone.is_empty());
        zone(one).zip(zone(other)).is_some_and(|(one, other)| one != other)
    }
}
