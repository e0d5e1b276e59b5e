//! JSON documents for the progress of encryption at rest.
//!
//! Invariants: a cluster counts as finished only if every member reports so, with a current catalog.

use std::collections::BTreeSet;

use kv_proto::pb::admin::v1::{EncryptionStatus, NodeListing};

use crate::document::document;
use crate::nodes::is_member;

document! {
    /// The state of encryption at rest. Read the catalog's version before the nodes.
    EncryptionView(catalog_version: u64, listings: &[NodeListing]) where nodes = members(catalog_version, listings); {
        /// Whether any node encrypts its new files.
        enabled: bool = nodes.iter().any(|node| node.key_generation.is_some()),
        /// Whether all nodes are encrypted with keys of one generation, or all are off.
        finished: bool = nodes.iter().all(|node| matches!(node.state, "encrypted" | "off"))
            && nodes.iter().map(|node| node.key_generation).collect::<BTreeSet<_>>().len() == 1,
        /// Backup keys of other cluster secrets than the current one, by the start of the secret's fingerprint.
        old_backup_keys: BTreeSet<String> =
            listings.iter().filter_map(reported).flat_map(|status| &status.old_backup_key_ids).copied().map(backup_key).collect(),
        nodes: Vec<NodeEncryptionView> = nodes,
    }

    /// One node's progress.
    NodeEncryptionView(catalog_version: u64, listing: &NodeListing) where status = reported(listing).cloned().unwrap_or_default(); {
        node: u64 = listing.node.as_ref().map_or(0, |node| node.node_id),
        /// off, encrypting, encrypted, decrypting, unreachable, or lagging if the node lacks the latest catalog.
        state: &'static str = state(catalog_version, listing),
        /// The generation of the key for new files, if they are encrypted.
        key_generation: Option<u64> = status.is_enabled.then_some(status.key_generation),
        total_bytes: u64 = status.total_bytes,
        /// The size of the files that must still be rewritten.
        pending_bytes: u64 = status.pending_bytes,
        /// Whether the data directory holds the cluster secret, so that a copy of it can be decrypted.
        secret_in_data_dir: bool = status.is_enabled && status.has_secret_in_data_dir,
        /// Why the node makes no progress or is unreachable; usually empty.
        problem: String = if listing.status.is_some() { status.problem } else { listing.unreachable_reason.clone() },
    }
}

/// Formats the id of a backup key as the start of its cluster secret's fingerprint.
#[must_use]
pub fn backup_key(id: u32) -> String {
    format!("sha256:{id:08x}")
}

fn members(catalog_version: u64, listings: &[NodeListing]) -> Vec<NodeEncryptionView> {
    let members = listings.iter().filter(|listing| is_member(listing));
    members.map(|listing| NodeEncryptionView::of(catalog_version, listing)).collect()
}

fn reported(listing: &NodeListing) -> Option<&EncryptionStatus> {
    listing.status.as_ref()?.encryption.as_ref()
}

fn state(catalog_version: u64, listing: &NodeListing) -> &'static str {
    let Some(status) = &listing.status else { return "unreachable" };
    match &status.encryption {
        _ if status.catalog_version < catalog_version => "lagging",
        None => "off",
        Some(EncryptionStatus { is_enabled: false, .. }) => "decrypting",
        Some(EncryptionStatus { is_finished: false, .. }) => "encrypting",
        Some(_) => "encrypted",
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::{Node, NodeStatus};

    use super::*;

    fn encrypted(catalog_version: u64, key_generation: u64) -> Option<NodeStatus> {
        let encryption = EncryptionStatus { is_enabled: true, is_finished: true, key_generation, ..Default::default() };
        Some(NodeStatus { catalog_version, encryption: Some(encryption), ..Default::default() })
    }

    #[test]
    fn a_cluster_is_finished_only_if_all_members_agree() {
        let listing = |status| NodeListing { node: Some(Node::default()), status, ..Default::default() };
        let is_finished = |other| EncryptionView::of(7, &[encrypted(7, 1), other].map(listing)).finished;
        assert!(is_finished(encrypted(8, 1)));
        let off = Some(NodeStatus { catalog_version: 7, ..Default::default() });
        for other in [None, off, encrypted(6, 1), encrypted(8, 2)] {
            assert!(!is_finished(other.clone()), "{other:?}");
        }
    }
}
