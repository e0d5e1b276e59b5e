//! Formats shards for `kvctl shard list` and `kvctl shard describe`: key range, leader, replicas and replication lag.
//!
//! Not here: the commands themselves (`shard`).

use std::collections::BTreeSet;

use kv_proto::pb::admin::v1::{Replica, ReplicaRole, ReplicaStatus, Shard, ShardListing};
use kv_view::assessment::Assessment;
use kv_view::human;
use kv_view::shards::{
    Kinds, ReplicaState, ShardState, empty_voters, full_disks, full_nodes, has_down_replica, is_joint, leader_of,
    range, role_remark, status_of, weakness, worst_lag,
};

use crate::io::output::{self, Grid, Text, toned};
use crate::io::style::{Style, Tone};
use crate::io::values;

fn lacks_quorum(listing: &ShardListing, assessment: &Assessment) -> bool {
    assessment.state(listing) == ShardState::NoQuorum
}

/// Formats a replica's role, flagging a leader that has lost its quorum.
fn role_text(listing: &ShardListing, assessment: &Assessment, replica: &Replica) -> Text {
    let role = ReplicaState::of(listing, replica);
    let tone = match role {
        ReplicaState::Leader if lacks_quorum(listing, assessment) => return toned("leader, no quorum", Tone::Bad),
        ReplicaState::Leader => Tone::Good,
        ReplicaState::Down => Tone::Bad,
        ReplicaState::Candidate => Tone::Warn,
        ReplicaState::Follower | ReplicaState::Learner => Tone::Plain,
    };
    match status_of(listing, replica).map_or("", role_remark) {
        "" => toned(role.name(), tone),
        remark => toned(format!("{}{remark}", role.name()), Tone::Warn),
    }
}

/// Formats the replicas' nodes, as in `1* 2 3`. [`legend`] explains the marks.
fn replicas(listing: &ShardListing, assessment: &Assessment) -> Text {
    let mut sorted: Vec<&Replica> = listing.shard.iter().flat_map(|shard| &shard.replicas).collect();
    sorted.sort_by_key(|replica| replica.node_id);
    let empty = empty_voters(listing);
    let sick = assessment.sick_holders(listing);
    let words: Vec<String> = sorted
        .into_iter()
        .map(|replica| {
            let node = replica.node_id;
            let mark = match ReplicaState::of(listing, replica) {
                ReplicaState::Leader if lacks_quorum(listing, assessment) => "?",
                ReplicaState::Leader => "*",
                ReplicaState::Down if sick.contains(&node) => "",
                ReplicaState::Down => "!",
                _ if replica.role() == ReplicaRole::Learner => "+",
                _ if empty.contains(&node) => "~",
                ReplicaState::Follower | ReplicaState::Candidate | ReplicaState::Learner => "",
            };
            let disk = if full_nodes(listing).contains(&node) { "#" } else { "" };
            format!("{node}{mark}{disk}{}", if sick.contains(&node) { "^" } else { "" })
        })
        .collect();
    toned(words.join(" "), if has_down_replica(listing) || !sick.is_empty() { Tone::Bad } else { Tone::Plain })
}

fn state(listing: &ShardListing, assessment: &Assessment) -> Text {
    let state = assessment.state(listing);
    let tone = match state {
        ShardState::Serving => Tone::Good,
        ShardState::Asleep => Tone::Dim,
        ShardState::Creating => Tone::Warn,
        ShardState::ReadOnly | ShardState::NoLeader | ShardState::NoQuorum => Tone::Bad,
    };
    let state = state.name();
    match weakness(listing) {
        Some(weakness) => toned(format!("{state}, {weakness}"), if tone == Tone::Bad { tone } else { Tone::Warn }),
        None => toned(state, tone),
    }
}

/// Describes the sick nodes that hold a replica of one of these shards.
fn sicknesses(shards: &[ShardListing], assessment: &Assessment) -> Vec<String> {
    let holders: BTreeSet<u64> = shards.iter().flat_map(|listing| assessment.sick_holders(listing)).collect();
    assessment
        .sick_nodes()
        .into_iter()
        .filter(|sick| holders.contains(&sick.node))
        .map(|sick| sick.description)
        .collect()
}

/// Explains what empty voters and a joint configuration mean for a shard.
fn warnings(listing: &ShardListing) -> Vec<String> {
    let empty = empty_voters(listing);
    let empty = (!empty.is_empty())
        .then(|| format!("no data yet on {}, so the keys are on fewer disks than shown", human::nodes(&empty)));
    let joint = "a change of voters is unfinished, so the shard needs a majority of the old and of the new voters";
    empty.into_iter().chain(is_joint(listing).then(|| joint.to_owned())).collect()
}

/// Explains the marks in the NODES column, and names the cause of each sick node. Returns `None` if only `*` occurs.
pub(crate) fn legend(shards: &[ShardListing], assessment: &Assessment) -> Option<String> {
    let known = [
        ("?", "leads without quorum"),
        ("+", "a learner"),
        ("!", "down"),
        ("~", "has no data yet"),
        ("#", "its disk is full"),
        ("^", "sick"),
    ];
    let nodes: String = shards.iter().map(|listing| replicas(listing, assessment).text().to_owned()).collect();
    let found = known.into_iter().filter(|(mark, _)| nodes.contains(mark));
    let found: Vec<String> = found.map(|(mark, means)| format!("{mark} {means}")).collect();
    let marks = (!found.is_empty()).then(|| format!("Nodes: * leads, {}", found.join(", ")))?;
    Some([vec![marks], sicknesses(shards, assessment)].concat().join("\n"))
}

/// Builds the table of `shard list`.
pub(crate) fn table(shards: &[ShardListing], assessment: &Assessment, kinds: &Kinds) -> Grid {
    let mut grid = Grid::new(&[
        ">SHARD",
        "KEYSPACE",
        "RANGE",
        ">LEADER",
        "NODES",
        "STATE",
        ">LAG",
        ">SIZE",
        ">TERM?",
        ">APPLIED?",
        ">EPOCH?",
    ]);
    for listing in shards {
        let shard = listing.shard.clone().unwrap_or_default();
        let leader = leader_of(listing);
        let doubt = if lacks_quorum(listing, assessment) { "?" } else { "" };
        let cell = |value: Option<String>| value.unwrap_or_else(|| human::NOTHING.to_owned());
        grid.row(vec![
            shard.shard_id.into(),
            values::show(listing.keyspace.as_bytes()).into(),
            range(&shard, kinds).into(),
            cell(leader.map(|leader| format!("{}{doubt}", leader.node_id))).into(),
            replicas(listing, assessment),
            state(listing, assessment),
            cell(worst_lag(listing).map(human::grouped)).into(),
            cell(leader.map(|leader| human::size_on_disk(leader.data_bytes))).into(),
            cell(leader.map(|leader| leader.term.to_string())).into(),
            cell(leader.map(|leader| human::grouped(leader.applied_index))).into(),
            shard.epoch.into(),
        ]);
    }
    grid
}

/// Formats one shard for `shard describe`.
pub(crate) fn describe(listing: &ShardListing, assessment: &Assessment, kinds: &Kinds, style: Style) -> String {
    let shard = listing.shard.clone().unwrap_or_default();
    let preferred = shard.replicas.iter().find(|replica| replica.replica_id == shard.preferred_leader_replica_id);
    let facts = [
        ("Shard", shard.shard_id.to_string()),
        ("Keyspace", values::show(listing.keyspace.as_bytes())),
        ("Range", range(&shard, kinds)),
        ("Epoch", shard.epoch.to_string()),
        (
            "Leader",
            leader_of(listing).map_or_else(
                || "none".to_owned(),
                |leader| {
                    let quorum_note = if lacks_quorum(listing, assessment) { ", without quorum" } else { "" };
                    format!("node {} in term {}{quorum_note}", leader.node_id, leader.term)
                },
            ),
        ),
        ("State", format!("{}{}", state(listing, assessment).text(), full_disks([listing]))),
        ("Prefers", preferred.map_or_else(|| human::NOTHING.to_owned(), |replica| format!("node {}", replica.node_id))),
    ];
    let mut facts = facts.map(|(name, value)| (name, value, Tone::Plain)).to_vec();
    let sick = sicknesses(std::slice::from_ref(listing), assessment);
    facts.extend(sick.into_iter().chain(warnings(listing)).map(|warning| ("Warning", warning, Tone::Warn)));
    let mut text = output::facts(&facts, style);
    text.push('\n');
    text.push_str(&replica_table(listing, assessment, &shard).render(style));
    text
}

fn replica_table(listing: &ShardListing, assessment: &Assessment, shard: &Shard) -> Grid {
    let mut grid = Grid::new(&[
        ">NODE",
        ">REPLICA",
        "VOTES",
        "ROLE",
        ">TERM",
        ">LAST",
        ">COMMITTED?",
        ">APPLIED",
        ">FLUSHED?",
        ">PURGED?",
        ">LAG",
        ">SIZE",
        "ASLEEP?",
    ]);
    for replica in &shard.replicas {
        let status = status_of(listing, replica);
        let lag = kv_view::shards::lag_of(listing, replica.replica_id);
        let number = |read: fn(&ReplicaStatus) -> u64| {
            Text::from(status.map_or_else(|| human::NOTHING.to_owned(), |status| human::grouped(read(status))))
        };
        grid.row(vec![
            replica.node_id.into(),
            replica.replica_id.into(),
            if replica.role() == ReplicaRole::Voter { "yes" } else { "no" }.into(),
            role_text(listing, assessment, replica),
            number(|status| status.term),
            number(|status| status.last_index),
            number(|status| status.committed_index),
            number(|status| status.applied_index),
            number(|status| status.durable_index),
            number(|status| status.purged_index),
            lag.map_or_else(|| human::NOTHING.to_owned(), human::grouped).into(),
            status.map_or_else(|| human::NOTHING.to_owned(), |status| human::size_on_disk(status.data_bytes)).into(),
            status.map_or(human::NOTHING, |status| if status.hibernated { "yes" } else { "no" }).into(),
        ]);
    }
    grid
}

#[cfg(test)]
mod tests {
    use kv_proto::ids::KeyspaceId;
    use kv_proto::pb::admin::v1::ReplicaLag;

    use bytes::Bytes;
    use kv_proto::keys;
    use kv_proto::pb::admin::v1::KeyspaceKind;
    use kv_view::shards::ShardView;
    use serde_json::{Value, json};

    use super::*;

    fn to_json(listing: &ShardListing, kinds: &Kinds) -> Value {
        json!(ShardView::of(listing, kinds))
    }

    fn range_json(shard: &Shard, kinds: &Kinds) -> Value {
        to_json(&ShardListing { shard: Some(shard.clone()), ..Default::default() }, kinds)["range"].clone()
    }

    fn listing() -> ShardListing {
        let ranges = keys::split_by_slots(KeyspaceId(2), 2);
        let record = |id, role: ReplicaRole| Replica { replica_id: id, node_id: id, role: role.into() };
        let shard = Shard {
            shard_id: 4,
            keyspace_id: 2,
            start: ranges[0].start().clone(),
            end: ranges[0].end().clone(),
            epoch: 3,
            replicas: vec![
                record(1, ReplicaRole::Voter),
                record(2, ReplicaRole::Voter),
                record(3, ReplicaRole::Voter),
                record(4, ReplicaRole::Learner),
            ],
            preferred_leader_replica_id: 2,
            ..Shard::default()
        };
        let status = |id: u64, role: &str| ReplicaStatus {
            replica_id: id,
            node_id: id,
            role: role.into(),
            term: 7,
            last_index: 1200,
            committed_index: 1200,
            applied_index: 1200,
            data_bytes: 5 << 20,
            ..ReplicaStatus::default()
        };
        let mut leader = status(1, "leader");
        leader.followers = [(2, 0), (3, 900), (4, 12)]
            .map(|(replica_id, lag)| ReplicaLag { replica_id, matched_index: 1200 - lag, lag, lag_bytes: 0 })
            .into();
        let replicas = vec![leader, status(2, "follower"), status(3, "down"), status(4, "learner")];
        ShardListing { shard: Some(shard), keyspace: "default".into(), replicas }
    }

    #[test]
    fn empty_voters_and_an_unfinished_change_of_voters_are_shown() {
        let mut listing = listing();
        listing.replicas[0].joint = true;
        assert_eq!(state(&listing, &Assessment::default()).text(), "serving, changing voters");
        listing.replicas[1] = ReplicaStatus { replica_id: 2, role: "learner".into(), ..Default::default() };
        assert_eq!(replicas(&listing, &Assessment::default()).text(), "1? 2~ 3! 4+");
        let text = describe(&listing, &Assessment::default(), &kinds(), Style::default());
        assert!(text.contains("no data yet on node 2") && text.contains("change of voters is unfinished"), "{text}");
        let json = to_json(&listing, &kinds());
        assert_eq!([&json["empty_nodes"], &json["joint"]], [&json!([2]), &json!(true)]);
    }

    fn kinds() -> Kinds {
        Kinds::from([(2, KeyspaceKind::Hash), (3, KeyspaceKind::Range)])
    }

    #[test]
    fn the_list_marks_leaders_learners_and_down_replicas() {
        let expected = "\
SHARD  KEYSPACE  RANGE         LEADER  NODES       STATE    LAG     SIZE  TERM  APPLIED  EPOCH
    4  default   slots 0-8191       1  1* 2 3! 4+  serving  900  5.0 MiB     7    1,200      3";
        assert_eq!(table(&[listing()], &Assessment::default(), &kinds()).render(Style::default()), expected);
    }

    #[test]
    fn the_description_shows_each_replica() {
        let text = describe(&listing(), &Assessment::default(), &kinds(), Style { width: Some(80), colour: false });
        let expected = "\
Shard     4
Keyspace  default
Range     slots 0-8191
Epoch     3
Leader    node 1 in term 7
State     serving
Prefers   node 2

NODE  REPLICA  VOTES  ROLE      TERM   LAST  APPLIED  LAG     SIZE
   1        1  yes    leader       7  1,200    1,200    -  5.0 MiB
   2        2  yes    follower     7  1,200    1,200    0  5.0 MiB
   3        3  yes    down         -      -        -  900        -
   4        4  no     learner      7  1,200    1,200   12  5.0 MiB";
        assert_eq!(text, expected);
    }

    #[test]
    fn a_leader_without_a_quorum_is_not_shown_as_serving() {
        let mut listing = listing();
        listing.replicas[0].no_quorum = true;
        listing.replicas[0].hibernated = true;
        listing.replicas[1].role = "down".into();
        let expected = "\
SHARD  KEYSPACE  RANGE         LEADER  NODES        STATE      LAG     SIZE  TERM  APPLIED  EPOCH
    4  default   slots 0-8191      1?  1? 2! 3! 4+  no quorum  900  5.0 MiB     7    1,200      3";
        assert_eq!(table(&[listing.clone()], &Assessment::default(), &kinds()).render(Style::default()), expected);
        let text = describe(&listing, &Assessment::default(), &kinds(), Style::default());
        assert!(text.contains("Leader    node 1 in term 7, without quorum\nState     no quorum\n"), "{text}");
        assert!(text.contains("leader, no quorum"), "{text}");
        let json = to_json(&listing, &kinds());
        assert_eq!(
            (&json["no_quorum"], &json["state"], &json["leader_node"]),
            (&json!(true), &json!("no quorum"), &json!(1))
        );
        let roles: Vec<_> =
            (0..2).map(|at| (&json["replicas"][at]["role"], &json["replicas"][at]["no_quorum"])).collect();
        assert_eq!(roles, [(&json!("leader"), &json!(true)), (&json!("down"), &Value::Null)]);
    }

    #[test]
    fn a_partitioned_leader_does_not_hide_the_serving_one() {
        let mut listing = listing();
        listing.replicas[0].no_quorum = true;
        listing.replicas[1].role = "leader".into();
        listing.replicas[1].term = 8;
        assert!(
            table(&[listing.clone()], &Assessment::default(), &kinds())
                .render(Style::default())
                .contains(" 1 2* 3! 4+  serving")
        );
        assert_eq!(to_json(&listing, &kinds())["no_quorum"], false);
    }

    #[test]
    fn bounds_of_a_range_keyspace_are_shown_as_keys() {
        let cut = keys::split_by_keys(KeyspaceId(3), &[Bytes::from("m")]).unwrap();
        let shard = |index: usize| Shard {
            keyspace_id: 3,
            start: cut[index].start().clone(),
            end: cut[index].end().clone(),
            ..Shard::default()
        };
        assert_eq!(range(&shard(0), &kinds()), "below m");
        assert_eq!(range(&shard(1), &kinds()), "from m");
        assert_eq!(range_json(&shard(1), &kinds()), json!({ "start": "m", "end": "" }));
    }

    #[test]
    fn two_replicas_that_both_claim_to_lead_are_distinguished_by_term() {
        let mut listing = listing();
        listing.replicas[1].role = "leader".into();
        listing.replicas[1].term = 8;
        let json = to_json(&listing, &kinds());
        assert_eq!(json["leader_node"], 2);
        assert_eq!(json["replicas"][0]["role"], "follower");
    }
}
