//! JSON documents for disk usage and for the progress of compactions.
//!
//! Invariants: a node that did not report is listed as missing, and never appears with sizes of zero.
//!
//! Not here: the headroom of disks (`capacity`).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use kv_proto::pb::admin::v1::{
    DataUsage, DiskPin, GetDiskUsageResponse, KeyspaceDiskUsage, MissingNode, NodeCompaction, NodeDiskUsage,
};
use kv_proto::timestamp::Timestamp;

use crate::document::document;

document! {
    /// What occupies the data directories. The division of the data files is an estimate.
    DiskView(usage: &GetDiskUsageResponse) {
        nodes: Vec<NodeDiskView> = usage.nodes.iter().map(NodeDiskView::of).collect(),
        /// Sums over the replicas on the listed nodes, largest first.
        keyspaces: Vec<KeyspaceDiskView> = by_keyspace(usage.nodes.iter().flat_map(|node| &node.keyspaces)),
        missing_nodes: Vec<MissingNodeView> = usage.missing.iter().map(MissingNodeView::of).collect(),
    }

    /// One node's data directory.
    NodeDiskView(usage: &NodeDiskUsage) where data = DataUsageView::of(usage.data.as_slice()); {
        node: u64 = usage.node_id,
        /// The data files, the log and the other files together.
        used_bytes: u64 = data.total_bytes + usage.log_bytes + usage.other_bytes,
        data: DataUsageView = data,
        log_bytes: u64 = usage.log_bytes,
        other_bytes: u64 = usage.other_bytes,
        disk_free_bytes: u64 = usage.disk_free_bytes,
        disk_total_bytes: u64 = usage.disk_total_bytes,
        read_only: bool = usage.read_only,
        /// The number of SST and blob files.
        files: u64 = usage.files,
        /// Files that RocksDB does not list. There are some during every flush and compaction.
        unreferenced_files: u64 = usage.unreferenced_files,
        unreferenced_bytes: u64 = usage.unreferenced_bytes,
        keyspaces: Vec<KeyspaceDiskView> = by_keyspace(usage.keyspaces.iter()),
    }

    /// The content of SST and blob files.
    DataUsageView(parts: &[DataUsage]) where sum = |bytes: fn(&DataUsage) -> u64| parts.iter().map(bytes).sum::<u64>(); {
        total_bytes: u64 = sum(|part| part.live_bytes + part.retained_bytes + part.pinned_bytes + part.garbage_bytes),
        live_bytes: u64 = sum(|part| part.live_bytes),
        /// Old versions within the retention.
        retained_bytes: u64 = sum(|part| part.retained_bytes),
        /// Old versions that only pinned snapshots keep.
        pinned_bytes: u64 = sum(|part| part.pinned_bytes),
        /// The space that a compaction can reclaim.
        garbage_bytes: u64 = sum(|part| part.garbage_bytes),
    }

    /// The replicas of one keyspace.
    KeyspaceDiskView(name: &str, parts: &[&KeyspaceDiskUsage]) {
        keyspace: String = name.to_owned(),
        data: DataUsageView = DataUsageView::of(&parts.iter().filter_map(|part| part.data).collect::<Vec<_>>()),
        retention_seconds: u64 = parts.iter().map(|part| part.retention_seconds).max().unwrap_or(0),
        /// Oldest first.
        pinned_by: Vec<DiskPinView> = by_holder(parts.iter().flat_map(|part| &part.pins)),
    }

    /// The pinned snapshots of one holder.
    DiskPinView(holder: &str, pins: &[&DiskPin]) {
        /// Empty if the client did not name itself.
        holder: String = holder.to_owned(),
        /// The time of the oldest snapshot.
        since_ms: u64 = pins.iter().map(|pin| Timestamp(pin.timestamp).millis()).min().unwrap_or(0),
        /// When the last snapshot expires, unless the holder renews it.
        expires_ms: u64 = pins.iter().map(|pin| pin.expires_ms).max().unwrap_or(0),
    }

    /// A node that did not report.
    MissingNodeView(missing: &MissingNode) {
        node: u64 = missing.node_id,
        /// unavailable, or older if the node's build lacks the call.
        state: &'static str = if missing.is_older { "older" } else { "unavailable" },
        reason: String = missing.reason.clone(),
    }

    /// The progress of requested compactions.
    CompactionView(nodes: &[NodeCompaction], missing: &[MissingNode]) {
        nodes: Vec<NodeCompactionView> = nodes.iter().map(NodeCompactionView::of).collect(),
        missing_nodes: Vec<MissingNodeView> = missing.iter().map(MissingNodeView::of).collect(),
    }

    /// One node's progress.
    NodeCompactionView(status: &NodeCompaction) {
        node: u64 = status.node_id,
        /// Changes when the node restarts, which drops its requested compactions.
        run_id: u64 = status.run_id,
        /// Whether a requested compaction has not finished yet.
        running: bool = status.completed < status.requested,
        pending_bytes: u64 = status.pending_bytes,
        /// Since the node started.
        rewritten_bytes: u64 = status.rewritten_bytes,
        /// Why the node makes no progress; usually empty.
        stall_reason: String = status.stall_reason.clone(),
    }
}

impl DiskPinView {
    /// Returns the holder's name for people.
    #[must_use]
    pub fn holder_name(&self) -> &str {
        if self.holder.is_empty() { "an unnamed client" } else { &self.holder }
    }
}

fn by_keyspace<'a>(parts: impl Iterator<Item = &'a KeyspaceDiskUsage>) -> Vec<KeyspaceDiskView> {
    let mut groups: BTreeMap<&str, Vec<&KeyspaceDiskUsage>> = BTreeMap::new();
    for part in parts {
        groups.entry(&part.name).or_default().push(part);
    }
    let mut views: Vec<_> = groups.iter().map(|(name, parts)| KeyspaceDiskView::of(name, parts)).collect();
    views.sort_by_key(|view| Reverse(view.data.total_bytes));
    views
}

fn by_holder<'a>(pins: impl Iterator<Item = &'a DiskPin>) -> Vec<DiskPinView> {
    let mut groups: BTreeMap<&str, Vec<&DiskPin>> = BTreeMap::new();
    for pin in pins {
        groups.entry(&pin.holder).or_default().push(pin);
    }
    let mut views: Vec<_> = groups.iter().map(|(holder, pins)| DiskPinView::of(holder, pins)).collect();
    views.sort_by_key(|view| view.since_ms);
    views
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyspaces_are_summed_over_nodes_and_name_each_holder_once() {
        let keyspace = |name: &str, live_bytes, ms| KeyspaceDiskUsage {
            name: name.to_owned(),
            data: Some(DataUsage { live_bytes, retained_bytes: 1, pinned_bytes: 2, garbage_bytes: 4 }),
            retention_seconds: 0,
            pins: vec![DiskPin {
                timestamp: Timestamp::from_millis(ms).0,
                expires_ms: ms + 9,
                holder: "backup".into(),
            }],
        };
        let node = |keyspaces| NodeDiskUsage { keyspaces, ..Default::default() };
        let nodes = vec![node(vec![keyspace("a", 150, 1), keyspace("b", 100, 20)]), node(vec![keyspace("b", 100, 10)])];
        let view = DiskView::of(&GetDiskUsageResponse { nodes, missing: Vec::new() });
        let totals: Vec<_> = view.keyspaces.iter().map(|one| (one.keyspace.as_str(), one.data.total_bytes)).collect();
        assert_eq!(totals, [("b", 214), ("a", 157)]);
        assert_eq!(
            view.keyspaces[0].pinned_by,
            [DiskPinView { holder: "backup".into(), since_ms: 10, expires_ms: 29 }]
        );
        assert_eq!(view.nodes[0].keyspaces[0].keyspace, "a");
    }
}
