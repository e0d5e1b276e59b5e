//! Doctor rule for shards that would lose their quorum with one zone.
//!
//! A node without a zone counts as its own zone. A cluster in a single zone does not try to survive its loss, and gets no
//! finding.
//!
//! Not here: shards that one node's loss stops (`few_replicas`, `shards`).

use std::collections::BTreeMap;

use kv_proto::pb::admin::v1::{NodeState, ShardListing};

use super::shards::AffectedShards;
use super::{ClusterState, Finding, Severity, finding};
use crate::shards::voter_nodes;
use crate::text::show;

/// With fewer voters, a shard stops with any one of them.
const VOTERS_MIN: usize = 3;

pub(super) fn findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let zone_of = |node: &u64| cluster.nodes.get(node).map_or("", |(node, _)| node.zone.as_str());
    let members = count(cluster.nodes.keys().map(zone_of));
    if members.len() < 2 {
        return Vec::new();
    }
    let usable =
        cluster.nodes.iter().filter(|(id, (node, _))| node.state() == NodeState::Active && cluster.works(**id));
    let usable = count(usable.map(|(id, _)| zone_of(id)));
    let mut exposed: BTreeMap<(&str, bool), Vec<&ShardListing>> = BTreeMap::new();
    for listing in &cluster.facts.shards {
        let voters = voter_nodes(listing);
        let is_changing = listing.shard.as_ref().is_none_or(|shard| cluster.has_running_action(shard.shard_id));
        if voters.len() < VOTERS_MIN || is_changing {
            continue;
        }
        let tolerated = (voters.len() - 1) / 2;
        let places = usable.iter().map(|(zone, nodes)| if zone.is_empty() { *nodes } else { tolerated.min(*nodes) });
        let is_avoidable = places.sum::<usize>() >= voters.len();
        for (zone, held) in count(voters.iter().map(zone_of)) {
            if held > tolerated && !zone.is_empty() {
                exposed.entry((zone, is_avoidable)).or_default().push(listing);
            }
        }
    }
    let describe = |((zone, is_avoidable), shards): ((&str, bool), Vec<&ShardListing>)| {
        finding_of(cluster, zone, is_avoidable, &AffectedShards::new(&shards))
    };
    exposed.into_iter().map(describe).collect()
}

fn count<'a>(zones: impl Iterator<Item = &'a str>) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    for zone in zones {
        *counts.entry(zone).or_default() += 1;
    }
    counts
}

fn finding_of(cluster: &ClusterState<'_>, zone: &str, is_avoidable: bool, shards: &AffectedShards) -> Finding {
    let pronoun = if shards.ids.len() == 1 { "its" } else { "their" };
    let zone = show(zone.as_bytes());
    let what = format!("{} would lose {pronoun} quorum with zone {zone}, which holds too many voters", shards.title);
    if is_avoidable {
        return finding(Severity::Warning, "zone-quorum", shards.subject(), what).help(
            "the balancer moves replicas to other zones; see its progress or its obstacle",
            "kvctl balance plan",
        );
    }
    finding(Severity::Note, "zone-quorum", shards.subject(), format!("{what}: too few other zones have a working node"))
        .help("bring back the nodes of another zone, or add one there with --zone", cluster.add_node())
}

#[cfg(test)]
mod tests {
    use super::super::tests::{healthy, names, node};

    #[test]
    fn a_majority_in_one_zone_is_a_warning_if_the_zones_allow_better() {
        let warning = ["warning zone-quorum shards 2 to 7"];
        let note = ["note zone-quorum shards 2 to 7"];
        let cases: [(&[&str], &[&str]); 6] = [
            (&["a", "b", "c"], &[]),
            (&["a", "a", "a"], &[]),
            (&["", "", "a"], &[]),
            (&["a", "a", "b", "b"], &note),
            (&["a", "a", "b", "c"], &warning),
            (&["a", "a", "", ""], &warning),
        ];
        for (zones, expected) in cases {
            let mut facts = healthy();
            facts.nodes = (1..=zones.len() as u64).map(node).collect();
            for (listing, zone) in facts.nodes.iter_mut().zip(zones) {
                listing.node.as_mut().unwrap().zone = (*zone).to_owned();
            }
            assert_eq!(names(&facts), expected, "{zones:?}");
        }
    }
}
