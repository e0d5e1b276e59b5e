//! The revisions, size, quota and watchers of an etcd keyspace.
//!
//! Not here: its locks and elections (`etcd_locks`).

use kv_proto::pb::admin::v1::{NodeListing, NodeState};
use kv_proto::pb::etcd::shard::Reply;

use crate::document::document;
use crate::human;

document! {
    /// The state of an etcd keyspace, from its shard's status and from the nodes. An unknown figure is null.
    StoreView(name: &str, reply: Option<&Reply>, nodes: &[NodeListing])
    where status = reply.and_then(|reply| reply.status.as_ref()), watches = watches_by_node(name, nodes); {
        revision: Option<i64> = reply.map(|reply| reply.revision),
        compacted_revision: Option<i64> = reply.map(|reply| reply.compacted).filter(|revision| *revision >= 0),
        /// The size that etcd clients see.
        size_bytes: Option<u64> = status.map(|status| status.bytes),
        /// The tenant's space quota, or 0 if there is none.
        quota_bytes: Option<u64> = status.and_then(|status| status.quota_bytes),
        /// The use of that quota by all keyspaces of the tenant.
        quota_used_bytes: Option<u64> =
            status.filter(|status| status.quota_bytes() > 0).map(|status| status.quota_used_bytes),
        /// The open watches of etcd clients.
        watchers: Option<u64> = watches.iter().flatten().copied().reduce(u64::saturating_add),
        /// The nodes whose watchers are missing, because they are unreachable or of an earlier release.
        uncounted_nodes: usize = watches.iter().filter(|count| count.is_none()).count(),
    }
}

fn watches_by_node(name: &str, nodes: &[NodeListing]) -> Vec<Option<u64>> {
    let is_member =
        |listing: &&NodeListing| listing.node.as_ref().is_some_and(|node| node.state() != NodeState::Removed);
    let count = |listing: &NodeListing| {
        Some(listing.status.as_ref()?.etcd_watches.as_ref()?.counts.get(name).copied().unwrap_or(0))
    };
    nodes.iter().filter(is_member).map(count).collect()
}

impl StoreView {
    /// Returns the label and the text of each known figure.
    #[must_use]
    pub fn facts(&self) -> Vec<(&'static str, String)> {
        let quota = self.quota_bytes.map(|quota| {
            let Some(used) = self.quota_used_bytes else { return "none".to_owned() };
            let alarm = if used >= quota { " (NOSPACE)" } else { "" };
            format!("{} of {} used{alarm}", human::size(used), human::size(quota))
        });
        let watchers = self.watchers.map(|watchers| match self.uncounted_nodes {
            0 => human::grouped(watchers),
            nodes => format!("{} ({} not counted)", human::grouped(watchers), human::count(nodes, "node")),
        });
        let all = [
            ("Revision", self.revision.map(|revision| revision.to_string())),
            ("Compacted revision", self.compacted_revision.map(|revision| revision.to_string())),
            ("Size", self.size_bytes.map(human::size)),
            ("Tenant's quota", quota),
            ("Watchers", watchers),
        ];
        all.into_iter().filter_map(|(label, text)| Some((label, text?))).collect()
    }
}
