//! The console's Disk usage page: the report of `kvctl disk`, and a form that starts a compaction.

use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::admin::v1::{GetCompactionRequest, GetDiskUsageRequest, NodeCompaction};
use kv_view::disk::{DataUsageView, DiskView, KeyspaceDiskView, NodeDiskView};
use kv_view::human;
use maud::{Html, html};

use super::PageResult;
use super::context::PageContext;
use super::form::{Form, button};
use super::parts::{Tone, ago, card, clock, facts, incomplete, seconds, state};
use super::table::Table;

const TERMS: [(&str, &str); 6] = [
    ("Live", "Current values. Like the next three sizes, an estimate that omits unflushed writes."),
    ("Retained", "Old versions within the keyspace's retention."),
    ("Pinned", "Old versions that only a snapshot keeps."),
    ("Garbage", "Dead rows, which nodes reclaim in the background."),
    ("Log", "The Raft log, with its spare files."),
    ("Other", "The audit log, metadata and incoming replicas."),
];

pub(super) async fn page(context: &PageContext) -> PageResult {
    context.require(Verb::Observe)?;
    let chosen = context.number("node");
    let node_ids: Vec<u64> = chosen.into_iter().collect();
    let (usage, compactions) = futures::future::join(
        context.call.ask(GetDiskUsageRequest { node_ids: node_ids.clone(), only_own: false }),
        context.call.ask(GetCompactionRequest { node_ids, only_own: false }),
    )
    .await;
    let view = DiskView::of(&usage?);
    let compactions = compactions?.nodes;
    let actions = html! {
        @if chosen.is_some() { a href=(context.link("console/disk")) { "Show all nodes" } }
        @else if context.may(Verb::Operate) { (button("Compact all", "disk/compact", "")) }
    };
    let scope = chosen.map_or_else(|| "all replicas together".to_owned(), |node| format!("on node {node}"));
    Ok(html! {
        (card("Nodes", actions, nodes(&view, &compactions, context)))
        (card("Keyspaces", html! { span.dim { (scope) } }, keyspaces(&view.keyspaces, context)))
        (card("Pinned snapshots", html! {}, pins(&view.keyspaces, context)))
        (card("Terms", html! {}, facts(&TERMS.map(|(term, meaning)| (term, html! { (meaning) })))))
    })
}

fn with_data_columns<'a, T>(table: Table<'a, &'a T>, data: fn(&T) -> &DataUsageView) -> Table<'a, &'a T> {
    table
        .number("Live", human::size_on_disk, move |row| Some(data(row).live_bytes))
        .number("Retained", human::size, move |row| Some(data(row).retained_bytes))
        .number("Pinned", human::size, move |row| Some(data(row).pinned_bytes))
        .number("Garbage", human::size, move |row| Some(data(row).garbage_bytes))
}

fn nodes(view: &DiskView, compactions: &[NodeCompaction], context: &PageContext) -> Html {
    let link = |node: u64| context.link(&format!("console/disk?node={node}"));
    let table = Table::new("nodes", &view.nodes)
        .text("Node", |row| html! { a href=(link(row.node)) { "node " (row.node) } })
        .text("State", |row| node_state(row, compactions.iter().find(|status| status.node_id == row.node)))
        .number("Used", human::size, |row| Some(row.used_bytes));
    let table = with_data_columns::<NodeDiskView>(table, |row| &row.data)
        .number("Log", human::size, |row| Some(row.log_bytes))
        .number("Other", human::size, |row| Some(row.other_bytes))
        .number("Free", human::size, |row| Some(row.disk_free_bytes))
        .buttons(context.may(Verb::Operate), |row| button("Compact", "disk/compact", row.node));
    html! {
        @for missing in &view.missing_nodes {
            (incomplete(format!("Node {} is not included: {}", missing.node, missing.reason)))
        }
        @for status in compactions.iter().filter(|status| !status.stall_reason.is_empty()) {
            div.padded { p.notice { (state(Tone::Warn, "Stalled")) " Node " (status.node_id) ": " (status.stall_reason) } }
        }
        (table.render(context, "No node has reported."))
    }
}

fn node_state(node: &NodeDiskView, compaction: Option<&NodeCompaction>) -> Html {
    html! {
        @if node.read_only { (state(Tone::Bad, "read-only")) } @else { (state(Tone::Good, "writable")) }
        @if let Some(running) = compaction.filter(|status| status.completed < status.requested) {
            p.dim { "compacting, " (human::size(running.pending_bytes)) " left" }
        }
    }
}

fn keyspaces(keyspaces: &[KeyspaceDiskView], context: &PageContext) -> Html {
    let table = Table::new("keyspaces", keyspaces).text("Keyspace", |row| row.keyspace.clone()).number(
        "Used",
        human::size,
        |row| Some(row.data.total_bytes),
    );
    with_data_columns::<KeyspaceDiskView>(table, |row| &row.data)
        .right("Retention", |row| seconds(row.retention_seconds))
        .render(context, "No replicas.")
}

fn pins(keyspaces: &[KeyspaceDiskView], context: &PageContext) -> Html {
    let rows = keyspaces.iter().flat_map(|keyspace| keyspace.pinned_by.iter().map(move |pin| (keyspace, pin)));
    Table::new("pins", rows)
        .text("Keyspace", |(keyspace, _)| keyspace.keyspace.clone())
        .prose("Holder", |(_, pin)| pin.holder_name().to_owned())
        .right("Taken", |(_, pin)| ago(pin.since_ms))
        .right("Expires", |(_, pin)| clock(pin.expires_ms, "full"))
        .render(context, "No snapshot is pinned.")
}

pub(super) fn compact_form(context: &PageContext) -> Form {
    let request = "POST /v1/compaction";
    let effect = "All garbage will be reclaimed now, without pauses. Requests may be slower meanwhile.";
    match context.number("id") {
        Some(node) => Form::new(format!("Compact node {node}"), request, effect).fixed("node", node),
        None => Form::new("Compact all nodes", request, effect),
    }
}
