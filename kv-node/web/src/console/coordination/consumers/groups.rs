//! Combines the consumer groups that scans have found with those that the nodes monitor. No I/O.
//!
//! A scan is current, but covers only keys that the user may read and knows no backlog. The nodes' reports cover all
//! keyspaces, but lag behind and need the observe permission.
//!
//! Invariants: a backlog that was not measured, or whose last check failed, never appears as empty.
//!
//! Not here: measuring backlogs (kv-node-admin, `consumers`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_client::latest::stored::StoredConsumer;
use kv_proto::pb::admin::v1::{ConsumerStatus, NodeListing};

/// The nodes' reports about consumer groups.
#[derive(Default)]
pub(super) struct Reports<'a> {
    /// By keyspace and name. Two nodes briefly report the same group after a leader transfer.
    pub(super) groups: BTreeMap<(&'a str, &'a str), &'a ConsumerStatus>,
    /// The keyspaces with groups that no node monitors.
    pub(super) unmonitored: BTreeSet<&'a str>,
    /// The nodes that did not report.
    pub(super) silent_nodes: Vec<u64>,
}

impl<'a> Reports<'a> {
    pub(super) fn of(nodes: impl Iterator<Item = &'a NodeListing>) -> Self {
        let mut reports = Self::default();
        for listing in nodes {
            let Some(status) = &listing.status else {
                reports.silent_nodes.extend(listing.node.as_ref().map(|node| node.node_id));
                continue;
            };
            reports.groups.extend(status.consumers.iter().map(|group| ((&*group.keyspace, &*group.name), group)));
            reports.unmonitored.extend(status.unmonitored_consumer_keyspaces.iter().map(String::as_str));
        }
        reports
    }

    /// Moves the keyspaces that are known to have groups to the front, because a page scans only the first ones.
    pub(super) fn prioritize(&self, keyspaces: &mut [&str]) {
        let monitored: BTreeSet<&str> = self.groups.keys().map(|(keyspace, _)| *keyspace).collect();
        keyspaces.sort_by_key(|name| (!self.unmonitored.contains(name), !monitored.contains(name)));
    }
}

/// The changes that a group has not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Backlog<'a> {
    /// No node has reported on the group.
    Unmeasured,
    /// The last check failed for this reason.
    Unknown(&'a str),
    Empty,
    /// The age of the oldest change.
    Waiting(Duration),
    /// The group has lost its position.
    Lost,
}

/// A row of the Consumers page.
pub(super) struct Group<'a> {
    pub(super) keyspace: &'a str,
    pub(super) name: &'a str,
    /// Absent if no scan has read the group.
    pub(super) stored: Option<&'a StoredConsumer>,
    report: Option<&'a ConsumerStatus>,
}

impl<'a> Group<'a> {
    pub(super) fn backlog(&self) -> Backlog<'a> {
        match self.report {
            None => Backlog::Unmeasured,
            Some(report) if report.is_lost => Backlog::Lost,
            Some(report) if !report.error.is_empty() => Backlog::Unknown(&report.error),
            Some(report) => report.lag_ms.map(Duration::from_millis).map_or(Backlog::Empty, Backlog::Waiting),
        }
    }

    pub(super) fn members(&self) -> Option<u64> {
        let reported = self.report.filter(|report| report.error.is_empty()).map(|report| report.members.into());
        self.stored.map(|stored| stored.members.len() as u64).or(reported)
    }
}

/// Returns the groups by keyspace and name. `is_wanted` selects among the groups that only the nodes report.
pub(super) fn combine<'a>(
    scanned: impl Iterator<Item = (&'a str, &'a StoredConsumer)>,
    reports: &Reports<'a>,
    is_wanted: impl Fn(&str, &str) -> bool,
) -> Vec<Group<'a>> {
    let reported = reports.groups.keys().filter(|(keyspace, name)| is_wanted(keyspace, name));
    let mut found: BTreeMap<(&str, &str), Option<&StoredConsumer>> = reported.map(|id| (*id, None)).collect();
    found.extend(scanned.map(|(keyspace, stored)| ((keyspace, stored.name.as_str()), Some(stored))));
    let group =
        |(id @ (keyspace, name), stored)| Group { keyspace, name, stored, report: reports.groups.get(&id).copied() };
    found.into_iter().map(group).collect()
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::{Node, NodeStatus};

    use super::*;

    fn report(keyspace: &str) -> ConsumerStatus {
        ConsumerStatus { keyspace: keyspace.into(), name: "mails".into(), ..ConsumerStatus::default() }
    }

    fn node(consumers: Vec<ConsumerStatus>, unmonitored: &[&str]) -> NodeListing {
        let unmonitored_consumer_keyspaces = unmonitored.iter().map(|name| (*name).to_owned()).collect();
        let status = NodeStatus { consumers, unmonitored_consumer_keyspaces, ..NodeStatus::default() };
        NodeListing { status: Some(status), ..NodeListing::default() }
    }

    #[test]
    fn only_a_successful_check_shows_an_empty_backlog() {
        assert_eq!(
            Group { keyspace: "shop", name: "mails", stored: None, report: None }.backlog(),
            Backlog::Unmeasured
        );
        for (lag_ms, is_lost, error, backlog, members) in [
            (None, false, "", Backlog::Empty, Some(0)),
            (Some(5), false, "", Backlog::Waiting(Duration::from_millis(5)), Some(0)),
            (None, false, "no leader", Backlog::Unknown("no leader"), None),
            (Some(5), false, "no leader", Backlog::Unknown("no leader"), None),
            (None, true, "no leader", Backlog::Lost, None),
        ] {
            let report = ConsumerStatus { lag_ms, is_lost, error: error.into(), ..report("shop") };
            let group = Group { keyspace: "shop", name: "mails", stored: None, report: Some(&report) };
            assert_eq!((group.backlog(), group.members()), (backlog, members));
        }
    }

    #[test]
    fn the_reports_of_all_nodes_are_merged_and_decide_the_order_of_scans() {
        let silent = NodeListing { node: Some(Node { node_id: 3, ..Node::default() }), ..NodeListing::default() };
        let nodes = [node(vec![report("d"), report("b")], &[]), node(vec![report("b")], &["e"]), silent];
        let reports = Reports::of(nodes.iter());
        assert_eq!(reports.silent_nodes, [3]);
        let mut keyspaces = ["a", "b", "c", "d", "e"];
        reports.prioritize(&mut keyspaces);
        assert_eq!(keyspaces, ["e", "b", "d", "a", "c"]);
        let listed = |unwanted| -> Vec<&str> {
            let groups = combine(std::iter::empty(), &reports, |keyspace, _| keyspace != unwanted);
            groups.iter().map(|group| group.keyspace).collect()
        };
        assert_eq!([listed(""), listed("b")], [vec!["b", "d"], vec!["d"]]);
    }
}
