//! REST routes for disk usage and manual compaction.

use std::sync::Arc;

use kv_proto::pb::admin::v1 as pb;
use kv_view::disk::{CompactionView, DiskView};

use crate::call::Call;
use crate::rest::route::{RestResult, Route, inputs, route};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route("GET /v1/disk", get_disk_usage, "GetDiskUsage", "Show what uses the disks, by node and keyspace"),
        route("POST /v1/compaction", compact, "Compact", "Start to reclaim all garbage now"),
        route("GET /v1/compaction", get_compaction, "GetCompaction", "Show the progress of compactions"),
    ]
}

inputs! {
    struct NodeChoice {
        /// Only this node. The default is all nodes.
        node: Option<u64>,
    }
}

async fn get_disk_usage(call: Arc<Call>, NodeChoice { node }: NodeChoice) -> RestResult<DiskView> {
    let request = pb::GetDiskUsageRequest { node_ids: node.into_iter().collect(), only_own: false };
    Ok(DiskView::of(&call.ask(request).await?))
}

async fn compact(call: Arc<Call>, NodeChoice { node }: NodeChoice) -> RestResult<CompactionView> {
    let started = call.change(pb::CompactRequest { node_ids: node.into_iter().collect(), only_own: false }).await?;
    Ok(CompactionView::of(&started.nodes, &started.missing))
}

async fn get_compaction(call: Arc<Call>, NodeChoice { node }: NodeChoice) -> RestResult<CompactionView> {
    let status = call.ask(pb::GetCompactionRequest { node_ids: node.into_iter().collect(), only_own: false }).await?;
    Ok(CompactionView::of(&status.nodes, &status.missing))
}
