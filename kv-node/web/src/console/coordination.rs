//! The console's Locks, Leases and Consumers pages. All three are stored as keys, which the node filters by the user's
//! permissions.
//!
//! Not here: the formats of these keys (kv-client, `latest::stored`); the locks of etcd clients (`etcd_locks`).

use kv_client::latest::stored::{self, StoredConsumer};
use kv_client::{LockClaim, LockMode, Timestamp};
use kv_proto::ids::{CONSUMER_PREFIX, LEASE_PREFIX, LOCK_PREFIX};
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::v1::{KeyValue, ListRoutesRequest, ScanRequest};
use kv_view::human;
use maud::{Html, html};

use super::PageResult;
use super::context::PageContext;
use super::etcd_locks;
use super::keys::brief;
use super::parts::{Tone, card, clock, facts, incomplete, keyspace_choice, known, refresh, refusal, state};
use super::scan::{BoundedScan, LIMIT_REACHED, size_of_entries};
use super::table::Table;
use crate::url;

type RenderEntries = fn(&PageContext, &[KeyValue]) -> Html;

pub(super) async fn locks(context: &PageContext) -> Html {
    page(context, LOCK_PREFIX, "Name begins with", lock_list).await
}

pub(super) async fn leases(context: &PageContext) -> Html {
    page(context, LEASE_PREFIX, "ID begins with", lease_list).await
}

pub(super) async fn consumers(context: &PageContext) -> Html {
    page(context, CONSUMER_PREFIX, "Name begins with", consumer_list).await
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
    // Opening the page must not add a denial to the audit log, so this repeats the node's rule for these listings.
    let verb = if prefix == LEASE_PREFIX { Verb::Write } else { Verb::Read };
    let reads_prefix = context.grants_here(Verb::Read).any(|grant| prefix.as_bytes().starts_with(&grant.prefix));
    if !reads_prefix && context.grants_here(verb).next().is_none() {
        return Err(context.denial(verb));
    }
    if prefix == LOCK_PREFIX
        && context.call.read(context.keyspace(), |header| ListRoutesRequest { header }).await?.is_etcd
    {
        return etcd_locks::list(context).await;
    }
    // A limited role may list only the whole prefix, so the search is a pattern and not a longer prefix.
    let mut pattern = Vec::from(prefix);
    pattern.extend(context.text("q").bytes().flat_map(|byte| [b'\\', byte]).chain(*b"*"));
    let mut scan =
        BoundedScan::new(ScanRequest { prefix: prefix.into(), pattern: pattern.into(), ..Default::default() });
    let mut entries = Vec::new();
    while let Some(page) = scan.page(context).await? {
        entries.extend(page);
    }
    if scan.next.is_some() {
        drop_last_group(&mut entries);
    }
    let list = context.render_entries(size_of_entries(&entries), move |context| render(context, &entries)).await?;
    Ok(html! {
        @if scan.next.is_some() { (incomplete(LIMIT_REACHED)) }
        (list)
    })
}

/// Drops the keys of the last lock or consumer group, because a part of a queue would show a waiter as the holder.
fn drop_last_group(entries: &mut Vec<KeyValue>) {
    let base =
        entries.last().and_then(|last| Some(last.key.slice(..=last.key.iter().rposition(|byte| *byte == b'}')?)));
    if let Some(base) = base {
        entries.retain(|entry| !entry.key.starts_with(&base));
    }
}

/// Renders the time of a write. An age would go stale, because these pages do not refresh.
fn written(version: Timestamp) -> Html {
    clock(version.millis(), "full")
}

fn owner(name: &str) -> Html {
    known((!name.is_empty()).then(|| brief(name.as_bytes())))
}

fn lock_list(context: &PageContext, entries: &[KeyValue]) -> Html {
    let locks = stored::locks(entries);
    let claims = locks.iter().flat_map(|(name, claims)| claims.iter().map(move |claim| (name, claim)));
    let table = Table::new("locks", claims)
        .text("Lock", |(name, claim)| html! { code.dim[!claim.holds] { (brief(name)) } })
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

fn consumer_state(group: &StoredConsumer) -> Html {
    match group.parts.iter().filter(|part| part.reader.is_none()).count() {
        0 => state(Tone::Good, "reading"),
        _ if group.members.is_empty() => state(Tone::Warn, "no members"),
        unread => state(Tone::Warn, human::count(unread, "part") + " unassigned"),
    }
}

fn watched(group: &StoredConsumer) -> Html {
    html! { @if group.prefix.is_empty() { "all keys" } @else { code { (brief(&group.prefix)) } } }
}

fn consumer_list(context: &PageContext, entries: &[KeyValue]) -> Html {
    let groups = stored::consumers(entries);
    if let Some(group) = groups.iter().find(|group| group.name == context.text("name")) {
        return consumer(context, group);
    }
    let title = human::count(groups.len(), "consumer group");
    let table = Table::new("consumers", groups)
        .text(
            "Group",
            |group| html! { a href=(context.with(&[("name", &group.name)])) { (brief(group.name.as_bytes())) } },
        )
        .text("State", consumer_state)
        .text("Prefix", watched)
        .number("Members", human::grouped, |group| Some(group.members.len() as u64))
        .number("Parts", human::grouped, |group| Some(group.parts.len() as u64))
        .right("Last checkpoint", |group| known(group.parts.iter().map(|part| part.saved).max().map(written)))
        .render(context, "No consumer groups found.");
    card(title, refresh(), table)
}

fn consumer(context: &PageContext, group: &StoredConsumer) -> Html {
    let about = facts(&[("State", consumer_state(group)), ("Prefix", watched(group))]);
    let members = Table::<&LockClaim>::new("members", &group.members)
        .prose("Member", |member| owner(&member.owner))
        .right("Joined", |member| written(member.token))
        .render(context, "No program is reading this group.");
    let parts = Table::new("parts", group.parts.iter().enumerate())
        .text("Part", |(number, _)| *number)
        .prose("Reader", |(_, part)| known(part.reader.as_ref().map(|reader| owner(&reader.owner))))
        .right("Last checkpoint", |(_, part)| written(part.saved))
        .render(context, "");
    html! {
        (card(brief(group.name.as_bytes()), refresh(), about))
        (card("Members", html! {}, members))
        (card("Parts", html! {}, parts))
        p.dim { code { "kvctl consumer show" } " reports the oldest unacknowledged change of each part." }
    }
}
