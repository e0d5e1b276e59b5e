//! The Locks page of an etcd keyspace.
//!
//! Invariants: only the prefixes that the user may read are searched, so the page adds no denial to the audit log.
//!
//! Not here: recognising locks (kv-view, `etcd_locks`).

use bytes::Bytes;
use kv_proto::errors::ServiceError;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::v1::ScanRequest;
use kv_view::etcd_locks::{ClaimView, LockSearch, Locks};
use kv_view::human;
use kv_view::text::show;
use maud::{Html, html};
use tokio::time::Instant;

use super::PageResult;
use super::context::{PageContext, ROW_BYTES};
use super::keys::brief;
use super::parts::{Tone, card, incomplete, known, refresh, state};
use super::scan::{BYTES_MAX, LIMIT_REACHED, PAGE_KEYS, SCAN_TIMEOUT};
use super::table::Table;
use crate::problem::Problem;
use crate::url;

pub(super) async fn list(context: &PageContext) -> PageResult {
    let began = Instant::now();
    let prefixes = readable_prefixes(context);
    let mut locks = Locks::default();
    for prefix in &prefixes {
        let found = find(context, LockSearch::prefix(prefix, BYTES_MAX / prefixes.len()), began).await?;
        locks.queues.extend(found.queues);
        locks.is_partial |= found.is_partial;
    }
    let bytes = locks.queues.values().flatten().map(|entry| ROW_BYTES + entry.key.len() + entry.value.len()).sum();
    context.render_entries(bytes, move |context| render(context, &locks)).await
}

async fn find(context: &PageContext, mut search: LockSearch, began: Instant) -> Result<Locks, Problem> {
    let check_time = |search: &mut LockSearch| {
        if began.elapsed() >= SCAN_TIMEOUT {
            search.stop_listing();
        }
        context.call.check_deadline()
    };
    while let Some(call) = search.next_call() {
        let reply = match context.call.read_etcd(context.keyspace(), call).await {
            Err(problem) if matches!(problem.0.cause, Some(ServiceError::KeyspaceClosed { .. })) => break,
            reply => reply?,
        };
        check_time(&mut search)?;
        search.accept(reply)?;
    }
    let mut cursor = Bytes::new();
    while let Some(scan) = search.next_scan() {
        let scan = ScanRequest { cursor: std::mem::take(&mut cursor), page_size: PAGE_KEYS.into(), ..scan };
        let page = context.call.read(context.keyspace(), |header| ScanRequest { header, ..scan.clone() }).await?;
        check_time(&mut search)?;
        if page.entries.is_empty() && !page.cursor.is_empty() {
            cursor = page.cursor;
        } else {
            search.accept_scan(page.entries, !page.cursor.is_empty())?;
        }
    }
    Ok(search.finish())
}

/// Returns the disjoint parts of the searched prefix that the user may read.
fn readable_prefixes(context: &PageContext) -> Vec<&[u8]> {
    let wanted = context.text("q").as_bytes();
    let granted = context.grants_here(Verb::Read).map(|grant| &*grant.prefix);
    let overlapping = granted.filter(|prefix| prefix.starts_with(wanted) || wanted.starts_with(prefix));
    let mut prefixes: Vec<_> = overlapping.map(|prefix| prefix.max(wanted)).collect();
    prefixes.sort_unstable();
    prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
    prefixes
}

fn render(context: &PageContext, locks: &Locks) -> Html {
    let keyspace = url::encode(context.keyspace());
    let claims = locks.queues.iter().flat_map(|(name, queue)| {
        queue.iter().enumerate().map(move |(place, entry)| (name, entry, ClaimView::of(entry, place == 0)))
    });
    let table = Table::new("locks", claims)
        .key("Lock", |(name, ..)| show(name), |(.., claim), name| html! { code.dim[!claim.holds] { (name) } })
        .text("State", |(.., claim)| if claim.holds { state(Tone::Good, "holds") } else { state(Tone::Calm, "waits") })
        .prose("Owner", |(_, entry, _)| known((!entry.value.is_empty()).then(|| brief(&entry.value))))
        .key(
            "Key",
            |(_, entry, _)| show(&entry.key),
            |(_, entry, _), key| {
                html! {
                    a href={ "keys?keyspace=" (keyspace) "&key=" (url::encode(&entry.key)) } { code { (key) } }
                }
            },
        )
        .text("Lease", |(.., claim)| html! { code { (known(claim.lease.as_ref())) } })
        .right("Fencing token", |(.., claim)| html! { code { (claim.token) } })
        .render(context, "No locks or elections found.");
    html! {
        @if locks.is_partial { (incomplete(LIMIT_REACHED)) }
        (card(human::count(locks.queues.len(), "lock"), refresh(), table))
    }
}
