//! The console's Events page: node starts and outages, elections, and changes of the catalog.
//!
//! Not here: which user made a change (`audit`).

use kv_proto::pb::admin::v1::ListClusterEventsRequest;
use kv_view::human;
use maud::html;

use super::PageResult;
use super::context::PageContext;
use super::parts::{Tone, card, clock, filter, state};
use super::table::Table;

const EVENTS_MAX: u32 = 500;

pub(super) async fn page(context: &PageContext) -> PageResult {
    context.summary()?;
    let table = table(context, EVENTS_MAX).await?;
    Ok(card("Recent events", filter(context, "Kind or text"), table))
}

/// Renders those of the latest `limit` events that match the search.
pub(super) async fn table(context: &PageContext, limit: u32) -> PageResult {
    let mut events = context.call.ask(ListClusterEventsRequest { limit, only_own: false }).await?.events;
    let word = context.text("q").trim().to_lowercase();
    events.retain(|event| event.kind == word || event.what.to_lowercase().contains(&word));
    let tone = |kind: &str| match kind {
        "down" => Tone::Bad,
        "up" | "start" => Tone::Good,
        _ => Tone::Calm,
    };
    Ok(Table::new("events", events)
        .text("Time", |event| clock(event.time_ms, "full"))
        .text("Kind", |event| state(tone(&event.kind), &event.kind))
        .prose("Event", |event| event.what.clone())
        .right("Seen by", |event| html! { span.dim { (human::nodes(&event.observer_node_ids)) } })
        .render(context, "No events found."))
}
