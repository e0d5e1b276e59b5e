//! Decides when a failed notification is sent again. No I/O.
//!
//! Each alert has its own backoff, so a message that the receiver never accepts does not hold up the others.
//!
//! Invariant: there is at most one entry for each alert with a due notification.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use kv_node_state::observe::alerts::ledger::{AlertId, Notification};

const PAUSE_MAX: Duration = Duration::from_secs(60);

struct Failure {
    why: String,
    pause: Duration,
    retry_at: Instant,
}

/// The last failure of each notification that is still due.
pub(super) struct Backoff {
    /// The time between two rounds of deliveries. The first pause is twice as long.
    interval: Duration,
    failures: BTreeMap<AlertId, Failure>,
}

impl Backoff {
    pub(super) fn new(interval: Duration) -> Self {
        Self { interval, failures: BTreeMap::new() }
    }

    /// Returns the notifications to send now: first the new ones in their order, and then those that have waited longest.
    pub(super) fn ready(&mut self, mut due: Vec<Notification>, now: Instant) -> Vec<Notification> {
        let ids: BTreeSet<AlertId> = due.iter().map(|next| AlertId::of(&next.alert)).collect();
        self.failures.retain(|id, _| ids.contains(id));
        let retry_at = |next: &Notification| Some(self.failures.get(&AlertId::of(&next.alert))?.retry_at);
        due.retain(|next| retry_at(next).is_none_or(|at| at <= now));
        due.sort_by_cached_key(retry_at);
        due
    }

    pub(super) fn on_delivery(&mut self, notification: &Notification) {
        self.failures.remove(&AlertId::of(&notification.alert));
    }

    pub(super) fn on_failure(&mut self, notification: &Notification, why: String, now: Instant) {
        let id = AlertId::of(&notification.alert);
        let pause = (self.failures.get(&id).map_or(self.interval, |last| last.pause) * 2).min(PAUSE_MAX);
        self.failures.insert(id, Failure { why, pause, retry_at: now + pause });
    }

    /// Returns why the most severe of the failed notifications was not accepted.
    pub(super) fn failure(&self) -> Option<&str> {
        self.failures.values().next().map(|failure| failure.why.as_str())
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::Alert;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn due<const N: usize>(subjects: [&str; N]) -> [Notification; N] {
        let alert = |subject: &str| Alert { subject: subject.into(), ..Alert::default() };
        subjects.map(|subject| Notification { alert: alert(subject), is_resolved: false })
    }

    #[test]
    fn a_rejected_message_backs_off_alone() {
        let (mut backoff, start) = (Backoff::new(SECOND), Instant::now());
        let both = due(["rejected", "accepted"]);
        let mut attempts = Vec::new();
        for second in 0..200 {
            let now = start + SECOND * second;
            let ready = backoff.ready(both.to_vec(), now);
            assert!(ready.contains(&both[1]), "second {second}");
            backoff.on_delivery(&both[1]);
            if ready.contains(&both[0]) {
                backoff.on_failure(&both[0], "status 400".into(), now);
                attempts.push(second);
            }
            assert_eq!(backoff.failure(), Some("status 400"));
        }
        assert_eq!(attempts, [0, 2, 6, 14, 30, 62, 122, 182]);
    }

    #[test]
    fn failed_messages_take_turns_until_they_are_delivered_or_no_longer_due() {
        let (mut backoff, start) = (Backoff::new(SECOND), Instant::now());
        let all = due(["a", "b", "c"]);
        backoff.on_failure(&all[1], "of b".into(), start);
        backoff.on_failure(&all[0], "of a".into(), start + SECOND);
        assert_eq!(backoff.ready(all.to_vec(), start + PAUSE_MAX), due(["c", "b", "a"]));
        backoff.on_delivery(&all[0]);
        assert_eq!(backoff.failure(), Some("of b"));
        assert!(backoff.ready(Vec::new(), start + PAUSE_MAX).is_empty());
        assert_eq!(backoff.failure(), None);
    }
}
