//! Doctor rule for consumer groups that have lost their position, have stopped, lag, or have no retention.
//!
//! Not here: measuring a group's backlog (kv-node-admin, `consumers`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_proto::consumer_retention::CONSUMER_RETENTION_SECONDS;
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
    let with_groups: BTreeSet<_> = groups.keys().map(|(keyspace, _)| *keyspace).chain(keyspaces.clone()).collect();
    let retentions: BTreeMap<_, _> =
        cluster.facts.keyspaces.iter().map(|keyspace| (&keyspace.name, keyspace.retention_seconds)).collect();
    let mut found: Vec<Finding> =
        groups.into_values().filter_map(|group| finding_of(group, retentions.get(&group.keyspace).copied())).collect();
    found.extend(with_groups.into_iter().filter(|name| retentions.get(name) == Some(&0)).map(|name| unretained(name)));
    found.extend(keyspaces.into_iter().map(|name| unmonitored(name)));
    found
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

fn unretained(keyspace: &str) -> Finding {
    let subject = format!("keyspace {keyspace}");
    let what = format!(
        "{subject} has consumer groups but no retention, so a group that stops or lags for a minute loses its position"
    );
    let hours = CONSUMER_RETENTION_SECONDS / 3600;
    finding(Severity::Note, "consumer-without-retention", &subject, what).help(
        "keep changes for longer, which costs CPU and disk space",
        format!("kvctl keyspace update {keyspace} --retention {hours}h"),
    )
}

/// `retention_seconds` is that of the group's keyspace, if it is known.
fn finding_of(group: &ConsumerStatus, retention_seconds: Option<u64>) -> Option<Finding> {
    let keyspace = &group.keyspace;
    let subject = format!("consumer {} in keyspace {keyspace}", show(group.name.as_bytes()));
    let found = |severity, problem, what: &str| finding(severity, problem, &subject, format!("{subject} {what}"));
    let name = argument(&group.name);
    let inspect = format!("kvctl -k {keyspace} consumer show {name}");
    let found = match group.lag_ms.map(Duration::from_millis) {
        _ if group.is_lost => {
            let kept = match retention_seconds {
                None => "its retention".to_owned(),
                Some(0) => "at most a minute, because it has no retention".to_owned(),
                Some(seconds) => format!("its retention of {}", human::duration(Duration::from_secs(seconds))),
            };
            let what = format!(
                "has lost its position, and misses changes until it is reset. The keyspace keeps changes for {kept}"
            );
            let reset = reset_command(keyspace, &group.name);
            found(Severity::Warning, "consumer-lost", &what)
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
    use super::super::tests::{healthy, names, text};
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
            assert_eq!(finding_of(&group, None).map(|found| (found.severity, found.problem)), expected, "{group:?}");
        }
    }

    #[test]
    fn groups_without_retention_are_noted_once_and_a_lost_group_names_the_retention() {
        let mut facts = healthy();
        let group = |name: &str, is_lost| ConsumerStatus {
            keyspace: "default".into(),
            name: name.into(),
            is_lost,
            ..ConsumerStatus::default()
        };
        facts.nodes[0].status.as_mut().unwrap().consumers = vec![group("mails", true), group("index", false)];
        let lost = "warning consumer-lost consumer mails in keyspace default";
        assert_eq!(names(&facts), [lost, "note consumer-without-retention keyspace default"]);
        assert_eq!(text(&facts, "consumer-without-retention").1, ["kvctl keyspace update default --retention 1h"]);
        assert!(text(&facts, "consumer-lost").0.ends_with("because it has no retention"));

        facts.keyspaces[0].retention_seconds = 3600;
        assert_eq!(names(&facts), [lost]);
        assert!(text(&facts, "consumer-lost").0.ends_with("its retention of 1h 0m"));
    }
}
