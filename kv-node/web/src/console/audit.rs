//! The console's Audit log page: searches the logs of all nodes, and verifies their hash chains.
//!
//! Invariants: a line that cannot be parsed and a node whose events are missing are reported, never skipped.

use std::time::Duration;

use kv_proto::pb::access::v1::{AuditGap, QueryAuditRequest, SecurityMode, Verb, VerifyAuditRequest};
use kv_view::audit::{describe_gap, verdict};
use kv_view::human;
use kv_view::text::{shorten, show};
use maud::{Html, html};
use serde::Deserialize;

use super::PageResult;
use super::context::PageContext;
use super::parts::{Tone, card, clock, incomplete, known, state};
use super::table::Table;

/// Each node reads its whole log, which takes seconds. The script waits 15 seconds for a page.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(12);
const LINES_MAX: u32 = 1000;
const CHARS_SHOWN: usize = 200;

/// The fields of a line that the page shows.
#[derive(Default, Deserialize)]
#[serde(default)]
struct AuditLine {
    time_ms: u64,
    node: u64,
    who: String,
    from: String,
    does: String,
    on: String,
    keyspace: String,
    outcome: String,
    again: u64,
    lost: u64,
    change_id: String,
}

impl AuditLine {
    fn parse(text: String) -> Self {
        let parsed: Option<Self> = serde_json::from_str(&text).ok();
        parsed.unwrap_or_else(|| Self { on: text, outcome: "damaged line".to_owned(), ..Self::default() })
    }

    fn outcome(&self) -> Html {
        html! {
            @match self.outcome.as_str() {
                "ok" => { (state(Tone::Good, "ok")) }
                "asked" if !self.change_id.is_empty() => { (state(Tone::Warn, "outcome unknown")) }
                // Reads and writes of keys are logged before they run.
                "asked" => { (state(Tone::Calm, "allowed")) }
                error => { (state(Tone::Bad, "error")) " " span.dim { (field(error)) } }
            }
            @if self.again > 0 { span.dim { " and " (human::count(self.again as usize, "more time")) } }
            @if self.lost > 0 { p { (state(Tone::Warn, human::count(self.lost as usize, "earlier event") + " lost")) } }
        }
    }
}

fn field(text: &str) -> Html {
    known((!text.is_empty()).then(|| shorten(&show(text.as_bytes()), CHARS_SHOWN)))
}

fn missing(unreached: &[u64], gaps: &[AuditGap]) -> Html {
    html! {
        @if !unreached.is_empty() { (incomplete(format!("No response from {}.", human::nodes(unreached)))) }
        @for gap in gaps { (incomplete(format!("Events are missing: {}.", describe_gap(gap)))) }
    }
}

pub(super) async fn page(context: &PageContext) -> PageResult {
    context.require(Verb::Manage)?;
    let content = if context.bytes("verify").is_some() { verification(context).await? } else { lines(context).await? };
    Ok(html! {
        form.bar role="search" {
            input type="search" name="q" value=(context.text("q")) aria-label="Text" placeholder="Text in any column, or an \"exact word\"";
            input type="search" name="keyspace" value=(context.text("keyspace")) aria-label="Keyspace" placeholder="Keyspace";
            input type="search" name="key" value=(context.text("key")) aria-label="Key" placeholder="Exact key, in an audited keyspace";
            button.primary { "Find" }
        }
        (content)
    })
}

async fn lines(context: &PageContext) -> PageResult {
    let request = QueryAuditRequest {
        text: context.text("q").trim().to_owned(),
        keyspace: context.text("keyspace").trim().to_owned(),
        key: context.bytes("key").unwrap_or_default().to_vec().into(),
        limit: LINES_MAX,
        ..Default::default()
    };
    let found = context.call.ask(request).await?;
    let title = format!("Latest {}", human::count(found.lines.len(), "event"));
    let is_secure = context.caller()?.mode() == SecurityMode::Required;
    let table = Table::new("audit", found.lines.into_iter().rev().map(AuditLine::parse))
        .text("Time", |line| known((line.time_ms > 0).then(|| clock(line.time_ms, "full"))))
        .prose("Caller", |line| field(&line.who))
        .text("Action", |line| field(&line.does))
        .prose("Subject", |line| field(format!("{} {}", line.keyspace, line.on).trim()))
        .prose("Outcome", AuditLine::outcome)
        .text("Address", |line| field(&line.from))
        .right("Node", |line| known((line.node > 0).then_some(line.node)))
        .render(context, "No events found.");
    Ok(html! {
        (missing(&found.unreached_node_ids, &found.gaps))
        (card(title, html! { a href="?verify" { "Verify integrity" } }, table))
        @if !is_secure { p.dim { "This cluster does not require authentication, so callers may be anonymous." } }
    })
}

async fn verification(context: &PageContext) -> PageResult {
    let mut found = context.call.ask(VerifyAuditRequest::default()).await?;
    found.nodes.sort_by_key(|node| node.wrong.is_empty());
    let table = Table::new("logs", found.nodes)
        .text("Node", |node| node.node_id)
        .prose("Hash chain", |node| {
            let (text, is_good) = verdict(node, &found.gaps);
            state(if is_good { Tone::Good } else { Tone::Bad }, text)
        })
        .right("Lines", |node| human::grouped(node.lines))
        .render(context, "No logs.");
    Ok(html! {
        (missing(&found.unreached_node_ids, &found.gaps))
        (card("Integrity", html! { a href="audit" { "All events" } }, table))
    })
}
