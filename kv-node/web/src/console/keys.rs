//! The console's Keys page: browse, search, view, edit and watch keys.
//!
//! Invariants:
//! - Keys are scanned only when the user opens the page, submits a search or follows a link.
//! - Lists and counts omit internal rows, unless the user asks for them or a notice says that they are included.
//! - Edits and deletes are conditional on the version that the form showed.
//! - A value that a browser would alter is edited in base64.

mod start;
mod tree;
mod json;
mod redis_values;

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use futures::future::join_all;
use kv_proto::errors::ServiceError;
use kv_proto::ids::LeaseId;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::etcd::shard::call::Kind as CallKind;
use kv_proto::pb::v1::{KeyValue, ListRoutesRequest, ListRoutesResponse, ScanRequest};
use kv_proto::redis_rows::{HEADS_END, collection_type, user_key};
use kv_proto::timestamp::Timestamp;
use kv_view::etcd_store::StoreView;
use kv_view::text::{shorten, show, utf8};
use kv_view::{human, kubernetes};
use maud::{Html, html};

use self::redis_values::RedisValue;
use super::PageResult;
use super::context::PageContext;
use super::form::{Form, chosen};
use super::parts::{
    CHARS_SHOWN, brief_name, card, clock, empty, facts, key_labels, keyspace_choice, known, refresh, refusal, tabs,
};
use super::scan::{read_page, size_of_entries};
use super::table::Table;
use crate::problem::{Problem, invalid};
use crate::rest::keys;
use crate::url;

const PAGE_KEYS: u8 = 100;
/// With `rows=all` in the query, lists and counts include internal rows.
const ALL_ROWS: &str = "all";
/// The most Redis values that one page reads concurrently.
const READS_AT_ONCE: usize = 25;
/// Replaces the elements of a collection in a keyspace that serves no Redis commands.
const COPIED_COLLECTION: &str =
    "This keyspace is a copy of a Redis database. To read the value, export it and import it into a Redis database.";

/// Returns whether the keyspace is a Redis database or a copy of one.
fn is_redis(context: &PageContext) -> bool {
    context.call.holds_redis_rows(context.keyspace())
}

/// Returns the type of a Redis collection. Its row is the root of a tree that only Redis commands can read and write.
fn collection(context: &PageContext, entry: &KeyValue) -> Option<&'static str> {
    collection_type(&entry.value).filter(|_| is_redis(context))
}

/// Guesses a value's format for display. The cluster stores only bytes.
fn kind(value: &[u8]) -> &'static str {
    let is_json = || serde_json::from_slice::<serde::de::IgnoredAny>(value).is_ok();
    match value.trim_ascii().first() {
        _ if kubernetes::summary(value).is_some() => "Kubernetes",
        _ if value.contains(&0) || std::str::from_utf8(value).is_err() => "binary",
        Some(b'{' | b'[') if is_json() => "JSON",
        Some(b'-' | b'0'..=b'9') if is_json() => "number",
        _ => "text",
    }
}

/// Returns the start of a value.
pub(super) fn brief(bytes: &[u8]) -> String {
    let shown = match std::str::from_utf8(bytes) {
        Ok(text) => show(shorten(text, CHARS_SHOWN).as_bytes()),
        Err(_) => bytes.iter().take(CHARS_SHOWN).fold("hex:".to_owned(), |text, byte| text + &format!("{byte:02x}")),
    };
    shorten(&shown, CHARS_SHOWN)
}

fn expiry(entry: &KeyValue) -> Html {
    match (entry.ttl_ms, entry.lease_id) {
        (None, 0) => html! { span.dim { "never" } },
        (Some(ms), 0) => html! { "in " (human::left(Duration::from_millis(ms))) },
        (_, lease) => html! { "with lease " (LeaseId(lease).to_string()) },
    }
}

pub(super) async fn page(context: &PageContext) -> PageResult {
    let context = &start::choose(context).await;
    let content = content(context).await.unwrap_or_else(|problem| refusal(&problem));
    Ok(html! {
        form.bar role="search" {
            (keyspace_choice(context))
            input type="search" name="prefix" value=(context.text("prefix")) placeholder="Key prefix" aria-label="Prefix";
            input type="search" name="pattern" value=(context.text("pattern")) placeholder="Pattern, such as user:*:cart" aria-label="Pattern";
            @if shows_internal_rows(context) { input type="hidden" name="rows" value=(ALL_ROWS); }
            button.primary { "Find" }
        }
        (content)
    })
}

fn shows_internal_rows(context: &PageContext) -> bool {
    context.text("rows") == ALL_ROWS
}

/// Returns the scan for the prefix and the pattern in the URL.
fn search(context: &PageContext) -> ScanRequest {
    let parameter = |name| Bytes::copy_from_slice(context.bytes(name).unwrap_or_default());
    let prefix = parameter("prefix");
    // End before each slot's internal rows, so that they fill no pages.
    let end = Bytes::from_static(if is_redis(context) && prefix.is_empty() { HEADS_END } else { b"" });
    ScanRequest {
        prefix,
        end,
        pattern: parameter("pattern"),
        page_size: PAGE_KEYS.into(),
        user_keys_only: !shows_internal_rows(context),
        ..Default::default()
    }
}

/// Returns a link to the current search with another prefix.
fn search_link(context: &PageContext, prefix: &[u8]) -> String {
    let pattern = url::encode(context.bytes("pattern").unwrap_or_default());
    let rows = if shows_internal_rows(context) { ALL_ROWS } else { "" };
    format!(
        "?keyspace={}&prefix={}&pattern={pattern}&rows={rows}",
        url::encode(context.keyspace()),
        url::encode(prefix)
    )
}

fn may_read(context: &PageContext, keyspace: u32, prefix: &[u8]) -> bool {
    context.grants(Verb::Read, keyspace).any(|grant| prefix.starts_with(&grant.prefix))
}

/// Counts one page of the search. The script adds up the pages, so a count stops when the user leaves.
pub(super) async fn count(context: &PageContext) -> Result<serde_json::Value, Problem> {
    let cursor = URL_SAFE_NO_PAD.decode(context.text("cursor")).map_err(|_| ServiceError::CursorMismatch)?.into();
    let scan = ScanRequest { cursor, count_only: true, keys_only: true, ..search(context) };
    let page = read_page(&context.call, context.keyspace(), &scan).await?;
    let count = page.count.unwrap_or(page.entries.len() as u64);
    Ok(serde_json::json!({ "count": count, "cursor": URL_SAFE_NO_PAD.encode(page.cursor) }))
}

/// Renders links to the prefixes that a limited user may read.
fn readable_prefixes(context: &PageContext, keyspace: u32) -> Html {
    let prefixes: BTreeSet<_> = context.grants(Verb::Read, keyspace).map(|grant| &grant.prefix).collect();
    let names: Vec<_> = prefixes.iter().map(|prefix| show(prefix)).collect();
    html! { @if !may_read(context, keyspace, b"") { p.dim {
        "You may read the keys that begin with"
        @for (prefix, label) in prefixes.iter().zip(key_labels(&names, CHARS_SHOWN)) {
            " " a href=(search_link(context, prefix)) { code { (label) } }
        }
    } } }
}

/// Renders the figures of an etcd keyspace. Its watchers need the observe permission.
async fn etcd_store(context: &PageContext) -> Html {
    let reply = context.call.read_etcd(context.keyspace(), CallKind::Status(true).into()).await;
    let nodes = context.summary().map(|summary| summary.facts.nodes.as_slice()).unwrap_or_default();
    let store = StoreView::of(context.keyspace(), reply.as_ref().ok(), nodes);
    let figures: Vec<_> = store.facts().into_iter().map(|(label, text)| (label, html! { (text) })).collect();
    let links =
        html! { a href={ "locks?keyspace=" (url::encode(context.keyspace())) } { "Locks and elections" } (refresh()) };
    html! { @if let Err(problem) = &reply { (refusal(problem)) } (card("etcd store", links, facts(&figures))) }
}

async fn content(context: &PageContext) -> PageResult {
    let call = &context.call;
    let keyspace = context.keyspace();
    // Opening the page must not add a denial to the audit log, so this repeats the node's rule for routes.
    if context.grants_here(Verb::Read).chain(context.grants_here(Verb::Write)).next().is_none() {
        let who = format!("user {:?}", context.caller()?.name);
        return Err(ServiceError::PermissionDenied { who, what: format!("read keyspace {keyspace:?}") }.into());
    }
    let routes = call.read(keyspace, |header| ListRoutesRequest { header }).await?;
    let id = routes.keyspace_id;
    if let Some(key) = context.bytes("key") {
        let entry = keys::entry(call, keyspace, &Bytes::copy_from_slice(key), None).await?;
        let details = one(context, &entry).await?;
        let title = html! { code { (show(&name(context, &entry))) } };
        return Ok(html! { (card(title, buttons(context, id, &entry), details)) (watch(context, "key", key)) });
    }
    let prefix = context.bytes("prefix").unwrap_or_default();
    let first_prefix = start::first_readable_prefix(context, keyspace);
    let is_start = first_prefix.is_none_or(|first| first == prefix) && context.text("cursor").is_empty();
    let store = if routes.is_etcd && is_start {
        etcd_store(context).await
    } else {
        html! {}
    };
    if first_prefix.is_none() {
        let denial = empty("You may not read the keys of this keyspace.");
        return Ok(html! { (store) (card(keyspace, new_button(context, id), denial)) });
    }
    let keys = browse_any_release(context, &routes, prefix).await.unwrap_or_else(|problem| refusal(&problem));
    Ok(html! { (store) (readable_prefixes(context, id)) (keys) })
}

/// Returns the query that names a key.
fn key_query(context: &PageContext, entry: &KeyValue) -> String {
    format!("?keyspace={}&key={}", url::encode(context.keyspace()), url::encode(&entry.key))
}

fn may_write(context: &PageContext, keyspace: u32) -> bool {
    context.grants(Verb::Write, keyspace).next().is_some()
}

fn new_button(context: &PageContext, keyspace: u32) -> Html {
    let form = format!("key/new?keyspace={}", url::encode(context.keyspace()));
    html! { @if may_write(context, keyspace) { button data-form=(form) { "New key" } } }
}

fn buttons(context: &PageContext, keyspace: u32, entry: &KeyValue) -> Html {
    let query = key_query(context, entry);
    html! {
        @if context.grants(Verb::Write, keyspace).any(|grant| entry.key.starts_with(&grant.prefix)) {
            @if collection(context, entry).is_none() { button data-form={ "key/edit" (query) } { "Edit" } }
            button data-form={ "key/delete" (query) } { "Delete" }
        }
    }
}

/// Like [`browse`], but lists all rows while a node of an older release cannot omit the internal ones.
async fn browse_any_release(context: &PageContext, routes: &ListRoutesResponse, prefix: &[u8]) -> PageResult {
    let is_refused = |problem: &Problem| matches!(problem.0.cause, Some(ServiceError::Refused { .. }));
    let browsed = browse(context, routes, prefix).await;
    if shows_internal_rows(context) || !browsed.as_ref().is_err_and(is_refused) {
        return browsed;
    }
    let mut context = context.clone();
    context.set("rows", ALL_ROWS.as_bytes());
    let keys = browse(&context, routes, prefix).await?;
    Ok(
        html! { p.notice.warn { "Internal rows are included, because a node of an older release cannot omit them." } (keys) },
    )
}

/// Renders the prefix tree, and one page of the keys with `prefix`.
async fn browse(context: &PageContext, routes: &ListRoutesResponse, prefix: &[u8]) -> PageResult {
    let id = routes.keyspace_id;
    // The tree comes first, so that no uncharged values wait for its scans.
    let tree = tree::render(context, routes, prefix).await?;
    let (mut entries, cursor) =
        keys::page(&context.call, context.keyspace(), search(context), context.text("cursor")).await?;
    // These rows hold the elements of collections.
    entries.retain(|entry| !(is_redis(context) && user_key(&entry.key).is_none()));
    entries.sort_by(|one, other| one.key.cmp(&other.key));
    let title = human::count(entries.len(), "key") + if cursor.is_some() { ", and there may be more" } else { "" };
    let mut summaries = HashMap::new();
    for entries in entries.chunks(READS_AT_ONCE) {
        let reads: Vec<_> = entries.iter().map(|entry| summary(context, entry)).collect();
        summaries.extend(join_all(reads).await);
    }
    let types = types(context, &entries).await?;
    let table = Table::new("keys", entries)
        .rows_max(PAGE_KEYS.into())
        .key(
            "Key",
            |entry| show(&name(context, entry)),
            |entry, key| html! { a href=(key_query(context, entry)) { code { (key) } } },
        )
        .text("Type", |entry| known(types.get(&entry.key)))
        .prose("Value", |entry| match summaries.get(&entry.key).and_then(|summary| summary.preview.as_ref()) {
            Some(preview) => html! { code { (preview) } },
            None => html! { a href=(key_query(context, entry)) { "Show" } },
        })
        .right("Size", |entry| known(summaries.get(&entry.key).and_then(|summary| summary.size.as_ref())))
        .right("Expires", expiry)
        .buttons(may_write(context, id), |entry| buttons(context, id, entry))
        .render(
            context,
            if cursor.is_some() {
                "No matches so far. Continue on the next page."
            } else if context.text("pattern").is_empty() {
                "No keys have this prefix."
            } else {
                "No keys match. A pattern must match the whole key: try *text*."
            },
        );
    let (rows, toggle) =
        if shows_internal_rows(context) { ("", "Hide internal rows") } else { (ALL_ROWS, "Show internal rows") };
    let more = html! {
        @if let Some(cursor) = cursor { a href=(context.with(&[("cursor", &cursor)])) { "Next page" } }
        a href=(context.with(&[("rows", rows), ("cursor", "")])) title="The rows of leases, locks, consumer groups and replication" { (toggle) }
        (new_button(context, id))
    };
    Ok(html! { (watch(context, "prefix", prefix)) div.browser { (tree) (card(title, more, table)) } })
}

/// Returns the type of each key. Recognising JSON parses the whole value.
async fn types(context: &PageContext, entries: &[KeyValue]) -> Result<HashMap<Bytes, &'static str>, Problem> {
    let owned = entries.to_vec();
    let classify = move |context: &PageContext| {
        let type_of = |entry: &KeyValue| collection(context, entry).unwrap_or_else(|| kind(&entry.value));
        owned.iter().map(|entry| (entry.key.clone(), type_of(entry))).collect()
    };
    context.render_entries(size_of_entries(entries), classify).await
}

/// Returns a key as its client wrote it. A Redis database escapes the empty key and keys that begin with the byte 255.
fn name(context: &PageContext, entry: &KeyValue) -> Bytes {
    user_key(&entry.key).filter(|_| is_redis(context)).unwrap_or_else(|| entry.key.clone())
}

/// A value in the list of keys. If a part could not be read, the key's own page shows the error.
struct ValueSummary {
    preview: Option<String>,
    size: Option<String>,
}

async fn summary(context: &PageContext, entry: &KeyValue) -> (Bytes, ValueSummary) {
    let summary = match RedisValue::of(context, entry) {
        Some(value) => ValueSummary {
            size: value.size().await.ok(),
            preview: value.preview().await.map(|line| shorten(&line, CHARS_SHOWN)),
        },
        None if collection(context, entry).is_some() => ValueSummary { preview: None, size: None },
        None => ValueSummary {
            preview: Some(kubernetes::summary(&entry.value).unwrap_or_else(|| brief(&entry.value))),
            size: Some(human::size(entry.value.len() as u64)),
        },
    };
    (entry.key.clone(), summary)
}

async fn one(context: &PageContext, entry: &KeyValue) -> PageResult {
    let types = types(context, std::slice::from_ref(entry)).await?;
    let (size, content) = match RedisValue::of(context, entry) {
        Some(value) => (value.size().await.ok(), value.content().await.unwrap_or_else(|problem| refusal(&problem))),
        None if collection(context, entry).is_some() => (None, empty(html! { (COPIED_COLLECTION) })),
        None => {
            let value = entry.value.clone();
            let content = context.render_entries(value.len(), move |context| whole_value(context, &value)).await?;
            (Some(human::size(entry.value.len() as u64)), content)
        }
    };
    Ok(html! {
        (facts(&[
            ("Type", known(types.get(&entry.key))),
            ("Size", known(size)),
            ("Expires", expiry(entry)),
            ("Written", clock(Timestamp(entry.commit_timestamp).millis(), "full")),
            ("Version", html! { (entry.commit_timestamp) }),
        ]))
        (content)
    })
}

/// Renders a value, with JSON indented and a Kubernetes object summarised unless the user has asked for the stored bytes.
fn whole_value(context: &PageContext, value: &[u8]) -> Html {
    if let Some(summary) = kubernetes::summary(value) {
        let text = if context.text("view") == "raw" { show(value) } else { summary };
        return html! { (tabs(context, "view", &[("summary", "Summary"), ("raw", "Raw")])) pre.value { (text) } };
    }
    let indented = utf8(value).filter(|_| kind(value) == "JSON").and_then(|text| json::indent(&text));
    let views =
        html! { @if indented.is_some() { (tabs(context, "view", &[("indented", "Indented"), ("raw", "Raw")])) } };
    let text =
        indented.filter(|_| context.text("view") != "raw").or_else(|| plain(value)).unwrap_or_else(|| show(value));
    html! { (views) pre.value { "\n" (text) } }
}

/// Returns the value as text if it survives a round trip through a browser unchanged.
fn plain(value: &[u8]) -> Option<String> {
    utf8(value).filter(|text| !text.contains(['\r', '\0']))
}

fn watch(context: &PageContext, by: &str, bytes: &[u8]) -> Html {
    let path =
        format!("/v1/keyspaces/{}/watch?{by}={}&summaries=true", url::encode(context.keyspace()), url::encode(bytes));
    html! { section.card data-keep=(path) {
        header { h2 { "Changes" } span.dim #watching {} div.beside { button data-watch=(path) { "Watch" } } }
        ol #changes role="log" data-redis[is_redis(context)] {}
    } }
}

pub(super) async fn form(verb: &str, context: &PageContext) -> Result<Option<Form>, Problem> {
    // A batch carries its key in the body. In a URL, the browser would resolve a key such as ".." as a path segment.
    let request = format!("POST /v1/keyspaces/{}/batch", url::encode(context.keyspace()));
    let Some(key) = context.bytes("key") else {
        let description =
            html! { (chosen("operations.0.key conditions.0.key")) " will be created, unless it already exists." };
        let form = Form::new("New key", request, description)
            .on_conflict("This key already exists.")
            .required("Key", "operations.0.key conditions.0.key")
            .fixed("conditions.0.exists", false);
        return Ok(Some(value(form, b"").optional("Expires in", "operations.0.ttl", "never, or a TTL such as 30m")));
    };
    let entry = keys::entry(&context.call, context.keyspace(), &Bytes::copy_from_slice(key), None).await?;
    let verb = verb.to_owned();
    context.render_entries(entry.value.len(), move |context| change_form(&verb, context, &request, &entry)).await?
}

fn change_form(verb: &str, context: &PageContext, request: &str, entry: &KeyValue) -> Result<Option<Form>, Problem> {
    let key = &*entry.key;
    let form = |title, done| {
        let description = html! { b { (show(key)) } " will be " (done) ", unless another client changes it first." };
        Form::new(format!("{title} {}", brief_name(key)), request, description)
            .on_conflict("Another client has changed or deleted this key. Close this dialog and reload the key.")
            .fixed("operations.0.key_base64 conditions.0.key_base64", STANDARD.encode(key))
            .fixed("conditions.0.version", entry.commit_timestamp.to_string())
    };
    Ok(match verb {
        "delete" => Some(form("Delete", "deleted").fixed("operations.0.op", "del").irreversible()),
        "edit" if LeaseId::of_key(key).is_some() => {
            return Err(invalid(
                "key",
                "is a lease, which only its holder can write: delete the key to revoke the lease",
            ));
        }
        "edit" if collection(context, entry).is_some() => {
            return Err(invalid("key", "is a Redis collection or long string: change it with a Redis client"));
        }
        "edit" if entry.lease_id != 0 => Some(
            value(form("Edit", "written"), &entry.value)
                .fixed("operations.0.lease", LeaseId(entry.lease_id).to_string()),
        ),
        "edit" => {
            let left = entry.ttl_ms.map(|ms| kv_proto::duration::format(Duration::from_secs(ms.div_ceil(1000))));
            let ttl = html! {
                input name="operations.0.ttl" value=[left] placeholder="never, or a TTL such as 30m" data-empty="never"
                    data-kept=[(entry.expires_ms != 0).then_some(entry.expires_ms)] data-kept-as="operations.0.expires_ms";
            };
            Some(value(form("Edit", "written"), &entry.value).field("Expires in", ttl))
        }
        _ => None,
    })
}

fn value(form: Form, before: &[u8]) -> Form {
    let (label, name, text) = match plain(before) {
        Some(text) => ("Value", "operations.0.value", text),
        None => ("Value in base64", "operations.0.value_base64", STANDARD.encode(before)),
    };
    // HTML drops the first line break.
    form.field(label, html! { textarea name=(name) rows="7" data-before { "\n" (text) } })
}
