//! JSON documents for nodes: their records in the cluster's metadata (the catalog) and the status that they report.

use kv_proto::pb::admin::v1::{
    DiskForecast, Node, NodeListing, NodeState, NodeStatus, PeerStatus, ReplicaStatus, StorageStatus,
};
use kv_proto::replica_status::is_empty;

use crate::document::document;
use crate::human;

/// Returns the name of a node's state.
pub fn state_word(state: NodeState) -> &'static str {
    match state {
        NodeState::Active => "active",
        NodeState::Draining => "draining",
        NodeState::Drained => "drained",
        NodeState::Removed => "removed",
        NodeState::Lost => "lost",
        NodeState::Unspecified => "unknown",
    }
}

/// Returns whether a node still takes part in the cluster: it is neither removed nor lost.
pub fn is_member(listing: &NodeListing) -> bool {
    listing.node.as_ref().is_some_and(|node| !matches!(node.state(), NodeState::Removed | NodeState::Lost))
}

/// Counts the replicas that are leaders and have a quorum.
pub fn leaders(replicas: &[ReplicaStatus]) -> usize {
    replicas.iter().filter(|replica| replica.role == "leader" && !replica.no_quorum).count()
}

/// Describes when a disk will be full at its recent growth rate: `full in 30 to 70 days`.
pub fn forecast(status: &NodeStatus) -> String {
    match status.disk_forecast.map(|forecast| (forecast.days_min, forecast.days_max)) {
        None => "known after a day".to_owned(),
        Some((None, _)) => "not filling".to_owned(),
        Some((Some(366..), _)) => "enough for over a year".to_owned(),
        Some((Some(least), None)) => format!("full in {} or later", human::count(least as usize, "day")),
        Some((Some(least), Some(most))) if least == most => format!("full in {}", human::count(most as usize, "day")),
        Some((Some(least), Some(most))) => format!("full in {least} to {most} days"),
    }
}

/// Describes the backlog of compactions, and its effect on writes.
pub fn compactions(storage: &StorageStatus) -> String {
    let paced = |writes: &str, rate: u64| format!("; {writes} are paced to {}/s", human::size(rate));
    let effect = match (storage.paced_bytes_per_second, storage.bulk_bytes_per_second) {
        _ if storage.is_stalled => "; RocksDB delays or stops all writes".to_owned(),
        (0, 0) => String::new(),
        (0, bulk) => paced("only bulk writes", bulk),
        (regular, _) => paced("writes", regular),
    };
    let files = human::count(usize::try_from(storage.level0_files).unwrap_or(usize::MAX), "file");
    format!("{} to rewrite, {files} in level 0{effect}", human::size(storage.compaction_debt_bytes))
}

/// Describes how much of its space for data a memory node uses.
pub fn memory_use(status: &NodeStatus) -> String {
    let used = human::size(status.disk_total_bytes.saturating_sub(status.disk_free_bytes));
    let limit = human::size(status.disk_total_bytes.saturating_sub(status.disk_free_min_bytes));
    format!("{used} of {limit} used")
}

/// Describes the storage of a memory node; `None` for a durable node.
pub fn memory_storage(status: &NodeStatus) -> Option<String> {
    status.in_memory.then(|| format!("memory, {}; nothing is kept when the node stops", memory_use(status)))
}

document! {
    /// A node's record in the catalog.
    NodeRecordView(node: &Node) {
        node: u64 = node.node_id,
        address: String = node.address.clone(),
        http_address: String = node.http_address.clone(),
        joined_ms: u64 = node.joined_ms,
        zone: String = node.zone.clone(),
        /// active, draining, drained, removed or lost.
        state: &'static str = state_word(node.state()),
        weight: f64 = f64::from(if node.weight == 0 { 100 } else { node.weight }) / 100.0,
    }

    /// A node, with its status if it is reachable.
    NodeView(listing: &NodeListing, with_replicas: bool) where status = listing.status.as_ref(); {
        #[serde(flatten)]
        record: NodeRecordView = NodeRecordView::of(&listing.node.clone().unwrap_or_default()),
        answers: bool = status.is_some(),
    }.optional {
        status: NodeStatusView = status.map(NodeStatusView::of),
        /// Why a running node cannot work: hung_disk, slow_disk, no_inbound_links, no_outbound_links or unresponsive.
        sickness: &'static str = None,
        unreachable_reason: String = status.is_none().then(|| listing.unreachable_reason.clone()),
        replicas: Vec<HeldView> =
            status.filter(|_| with_replicas).map(|status| status.replicas.iter().map(HeldView::of).collect()),
    }

    /// The status that a node reports.
    NodeStatusView(status: &NodeStatus) {
        version: String = status.version.clone(),
        pid: u64 = status.pid,
        data_dir: String = status.data_dir.clone(),
        uptime_seconds: u64 = status.uptime_seconds,
        resident_bytes: u64 = status.resident_bytes,
        processor_seconds: f64 = status.processor_seconds,
        disk_total_bytes: u64 = status.disk_total_bytes,
        disk_free_bytes: u64 = status.disk_free_bytes,
        disk_free_min_bytes: u64 = status.disk_free_min_bytes,
        /// Whether this is a memory node, whose disk sizes describe a share of its memory.
        in_memory: bool = status.in_memory,
        read_only: bool = status.read_only,
        clock_offset_ms: i64 = status.clock_offset_ms,
        may_lead: bool = status.may_lead,
        may_not_lead_reason: String = status.may_not_lead_reason.clone(),
        catalog_version: String = status.catalog_version.to_string(),
        leaders: usize = leaders(&status.replicas),
        replica_count: usize = status.replicas.len(),
        peers: Vec<PeerView> = status.peers.iter().map(PeerView::of).collect(),
    }.optional {
        disk_forecast: ForecastView = status.disk_forecast.map(ForecastView::of),
        storage: StorageView = status.storage.as_ref().map(StorageView::of),
    }

    /// How well a node's disk keeps up with its writes.
    StorageView(storage: &StorageStatus) {
        /// The median duration of the log's last syncs, or the duration of a sync that hangs.
        log_sync_us: u64 = storage.log_sync_us,
        level0_files: u64 = storage.level0_files,
        compaction_debt_bytes: u64 = storage.compaction_debt_bytes,
        /// The rate to which flow control paces regular writes; 0 if it does not.
        paced_bytes_per_second: u64 = storage.paced_bytes_per_second,
        /// The same for imports, restores and range deletions.
        bulk_bytes_per_second: u64 = storage.bulk_bytes_per_second,
        /// Whether RocksDB itself delays or stops writes.
        stalled: bool = storage.is_stalled,
    }

    /// The days until a disk refuses writes at its recent growth rate; null means never.
    ForecastView(forecast: DiskForecast) {
        bytes_per_day: i64 = forecast.bytes_per_day,
        days_min: Option<u32> = forecast.days_min,
        days_max: Option<u32> = forecast.days_max,
    }

    /// A node's connection to one peer.
    PeerView(peer: &PeerStatus) {
        node: u64 = peer.node_id,
        connected: bool = peer.connected,
        last_heard_ms: u64 = peer.last_heard_ms,
        round_trip_us: u64 = peer.round_trip_us,
    }

    /// A replica that a node holds.
    HeldView(replica: &ReplicaStatus) {
        shard: u64 = replica.shard_id,
        replica: u64 = replica.replica_id,
        role: String = replica.role.clone(),
        no_quorum: bool = replica.no_quorum,
        term: u64 = replica.term,
        last_index: u64 = replica.last_index,
        committed_index: u64 = replica.committed_index,
        applied_index: u64 = replica.applied_index,
        durable_index: u64 = replica.durable_index,
        purged_index: u64 = replica.purged_index,
        data_bytes: u64 = replica.data_bytes,
        hibernated: bool = replica.hibernated,
        /// Whether the replica has received no data yet.
        empty: bool = is_empty(replica),
        /// Whether a change of voters is unfinished in the replica's log.
        joint: bool = replica.joint,
    }
}
