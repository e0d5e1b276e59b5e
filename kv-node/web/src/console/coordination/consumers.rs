//! The console's Consumers page: the consumer groups of all keyspaces with their backlog, or the details of one group.
//!
//! Invariants: a page view scans a bounded number of keyspaces, which share one budget; a notice names every reason for
//! which groups may be missing; an unavailable keyspace hides no other keyspace's groups.
//!
//! Not here: combining scans with the nodes' reports (`groups`).

mod groups;

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use kv_client::LockClaim;
use kv_client::latest::stored::{self, StoredConsumer};
use kv_proto::ids::CONSUMER_PREFIX;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::admin::v1::{Keyspace, KeyspaceState};
use kv_proto::pb::v1::ScanRequest;
use kv_view::doctor::consumers::reset_command;
use kv_view::human;
use kv_view::text::show;
use maud::{Html, html};
use tokio::time::Instant;

use self::groups::{Backlog, Group, Reports, combine};
use super::listing::{self, Ending, Listing};
use super::{owner, written};
use crate::console::PageResult;
use crate::console::context::{PageContext, ROW_BYTES};
use crate::console::parts::{
    Tone, card, command, empty, facts, incomplete, keyspace_filter, known, refresh, refusal, seconds, state,
};
use crate::console::scan::{BYTES_MAX, Budget, LIMIT_REACHED, size_of_entries};
use crate::console::table::Table;
use crate::url;

/// The most keyspaces that one page view scans. A scan wakes hibernated shards.
const KEYSPACES_MAX: usize = 64;
/// How long the scans of several keyspaces wait for an unavailable shard. Rendering needs the rest of the request's time.
const KEYSPACE_TIMEOUT: Duration = Duration::from_secs(3);
/// The most keyspaces that one notice names.
const NAMES_SHOWN: usize = 5;

pub(in crate::console) async fn page(context: &PageContext) -> Html {
    let content = content(context).await.unwrap_or_else(|problem| refusal(&problem));
    html! {
        form.bar role="search" {
            (keyspace_filter(context))
            input type="search" name="q" value=(context.text("q")) placeholder="Name begins with" aria-label="Name begins with";
            button.primary { "Find" }
        }
        (content)
    }
}

/// Returns the keyspace to which the URL limits the page.
fn selected_keyspace(context: &PageContext) -> Option<&str> {
    (!context.text("keyspace").is_empty() || !context.text("name").is_empty()).then(|| context.keyspace())
}

/// Returns the start of the names that the URL asks for.
fn searched_name(context: &PageContext) -> &str {
    if context.text("name").is_empty() { context.text("q") } else { context.text("name") }
}

fn reports(context: &PageContext) -> Reports<'_> {
    context.summary().map(|summary| Reports::of(summary.members())).unwrap_or_default()
}

fn catalog(context: &PageContext) -> impl Iterator<Item = &Keyspace> {
    context.summary().into_iter().flat_map(|summary| &summary.facts.keyspaces)
}

/// Returns the keyspaces in which the user may list groups, in the order in which they are scanned.
fn readable_keyspaces(context: &PageContext) -> Vec<&str> {
    let mut names: Vec<&str> = match selected_keyspace(context) {
        Some(name) => vec![name],
        None => {
            let has_no_groups =
                |keyspace: &&Keyspace| keyspace.etcd.is_some() || keyspace.state() != KeyspaceState::Ready;
            let skipped: BTreeSet<&str> =
                catalog(context).filter(has_no_groups).map(|keyspace| &*keyspace.name).collect();
            let guessed = context.has_unlisted_keyspaces().then_some("default");
            let names: BTreeSet<&str> = context.keyspaces().chain(guessed).collect();
            names.difference(&skipped).copied().collect()
        }
    };
    names.retain(|name| listing::check_permission(context, name, CONSUMER_PREFIX).is_ok());
    reports(context).prioritize(&mut names);
    names
}

/// The scans of one page view.
struct Search {
    listings: Vec<(String, Listing)>,
    /// The number of readable keyspaces, and how many of them precede the scanned ones.
    readable: usize,
    skipped: usize,
}

async fn content(context: &PageContext) -> PageResult {
    let keyspaces = readable_keyspaces(context);
    if keyspaces.is_empty() && !context.may(Verb::Observe) {
        return Err(context.denial(Verb::Read));
    }
    let skipped = context.number("skip").map(|skip| skip as usize).filter(|skip| *skip < keyspaces.len()).unwrap_or(0);
    let scanned: Vec<&str> = keyspaces.iter().copied().skip(skipped).take(KEYSPACES_MAX).collect();
    let mut call = context.call.clone();
    if scanned.len() > 1 {
        call.deadline = call.deadline.min(Instant::now() + KEYSPACE_TIMEOUT);
    }
    let page_bytes = u32::try_from(BYTES_MAX / scanned.len().max(1)).ok();
    let request = ScanRequest { page_bytes, ..listing::request(CONSUMER_PREFIX, searched_name(context)) };
    let budget = Budget::new();
    let scans: Vec<_> = scanned.iter().map(|name| Listing::read(&call, name, request.clone(), &budget)).collect();
    let listings: Vec<_> = scanned.iter().map(|name| (*name).to_owned()).zip(join_all(scans).await).collect();
    let scanned_bytes: usize = listings.iter().map(|(_, listing)| size_of_entries(&listing.entries)).sum();
    let bytes = scanned_bytes + reports(context).groups.len() * ROW_BYTES;
    let search = Search { listings, readable: keyspaces.len(), skipped };
    context.render_entries(bytes, move |context| render(context, &search)).await
}

fn render(context: &PageContext, search: &Search) -> Html {
    let stored: Vec<_> =
        search.listings.iter().map(|(keyspace, listing)| (keyspace, stored::consumers(&listing.entries))).collect();
    let scanned = stored.iter().flat_map(|(keyspace, groups)| groups.iter().map(|group| (keyspace.as_str(), group)));
    let complete = search.listings.iter().filter(|(_, listing)| matches!(listing.ending, Ending::Complete));
    let complete: BTreeSet<&str> = complete.map(|(keyspace, _)| keyspace.as_str()).collect();
    let is_wanted = |keyspace: &str, name: &str| {
        // A node reports a deleted group for a few more seconds.
        let is_deleted = complete.contains(keyspace) && may_read_group(context, keyspace, name);
        let is_selected = selected_keyspace(context).is_none_or(|selected| selected == keyspace);
        is_selected && name.starts_with(searched_name(context)) && !is_deleted
    };
    let reports = reports(context);
    let groups = combine(scanned, &reports, is_wanted);
    let named = groups.iter().find(|group| group.name == context.text("name"));
    let content = match named.and_then(|group| Some((group, group.stored?))) {
        Some((group, stored)) => details(context, group, stored),
        None => list(context, &groups),
    };
    html! {
        (unfinished_scans(search))
        (unscanned_keyspaces(context, search, &reports))
        (content)
        @if !groups.is_empty() { (backlog_note(context)) }
    }
}

/// Repeats the node's rule that a grant on a prefix includes the groups whose names begin with it.
fn may_read_group(context: &PageContext, keyspace: &str, name: &str) -> bool {
    let key = format!("{CONSUMER_PREFIX}{name}");
    let covers = |prefix: &[u8]| name.as_bytes().starts_with(prefix) || key.as_bytes().starts_with(prefix);
    context.grants_in(Verb::Read, keyspace).any(|grant| covers(&grant.prefix))
}

fn name_keyspaces(names: &[&str]) -> String {
    let noun = if names.len() == 1 { "keyspace" } else { "keyspaces" };
    let first = names.iter().copied().take(NAMES_SHOWN).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(NAMES_SHOWN) {
        0 => format!("{noun} {first}"),
        more => format!("{noun} {first} and {more} more"),
    }
}

/// Renders a notice for the scans that failed, and one for those that reached the limit.
fn unfinished_scans(search: &Search) -> Html {
    let mut limited = Vec::new();
    let mut failed = Vec::new();
    let mut first_problem = None;
    for (keyspace, listing) in &search.listings {
        match &listing.ending {
            Ending::Complete => {}
            Ending::LimitReached => limited.push(keyspace.as_str()),
            Ending::Failed(problem) => {
                failed.push(keyspace.as_str());
                first_problem.get_or_insert(problem);
            }
        }
    }
    html! {
        @if let Some(problem) = first_problem {
            (incomplete(format!("Could not search {}: {}", name_keyspaces(&failed), problem.0.detail)))
        }
        @if !limited.is_empty() {
            (incomplete(format!("Groups of {} may be missing. {LIMIT_REACHED}", name_keyspaces(&limited))))
        }
    }
}

/// Renders the notices about keyspaces that were not scanned, or whose groups the nodes' reports may lack.
fn unscanned_keyspaces(context: &PageContext, search: &Search, reports: &Reports<'_>) -> Html {
    let selected = selected_keyspace(context);
    let end = search.skipped + search.listings.len();
    let pages = html! {
        "Searched keyspaces " (search.skipped + 1) " to " (end) " of " (human::grouped(search.readable as u64)) "."
        @if context.summary().is_ok() { " The other keyspaces show only the groups that the nodes have reported." }
        @if search.skipped > 0 { " " a href=(context.with(&[("skip", "0")])) { "First keyspaces" } }
        @if end < search.readable { " " a href=(context.with(&[("skip", &end.to_string())])) { "Next keyspaces" } }
    };
    let unmonitored =
        reports.unmonitored.iter().copied().filter(|name| selected.is_none_or(|selected| selected == *name));
    let unmonitored: Vec<&str> = unmonitored.collect();
    html! {
        @if search.listings.len() < search.readable { (incomplete(pages)) }
        @if let Err(problem) = context.summary() && context.may(Verb::Observe) { (refusal(&problem)) }
        @if selected.is_none() && context.has_unlisted_keyspaces() {
            (incomplete("Listing all keyspaces needs the observe permission. Enter the name of a keyspace to search it."))
        }
        @if !reports.silent_nodes.is_empty() {
            (incomplete(format!("No response from {}, so reports of groups may be missing.", human::nodes(&reports.silent_nodes))))
        }
        @if !unmonitored.is_empty() {
            (incomplete(format!("Some groups of {} are not monitored: they are too many, or their names too long.", name_keyspaces(&unmonitored))))
        }
    }
}

fn backlog_note(context: &PageContext) -> Html {
    html! { p.dim {
        "The backlog is the age of the oldest unacknowledged change. "
        @if context.may(Verb::Observe) {
            "The nodes measure it periodically, so it can be minutes old for a stopped group. "
        } @else {
            "This page shows it only with the observe permission. "
        }
        code { "kvctl consumer show" } " measures it now, for each part."
    } }
}

fn backlog(context: &PageContext, group: &Group<'_>) -> Html {
    match group.backlog() {
        Backlog::Unmeasured if context.may(Verb::Observe) => html! { span.dim { "not measured" } },
        Backlog::Unmeasured => html! { span.dim { "not permitted" } },
        Backlog::Unknown(why) => html! { span title=(why) { (state(Tone::Warn, "unknown")) } },
        Backlog::Empty => html! { "none" },
        Backlog::Waiting(age) => html! { (human::duration(age)) },
        Backlog::Lost => state(Tone::Bad, "lost"),
    }
}

/// Sorts the groups that need attention first.
fn urgency(group: &Group<'_>) -> u64 {
    match group.backlog() {
        Backlog::Empty => 0,
        Backlog::Unmeasured | Backlog::Unknown(_) => 1,
        Backlog::Waiting(age) => age.as_secs().saturating_add(2),
        Backlog::Lost => u64::MAX,
    }
}

fn group_state(group: &Group<'_>) -> Html {
    let unread = group.stored.map(|stored| stored.parts.iter().filter(|part| part.reader.is_none()).count());
    match (group.members(), unread) {
        _ if group.backlog() == Backlog::Lost => state(Tone::Bad, "needs a reset"),
        (_, Some(0)) => state(Tone::Good, "reading"),
        (Some(0), _) => state(Tone::Warn, "no members"),
        (_, Some(unread)) => state(Tone::Warn, human::count(unread, "part") + " unassigned"),
        (Some(_), None) => state(Tone::Calm, "has members"),
        (None, None) => known(None::<&str>),
    }
}

fn watched(group: &Group<'_>, prefix: Html) -> Html {
    known(group.stored.map(|stored| html! { @if stored.prefix.is_empty() { "all keys" } @else { code { (prefix) } } }))
}

fn list(context: &PageContext, groups: &[Group<'_>]) -> Html {
    let link = |group: &&Group<'_>, name: Html| {
        let target = format!("?keyspace={}&name={}", url::encode(group.keyspace), url::encode(group.name));
        html! { @if may_read_group(context, group.keyspace, group.name) { a href=(target) { (name) } } @else { (name) } }
    };
    let last_checkpoint = |stored: &StoredConsumer| stored.parts.iter().map(|part| part.saved).max();
    let table = Table::new("consumers", groups)
        .text("Keyspace", |group| group.keyspace.to_owned())
        .key("Group", |group| show(group.name.as_bytes()), link)
        .text("State", |group| group_state(group))
        .key(
            "Prefix",
            |group| show(group.stored.map_or(&[], |stored| &stored.prefix)),
            |group, text| watched(group, text),
        )
        .number("Members", human::grouped, |group| group.members())
        .number("Parts", human::grouped, |group| group.stored.map(|stored| stored.parts.len() as u64))
        .right("Backlog", |group| backlog(context, group))
        .sortable(|group| urgency(group))
        .right("Last checkpoint", |group| known(group.stored.and_then(last_checkpoint).map(written)))
        .render(context, "No consumer groups found.");
    card(human::count(groups.len(), "consumer group"), refresh(), table)
}

fn details(context: &PageContext, group: &Group<'_>, stored: &StoredConsumer) -> Html {
    let mut about = vec![
        ("Keyspace", html! { (group.keyspace) }),
        ("State", group_state(group)),
        ("Prefix", watched(group, html! { (show(&stored.prefix)) })),
        ("Backlog", backlog(context, group)),
    ];
    let retention = catalog(context).find(|keyspace| keyspace.name == group.keyspace).map(|own| own.retention_seconds);
    about.extend(retention.map(|period| {
        (
            "Retention",
            if period == 0 {
                html! { "none" }
            } else {
                seconds(period)
            },
        )
    }));
    let about = html! {
        (facts(&about))
        @if let Backlog::Unknown(why) = group.backlog() { (empty(format!("The backlog could not be measured: {why}"))) }
        @if group.backlog() == Backlog::Lost { div.padded {
            p { "The group missed changes that the keyspace's retention no longer covers. Reset it, then read the keys." }
            (command(&reset_command(group.keyspace, group.name)))
        } }
    };
    let members = Table::<&LockClaim>::new("members", &stored.members)
        .prose("Member", |member| owner(&member.owner))
        .right("Joined", |member| written(member.token))
        .render(context, "No program is reading this group.");
    let parts = Table::new("parts", stored.parts.iter().enumerate())
        .text("Part", |(number, _)| *number)
        .prose("Reader", |(_, part)| known(part.reader.as_ref().map(|reader| owner(&reader.owner))))
        .right("Last checkpoint", |(_, part)| written(part.saved))
        .render(context, "");
    html! {
        (card(show(group.name.as_bytes()), refresh(), about))
        (card("Members", html! {}, members))
        (card("Parts", html! {}, parts))
    }
}
