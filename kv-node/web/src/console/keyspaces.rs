//! The console's Keyspaces page: list, create and delete keyspaces, and switch their fast failover.

use std::collections::BTreeMap;

use kv_proto::ids::SYSTEM_KEYSPACE;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::admin::v1::Keyspace;
use kv_proto::pb::v1::KeyspaceIdentity;
use kv_view::human;
use kv_view::keyspaces::{shown_fast_failover, shown_kind, shown_state};
use kv_view::shards::leader_of;
use maud::{Html, html};

use super::PageResult;
use super::context::PageContext;
use super::form::{Form, button, chosen};
use super::parts::{Tone, card, seconds, state};
use super::table::Table;
use crate::url;

/// The default sends no value, so that it also works before an upgrade is finished.
const INITIAL_FAILOVER: [(Option<bool>, &str); 2] =
    [(None, "the cluster's default"), (Some(false), "off: faster lease reads")];

pub(super) fn page(context: &PageContext) -> PageResult {
    let summary = context.summary()?;
    let may = context.may(Verb::Manage);
    let mut sums = BTreeMap::<&str, (u64, u64)>::new();
    for listing in &summary.facts.shards {
        let (shards, bytes) = sums.entry(&listing.keyspace).or_default();
        *shards += 1;
        *bytes += leader_of(listing).map_or(0, |leader| leader.data_bytes);
    }
    let table =
        Table::new("keyspaces", summary.facts.keyspaces.iter().filter(|one| one.keyspace_id != SYSTEM_KEYSPACE.0))
            .text("Name", |one| html! { a href={ "keys?keyspace=" (url::encode(&one.name)) } { (one.name) } })
            .text("State", |one| {
                let (word, is_ready) = shown_state(one);
                state(if is_ready { Tone::Good } else { Tone::Warn }, word)
            })
            .text("Kind", |one| shown_kind(one))
            .number("Shards", human::grouped, |one| Some(sums.get(one.name.as_str())?.0))
            .right("Replicas", |one| one.replicas)
            .number("Size on disk", human::size_on_disk, |one| Some(sums.get(one.name.as_str())?.1))
            .right("Retention", |one| seconds(one.retention_seconds))
            .text("Fast failover", |one| shown_fast_failover(one))
            .buttons(may, |one| {
                html! {
                    (button_of("Failover mode", "failover", one))
                    (button_of("Delete", "delete", one))
                }
            });
    let new = html! {
        @if may { (button("New keyspace", "keyspace/new", "")) (button("New etcd keyspace", "keyspace/etcd", "")) }
    };
    Ok(card(human::count(context.keyspaces().count(), "keyspace"), new, table.render(context, "No keyspaces yet.")))
}

/// Renders a button whose form changes the listed keyspace, and no later one of its name.
fn button_of(label: &str, verb: &str, keyspace: &Keyspace) -> Html {
    let KeyspaceIdentity { id, generation } = keyspace.identity();
    let form = format!("keyspace/{verb}?id={}&keyspace_id={id}&generation={generation}", url::encode(&keyspace.name));
    html! { button data-form=(form) { (label) } }
}

pub(super) fn form(verb: &str, context: &PageContext) -> Option<Form> {
    let name = context.text("id");
    let form = match verb {
        "new" => {
            Form::new("New keyspace", "POST /v1/keyspaces", html! { "Keyspace " (chosen("name")) " will be created." })
                .required("Name", "name")
                .choice("Kind", "kind", [("hash", "hash: spread evenly"), ("range", "range: kept in order")])
                .number("Replicas", "replicas", "the cluster's default")
                .choice(
                    "Keep overwritten versions",
                    "retention_seconds",
                    [(0, "off"), (3600, "an hour"), (86_400, "a day")],
                )
                .choice("Fast failover", "fast_failover", INITIAL_FAILOVER)
        }
        "etcd" => {
            let effect = html! { "The etcd keyspace " (chosen("name")) " will be created, with one shard." };
            Form::new("New etcd keyspace", "POST /v1/keyspaces", effect)
                .required("Name", "name")
                .fixed("etcd", true)
                .number("Replicas", "replicas", "the cluster's default")
                .choice("Keep overwritten versions", "retention_seconds", [(3600, "an hour"), (86_400, "a day")])
                .choice("Fast failover", "fast_failover", INITIAL_FAILOVER)
        }
        "failover" => Form::new(
            format!("Failover mode of keyspace {name}"),
            format!("PATCH /v1/keyspaces/{}", url::encode(name)),
            "With fast failover, a crashed leader is replaced at once, and lease reads take a quorum round.",
        )
        .choice("Fast failover", "fast_failover", [(true, "on"), (false, "off")]),
        "delete" => Form::new(
            format!("Delete keyspace {name}"),
            format!("DELETE /v1/keyspaces/{}", url::encode(name)),
            "All keys in this keyspace will be deleted.",
        )
        .required("Keyspace name, to confirm", "confirm")
        .irreversible(),
        _ => return None,
    };
    let identity = ["keyspace_id", "generation"].into_iter().filter_map(|field| Some((field, context.number(field)?)));
    Some(identity.fold(form, |form, (field, value)| form.fixed(field, value)).dry_run())
}
