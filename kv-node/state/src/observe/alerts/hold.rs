//! Turns observations of the cluster into starts and ends of alerts, with hysteresis like Prometheus's `for` and
//! `keep_firing_for`. No I/O.
//!
//! Invariants: an alert fires once every observation of the hold time has shown it, and ends once none has; an alert
//! does not end merely because its subject cannot be observed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use kv_proto::pb::admin::v1::Alert;

use super::ledger::{AlertId, Ledger};

/// The problem of a node that does not respond, whose other problems are then unknown.
const NODE_DOWN: &str = "node-down";

/// One diagnosis of the cluster.
pub struct Observation {
    /// The current problems, most severe first.
    pub alerts: Vec<Alert>,
    /// Whether the observer reaches a majority of the catalog's voters. Otherwise it may be the one that is cut off.
    pub has_quorum: bool,
    /// When the observation ended.
    pub at: Instant,
    /// The same time in Unix milliseconds.
    pub at_ms: u64,
}

/// The alerts about which the observations disagree with the ledger.
pub struct Hold {
    time: Duration,
    differs_since: BTreeMap<AlertId, Instant>,
}

impl Hold {
    /// Creates the state for a hold time.
    #[must_use]
    pub fn new(time: Duration) -> Self {
        Self { time, differs_since: BTreeMap::new() }
    }

    /// Fires and resolves the alerts whose new state has lasted for the hold time.
    pub fn observe(&mut self, ledger: &mut Ledger, Observation { alerts, has_quorum, at, at_ms }: Observation) {
        let before = std::mem::take(&mut self.differs_since);
        let mut has_lasted = |id: &AlertId| {
            let since = before.get(id).copied().unwrap_or(at);
            let has_lasted = at.saturating_duration_since(since) >= self.time;
            if !has_lasted {
                self.differs_since.insert(id.clone(), since);
            }
            has_lasted
        };
        let firing = ledger.firing();
        let found: BTreeSet<AlertId> = alerts.iter().map(AlertId::of).collect();
        let is_down = |subject: &str| found.iter().any(|id| id.problem == NODE_DOWN && id.subject == subject);
        for id in firing.difference(&found) {
            let is_observed = has_quorum && (id.problem == NODE_DOWN || !is_down(&id.subject));
            if is_observed && has_lasted(id) {
                ledger.resolve(id, at_ms);
            }
        }
        for alert in alerts {
            let id = AlertId::of(&alert);
            if !firing.contains(&id) && has_lasted(&id) {
                ledger.fire(alert, at_ms);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Observes node 2 once per second, with a hold time of two seconds: `f` has a full disk, `.` is healthy, `d` is
    /// down, and `q` is an observer without a quorum. Returns `F` for each second in which the disk's alert fires.
    fn run(script: &str) -> String {
        let start = Instant::now();
        let mut ledger = Ledger::new(1);
        let mut hold = Hold::new(Duration::from_secs(2));
        let step = |(second, seen): (u64, char)| {
            let problem = match seen {
                'f' => Some("disk-full"),
                'd' => Some(NODE_DOWN),
                _ => None,
            };
            let alert = |problem: &str| Alert { problem: problem.into(), subject: "node 2".into(), ..Alert::default() };
            let alerts = problem.map(alert).into_iter().collect();
            let at = start + Duration::from_secs(second);
            hold.observe(&mut ledger, Observation { alerts, has_quorum: seen != 'q', at, at_ms: second * 1000 });
            if ledger.firing().iter().any(|id| id.problem == "disk-full") { 'F' } else { '.' }
        };
        (1..).zip(script.chars()).map(step).collect()
    }

    #[test]
    fn brief_findings_and_brief_recoveries_change_nothing() {
        assert_eq!(run("ff.ff.fff..f..f...f"), "........FFFFFFFFF..");
    }

    #[test]
    fn an_alert_does_not_end_while_its_subject_cannot_be_observed() {
        assert_eq!(run("fffdddd..."), "..FFFFFFF.");
        assert_eq!(run("fffqqqq..."), "..FFFFFFF.");
    }
}
