//! JSON documents for request activity: single requests, explanations of their latency, time series and events.

use kv_proto::pb::admin::v1::{
    ActivityPoint, Cause, ClassMemory, ClusterEvent, ExplainResponse, GetActivityResponse, HeatRow, NodeActivity,
    RequestRecord, RequestStage,
};

use crate::document::document;

document! {
    /// A request as recorded by one node.
    RequestView(record: &RequestRecord) {
        id: String = record.id.clone(),
        node: u64 = record.node_id,
        call: String = record.call.clone(),
        keyspace: String = record.keyspace.clone(),
        shard: u64 = record.shard_id,
        began_us: u64 = record.began_us,
        took_us: u64 = record.took_us,
        /// "ok", or the reason code of the error.
        outcome: String = if record.failure.is_empty() { "ok".to_owned() } else { record.failure.clone() },
        stages: Vec<StageView> = record.stages.iter().map(StageView::of).collect(),
    }

    /// The time that a request spent in one stage.
    StageView(stage: &RequestStage) {
        name: String = stage.name.clone(),
        took_us: u64 = stage.took_us,
    }

    /// Why a request took as long as it did.
    ExplanationView(response: &ExplainResponse) {
        summary: String = response.summary.clone(),
        causes: Vec<CauseView> = response.causes.iter().map(CauseView::of).collect(),
        requests: Vec<RequestView> = response.requests.iter().map(RequestView::of).collect(),
        unreached_nodes: Vec<u64> = response.unreached_node_ids.clone(),
    }

    /// An event that affected the request's shard while the request ran.
    CauseView(cause: &Cause) {
        /// election, slow-disk, slow-follower, slow-apply or snapshot.
        kind: String = cause.kind.clone(),
        node: u64 = cause.node_id,
        what: String = cause.what.clone(),
    }

    /// A time series of the requests served by all nodes, oldest first.
    ActivityView(response: &GetActivityResponse) {
        until_ms: u64 = response.until_ms,
        step_seconds: u32 = response.step_seconds,
        unreached_nodes: Vec<u64> = response.unreached_node_ids.clone(),
        points: Vec<PointView> = response.points.iter().map(PointView::of).collect(),
        heat: Vec<HeatView> = response.heat.iter().map(HeatView::of).collect(),
        nodes: Vec<NodeActivityView> = response.nodes.iter().map(NodeActivityView::of).collect(),
    }

    /// A recent event of the cluster.
    ClusterEventView(event: &ClusterEvent) {
        time_ms: u64 = event.time_ms,
        /// start, down, up, election, membership, keyspace, action, setting or upgrade.
        kind: String = event.kind.clone(),
        what: String = event.what.clone(),
        /// The nodes that recorded the event.
        observers: Vec<u64> = event.observer_node_ids.clone(),
    }

    /// The time series of one node, which may be down by now.
    NodeActivityView(activity: &NodeActivity) {
        node: u64 = activity.node_id,
        points: Vec<PointView> = activity.points.iter().map(PointView::of).collect(),
    }

    /// The requests and the use of resources in one time step.
    PointView(point: &ActivityPoint) {
        reads: u64 = point.reads,
        writes: u64 = point.writes,
        failures: u64 = point.failures,
        /// The highest 99th percentile latency of any node in any ten seconds of the step.
        p99_us: u64 = point.p99_us,
        /// Whether a node was running, which distinguishes an idle step from a gap.
        recorded: bool = point.recorded,
        /// This field and the following ones are the highest sample of the step, and in the cluster's points the
        /// highest of any node. They are 0 for nodes of earlier releases.
        cpu_millicores: u64 = point.cpu_millicores,
        resident_bytes: u64 = point.resident_bytes,
        disk_used_bytes: u64 = point.disk_used_bytes,
        log_sync_us: u64 = point.log_sync_us,
        level0_files: u64 = point.level0_files,
        compaction_debt_bytes: u64 = point.compaction_debt_bytes,
        /// The use of the memory account. Classes that held less than 64 KiB are omitted.
        memory_classes: Vec<ClassMemoryView> = point.memory_classes.iter().map(ClassMemoryView::of).collect(),
        /// The size of the memory account, which all classes share.
        memory_account_limit_bytes: u64 = point.memory_account_limit_bytes,
    }

    /// The memory that one class of work holds in a node's memory account.
    ClassMemoryView(class: &ClassMemory) {
        /// The label `class` of the metric `kv_memory_account_bytes`.
        name: String = class.name.clone(),
        used_bytes: u64 = class.used_bytes,
    }

    /// Sampled request counts for one part of a keyspace, per time step.
    HeatView(row: &HeatRow) {
        /// Slots of a hash keyspace, or a shard of a range keyspace.
        part: String = match row.shard_id {
            0 => format!("slots {}-{}", row.first_slot, row.last_slot),
            shard => format!("shard {shard}"),
        },
        requests: Vec<u64> = row.requests.clone(),
    }
}
