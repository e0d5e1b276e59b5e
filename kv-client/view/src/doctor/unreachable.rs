//! The rule about a node that does not answer: since when, what that costs, what the cluster will do about it by itself or why
//! it cannot, and what a person can do.
//!
//! Not here: rules about nodes that answer (nodes), about shards that suffer (shards).

use std::time::Duration;

use kv_proto::limits::REPLICAS_ROOM;
use kv_proto::pb::admin::v1::{NodeSilence, NodeState, ReplicaRole, ShardListing};

use super::shards::is_unavailable;
use super::{Finding, Picture, Severity, finding, replicas_of};
use crate::human;

pub(super) fn finding_of(picture: &Picture<'_>, id: u64) -> Finding {
    if picture.nodes.values().any(|(_, status)| status.is_some_and(|status| status.given_up_node_ids.contains(&id))) {
        return given_up(picture, id);
    }
    let because = reason(picture, id);
    let shards = voted_on(picture, id);
    let ids: Vec<u64> = shards.iter().filter_map(|listing| Some(listing.shard.as_ref()?.shard_id)).collect();
    let consequence = consequence(&shards);
    let node = picture.nodes.get(&id).map(|(node, _)| *node);
    let is_lost = node.is_some_and(|node| node.state() == NodeState::Lost);
    let silence = node.and_then(|node| node.silence);
    let (problem, verb) = match silence {
        _ if is_lost => ("node-lost", "has lost its data".to_owned()),
        Some(silence) => {
            ("node-down", format!("has not answered for {}", human::age(picture.facts.now_ms, silence.since_ms)))
        }
        None => ("node-down", "does not answer".to_owned()),
    };
    let outlook = silence.filter(|_| !is_lost).and_then(|silence| outlook(picture, id, &shards, silence));
    let outlook = outlook.map(|outlook| format!(". {outlook}")).unwrap_or_default();
    let what = format!("{} {verb}{because}: {consequence}{outlook}", picture.name(id));
    let severity = if ids.is_empty() { Severity::Warning } else { Severity::Critical };
    let (when, start) = picture.start(id);
    let found = finding(severity, problem, format!("node {id}"), what).help_if(!is_lost, when, start);
    let remove = format!("kvctl node remove {id} --force not-drained");
    if !picture.is_dispensable(id) {
        // What is left would have no majority to replace it with.
        return found.help_if(is_lost, "bring the other dead nodes back first; see which", "kvctl node list");
    }
    if ids.is_empty() {
        return found.help("if it does not come back", remove);
    }
    if picture.has_spare_node(&ids) {
        return found.help("if its data is gone for good, replace it at once", remove);
    }
    found
        .help("if its data is gone for good, give its place to a new node", picture.add_node())
        .help("and then", remove)
}

/// The state of the shards that have a voter on the node. An unavailable shard is not described as merely short of a replica.
fn consequence(shards: &[&ShardListing]) -> String {
    let unavailable = shards.iter().filter(|listing| is_unavailable(listing)).count();
    let outage = match unavailable {
        0 => None,
        1 => Some("1 shard with a replica on it is unavailable".to_owned()),
        number => Some(format!("{} with a replica on it are unavailable", human::count(number, "shard"))),
    };
    let degraded = match shards.len() - unavailable {
        0 => None,
        1 => Some("1 shard has one replica fewer than wanted".to_owned()),
        number => Some(format!("{} have one replica fewer than wanted", human::count(number, "shard"))),
    };
    let parts: Vec<String> = outage.into_iter().chain(degraded).collect();
    if parts.is_empty() { "it holds no replica".to_owned() } else { parts.join(", and ") }
}

/// Whoever started it again would find it refused.
fn given_up(picture: &Picture<'_>, id: u64) -> Finding {
    let name = picture.name(id);
    let what = format!("{name} was given up when a shard was recovered without it: its old data is of no use any more");
    finding(Severity::Warning, "node-lost", format!("node {id}"), what)
        .help("take it out", format!("kvctl node remove {id} --force not-drained"))
}

/// Why it does not answer, in brackets, as the node that asked it says.
fn reason(picture: &Picture<'_>, id: u64) -> String {
    let listing = picture.facts.nodes.iter().find(|listing| listing.node.as_ref().is_some_and(|n| n.node_id == id));
    let reason = listing.map_or("", |listing| listing.unreachable_reason.as_str());
    // When it is tried again is of interest to the node that says so.
    let reason = reason.split("; trying it again").next().unwrap_or_default();
    let address = picture.nodes.get(&id).map_or("", |(node, _)| node.address.as_str());
    let reason = reason.trim_start_matches("node ").strip_prefix(&format!("{address} ")).unwrap_or(reason);
    // That it is spared for now is no reason.
    if reason.is_empty() || reason == "failed a moment ago" { String::new() } else { format!(" ({reason})") }
}

/// Shards with a voter on the node.
fn voted_on<'a>(picture: &Picture<'a>, id: u64) -> Vec<&'a ShardListing> {
    let votes = |listing: &&ShardListing| {
        replicas_of(listing).any(|replica| replica.node_id == id && replica.role() == ReplicaRole::Voter)
    };
    picture.facts.shards.iter().filter(votes).collect()
}

/// As the placement controller judges: a node that is given a replica has room for several.
fn has_room(picture: &Picture<'_>, node: u64, listing: &ShardListing) -> bool {
    let bytes = listing.replicas.iter().map(|replica| replica.data_bytes).max().unwrap_or_default();
    let free =
        picture.status(node).map_or(0, |status| status.disk_free_bytes.saturating_sub(status.disk_free_min_bytes));
    free >= bytes.saturating_mul(REPLICAS_ROOM)
}

/// What the cluster does about the replicas by itself, and when; or why it does nothing.
fn outlook(picture: &Picture<'_>, id: u64, shards: &[&ShardListing], silence: NodeSilence) -> Option<String> {
    if shards.is_empty() {
        return None;
    }
    let never = "Nothing is replaced by itself";
    if silence.max_ms == 0 {
        return Some(format!("{never}, since node_silence_max is 0"));
    }
    if !picture.most_answer() {
        return Some(format!("{never} while half of the nodes or more are silent"));
    }
    let safe = shards.iter().filter(|listing| picture.keeps_quorum(listing, id));
    let (taken, left): (Vec<&ShardListing>, Vec<&ShardListing>) =
        safe.partition(|listing| picture.candidates(listing).iter().any(|node| has_room(picture, *node, listing)));
    if taken.is_empty() {
        let why = if left.is_empty() {
            "no majority of their voters answers"
        } else {
            "no other node has room for a replica"
        };
        return Some(format!("{never}, since {why}"));
    }
    let which = if taken.len() == shards.len() {
        "They are".to_owned()
    } else {
        format!("{} of them {}", taken.len(), if taken.len() == 1 { "is" } else { "are" })
    };
    Some(match silence.max_ms.saturating_sub(silence.counted_ms) {
        0 => format!("{which} being given another one on other nodes"),
        left => format!(
            "{which} given another one on other nodes if it stays silent for {} more",
            human::duration(Duration::from_millis(left))
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::super::Facts;
    use super::super::tests::{NOW, healthy, kill, names, node, text};
    use super::*;

    #[test]
    fn of_a_silent_node_doctor_tells_since_when_and_what_becomes_of_its_replicas_or_why_nothing_does() {
        let minutes = |minutes: u64| minutes * 60_000;
        let silent = |facts: &mut Facts, node: usize, counted_ms, max_ms| {
            let silence = NodeSilence { since_ms: NOW - minutes(4), counted_ms, max_ms };
            facts.nodes[node - 1].node.as_mut().unwrap().silence = Some(silence);
        };
        let outlook = |facts: &Facts| text(facts, "node-down").0.split_once("fewer than wanted").unwrap().1.to_owned();
        let mut facts = healthy();
        kill(&mut facts, 3);
        silent(&mut facts, 3, minutes(4), minutes(10));
        let (what, commands) = text(&facts, "node-down");
        assert_eq!(
            what,
            "node 3 (127.0.0.1:7003) has not answered for 4m 0s (connection refused): 6 shards have one replica fewer than \
             wanted. Nothing is replaced by itself, since no other node has room for a replica"
        );
        assert_eq!(commands[..2], ["scripts/cluster start 3", "scripts/cluster add-node"]);
        facts.script_nodes.clear();
        let elsewhere = [
            "kv-node --data-dir FOLDER --listen 127.0.0.1:7003 --http-listen HOST:PORT",
            "kv-node --data-dir EMPTY-FOLDER --listen HOST:PORT --http-listen HOST:PORT --join 127.0.0.1:7001,127.0.0.1:7002",
        ];
        assert_eq!(text(&facts, "node-down").1[..2], elsewhere);

        facts.nodes.push(node(4));
        let when = ". They are given another one on other nodes if it stays silent for 6m 0s more";
        assert_eq!(outlook(&facts), when);
        silent(&mut facts, 3, minutes(10), minutes(10));
        assert_eq!(outlook(&facts), ". They are being given another one on other nodes");
        silent(&mut facts, 3, minutes(1), 0);
        assert_eq!(outlook(&facts), ". Nothing is replaced by itself, since node_silence_max is 0");

        // Another one falls silent: its own finding says the same of what both held.
        silent(&mut facts, 3, minutes(4), minutes(10));
        silent(&mut facts, 2, minutes(4), minutes(10));
        kill(&mut facts, 2);
        let outlook = |facts: &Facts| text(facts, "node-down").0.split_once("are unavailable").unwrap().1.to_owned();
        assert_eq!(outlook(&facts), ". Nothing is replaced by itself while half of the nodes or more are silent");
        facts.nodes.extend([node(5), node(6)]);
        assert_eq!(outlook(&facts), ". Nothing is replaced by itself, since no majority of their voters answers");
    }

    #[test]
    fn a_silent_node_whose_replicas_were_replaced_is_no_danger_any_more() {
        let mut facts = healthy();
        kill(&mut facts, 3);
        facts.nodes.push(node(4));
        for shard in &mut facts.shards {
            for replica in shard.shard.as_mut().unwrap().replicas.iter_mut().filter(|replica| replica.node_id == 3) {
                replica.node_id = 4;
            }
            for replica in shard.replicas.iter_mut().filter(|replica| replica.node_id == 3) {
                (replica.node_id, replica.role) = (4, "follower".into());
            }
        }
        assert_eq!(names(&facts), ["warning node-down node 3"]);
        assert_eq!(text(&facts, "node-down").1, ["scripts/cluster start 3", "kvctl node remove 3 --force not-drained"]);
    }
}
