//! Doctor rule for consumer groups that have lost their position, have stopped, or lag.
//!
//! Not here: measuring a group's backlog (kv-node-admin, `consumers`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_proto::pb::admin::v1::ConsumerStatus;

use super::{ClusterState, Finding, Severity, finding};
use crate::human;
use crate::text::{shell_word, show};

/// A change that has waited this long is a problem. The alert rules for Prometheus use the same value.
const LAG_MAX: Duration = Duration::from_secs(60);

pub(super) fn findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let statuses = || cluster.nodes.values().filter_map(|(_, status)| *status);
    let reports = statuses().flat_map(|status| &status.consumers);
    // Two nodes briefly report the same group after a leader transfer.
    let groups: BTreeMap<_, _> = reports.map(|group| ((&group.keyspace, &group.name), group)).collect();
    let keyspaces: BTreeSet<_> = statuses().flat_map(|status| &status.unmonitored_consumer_keyspaces).collect();
    groups.into_values().filter_map(finding_of).chain(keyspaces.into_iter().map(|name| unmonitored(name))).collect()
}

/// Returns the command that lets a group continue from the current time.
pub fn reset_command(keyspace: &str, group: &str) -> String {
    let name = argument(group);
    format!("kvctl -k {keyspace} consumer reset {name}")
}

/// Returns a group's name as the last argument of a command.
fn argument(group: &str) -> String {
    format!("{}{}", if group.starts_with('-') { "-- " } else { "" }, shell_word(group))
}

fn unmonitored(keyspace: &str) -> Finding {
    let subject = format!("keyspace {keyspace}");
    let what =
        format!("{subject} has consumer groups that are not monitored: they are too many, or their names too long");
    finding(Severity::Note, "consumer-unmonitored", &subject, what)
        .help("list the groups, to check them or to delete unused ones", format!("kvctl -k {keyspace} consumer list"))
}

fn finding_of(group: &ConsumerStatus) -> Option<Finding> {
    let keyspace = &group.keyspace;
    let subject = format!("consumer {} in keyspace {keyspace}", show(group.name.as_bytes()));
    let found = |severity, problem, what: &str| finding(severity, problem, &subject, format!("{subject} {what}"));
    let name = argument(&group.name);
    let inspect = format!("kvctl -k {keyspace} consumer show {name}");
    let found = match group.lag_ms.map(Duration::from_millis) {
        _ if group.is_lost => {
            let what = "has lost its position, and misses changes until it is reset";
            let reset = reset_command(keyspace, &group.name);
            found(Severity::Warning, "consumer-lost", what)
                .help("continue from now, then read the keys to recover the missed changes", reset)
        }
        Some(lag) if group.members == 0 => {
            let severity = if lag < LAG_MAX { Severity::Note } else { Severity::Warning };
            let what = format!("has no members, and a change has waited for {}", human::duration(lag));
            found(severity, "consumer-stopped", &what).help("start its application, then check its progress", inspect)
        }
        Some(lag) if lag >= LAG_MAX => {
            let what = format!("lags: a change has waited for {}", human::duration(lag));
            found(Severity::Warning, "consumer-lagging", &what).help("see which member is slow or stuck", inspect)
        }
        _ if group.error.is_empty() => return None,
        _ => {
            let what = format!("could not be checked: {}", group.error);
            return Some(found(Severity::Note, "consumer-unchecked", &what).help("check it now", inspect));
        }
    };
    let delete = format!("kvctl -k {keyspace} consumer delete {name}");
    Some(found.help_if(group.members == 0, "or, if it is no longer needed", delete))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_consumer_group_is_a_problem_only_if_changes_wait_or_are_lost() {
        for (members, lag_ms, is_lost, error, expected) in [
            (0, None, false, "", None),
            (1, Some(59_000), false, "", None),
            (1, Some(60_000), false, "", Some((Severity::Warning, "consumer-lagging"))),
            (0, Some(59_000), false, "", Some((Severity::Note, "consumer-stopped"))),
            (0, Some(60_000), false, "", Some((Severity::Warning, "consumer-stopped"))),
            (1, None, true, "timeout", Some((Severity::Warning, "consumer-lost"))),
            (0, None, false, "timeout", Some((Severity::Note, "consumer-unchecked"))),
        ] {
            let group = ConsumerStatus { members, lag_ms, is_lost, error: error.into(), ..ConsumerStatus::default() };
            assert_eq!(finding_of(&group).map(|found| (found.severity, found.problem)), expected, "{group:?}");
        }
    }
}
