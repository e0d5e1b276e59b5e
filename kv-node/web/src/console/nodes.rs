//! The console's Nodes page: the node list, node details, and forms to drain, remove and edit a node.

use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::admin::v1::{Node, NodeState, NodeStatus, ShardListing};
use kv_view::assessment::NodeHealth;
use kv_view::doctor::{Finding, Severity, node_commands};
use kv_view::human;
use kv_view::nodes::{NodeRecordView, forecast, leaders, state_word};
use maud::{Html, html};

use super::PageResult;
use super::alerts;
use super::context::PageContext;
use super::form::{Form, button};
use super::parts::{Tone, card, command, facts, filter, known, node_link, seconds, shard_link, share, state};
use super::shards::badge;
use super::table::Table;
use super::traffic;
use crate::problem::Problem;
use crate::summary::Summary;

pub(super) struct Row<'a> {
    pub(super) node: &'a Node,
    status: Option<&'a NodeStatus>,
    is_down: bool,
    pub(super) tone: Tone,
    pub(super) word: &'static str,
}

fn findings(summary: &Summary, node: u64) -> impl Iterator<Item = &Finding> {
    let name = format!("node {node}");
    summary.findings.iter().filter(move |finding| finding.nodes.contains(&node) || finding.subject == name)
}

/// Returns one row per member, least healthy first.
pub(super) fn rows(summary: &Summary) -> Vec<Row<'_>> {
    let all = summary.members().filter_map(|listing| {
        let node = listing.node.as_ref()?;
        let status = listing.status.as_ref();
        let health = summary.assessment.node(node.node_id);
        let worst = findings(summary, node.node_id).next().map(|worst| (worst.severity, worst.problem));
        let (tone, word) = match (health, worst) {
            (NodeHealth::Down, _) => (Tone::Bad, "down"),
            (NodeHealth::Unknown, _) => (Tone::Warn, "not reached"),
            (NodeHealth::Sick(sickness), Some((Severity::Critical, _))) => (Tone::Bad, sickness.word()),
            (NodeHealth::Sick(sickness), _) => (Tone::Warn, sickness.word()),
            (_, Some((Severity::Critical, problem))) => (Tone::Bad, problem),
            _ if node.state() != NodeState::Active => (Tone::Warn, state_word(node.state())),
            (_, Some((Severity::Warning, problem))) => (Tone::Warn, problem),
            (NodeHealth::Recovering(_), _) => (Tone::Warn, "recovering"),
            (NodeHealth::Up, _) => (Tone::Good, "active"),
        };
        Some(Row { node, status, is_down: health == NodeHealth::Down, tone, word })
    });
    let mut rows: Vec<_> = all.collect();
    rows.sort_by_key(|row| (row.tone, row.node.node_id));
    rows
}

pub(super) fn table<'a>(rows: impl Iterator<Item = Row<'a>>) -> Table<'a, Row<'a>> {
    Table::new("nodes", rows)
        .text("Node", |row| node_link(row.node.node_id))
        .text("State", |row| state(row.tone, row.word))
        .text("Address", |row| html! { (row.node.address) " " span.dim { (row.node.zone) } })
        .number("Leaders", human::grouped, |row| Some(leaders(&row.status?.replicas) as u64))
        .number("Replicas", human::grouped, |row| Some(row.status?.replicas.len() as u64))
        .number(
            "CPU",
            |percent| share(percent as f64 / 100.0),
            |row| row.status.map(|status| human::whole(100.0 * status.cores_used / f64::from(status.cores.max(1)))),
        )
        .number("Memory", human::size, |row| Some(row.status?.resident_bytes))
        .number("Disk free", human::size, |row| Some(row.status.filter(|status| !status.in_memory)?.disk_free_bytes))
        .number("Uptime", seconds, |row| Some(row.status?.uptime_seconds))
}

fn buttons(Row { node, is_down, .. }: &Row<'_>) -> Html {
    let id = node.node_id;
    html! {
        @if *is_down || node.state() == NodeState::Drained { (button("Remove", "node/remove", id)) }
        @if node.state() == NodeState::Active { (button("Drain", "node/drain", id)) } @else { (button("Undrain", "node/undrain", id)) }
        (button("Edit", "node/edit", id))
    }
}

pub(super) async fn page(context: &PageContext) -> PageResult {
    let members = context.summary()?.members().filter_map(|listing| listing.node.as_ref());
    let chosen = members.map(|node| node.node_id).find(|id| Some(*id) == context.number("node"));
    let charts = traffic::node_charts(context, chosen).await?;
    context.render_cluster(|context| render(context, charts)).await
}

fn render(context: &PageContext, charts: Html) -> PageResult {
    let summary = context.summary()?;
    let word = context.text("q").trim();
    let rows = rows(summary);
    if let Some(row) = rows.iter().find(|row| Some(row.node.node_id) == context.number("node")) {
        return Ok(one(row, charts, summary, context));
    }
    let join = node_commands::add_node(&summary.facts);
    let join =
        html! { div.padded { p.dim { "Replicas are rebalanced onto the new node automatically." } (command(&join)) } };
    let title = human::count(rows.len(), "node");
    let found = rows.into_iter().filter(|Row { node, word: state, .. }| {
        word.parse().map_or_else(
            |_| [&node.address, &node.zone, *state].iter().any(|text| text.contains(word)),
            |id: u64| id == node.node_id,
        )
    });
    let table = table(found).buttons(context.may(Verb::Operate), buttons).render(context, "No node matches.");
    Ok(
        html! { (card(title, filter(context, "ID, address, zone or state"), table)) (balancing(summary)) (charts) (card("Add a node", html! {}, join)) },
    )
}

/// Renders the balancer's remaining work and the imbalances that it cannot correct, if there are any.
fn balancing(summary: &Summary) -> Html {
    let balance = summary.facts.balance.as_ref();
    let Some(balance) = balance.filter(|balance| balance.progress.is_some() || !balance.imbalances.is_empty()) else {
        return html! {};
    };
    let content = html! { div.padded {
        @if let Some(progress) = &balance.progress { p { "Remaining: " (kv_view::loads::remaining_work(progress)) "." } }
        @if balance.paused { p.dim { "Balancing is paused." } }
        @else if !balance.waiting.is_empty() { p.dim { "Balancing is waiting: " (balance.waiting) } }
        @for imbalance in &balance.imbalances {
            p { "Cannot be corrected: " (imbalance.description) ". " span.dim { "Reason: " (imbalance.reason) "." } }
        }
    } };
    card("Balancing", html! {}, content)
}

fn one(row: &Row<'_>, charts: Html, summary: &Summary, context: &PageContext) -> Html {
    let node = row.node;
    let from_status = |text: fn(&NodeStatus) -> String| known(row.status.map(text));
    let about = facts(&[
        ("State", state(row.tone, row.word)),
        ("Address", html! { (node.address) }),
        ("Zone", known(Some(&node.zone).filter(|zone| !zone.is_empty()))),
        ("Version", html! { (node.version) }),
        ("Uptime", known(row.status.map(|status| seconds(status.uptime_seconds)))),
        ("CPU", from_status(|status| format!("{:.1} of {} cores", status.cores_used, status.cores))),
        ("Memory", from_status(|status| human::size(status.resident_bytes))),
        match row.status.and_then(kv_view::nodes::memory_storage) {
            Some(storage) => ("Storage", html! { (storage) }),
            None => (
                "Disk free",
                from_status(|status| {
                    format!("{} of {}", human::size(status.disk_free_bytes), human::size(status.disk_total_bytes))
                }),
            ),
        },
        ("Disk forecast", from_status(forecast)),
        ("Clock", from_status(|status| format!("{} ms from its peers", status.clock_offset_ms.unsigned_abs()))),
    ]);
    let replicas = Table::new("replicas", row.status.into_iter().flat_map(|status| &status.replicas))
        .text("Shard", |replica| shard_link(replica.shard_id))
        .text("Keyspace", |replica| known(summary.shard(replica.shard_id).map(|listing| &listing.keyspace)))
        .text("Role", |replica| format!("{}{}", replica.role, kv_view::shards::role_remark(replica)))
        .number("Term", human::grouped, |replica| Some(replica.term))
        .number("Applied index", human::grouped, |replica| Some(replica.applied_index))
        .number("Size", human::size_on_disk, |replica| Some(replica.data_bytes));
    html! {
        (card(format!("Node {}", node.node_id), html! { @if context.may(Verb::Operate) { (buttons(row)) } }, about))
        @for finding in findings(summary, node.node_id).take(3) { (alerts::finding(finding, summary, 2)) }
        (charts)
        @if row.status.is_some() {
            (card("Replicas", html! {}, replicas.render(context, "The node reports no replicas.")))
        } @else {
            (card("Replicas assigned in the catalog", html! {}, placed(node.node_id, summary).render(context, "No replicas.")))
        }
    }
}

/// Builds a table of the shards that the catalog assigns to a node.
fn placed(node: u64, summary: &Summary) -> Table<'_, (u64, &ShardListing)> {
    let held = summary.facts.shards.iter().filter_map(|listing| {
        let shard = listing.shard.as_ref()?;
        shard.replicas.iter().any(|replica| replica.node_id == node).then_some((shard.shard_id, listing))
    });
    Table::new("replicas", held)
        .text("Shard", |(shard, _)| shard_link(*shard))
        .text("Keyspace", |(_, listing)| listing.keyspace.clone())
        .text("Shard state", move |(_, listing)| badge(listing, summary))
}

pub(super) fn form(verb: &str, context: &PageContext) -> Result<Option<Form>, Problem> {
    let summary = context.summary()?;
    let Some(row) = rows(summary).into_iter().find(|row| Some(row.node.node_id) == context.number("id")) else {
        return Ok(None);
    };
    let id = row.node.node_id;
    let held =
        summary.facts.shards.iter().filter(|listing| listing.replicas.iter().any(|replica| replica.node_id == id));
    let bytes = held.clone().filter_map(kv_view::shards::leader_of).map(|leader| leader.data_bytes).sum();
    let held = format!("{} with {}", human::count(held.count(), "replica"), human::size_on_disk(bytes));
    let form = match verb {
        "drain" => Form::new(
            format!("Drain node {id}"),
            format!("POST /v1/nodes/{id}/drain"),
            format!("Other nodes will take over {held}."),
        )
        .forced_by(format!("kvctl node drain {id}")),
        "undrain" => Form::new(
            format!("Undrain node {id}"),
            format!("POST /v1/nodes/{id}/undrain"),
            "The node will accept replicas again.",
        ),
        "remove" if row.node.state() == NodeState::Drained => Form::new(
            format!("Remove node {id}"),
            format!("DELETE /v1/nodes/{id}"),
            "The node's ID will never be reused.",
        )
        .forced_by(format!("kvctl node remove {id}"))
        .irreversible(),
        "remove" => Form::new(
            format!("Force-remove node {id}"),
            format!("DELETE /v1/nodes/{id}?force=not-drained"),
            format!("The node cannot rejoin with its current data. Other nodes will rebuild {held}."),
        )
        .forced_by(format!("kvctl node remove {id} --force not-drained"))
        .irreversible(),
        "edit" => Form::new(
            format!("Edit node {id}"),
            format!("PATCH /v1/nodes/{id}"),
            "Replicas may be rebalanced to match the new zone and weight.",
        )
        .edited("Zone", "zone", &row.node.zone)
        .number("Weight", "weight", &NodeRecordView::of(row.node).weight.to_string()),
        _ => return Ok(None),
    };
    Ok(Some(form.dry_run()))
}
