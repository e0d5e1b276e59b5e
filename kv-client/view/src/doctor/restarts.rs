//! The doctor rule for nodes that have recently restarted after a crash, a kill or a power cut.
//!
//! Not here: nodes that are still down (`unreachable`); recording the restarts (kv-node-base, `restarts`).

use super::{ClusterState, Finding, Severity, finding, help, shared_finding};
use crate::human;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// One restart is an event that the cluster survived. This many in an hour have a cause that will strike again.
const WARNING_RESTARTS_MIN: usize = 2;

pub(super) fn findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let restarted = cluster.nodes.keys().copied().filter(|id| within(cluster, *id, DAY_MS).next().is_some());
    let (repeated, others): (Vec<u64>, Vec<u64>) =
        restarted.partition(|id| within(cluster, *id, HOUR_MS).count() >= WARNING_RESTARTS_MIN);
    let groups = [(Severity::Warning, repeated), (Severity::Note, others)];
    let groups = groups.into_iter().filter(|(_, ids)| !ids.is_empty());
    groups.map(|(severity, ids)| shared_finding(&ids, |ids| describe(cluster, severity, ids))).collect()
}

/// Returns the times of a node's unclean restarts in the last `period_ms`.
fn within(cluster: &ClusterState<'_>, id: u64, period_ms: u64) -> impl Iterator<Item = u64> {
    let since_ms = cluster.facts.now_ms.saturating_sub(period_ms);
    let times = cluster.status(id).into_iter().flat_map(|status| &status.unclean_restarts_ms);
    times.copied().filter(move |time| *time >= since_ms)
}

fn describe(cluster: &ClusterState<'_>, severity: Severity, ids: &[u64]) -> Finding {
    let restarts = || ids.iter().flat_map(|id| within(cluster, *id, DAY_MS).map(move |time| (time, *id)));
    let (last_ms, last_node) = restarts().max().unwrap_or_default();
    let what = format!(
        "{} had {}{} in the last day, most recently {} ago: the process was killed, for example for lack of memory, or it \
         crashed or lost power",
        cluster.names(ids),
        human::count(restarts().count(), "unclean restart"),
        if ids.len() > 1 { " in total" } else { "" },
        human::age(cluster.facts.now_ms, last_ms),
    );
    finding(severity, "unclean-restarts", "", what)
        .help("see why it ended", cluster.last_exit(last_node))
        .help_all(
            cluster.previous_log(last_node).map(|log| help("if it crashed, read its log", log)).into_iter().collect(),
        )
        .help("if it ran out of memory, raise its limit or lower memory_budget; compare them", "kvctl capacity")
}

#[cfg(test)]
mod tests {
    use super::super::tests::{healthy, names, status, text};
    use super::*;

    #[test]
    fn repeated_unclean_restarts_are_a_warning_for_an_hour_and_a_note_for_a_day() {
        let mut facts = healthy();
        facts.now_ms = 10 * DAY_MS;
        let now_ms = facts.now_ms;
        status(&mut facts, 1).unclean_restarts_ms = vec![DAY_MS, now_ms - 5000];
        assert_eq!(names(&facts), ["note unclean-restarts node 1"]);
        for node in [2, 3] {
            status(&mut facts, node).unclean_restarts_ms = vec![now_ms - 60_000, now_ms - 9000];
        }
        assert_eq!(names(&facts), ["warning unclean-restarts nodes 2 and 3", "note unclean-restarts node 1"]);
        let (what, _) = text(&facts, "unclean-restarts");
        assert!(what.contains("had 4 unclean restarts in total in the last day, most recently 9.0s ago"), "{what}");
        facts.now_ms += HOUR_MS;
        assert_eq!(names(&facts), ["note unclean-restarts nodes 1, 2 and 3"]);
        facts.now_ms += DAY_MS;
        assert!(names(&facts).is_empty());
    }
}
