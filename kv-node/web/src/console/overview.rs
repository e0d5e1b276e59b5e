//! The console's Overview page: the most severe finding, cluster totals, request charts, the least healthy nodes
//! and recent events.

use kv_view::doctor::Severity;
use kv_view::human;
use kv_view::shards::data_bytes;
use maud::{Html, html};

use super::PageResult;
use super::context::PageContext;
use super::parts::{Tone, card, facts, known, state, tabs};
use super::traffic::{self, ChartScope};
use super::{alerts, events, nodes, shards};
use crate::summary::Summary;

const EVENTS_SHOWN: u32 = 6;

pub(super) async fn page(context: &PageContext) -> PageResult {
    context.summary()?;
    let scope = if context.text("by") == "node" { ChartScope::EachNode } else { ChartScope::Cluster };
    let scopes = tabs(context, "by", &[("cluster", "Cluster"), ("node", "By node")]);
    let (charts, events) =
        tokio::try_join!(traffic::charts(context, scope, scopes), events::table(context, EVENTS_SHOWN))?;
    context.render_cluster(move |context| render(context, &charts, events)).await
}

fn render(context: &PageContext, charts: &Html, events: Html) -> PageResult {
    let summary = context.summary()?;
    let worst = nodes::table(nodes::rows(summary).into_iter().take(5)).render(context, "");
    Ok(html! {
        div { @if let Some(worst) = summary.findings.first().filter(|worst| worst.severity < Severity::Note) {
            (alerts::finding(worst, summary, 1))
        } }
        (totals(summary))
        (charts)
        (card("Nodes", html! { a href="nodes" { "All " (summary.members().count()) } }, worst))
        (card("Recent events", html! { a href="events" { "All events" } }, events))
    })
}

fn totals(summary: &Summary) -> Html {
    let all = &summary.facts.shards;
    let answering = || summary.members().filter_map(|listing| listing.status.as_ref());
    let shards_that_are = |health: &str, tone: Tone| {
        let count = all.iter().filter(|listing| shards::health(listing, summary) == health).count() as u64;
        html! {
            @if count == 0 { "0" } @else { a href={ "shards?q=" (health) } { (state(tone, human::grouped(count))) } }
            small { " of " (human::grouped(all.len() as u64)) }
        }
    };
    let data = all.iter().map(data_bytes).sum();
    let of =
        |some: usize, all: usize| html! { (human::grouped(some as u64)) small { " of " (human::grouped(all as u64)) } };
    let fullest = answering().min_by_key(|status| status.disk_free_bytes);
    let (data_label, space) = match fullest.filter(|status| status.in_memory) {
        Some(status) => ("Data", ("Memory node: nothing is kept", html! { (kv_view::nodes::memory_use(status)) })),
        None => {
            let free =
                fullest.map(|node| html! { (human::size(node.disk_free_bytes)) small { " on node " (node.node_id) } });
            ("Data on disk, one copy", ("Lowest free disk space", known(free)))
        }
    };
    html! { section.card.totals { (facts(&[
        ("Nodes that answer", of(answering().count(), summary.members().count())),
        ("Unavailable shards", shards_that_are(shards::UNAVAILABLE, Tone::Bad)),
        ("Under-replicated shards", shards_that_are(shards::UNDER_REPLICATED, Tone::Warn)),
        (data_label, html! { (human::size_on_disk(data)) }),
        space,
    ])) } }
}
