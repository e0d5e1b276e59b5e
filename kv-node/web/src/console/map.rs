//! The console's Map page, which shows replica and leader placement: one square per replica in a small cluster, one
//! tile per node in a large one.

use std::collections::BTreeMap;

use kv_view::human;
use kv_view::shards::role;
use maud::{Html, html};

use super::PageResult;
use super::context::PageContext;
use super::nodes::{self, Row};
use super::parts::{Tone, card, empty, state};
use crate::summary::Summary;

/// With more nodes or replicas than these limits, squares are hard to read and the map shows tiles.
const COLUMNS_MAX: usize = 12;
const SQUARES_MAX: usize = 500;

pub(super) fn page(context: &PageContext) -> PageResult {
    let summary = context.summary()?;
    let mut rows = nodes::rows(summary);
    rows.sort_by_key(|row| (&row.node.zone, row.node.node_id));
    let replicas: usize = summary.facts.shards.iter().map(|listing| listing.replicas.len()).sum();
    if rows.len() > COLUMNS_MAX || replicas > SQUARES_MAX {
        return Ok(tiles(&rows));
    }
    Ok(html! {
        p.legend { @for role in ["leader", "follower", "learner", "down"] { span { span.square.(role) { "7" } (role) } } }
        div.columns { @for row in &rows { (column(row, summary)) } }
    })
}

fn column(row: &Row<'_>, summary: &Summary) -> Html {
    let node = row.node;
    let mut held = BTreeMap::<&str, Vec<(u64, &str)>>::new();
    for (listing, shard) in summary.facts.shards.iter().filter_map(|listing| Some((listing, listing.shard.as_ref()?))) {
        if let Some(replica) = shard.replicas.iter().find(|replica| replica.node_id == node.node_id) {
            held.entry(&listing.keyspace).or_default().push((shard.shard_id, role(listing, replica)));
        }
    }
    let content = html! {
        @if held.is_empty() { (empty("No replicas.")) }
        div.held { @for (keyspace, shards) in held {
            h3 { (keyspace) }
            div { @for (id, role) in shards { a.square.(role) href={ "shards?shard=" (id) } title={ "Shard " (id) ": " (role) } { (id) } } }
        } }
        footer { span { (node.address) } (node.zone) }
    };
    card(
        html! { a href={ "nodes?node=" (node.node_id) } { "Node " (node.node_id) } },
        state(row.tone, row.word),
        content,
    )
}

fn tiles(rows: &[Row<'_>]) -> Html {
    let tile = |Row { node, tone, word, .. }: &Row<'_>| {
        html! {
            a.state.(tone.class()) href={ "nodes?node=" (node.node_id) } title={ (node.address) ": " (word) } { (node.node_id) }
        }
    };
    html! {
        p.legend { (state(Tone::Good, "healthy")) (state(Tone::Warn, "needs attention")) (state(Tone::Bad, "down or critical")) }
        @for zone in rows.chunk_by(|one, other| one.node.zone == other.node.zone) {
            @let name = zone.first().map(|row| row.node.zone.as_str()).filter(|name| !name.is_empty()).unwrap_or("No zone");
            (card(name, html! { span.dim { (human::count(zone.len(), "node")) } }, html! { div.tiles { @for row in zone { (tile(row)) } } }))
        }
    }
}
