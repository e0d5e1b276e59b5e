//! Rules about nodes: clock off, not leading, cut off from a peer.
//!
//! Not here: the rules about their disks (disks) and about nodes that do not answer (silent); rules about shards and their replicas (shards).

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::pb::admin::v1::{NodeState, NodeStatus, RefusedProcess};

use super::{Finding, PLACE, Picture, Severity, finding, silent};
use crate::human;

/// Milliseconds. Time services keep clocks within a few; half of this already means that one of them does not work.
const CLOCK_OFF_MS: u64 = 100;

pub(super) fn findings(picture: &Picture<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (&id, &(node, status)) in &picture.nodes {
        match status {
            None => findings.push(refused(picture, id).next().unwrap_or_else(|| unreachable::finding_of(picture, id))),
            Some(_) => findings.extend(refused(picture, id)),
        }
        if node.state() == NodeState::Draining && status.is_some() {
            let what = format!("{} is being drained", picture.name(id));
            let found = finding(Severity::Note, "node-draining", format!("node {id}"), what)
                .help("see how far it is", "kvctl action list --running")
                .help("take it back", format!("kvctl node undrain {id}"));
            findings.push(found);
        }
    }
    findings.extend(leading(picture));
    findings.extend(links(picture));
    findings.extend(clocks(picture));
    findings.extend(versions(picture));
    findings
}

/// Processes that say they are this node, and that the others do not take for it: on a copy of its data folder, or on the folder
/// itself after it was put back to an older state.
fn refused<'a>(picture: &'a Picture<'_>, id: u64) -> impl Iterator<Item = Finding> + 'a {
    let by_all = picture.nodes.values().filter_map(|(_, status)| *status).flat_map(|status| &status.refused);
    let found: BTreeMap<&str, &RefusedProcess> =
        by_all.filter(|process| process.node_id == id).map(|process| (process.address.as_str(), process)).collect();
    // Another node answers there by now.
    let is_replaced = move |address: &str| {
        picture.nodes.values().any(|(node, status)| node.address == address && status.is_some() && node.node_id != id)
    };
    found.into_iter().filter(move |(address, _)| !is_replaced(address)).map(
        move |(address, RefusedProcess { why, help, .. })| {
            let known =
                picture.nodes.values().find(|(node, _)| node.address == address && !node.http_address.is_empty());
            let http = known.map_or(PLACE, |(node, _)| node.http_address.as_str());
            let (severity, consequence) = match picture.is_alive(id) {
                true => (Severity::Warning, format!("{} is another process and goes on", picture.name(id))),
                false => (Severity::Critical, "the node takes part in nothing".to_owned()),
            };
            let what = format!(
                "the process at {address} is not taken for node {id}, which it says it is ({why}): {consequence}"
            );
            let found = finding(severity, "node-refused", format!("node {id}"), what);
            if !help.is_empty() {
                return found.help(help, picture.start(id).1);
            }
            found.help(
                "stop it, and start it with an empty data folder: it joins as a new node",
                picture.join(address, http),
            )
        },
    )
}

/// Nodes that refuse to lead, by their reason.
fn leading(picture: &Picture<'_>) -> Vec<Finding> {
    let mut by_reason: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for (id, (_, status)) in &picture.nodes {
        // Disks and clocks have rules of their own.
        if let Some(status) = status.filter(|status| !status.may_lead && !status.read_only && !is_off(status)) {
            by_reason.entry(&status.may_not_lead_reason).or_default().push(*id);
        }
    }
    let found = |(reason, ids): (&str, Vec<u64>)| {
        let reason = if reason.is_empty() { "no reason given" } else { reason };
        let refuse = if ids.len() == 1 { "refuses" } else { "refuse" };
        let what = format!("{} {refuse} to lead shards: {reason}", picture.names(&ids));
        let found = finding(Severity::Warning, "may-not-lead", "", what).of_nodes(&ids);
        ids.iter().fold(found, |found, id| found.help("look at it more closely", format!("kvctl node status {id}")))
    };
    by_reason.into_iter().map(found).collect()
}

fn is_off(status: &NodeStatus) -> bool {
    status.clock_offset_ms.unsigned_abs() >= CLOCK_OFF_MS
}

/// A clock that is off is seen by everyone, so blame the node that refuses to lead because of it, if there is one.
fn clocks(picture: &Picture<'_>) -> Vec<Finding> {
    let off: Vec<(u64, &NodeStatus)> = picture
        .nodes
        .iter()
        .filter_map(|(id, (_, status))| Some((*id, (*status)?)))
        .filter(|(_, status)| is_off(status))
        .collect();
    let blamed: Vec<&(u64, &NodeStatus)> =
        off.iter().filter(|(_, status)| !status.may_lead && !status.read_only).collect();
    let advice = "timedatectl timesync-status";
    if blamed.is_empty() {
        let Some(worst) = off.iter().map(|(_, status)| status.clock_offset_ms.unsigned_abs()).max() else {
            return Vec::new();
        };
        let ids: Vec<u64> = off.iter().map(|(id, _)| *id).collect();
        let what = format!("clocks differ by up to {worst} ms, as nodes {} see it", human::list(&ids));
        let found = finding(Severity::Warning, "clock-off", "cluster", what);
        return vec![found.help("on each of their machines, check the time service", advice)];
    }
    let found = |(id, status): &(u64, &NodeStatus)| {
        let what = format!(
            "the clock of {} is off by {} ms, so it refuses to lead shards",
            picture.name(*id),
            status.clock_offset_ms
        );
        finding(Severity::Warning, "clock-off", format!("node {id}"), what)
            .help("on its machine, check the time service", advice)
            .help("see how far it is off", format!("kvctl node status {id}"))
    };
    blamed.into_iter().map(found).collect()
}

/// Links that are down between nodes that answer us. A node that is cut off from several is the cause of all of them.
fn links(picture: &Picture<'_>) -> Vec<Finding> {
    let mut cut: BTreeSet<(u64, u64)> = BTreeSet::new();
    for (&id, (_, status)) in &picture.nodes {
        let peers = status.iter().flat_map(|status| &status.peers);
        let silent = peers.filter(|peer| !peer.connected && peer.node_id != id && picture.is_alive(peer.node_id));
        cut.extend(silent.map(|peer| (id, peer.node_id)));
    }
    let mut findings = Vec::new();
    while let Some((node, peers)) = most_cut_off(&cut) {
        let name = picture.name(node);
        let others = picture.names(&peers);
        let reaches = !peers.iter().any(|peer| cut.contains(&(node, *peer)));
        let is_reached = !peers.iter().any(|peer| cut.contains(&(*peer, node)));
        let what = match (reaches, is_reached) {
            (false, true) => format!("{name} does not reach {others}"),
            (true, false) => format!("{others} do not reach {name}"),
            _ => format!("{name} and {others} do not reach each other"),
        };
        let found = finding(
            Severity::Warning,
            "link-down",
            format!("node {node}"),
            format!("{what}, though all of them answer here"),
        );
        let advice = "check the network and firewall between them; what the node says";
        findings.push(found.help(advice, format!("kvctl node status {node}")));
        cut.retain(|(from, to)| *from != node && *to != node);
    }
    findings
}

/// The node with the most peers that it does not reach or that do not reach it; of two, the one that does not reach.
fn most_cut_off(cut: &BTreeSet<(u64, u64)>) -> Option<(u64, Vec<u64>)> {
    let peers = |node: u64| -> BTreeSet<u64> {
        cut.iter().filter(|(from, to)| *from == node || *to == node).map(|(from, to)| from ^ to ^ node).collect()
    };
    let reached_not = |node: u64| cut.iter().filter(|(from, _)| *from == node).count();
    let nodes: BTreeSet<u64> = cut.iter().flat_map(|(from, to)| [*from, *to]).collect();
    let worst = nodes.into_iter().rev().max_by_key(|node| (peers(*node).len(), reached_not(*node)))?;
    Some((worst, peers(worst).into_iter().collect()))
}

fn versions(picture: &Picture<'_>) -> Option<Finding> {
    let versions: BTreeSet<&str> = picture
        .nodes
        .values()
        .filter_map(|(_, status)| Some((*status)?.version.as_str()))
        .filter(|version| !version.is_empty())
        .collect();
    if versions.len() < 2 {
        return None;
    }
    let versions: Vec<&str> = versions.into_iter().collect();
    let what = format!("the nodes run versions {}", human::list(&versions));
    Some(finding(Severity::Note, "versions-differ", "cluster", what).help("see which runs which", "kvctl node list"))
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::RefusedProcess;

    use super::super::tests::{healthy, kill, names, node, status, text};

    #[test]
    fn a_process_that_is_not_its_node_is_named_whether_the_node_lives_or_not() {
        let mut facts = healthy();
        let process = |address: &str| RefusedProcess {
            node_id: 3,
            address: address.into(),
            why: "an older copy".into(),
            ..Default::default()
        };
        for seen_by in [1, 2] {
            status(&mut facts, seen_by).refused = vec![process("127.0.0.1:9")];
        }
        assert_eq!(names(&facts), ["warning node-refused node 3"]);
        let (what, commands) = text(&facts, "node-refused");
        assert!(what.contains("127.0.0.1:9") && what.contains("an older copy"), "{what}");
        let advised =
            "--listen 127.0.0.1:9 --http-listen HOST:PORT --join 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";
        assert!(commands[0].contains(advised), "{commands:?}");
        // It was replaced by a new node, which answers there.
        let mut replaced = facts.clone();
        replaced.nodes.push(node(4));
        replaced.nodes[3].node.as_mut().unwrap().address = "127.0.0.1:9".into();
        assert!(!names(&replaced).iter().any(|name| name.contains("node-refused")), "{:?}", names(&replaced));
        kill(&mut facts, 3);
        assert_eq!(names(&facts), ["critical node-refused node 3"], "the cause is named once");
    }
}
