//! The console's Locks and Leases pages, and the parts that they share with the Consumers page. All three are stored as
//! keys.
//!
//! Not here: the formats of these keys (kv-client, `latest::stored`); the locks of etcd clients (`etcd_locks`).

pub(super) mod consumers;
mod listing;

use kv_client::latest::stored;
use kv_client::{LockMode, Timestamp};
use kv_proto::ids::{LEASE_PREFIX, LOCK_PREFIX};
use kv_proto::pb::v1::{KeyValue, ListRoutesRequest};
use kv_view::human;
use kv_view::text::show;
use maud::{Html, html};

use self::listing::{Ending, Listing};
use super::PageResult;
use super::context::PageContext;
use super::etcd_locks;
use super::parts::{Tone, brief_name, card, clock, incomplete, keyspace_choice, known, refresh, refusal, state};
use super::scan::{Budget, LIMIT_REACHED, size_of_entries};
use super::table::Table;
use crate::url;

type RenderEntries = fn(&PageContext, &[KeyValue]) -> Html;

pub(super) async fn locks(context: &PageContext) -> Html {
    page(context, LOCK_PREFIX, "Name begins with", lock_list).await
}

pub(super) async fn leases(context: &PageContext) -> Html {
    page(context, LEASE_PREFIX, "ID begins with", lease_list).await
}

async fn page(context: &PageContext, prefix: &'static str, hint: &str, render: RenderEntries) -> Html {
    let content = content(context, prefix, render).await.unwrap_or_else(|problem| refusal(&problem));
    html! {
        form.bar role="search" {
            (keyspace_choice(context))
            input type="search" name="q" value=(context.text("q")) placeholder=(hint) aria-label=(hint);
            button.primary { "Find" }
        }
        (content)
    }
}

async fn content(context: &PageContext, prefix: &'static str, render: RenderEntries) -> PageResult {
    listing::check_permission(context, context.keyspace(), prefix)?;
    if prefix == LOCK_PREFIX
        && context.call.read(context.keyspace(), |header| ListRoutesRequest { header }).await?.is_etcd
    {
        return etcd_locks::list(context).await;
    }
    let request = listing::request(prefix, context.text("q"));
    let Listing { entries, ending } = Listing::read(&context.call, context.keyspace(), request, &Budget::new()).await;
    let notice = match ending {
        Ending::Complete => html! {},
        Ending::LimitReached => incomplete(LIMIT_REACHED),
        Ending::Failed(problem) => return Err(problem),
    };
    let list = context.render_entries(size_of_entries(&entries), move |context| render(context, &entries)).await?;
    Ok(html! { (notice) (list) })
}

/// Renders the time of a write. An age would go stale, because these pages do not refresh.
fn written(version: Timestamp) -> Html {
    clock(version.millis(), "full")
}

fn owner(name: &str) -> Html {
    known((!name.is_empty()).then(|| brief_name(name.as_bytes())))
}

fn lock_list(context: &PageContext, entries: &[KeyValue]) -> Html {
    let locks = stored::locks(entries);
    let claims = locks.iter().flat_map(|(name, claims)| claims.iter().map(move |claim| (name, claim)));
    let table = Table::new("locks", claims)
        .key("Lock", |(name, _)| show(name), |(_, claim), name| html! { code.dim[!claim.holds] { (name) } })
        .text("State", |(_, claim)| if claim.holds { state(Tone::Good, "holds") } else { state(Tone::Calm, "waits") })
        .prose("Owner", |(_, claim)| owner(&claim.owner))
        .text("Mode", |(_, claim)| match claim.mode {
            LockMode::Exclusive => "exclusive".to_owned(),
            LockMode::Shared => "shared".to_owned(),
            LockMode::Among(most) => format!("semaphore of {most}"),
        })
        .right("Fencing token", |(_, claim)| html! { code { (claim.token.0) } })
        .right("Requested", |(_, claim)| written(claim.token))
        .render(context, "No locks or elections found.");
    card(human::count(locks.len(), "lock"), refresh(), table)
}

fn lease_list(context: &PageContext, entries: &[KeyValue]) -> Html {
    let mut leases: Vec<_> = entries.iter().filter_map(stored::lease).collect();
    leases.sort_by_key(|lease| lease.id.0);
    let title = human::count(leases.len(), "lease");
    let keyspace = url::encode(context.keyspace());
    let table = Table::new("leases", leases)
        .text("Lease", |lease| html! {
            a href={ "keys?keyspace=" (keyspace) "&key=" (url::encode(lease.id.key())) } { code { (lease.id.to_string()) } }
        })
        .prose("Label", |lease| owner(&lease.owner))
        .right("TTL", |lease| human::duration(lease.ttl))
        .right("Expires unless renewed", |lease| format!("in {}", human::left(lease.left)))
        .render(context, "No leases found.");
    card(title, refresh(), table)
}
