//! Formats the tables of `kvctl node list` and `kvctl node status`.
//!
//! Not here: the commands themselves (`node`).

use std::time::Duration;

use kv_proto::pb::admin::v1::{Node, NodeListing, NodeState, NodeStatus, ReplicaStatus};
use kv_view::assessment::{Assessment, NodeHealth, Sickness};
use kv_view::human;
use kv_view::nodes::{forecast, leaders, memory_storage, state_word};

use crate::io::output::{self, Grid, Text, toned};
use crate::io::style::{Style, Tone};
use crate::io::values;

/// Returns the node's membership state, combined with its reachability and health.
fn state(listing: &NodeListing, health: NodeHealth) -> Text {
    let state = listing.node.as_ref().map_or(NodeState::Unspecified, |node| node.state());
    let word = state_word(state);
    match health {
        NodeHealth::Sick(sickness) => return toned(format!("{word}, {}", sickness.word()), Tone::Bad),
        NodeHealth::Recovering(_) => return toned(format!("{word}, recovering"), Tone::Warn),
        NodeHealth::Unknown => return toned(format!("{word}, not reached"), Tone::Warn),
        NodeHealth::Up | NodeHealth::Down => {}
    }
    match (&listing.status, state) {
        (_, NodeState::Removed) => toned(word, Tone::Dim),
        (None, NodeState::Active) => toned("down", Tone::Bad),
        (None, _) => toned(format!("{word}, down"), Tone::Bad),
        (Some(status), _) if status.read_only => toned(format!("{word}, read-only"), Tone::Bad),
        (Some(status), _) if !status.may_lead => toned(format!("{word}, may not lead"), Tone::Warn),
        (Some(_), NodeState::Active) => toned(word, Tone::Good),
        (Some(_), _) => toned(word, Tone::Warn),
    }
}

/// Formats a weight in percent as a factor: `0.5`, `1`, `2`.
pub(crate) fn factor(percent: u64) -> String {
    let whole = percent / 100;
    let rest = percent % 100;
    if rest == 0 { whole.to_string() } else { format!("{whole}.{rest:02}").trim_end_matches('0').to_owned() }
}

/// Formats the node's weight.
pub(crate) fn weight(node: &Node) -> String {
    factor(if node.weight == 0 { 100 } else { node.weight.into() })
}

/// Formats the node's zone, or a placeholder if it has none.
pub(crate) fn zone(node: &Node) -> String {
    if node.zone.is_empty() { human::NOTHING.to_owned() } else { values::show(node.zone.as_bytes()) }
}

/// Builds the table of `node list`.
pub(crate) fn table(nodes: &[NodeListing]) -> Grid {
    let assessment = Assessment::of(nodes, &[]);
    let mut grid = Grid::new(&[
        ">NODE",
        "ADDRESS",
        "STATE",
        "ZONE=-",
        ">WEIGHT=1",
        ">LEADERS",
        ">REPLICAS",
        ">MEMORY",
        ">DISK FREE",
        ">UP",
        "HTTP?",
        "VERSION?",
    ]);
    for listing in nodes {
        let node = listing.node.clone().unwrap_or_default();
        let cell = |read: &dyn Fn(&NodeStatus) -> String| {
            Text::from(listing.status.as_ref().map_or_else(|| human::NOTHING.to_owned(), read))
        };
        grid.row(vec![
            node.node_id.into(),
            node.address.as_str().into(),
            state(listing, assessment.node(node.node_id)),
            zone(&node).into(),
            weight(&node).into(),
            cell(&|status| leaders(&status.replicas).to_string()),
            cell(&|status| status.replicas.len().to_string()),
            cell(&|status| human::size(status.resident_bytes)),
            cell(&|status| if status.in_memory { "in memory".to_owned() } else { human::size(status.disk_free_bytes) }),
            cell(&|status| human::duration(Duration::from_secs(status.uptime_seconds))),
            node.http_address.as_str().into(),
            node.version.as_str().into(),
        ]);
    }
    grid
}

/// Formats one node for `node status`.
pub(crate) fn describe(listing: &NodeListing, health: NodeHealth, style: Style) -> String {
    let state = state(listing, health);
    let node = listing.node.clone().unwrap_or_default();
    let mut facts = vec![
        ("Node", node.node_id.to_string(), Tone::Plain),
        ("Address", format!("{}  (http {})", node.address, node.http_address), Tone::Plain),
        ("State", state.text().to_owned(), state.tone()),
        ("Zone", zone(&node), Tone::Plain),
        ("Weight", weight(&node), Tone::Plain),
        ("Joined", human::datetime(node.joined_ms), Tone::Plain),
    ];
    facts.extend(health.sickness().map(Sickness::description).map(|cause| ("Sick", cause.to_owned(), Tone::Bad)));
    match &listing.status {
        None => facts.push(("Unreachable", listing.unreachable_reason.clone(), Tone::Bad)),
        Some(status) => {
            facts.extend(status_facts(status));
            if let Some(storage) = &status.storage {
                facts.push(("Log sync", human::micros(storage.log_sync_us), Tone::Plain));
                facts.push(("Compaction", kv_view::nodes::compactions(storage), Tone::Plain));
            }
        }
    }
    let mut text = output::facts(&facts, style);
    if let Some(status) = listing.status.as_ref().filter(|status| !status.replicas.is_empty()) {
        text.push('\n');
        text.push_str(&replica_table(&status.replicas).render(style));
    }
    text.trim_end().to_owned()
}

fn status_facts(status: &NodeStatus) -> Vec<(&'static str, String, Tone)> {
    let free = human::size(status.disk_free_bytes);
    let total = human::size(status.disk_total_bytes);
    let needed = match status.disk_free_min_bytes {
        0 => String::new(),
        bytes => format!("; writes require {}", human::size(bytes)),
    };
    let medium = if status.in_memory { "memory for data" } else { "disk" };
    let leads = if status.may_lead {
        ("yes".to_owned(), Tone::Plain)
    } else {
        (format!("no: {}", status.may_not_lead_reason), Tone::Warn)
    };
    let peers: Vec<String> = status
        .peers
        .iter()
        .map(|peer| match peer.round_trip_us {
            _ if !peer.connected => format!("{} (not connected)", peer.node_id),
            0 => peer.node_id.to_string(),
            micros => format!("{} ({} round trip)", peer.node_id, human::duration(Duration::from_micros(micros))),
        })
        .collect();
    vec![
        (
            "Process",
            format!("{}, up {}", status.pid, human::duration(Duration::from_secs(status.uptime_seconds))),
            Tone::Plain,
        ),
        ("Version", status.version.clone(), Tone::Plain),
        ("Memory", human::size(status.resident_bytes), Tone::Plain),
        ("CPU time", format!("{} since start", human::seconds(status.processor_seconds)), Tone::Plain),
        match memory_storage(status) {
            Some(storage) => ("Storage", storage, Tone::Warn),
            None => ("Disk", format!("{free} of {total} free in {}{needed}", status.data_dir), Tone::Plain),
        },
        ("Forecast", forecast(status), Tone::Plain),
        (
            "Writes",
            if status.read_only { format!("refused: the {medium} is full") } else { "accepted".to_owned() },
            if status.read_only { Tone::Bad } else { Tone::Plain },
        ),
        ("May lead", leads.0, leads.1),
        ("Clock", format!("about {} ms from its peers", status.clock_offset_ms.unsigned_abs()), Tone::Plain),
        ("Peers", if peers.is_empty() { "none".to_owned() } else { peers.join(", ") }, Tone::Plain),
        (
            "Holds",
            format!(
                "{}, {} of them leading",
                human::count(status.replicas.len(), "replica"),
                leaders(&status.replicas)
            ),
            Tone::Plain,
        ),
    ]
}

fn replica_table(replicas: &[ReplicaStatus]) -> Grid {
    let mut grid = Grid::new(&[
        ">SHARD",
        ">REPLICA",
        "ROLE",
        ">TERM",
        ">LAST",
        ">COMMITTED?",
        ">APPLIED",
        ">FLUSHED?",
        ">PURGED?",
        ">SIZE",
        "ASLEEP",
    ]);
    for replica in replicas {
        grid.row(vec![
            replica.shard_id.into(),
            replica.replica_id.into(),
            role(replica),
            replica.term.into(),
            human::grouped(replica.last_index).into(),
            human::grouped(replica.committed_index).into(),
            human::grouped(replica.applied_index).into(),
            human::grouped(replica.durable_index).into(),
            human::grouped(replica.purged_index).into(),
            human::size_on_disk(replica.data_bytes).into(),
            if replica.hibernated { "yes" } else { "no" }.into(),
        ]);
    }
    grid
}

fn role(replica: &ReplicaStatus) -> Text {
    let remark = kv_view::shards::role_remark(replica);
    match replica.role.as_str() {
        "leader" if replica.no_quorum => toned("leader, no quorum", Tone::Bad),
        role if !remark.is_empty() => toned(format!("{role}{remark}"), Tone::Warn),
        "leader" => toned("leader", Tone::Good),
        other => toned(other, Tone::Plain),
    }
}

#[cfg(test)]
mod tests {
    use kv_view::nodes::NodeView;
    use serde_json::{Value, json};

    use super::*;

    fn to_json(listing: &NodeListing) -> Value {
        json!(NodeView::of(listing, true))
    }

    fn listing(id: u64) -> NodeListing {
        let node = Node {
            node_id: id,
            address: format!("127.0.0.1:700{id}"),
            http_address: format!("127.0.0.1:710{id}"),
            state: NodeState::Active.into(),
            version: "0.1.0".into(),
            joined_ms: 1_700_000_000_000,
            ..Node::default()
        };
        let replica = |shard_id: u64, role: &str| ReplicaStatus {
            shard_id,
            replica_id: 1,
            role: role.into(),
            term: 2,
            last_index: 10_000,
            ..ReplicaStatus::default()
        };
        let status = NodeStatus {
            node_id: id,
            version: "0.1.0".into(),
            uptime_seconds: 3700,
            resident_bytes: 48 << 20,
            processor_seconds: 12.5,
            disk_total_bytes: 100 << 30,
            disk_free_bytes: 60 << 30,
            may_lead: true,
            replicas: vec![replica(1, "leader"), replica(2, "follower")],
            pid: 4711,
            data_dir: "/data".into(),
            ..NodeStatus::default()
        };
        NodeListing { node: Some(node), status: Some(status), unreachable_reason: String::new() }
    }

    #[test]
    fn the_list_distinguishes_live_and_dead_nodes() {
        let mut dead = listing(2);
        dead.status = None;
        let expected = "\
NODE  ADDRESS         STATE   LEADERS  REPLICAS    MEMORY  DISK FREE     UP  HTTP            VERSION
   1  127.0.0.1:7001  active        1         2  48.0 MiB   60.0 GiB  1h 1m  127.0.0.1:7101  0.1.0
   2  127.0.0.1:7002  down          -         -         -          -      -  127.0.0.1:7102  0.1.0";
        assert_eq!(table(&[listing(1), dead]).render(Style::default()), expected);
    }

    #[test]
    fn the_list_fits_eighty_columns() {
        let text = table(&[listing(1)]).render(Style { width: Some(80), colour: false });
        assert_eq!(text.lines().count(), 2, "{text}");
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
    }

    #[test]
    fn zones_and_weights_are_listed_where_any_node_has_them() {
        let mut nodes = [listing(1), listing(2)];
        nodes[1].node.as_mut().unwrap().weight = 50;
        let text = table(&nodes).render(Style { width: Some(80), colour: false });
        assert!(text.contains("STATE   WEIGHT  LEADERS") && text.contains("active     0.5  "), "{text}");
        assert!(text.contains("active       1  "), "{text}");
        nodes[0].node.as_mut().unwrap().zone = "eu-1".into();
        let text = table(&nodes).render(Style { width: Some(60), colour: false });
        assert!(text.contains("ZONE  WEIGHT") && text.contains("active  eu-1       1"), "{text}");
        let text = describe(&nodes[1], NodeHealth::Up, Style::default());
        assert!(text.contains("Zone      -\nWeight    0.5\n"), "{text}");
        assert_eq!(to_json(&nodes[1])["weight"], 0.5);
        assert_eq!([1, 7, 50, 100, 250, 10_000].map(factor), ["0.01", "0.07", "0.5", "1", "2.5", "100"]);
    }

    #[test]
    fn the_description_of_a_silent_node_includes_the_reason() {
        let mut dead = listing(2);
        dead.status = None;
        dead.unreachable_reason = "connection refused".into();
        let text = describe(&dead, NodeHealth::Down, Style::default());
        assert!(text.ends_with("Unreachable  connection refused"), "{text}");
    }

    #[test]
    fn a_leader_without_a_quorum_is_marked_and_not_counted() {
        let mut cut_off = listing(1);
        cut_off.status.as_mut().unwrap().replicas[0].no_quorum = true;
        let text = describe(&cut_off, NodeHealth::Up, Style::default());
        assert!(text.contains("leader, no quorum") && text.contains("2 replicas, 0 of them leading"), "{text}");
        let json = to_json(&cut_off);
        assert_eq!((&json["replicas"][0]["role"], &json["replicas"][0]["no_quorum"]), (&json!("leader"), &json!(true)));
        assert_eq!(json["status"]["leaders"], 0);
    }

    #[test]
    fn json_includes_the_status_that_the_node_reports() {
        let json = to_json(&listing(1));
        assert_eq!(json["status"]["resident_bytes"], 48 << 20);
        assert_eq!(json["replicas"][0]["role"], "leader");
    }
}
