//! The console's Shards page: the shard list with unhealthy shards first, shard details, and forms to move a replica,
//! split a shard and transfer leadership.

use kv_proto::ids::SYSTEM_SHARD;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::admin::v1::{Action, ActionState, Replica, ReplicaRole, Shard, ShardListing};
use kv_view::actions::{kind_name, state_name};
use kv_view::human;
use kv_view::shards::{self, ShardState, ShardView, lag_of, leader_of, range, role, worst_lag};
use maud::{Html, html};

use super::PageResult;
use super::context::PageContext;
use super::form::{Form, button, chosen};
use super::nodes;
use super::parts::{Tone, ago, card, facts, filter, known, node_link, shard_link, state};
use super::table::Table;
use crate::problem::{Problem, refused};
use crate::summary::Summary;

const ACTIONS_SHOWN: usize = 8;
pub(super) const UNAVAILABLE: &str = "unavailable";
pub(super) const UNDER_REPLICATED: &str = "under-replicated";

pub(super) fn condition(listing: &ShardListing, summary: &Summary) -> (Tone, &'static str) {
    let state = summary.assessment.state(listing);
    let tone = match state {
        ShardState::Serving => Tone::Good,
        ShardState::Asleep => Tone::Calm,
        ShardState::Creating => return (Tone::Warn, state.name()),
        ShardState::ReadOnly | ShardState::NoLeader | ShardState::NoQuorum => return (Tone::Bad, state.name()),
    };
    let sick = || (!summary.assessment.sick_holders(listing).is_empty()).then_some("replica sick");
    let down = || shards::has_down_replica(listing).then_some("replica down");
    shards::weakness(listing).or_else(sick).or_else(down).map_or((tone, state.name()), |defect| (Tone::Warn, defect))
}

/// Renders a shard's condition as a badge.
pub(super) fn badge(listing: &ShardListing, summary: &Summary) -> Html {
    let (tone, word) = condition(listing, summary);
    state(tone, word)
}

/// Classifies a shard. An under-replicated shard is available, but has fewer running voters than it should.
pub(super) fn health(listing: &ShardListing, summary: &Summary) -> &'static str {
    let lacks_voters = |shard: &Shard| {
        let voters = || shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter);
        let works = |voter: &&Replica| !summary.assessment.hung_nodes.contains(&voter.node_id);
        let running = voters().filter(works).filter_map(|voter| shards::status_of(listing, voter));
        let running = running.filter(|status| !status.quarantined);
        let keyspace = summary.facts.keyspaces.iter().find(|keyspace| keyspace.keyspace_id == shard.keyspace_id);
        let configured = keyspace.map_or(0, |keyspace| keyspace.replicas as usize);
        !shard.creating && running.count() < shards::empty_voters(listing).len() + configured.max(voters().count())
    };
    if condition(listing, summary).0 == Tone::Bad {
        UNAVAILABLE
    } else if listing.shard.as_ref().is_some_and(lacks_voters) {
        UNDER_REPLICATED
    } else {
        "healthy"
    }
}

fn buttons(context: &PageContext, shard: &Shard) -> Html {
    let is_etcd = context.summary().is_ok_and(|summary| {
        summary.facts.keyspaces.iter().any(|one| one.keyspace_id == shard.keyspace_id && one.etcd.is_some())
    });
    let id = shard.shard_id;
    html! {
        @if id != SYSTEM_SHARD.0 && !is_etcd { (button("Split", "shard/split", id)) }
        (button("Move", "shard/move", id))
        (button("Transfer", "shard/transfer", id))
    }
}

fn replicas(listing: &ShardListing, shard: &Shard) -> Html {
    let mut replicas: Vec<_> = shard.replicas.iter().map(|replica| (replica.node_id, role(listing, replica))).collect();
    replicas.sort_unstable();
    html! { @for (node, role) in replicas { a.square.(role) href={ "nodes?node=" (node) } title=(role) { (node) } } }
}

pub(super) fn page(context: &PageContext) -> PageResult {
    let summary = context.summary()?;
    let word = context.text("q").trim();
    let mut rows: Vec<_> =
        summary.facts.shards.iter().filter_map(|listing| Some((listing, listing.shard.as_ref()?))).collect();
    if let Some((listing, shard)) = rows.iter().find(|(_, shard)| Some(shard.shard_id) == context.number("shard")) {
        return Ok(one(listing, shard, summary, context));
    }
    let title = human::count(rows.len(), "shard");
    rows.retain(|(listing, shard)| {
        listing.keyspace.contains(word)
            || condition(listing, summary).1.contains(word)
            || health(listing, summary) == word
            || word.parse() == Ok(shard.shard_id)
    });
    // Hibernated shards sort like healthy ones, so that a row does not move when its shard hibernates.
    rows.sort_by_cached_key(|(listing, shard)| (condition(listing, summary).0.min(Tone::Good), &shard.start));
    let table = Table::new("shards", rows)
        .text("Shard", |(_, shard)| shard_link(shard.shard_id))
        .text("State", |(listing, _)| badge(listing, summary))
        .text("Keyspace", |(listing, _)| listing.keyspace.clone())
        .text("Range", |(_, shard)| range(shard, &summary.kinds))
        .text("Nodes (leader highlighted)", |(listing, shard)| replicas(listing, shard))
        .number("Requests/s", human::grouped, |(listing, _)| {
            Some(leader_of(listing)?.load.map_or(0, |load| human::whole(load.reads + load.writes)))
        })
        .number("Lag", human::grouped, |(listing, _)| worst_lag(listing))
        .number("Size", human::size_on_disk, |(listing, _)| Some(leader_of(listing)?.data_bytes))
        .buttons(context.may(Verb::Operate), |(_, shard)| buttons(context, shard));
    Ok(html! {
        (card(title, filter(context, "ID, keyspace or state"), table.render(context, "No shard matches.")))
        (actions(summary.facts.actions.iter().collect(), context))
    })
}

fn one(listing: &ShardListing, shard: &Shard, summary: &Summary, context: &PageContext) -> Html {
    let view = ShardView::of(listing, &summary.kinds);
    let about = facts(&[
        ("State", badge(listing, summary)),
        ("Keyspace", html! { (view.keyspace) }),
        ("Range", html! { (range(shard, &summary.kinds)) }),
        ("Term", known(view.term)),
        ("Epoch", html! { (view.epoch) }),
    ]);
    let sick = summary.assessment.sick_holders(listing);
    let replicas = Table::new("replicas", view.replicas)
        .text("Node", |replica| node_link(replica.node))
        .text("Role", |replica| match replica.empty {
            _ if sick.contains(&replica.node) => state(Tone::Bad, format!("{}, sick", replica.role)),
            None => state(Tone::Bad, &replica.role),
            Some(true) => state(Tone::Warn, "empty"),
            Some(false) => state(Tone::Good, &replica.role),
        })
        .number("Last index", human::grouped, |replica| replica.last_index)
        .number("Applied index", human::grouped, |replica| replica.applied_index)
        .number("Lag", human::grouped, |replica| lag_of(listing, replica.replica))
        .number("Size", human::size_on_disk, |replica| replica.data_bytes);
    let controls = html! { @if context.may(Verb::Operate) { (buttons(context, shard)) } };
    html! {
        (card(format!("Shard {}", view.shard), controls, about))
        (card("Replicas", html! {}, replicas.render(context, "")))
        (actions(summary.facts.actions.iter().filter(|action| action.shard_id == view.shard).collect(), context))
    }
}

fn actions(mut actions: Vec<&Action>, context: &PageContext) -> Html {
    let runs = |action: &Action| action.state() == ActionState::Running;
    actions.sort_by_key(|action| std::cmp::Reverse((runs(action), action.action_id)));
    let tone = |action: &Action| match action.state() {
        ActionState::Done => Tone::Good,
        ActionState::Failed => Tone::Bad,
        ActionState::Running | ActionState::Cancelled | ActionState::Unspecified => Tone::Calm,
    };
    let table = Table::new("actions", actions)
        .rows_max(ACTIONS_SHOWN)
        .text("Shard", |action| shard_link(action.shard_id))
        .text("State", |action| state(tone(action), state_name(action.state())))
        .text("Action", |action| {
            html! {
                (kind_name(action.kind()))
                @if action.from_node_id != 0 { " from node " (action.from_node_id) }
                @if action.to_node_id != 0 { " to node " (action.to_node_id) }
            }
        })
        .prose("Progress", |action| {
            known((action.state() != ActionState::Done).then(|| format!("{} %, {}", action.percent, action.progress)))
        })
        .prose("Reason", |action| action.reason.clone())
        .right("Started", |action| ago(action.started_ms))
        .buttons(
            context.may(Verb::Operate),
            |action| html! { @if runs(action) { (button("Cancel", "shard/cancel", action.action_id)) } },
        );
    card("Recent actions", html! {}, table.render(context, "No recent actions."))
}

pub(super) fn form(verb: &str, context: &PageContext) -> Result<Option<Form>, Problem> {
    let summary = context.summary()?;
    let id = context.number("id").unwrap_or(0);
    if verb == "cancel" {
        return Ok(Some(
            Form::new(
                format!("Cancel action {id}"),
                format!("POST /v1/actions/{id}/cancel"),
                "The action will stop before its next step.",
            )
            .dry_run(),
        ));
    }
    let Some(listing @ ShardListing { shard: Some(shard), .. }) = summary.shard(id) else { return Ok(None) };
    let (leader, size) = leader_of(listing).map_or((0, 0), |leader| (leader.node_id, leader.data_bytes));
    let named = |node: u64| (node, format!("node {node}"));
    let holders = || shard.replicas.iter().map(|replica| replica.node_id);
    let form = match verb {
        "move" => {
            let answering =
                nodes::rows(summary).into_iter().filter(|row| row.tone != Tone::Bad).map(|row| row.node.node_id);
            let others: Vec<_> = answering.filter(|node| holders().all(|holder| holder != *node)).map(named).collect();
            if others.is_empty() {
                return Err(refused("every healthy node already has a replica of this shard: add a node first"));
            }
            let description = html! {
                "The shard's data (" (human::size_on_disk(size)) ") and its log are copied to " (chosen("to_node")) ". Once caught up, the new replica becomes a voter and "
                (chosen("from_node")) " drops its replica. The shard stays available throughout."
            };
            Form::new(format!("Move shard {id}"), format!("POST /v1/shards/{id}/move"), description)
                .choice("From", "from_node", holders().map(named))
                .choice("To", "to_node", others)
                .dry_run()
        }
        "split" => Form::new(
            format!("Split shard {id}"),
            format!("POST /v1/shards/{id}/split"),
            "The shard will be split in two. No data is moved.",
        )
        .optional("First key of the new shard", "at", "the middle")
        .dry_run(),
        "transfer" => {
            let voters = shard
                .replicas
                .iter()
                .filter(|replica| replica.role() == ReplicaRole::Voter && replica.node_id != leader);
            if voters.clone().next().is_none() {
                return Err(refused("this shard has no other voter"));
            }
            let description =
                html! { "Leadership will be transferred to " (chosen("to_node")) ". Writes wait until it is elected." };
            Form::new(
                format!("Transfer the leadership of shard {id}"),
                format!("POST /v1/shards/{id}/transfer-leader"),
                description,
            )
            .choice("To", "to_node", voters.map(|replica| named(replica.node_id)))
        }
        _ => return Ok(None),
    };
    // The epoch makes the request fail if the shard has changed since the form was opened.
    Ok(Some(form.fixed("epoch", shard.epoch)))
}
