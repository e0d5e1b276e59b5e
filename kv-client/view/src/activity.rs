//! Requests that nodes answered: one by one, explained, and summed up over time.

use kv_proto::pb::admin::v1::{
    ActivityPoint, Cause, ExplainResponse, GetActivityResponse, HeatRow, RequestRecord, RequestStage,
};

use crate::document::document;

document! {
    /// A request as one node saw it.
    RequestView(record: &RequestRecord) {
        id: String = record.id.clone(),
        node: u64 = record.node_id,
        call: String = record.call.clone(),
        keyspace: String = record.keyspace.clone(),
        shard: u64 = record.shard_id,
        began_us: u64 = record.began_us,
        took_us: u64 = record.took_us,
        /// ok, or the reason of its error.
        outcome: String = if record.failure.is_empty() { "ok".to_owned() } else { record.failure.clone() },
        stages: Vec<StageView> = record.stages.iter().map(StageView::of).collect(),
    }

    /// A part of the time of a request.
    StageView(stage: &RequestStage) {
        name: String = stage.name.clone(),
        took_us: u64 = stage.took_us,
    }

    /// Why a request took as long as it did.
    ExplanationView(told: &ExplainResponse) {
        summary: String = told.summary.clone(),
        causes: Vec<CauseView> = told.causes.iter().map(CauseView::of).collect(),
        requests: Vec<RequestView> = told.requests.iter().map(RequestView::of).collect(),
        unreached_nodes: Vec<u64> = told.unreached_node_ids.clone(),
    }

    /// Something that happened to a request's shard at that time.
    CauseView(cause: &Cause) {
        /// election, slow-disk, slow-follower, slow-apply or snapshot.
        kind: String = cause.kind.clone(),
        node: u64 = cause.node_id,
        what: String = cause.what.clone(),
    }

    /// What all nodes answered over time, oldest first.
    ActivityView(told: &GetActivityResponse) {
        until_ms: u64 = told.until_ms,
        step_seconds: u32 = told.step_seconds,
        unreached_nodes: Vec<u64> = told.unreached_node_ids.clone(),
        points: Vec<PointView> = told.points.iter().map(PointView::of).collect(),
        heat: Vec<HeatView> = told.heat.iter().map(HeatView::of).collect(),
    }

    /// The requests of one step.
    PointView(point: &ActivityPoint) {
        reads: u64 = point.reads,
        writes: u64 = point.writes,
        failures: u64 = point.failures,
        /// The highest of any node, in any ten seconds.
        p99_us: u64 = point.p99_us,
    }

    /// The requests for a part of a keyspace in each step, as sampled.
    HeatView(row: &HeatRow) {
        /// Slots of a hash keyspace, or a shard of a range keyspace.
        part: String = match row.shard_id {
            0 => format!("slots {}-{}", row.first_slot, row.last_slot),
            shard => format!("shard {shard}"),
        },
        requests: Vec<u64> = row.requests.clone(),
    }
}
