//! Doctor rule for an unreachable node: how long it has been down, which shards are affected, whether the cluster will
//! replace its replicas automatically, and what the operator can do.
//!
//! Not here: reachable nodes (`nodes`); sick nodes (`sickness`); the findings of the affected shards (`shards`).

use std::time::Duration;

use kv_proto::pb::admin::v1::{NodeSilence, NodeState, ReplicaRole, ShardListing};
use kv_proto::phrases;

use super::platform::Platform;
use super::{ClusterState, Finding, Severity, finding, replicas_of};
use crate::human;

/// The two parts of kv-client's error for an open circuit breaker, as current and older nodes word them.
const CIRCUIT_OPEN: [&str; 2] = [phrases::CIRCUIT_OPEN, "failed a moment ago"];
const RETRY_SUFFIXES: [&str; 2] = [phrases::CIRCUIT_RETRY, "; trying it again"];

pub(super) fn finding_of(cluster: &ClusterState<'_>, id: u64) -> Finding {
    if cluster.nodes.values().any(|(_, status)| status.is_some_and(|status| status.given_up_node_ids.contains(&id))) {
        return given_up(cluster, id);
    }
    let because = reason(cluster, id);
    let shards = voted_on(cluster, id);
    let ids: Vec<u64> = shards.iter().filter_map(|listing| Some(listing.shard.as_ref()?.shard_id)).collect();
    let consequence = consequence(cluster, &shards);
    let node = cluster.nodes.get(&id).map(|(node, _)| *node);
    let is_lost = node.is_some_and(|node| node.state() == NodeState::Lost);
    let silence = node.and_then(|node| node.silence);
    let (problem, verb) = match silence {
        _ if is_lost => ("node-lost", "has lost its data".to_owned()),
        Some(silence) => {
            ("node-down", format!("has not answered for {}", human::age(cluster.facts.now_ms, silence.since_ms)))
        }
        None => ("node-down", "does not answer".to_owned()),
    };
    let outlook = silence.filter(|_| !is_lost).and_then(|silence| outlook(cluster, id, &shards, silence));
    let outlook = outlook.map(|outlook| format!(". {outlook}")).unwrap_or_default();
    let what = format!("{} {verb}{because}: {consequence}{outlook}", cluster.name(id));
    let severity = if ids.is_empty() { Severity::Warning } else { Severity::Critical };
    if !is_lost && !cluster.is_confirmed_down(id) {
        let when = "another node has just heard from it: if it is still running, check the network and firewall, then";
        return finding(severity, problem, format!("node {id}"), what).help(when, "kvctl doctor");
    }
    let (when, start) = cluster.start(id);
    let found = finding(severity, problem, format!("node {id}"), what).help_if(!is_lost, when, start);
    let remove = format!("kvctl node remove {id} --force not-drained");
    if !cluster.is_dispensable(id) {
        // The remaining nodes would have no quorum to replace it.
        let readmit = "if its data directory still exists, start it with that: a shard needs it, so it is readmitted";
        let found = found.help_if(is_lost && cluster.is_needed(id), readmit, cluster.start(id).1);
        return found.help_if(is_lost, "first bring back the other dead nodes", "kvctl node list");
    }
    if ids.is_empty() {
        return found.help("if it does not come back", remove);
    }
    // The address of a lost node already belongs to its successor, whose volume must stay.
    if let Some(node) = node.filter(|_| !is_lost)
        && matches!(cluster.platform_of(id), Platform::Kubernetes(_) | Platform::Compose(_))
    {
        let replace = cluster.join(&node.address, &node.http_address);
        return found.help("only if its data is permanently lost, give it an empty volume", replace);
    }
    if cluster.has_spare_node(&ids) {
        return found.help("if its data is permanently lost, replace it now", remove);
    }
    found.help("if its data is permanently lost, add a replacement node", cluster.add_node()).help("and then", remove)
}

/// Describes the effect of a sick node on its shards, as further sentences. Empty if it has no voter.
pub(super) fn effect(cluster: &ClusterState<'_>, id: u64) -> String {
    let shards = voted_on(cluster, id);
    let silence = cluster.nodes.get(&id).and_then(|(node, _)| node.silence);
    let consequence = (!shards.is_empty()).then(|| consequence(cluster, &shards));
    let sentences = consequence.into_iter().chain(silence.and_then(|silence| outlook(cluster, id, &shards, silence)));
    sentences.map(|sentence| format!(". {sentence}")).collect::<Vec<_>>().concat()
}

/// The state of the shards that have a voter on the node. An unavailable shard is not described as merely short of a
/// replica.
fn consequence(cluster: &ClusterState<'_>, shards: &[&ShardListing]) -> String {
    let unavailable = shards.iter().filter(|listing| cluster.is_unavailable(listing)).count();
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

/// Reports a node that an unsafe recovery excluded. No restart is suggested, since its peers would reject it.
fn given_up(cluster: &ClusterState<'_>, id: u64) -> Finding {
    let name = cluster.name(id);
    let what = format!("{name} was excluded when a shard was recovered without it: its old data can no longer be used");
    finding(Severity::Warning, "node-lost", format!("node {id}"), what)
        .help("remove it", format!("kvctl node remove {id} --force not-drained"))
}

/// Returns the connection error that the reporting node saw, in parentheses.
pub(super) fn reason(cluster: &ClusterState<'_>, id: u64) -> String {
    let listing = cluster.facts.nodes.iter().find(|listing| listing.node.as_ref().is_some_and(|n| n.node_id == id));
    let reason = listing.map_or("", |listing| listing.unreachable_reason.as_str());
    // Drop the retry time from kv-client's message: it matters only to the reporting node.
    let reason = RETRY_SUFFIXES.iter().find_map(|suffix| reason.split_once(suffix)).map_or(reason, |(cause, _)| cause);
    let address = cluster.nodes.get(&id).map_or("", |(node, _)| node.address.as_str());
    let reason = reason.trim_start_matches("node ").strip_prefix(&format!("{address} ")).unwrap_or(reason);
    // An open circuit breaker does not explain the failure.
    if reason.is_empty() || CIRCUIT_OPEN.contains(&reason) { String::new() } else { format!(" ({reason})") }
}

/// Shards with a voter on the node.
fn voted_on<'a>(cluster: &ClusterState<'a>, id: u64) -> Vec<&'a ShardListing> {
    let votes = |listing: &&ShardListing| {
        replicas_of(listing).any(|replica| replica.node_id == id && replica.role() == ReplicaRole::Voter)
    };
    cluster.facts.shards.iter().filter(votes).collect()
}

/// Describes when the cluster will replace the node's replicas, or why it will not.
fn outlook(cluster: &ClusterState<'_>, id: u64, shards: &[&ShardListing], silence: NodeSilence) -> Option<String> {
    if shards.is_empty() {
        return None;
    }
    let never = "No replica is replaced automatically";
    if silence.max_ms == 0 {
        return Some(format!("{never}, since node_silence_max is 0"));
    }
    if !cluster.is_majority_reachable() {
        return Some(format!("{never} while half of the nodes or more are unreachable"));
    }
    let safe = shards.iter().filter(|listing| cluster.keeps_quorum(listing, id));
    let (taken, left): (Vec<&ShardListing>, Vec<&ShardListing>) =
        safe.partition(|listing| cluster.target_count(listing) > 0);
    if taken.is_empty() {
        let why = if left.is_empty() {
            "no majority of their voters answers"
        } else {
            "no other node has space for a replica"
        };
        return Some(format!("{never}, since {why}"));
    }
    let which = if taken.len() == shards.len() { "They".to_owned() } else { format!("{} of them", taken.len()) };
    Some(match silence.max_ms.saturating_sub(silence.counted_ms) {
        0 => format!("{which} will now get a replacement on another node"),
        left => format!(
            "{which} will get a replacement on another node if it stays {} for {} more",
            if cluster.is_out_of_service(id) { "sick" } else { "unreachable" },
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
    fn a_silent_node_is_reported_with_its_downtime_and_the_replacement_status_of_its_replicas() {
        let minutes = |minutes: u64| minutes * 60_000;
        let unreachable = |facts: &mut Facts, node: usize, counted_ms, max_ms| {
            let silence = NodeSilence { since_ms: NOW - minutes(4), counted_ms, max_ms };
            facts.nodes[node - 1].node.as_mut().unwrap().silence = Some(silence);
        };
        let outlook = |facts: &Facts| text(facts, "node-down").0.split_once("fewer than wanted").unwrap().1.to_owned();
        let mut facts = healthy();
        kill(&mut facts, 3);
        unreachable(&mut facts, 3, minutes(4), minutes(10));
        let (what, commands) = text(&facts, "node-down");
        assert_eq!(
            what,
            "node 3 (127.0.0.1:7003) has not answered for 4m 0s (connection refused): 6 shards have one replica fewer than \
             wanted. No replica is replaced automatically, since no other node has space for a replica"
        );
        assert_eq!(commands[..2], ["scripts/cluster start 3", "scripts/cluster add-node"]);
        facts.script_nodes.clear();
        let elsewhere = [
            "kv-node --data-dir DIR --listen 127.0.0.1:7003 --http-listen HOST:PORT",
            "kv-node --data-dir EMPTY-DIR --listen HOST:PORT --http-listen HOST:PORT --join 127.0.0.1:7001,127.0.0.1:7002",
        ];
        assert_eq!(text(&facts, "node-down").1[..2], elsewhere);

        facts.nodes.push(node(4));
        let when = ". They will get a replacement on another node if it stays unreachable for 6m 0s more";
        assert_eq!(outlook(&facts), when);
        unreachable(&mut facts, 3, minutes(10), minutes(10));
        assert_eq!(outlook(&facts), ". They will now get a replacement on another node");
        unreachable(&mut facts, 3, minutes(1), 0);
        assert_eq!(outlook(&facts), ". No replica is replaced automatically, since node_silence_max is 0");

        // Another one falls silent: its own finding says the same of what both held.
        unreachable(&mut facts, 3, minutes(4), minutes(10));
        unreachable(&mut facts, 2, minutes(4), minutes(10));
        kill(&mut facts, 2);
        let outlook = |facts: &Facts| text(facts, "node-down").0.split_once("are unavailable").unwrap().1.to_owned();
        assert_eq!(
            outlook(&facts),
            ". No replica is replaced automatically while half of the nodes or more are unreachable"
        );
        facts.nodes.extend([node(5), node(6)]);
        assert_eq!(
            outlook(&facts),
            ". No replica is replaced automatically, since no majority of their voters answers"
        );
    }

    #[test]
    fn a_silent_node_is_no_longer_a_risk_once_its_replicas_were_replaced() {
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
