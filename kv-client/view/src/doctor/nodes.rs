//! Doctor rules for nodes: clock skew, refusal to lead, network partitions, rejected processes, mixed versions and
//! the connection limit.
//!
//! Not here: disk space (`disks`), unreachable nodes (`unreachable`), shards and replicas (`shards`).

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::levels::LIVE_LIMITS;
use kv_proto::pb::admin::v1::{NodeState, NodeStatus, RefusedProcess};

use super::{ADDRESS_PLACEHOLDER, ClusterState, Finding, Severity, finding, shared_finding, unreachable};
use crate::assessment::NodeHealth;
use crate::human;

/// Time services keep clocks within a few milliseconds, so even half of this offset means that one is not working.
const CLOCK_OFF_MS: u64 = 100;

pub(super) fn findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (&id, &(node, status)) in &cluster.nodes {
        match status {
            None if cluster.assessment.node(id) == NodeHealth::Down => {
                findings.push(refused(cluster, id).next().unwrap_or_else(|| unreachable::finding_of(cluster, id)));
            }
            None | Some(_) => findings.extend(refused(cluster, id)),
        }
        if node.state() == NodeState::Draining && status.is_some() {
            let what = format!("{} is being drained", cluster.name(id));
            let found = finding(Severity::Note, "node-draining", format!("node {id}"), what)
                .help("see the progress", "kvctl action list --running")
                .help("cancel the drain", format!("kvctl node undrain {id}"));
            findings.push(found);
        }
    }
    findings.extend(connection_limits(cluster));
    findings.extend(leading(cluster));
    findings.extend(links(cluster));
    findings.extend(clocks(cluster));
    findings.extend(versions(cluster));
    findings
}

/// Reports processes that claim this node's ID and that its peers reject, because they run on a copy of its data
/// directory or on a directory that was rolled back.
fn refused<'a>(cluster: &'a ClusterState<'_>, id: u64) -> impl Iterator<Item = Finding> + 'a {
    let by_all = cluster.nodes.values().filter_map(|(_, status)| *status).flat_map(|status| &status.refused);
    let found: BTreeMap<&str, &RefusedProcess> =
        by_all.filter(|process| process.node_id == id).map(|process| (process.address.as_str(), process)).collect();
    // Skip an address that another node has taken over.
    let is_replaced = move |address: &str| {
        cluster.nodes.values().any(|(node, status)| node.address == address && status.is_some() && node.node_id != id)
    };
    found.into_iter().filter(move |(address, _)| !is_replaced(address)).map(
        move |(address, RefusedProcess { why, help, .. })| {
            let known =
                cluster.nodes.values().find(|(node, _)| node.address == address && !node.http_address.is_empty());
            let http = known.map_or(ADDRESS_PLACEHOLDER, |(node, _)| node.http_address.as_str());
            let (severity, consequence) = match cluster.assessment.node(id) != NodeHealth::Down {
                true => (Severity::Warning, format!("{} is another process and is not affected", cluster.name(id))),
                false => (Severity::Critical, "the node does not participate in the cluster".to_owned()),
            };
            let what =
                format!("the process at {address} claims to be node {id} and is rejected ({why}): {consequence}");
            let found = finding(severity, "node-refused", format!("node {id}"), what);
            if !help.is_empty() {
                return found.help(help, cluster.start(id).1);
            }
            if !cluster.is_alive(id) && cluster.is_needed(id) {
                let when = "a shard needs this node: erase nothing, and start it with its newest data directory";
                return found.help(when, cluster.start(id).1);
            }
            found.help(
                "stop it, and start it with an empty data directory: it joins as a new node",
                cluster.join(address, http),
            )
        },
    )
}

/// Reports nodes whose clients use at least nine tenths of the connection limit.
fn connection_limits<'a>(cluster: &'a ClusterState<'_>) -> impl Iterator<Item = Finding> + 'a {
    cluster.nodes.iter().filter_map(|(&id, &(_, status))| {
        let resources = status?.resources.as_ref()?;
        let (open, limit) = (resources.client_connections, resources.connection_limit);
        if open == 0 || open < limit - limit / 10 {
            return None;
        }
        let (severity, state) =
            if open >= limit { (Severity::Critical, "refuses") } else { (Severity::Warning, "will soon refuse") };
        let what =
            format!("{} {state} new clients: {open} connections are open, and its limit is {limit}", cluster.name(id));
        let higher = open.max(limit).saturating_mul(2);
        let (how, raise) = if cluster.has_level(LIVE_LIMITS) {
            ("raise the limit", format!("kvctl settings set connections_max={higher}"))
        } else {
            ("restart it with a higher limit", format!("export KV_CONNECTIONS_MAX={higher}"))
        };
        let found = finding(severity, "connection-limit", format!("node {id}"), what)
            .help("on its machine, look for an application that leaks connections", "ss -tn state established")
            .help(format!("or {how}, as far as the limit on open files allows"), raise);
        Some(found)
    })
}

/// Reports nodes that refuse to lead, grouped by reason.
fn leading(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let mut by_reason: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for (id, (_, status)) in &cluster.nodes {
        // Sickness, full disks and clocks have rules of their own.
        let status = status.filter(|_| cluster.assessment.node(*id) == NodeHealth::Up);
        if let Some(status) = status.filter(|status| !status.may_lead && !status.read_only && !is_off(status)) {
            by_reason.entry(&status.may_not_lead_reason).or_default().push(*id);
        }
    }
    let describe = |reason: &str, ids: &[u64]| {
        let reason = if reason.is_empty() { "no reason given" } else { reason };
        let refuse = if ids.len() == 1 { "refuses" } else { "refuse" };
        let what = format!("{} {refuse} to lead shards: {reason}", cluster.names(ids));
        let found = finding(Severity::Warning, "may-not-lead", "", what);
        ids.iter().fold(found, |found, id| found.help("see the node's status", format!("kvctl node status {id}")))
    };
    by_reason.into_iter().map(|(reason, ids)| shared_finding(&ids, |ids| describe(reason, ids))).collect()
}

fn is_off(status: &NodeStatus) -> bool {
    status.clock_offset_ms.unsigned_abs() >= CLOCK_OFF_MS
}

/// Reports clock skew. Every node sees the offset, so a node that refuses to lead because of it is taken as the cause.
fn clocks(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let off: Vec<(u64, &NodeStatus)> = cluster
        .nodes
        .iter()
        .filter_map(|(id, (_, status))| Some((*id, (*status)?)))
        .filter(|(_, status)| is_off(status))
        .collect();
    let is_up = |id: u64| cluster.assessment.node(id) == NodeHealth::Up;
    let blamed: Vec<&(u64, &NodeStatus)> =
        off.iter().filter(|(id, status)| !status.may_lead && !status.read_only && is_up(*id)).collect();
    let advice = "timedatectl timesync-status";
    if blamed.is_empty() {
        let Some(worst) = off.iter().map(|(_, status)| status.clock_offset_ms.unsigned_abs()).max() else {
            return Vec::new();
        };
        let ids: Vec<u64> = off.iter().map(|(id, _)| *id).collect();
        let what = format!("clocks differ by up to {worst} ms, as measured by nodes {}", human::list(&ids));
        let found = finding(Severity::Warning, "clock-off", "cluster", what);
        return vec![found.help("on each of their machines, check the time service", advice)];
    }
    let found = |(id, status): &(u64, &NodeStatus)| {
        let what = format!(
            "the clock of {} is off by {} ms, so it refuses to lead shards",
            cluster.name(*id),
            status.clock_offset_ms
        );
        finding(Severity::Warning, "clock-off", format!("node {id}"), what)
            .help("on its machine, check the time service", advice)
            .help("see the clock offset", format!("kvctl node status {id}"))
    };
    blamed.into_iter().map(found).collect()
}

/// Reports broken links between reachable nodes. A node that is cut off from several peers gets one finding for all.
fn links(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let mut broken_links: BTreeSet<(u64, u64)> = BTreeSet::new();
    for (&id, (_, status)) in &cluster.nodes {
        let peers = status.iter().flat_map(|status| &status.peers);
        let unreachable = peers.filter(|peer| !peer.connected && peer.node_id != id && cluster.is_alive(peer.node_id));
        broken_links.extend(unreachable.map(|peer| (id, peer.node_id)));
    }
    broken_links.retain(|(from, to)| !cluster.is_out_of_service(*from) && !cluster.is_out_of_service(*to));
    let mut findings = Vec::new();
    while let Some((node, peers)) = most_cut_off(&broken_links) {
        let name = cluster.name(node);
        let others = cluster.names(&peers);
        let reaches = !peers.iter().any(|peer| broken_links.contains(&(node, *peer)));
        let is_reached = !peers.iter().any(|peer| broken_links.contains(&(*peer, node)));
        let what = match (reaches, is_reached) {
            (false, true) => format!("{name} does not reach {others}"),
            (true, false) => format!("{others} do not reach {name}"),
            _ => format!("{name} and {others} do not reach each other"),
        };
        let found = finding(
            Severity::Warning,
            "link-down",
            format!("node {node}"),
            format!("{what}, though all of them are reachable from here"),
        );
        let advice = "check the network and firewall between them, and the node's view of its peers";
        findings.push(found.help(advice, format!("kvctl node status {node}")));
        broken_links.retain(|(from, to)| *from != node && *to != node);
    }
    findings
}

/// Returns the node with broken links to the most peers, and those peers. More broken outgoing links break a tie.
fn most_cut_off(broken_links: &BTreeSet<(u64, u64)>) -> Option<(u64, Vec<u64>)> {
    let peers = |node: u64| -> BTreeSet<u64> {
        broken_links
            .iter()
            .filter(|(from, to)| *from == node || *to == node)
            .map(|(from, to)| from ^ to ^ node)
            .collect()
    };
    let reached_not = |node: u64| broken_links.iter().filter(|(from, _)| *from == node).count();
    let nodes: BTreeSet<u64> = broken_links.iter().flat_map(|(from, to)| [*from, *to]).collect();
    let worst = nodes.into_iter().rev().max_by_key(|node| (peers(*node).len(), reached_not(*node)))?;
    Some((worst, peers(worst).into_iter().collect()))
}

fn versions(cluster: &ClusterState<'_>) -> Option<Finding> {
    let versions: BTreeSet<&str> = cluster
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
    Some(finding(Severity::Note, "versions-differ", "cluster", what).help("see each node's version", "kvctl node list"))
}

#[cfg(test)]
mod tests {
    use kv_proto::levels::LIVE_LIMITS;
    use kv_proto::pb::admin::v1::RefusedProcess;

    use super::super::tests::{healthy, kill, names, node, status, text};

    #[test]
    fn the_connection_limit_is_raised_with_a_restart_until_the_cluster_is_upgraded() {
        let mut facts = healthy();
        let resources = status(&mut facts, 1).resources.get_or_insert_default();
        resources.client_connections = 20;
        resources.connection_limit = 20;
        assert_eq!(text(&facts, "connection-limit").1[1], "export KV_CONNECTIONS_MAX=40");
        for node in 1..=3 {
            status(&mut facts, node).noted_feature_level = LIVE_LIMITS;
        }
        assert_eq!(text(&facts, "connection-limit").1[1], "kvctl settings set connections_max=40");
    }

    #[test]
    fn a_refused_process_is_reported_whether_its_node_is_alive_or_not() {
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
        assert!(!commands[0].contains("secret"), "{commands:?}");
        let mut secured = facts.clone();
        status(&mut secured, 1).is_secured = true;
        assert!(text(&secured, "node-refused").1[0].contains("--cluster-secret-file FILE"));
        // It was replaced by a new node, which answers there.
        let mut replaced = facts.clone();
        replaced.nodes.push(node(4));
        replaced.nodes[3].node.as_mut().unwrap().address = "127.0.0.1:9".into();
        assert!(!names(&replaced).iter().any(|name| name.contains("node-refused")), "{:?}", names(&replaced));
        kill(&mut facts, 3);
        assert_eq!(names(&facts), ["critical node-refused node 3"], "the cause is named once");
    }
}
