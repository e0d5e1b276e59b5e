//! The alerts of one webhook and their delivery state, as a state-based CRDT that nodes merge in any order. No I/O.
//!
//! An occurrence of an alert only moves forward: it fires, ends, and each of its two notifications gets sent. A finished
//! occurrence remains for a day as a tombstone, so that a node with an old copy cannot revive it.
//!
//! Invariants: the size is bounded; at most one occurrence of an alert fires; the notifications of one alert are due in
//! the order of their events.
//!
//! Not here: when a finding becomes an alert (`hold`).

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::pb::admin::v1::{Alert, AlertList};

/// The most alerts that fire at once. Further findings wait until one ends.
const FIRING_MAX: usize = 256;

/// The most occurrences, including tombstones. Beyond it the oldest ended ones are dropped, tombstones first.
const OCCURRENCES_MAX: usize = 2 * FIRING_MAX;

const TOMBSTONE_MS: u64 = 24 * 3600 * 1000;

/// The labels that all occurrences of an alert share.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AlertId {
    /// First, so that critical alerts sort before warnings.
    severity: String,
    /// The finding's stable name.
    pub problem: String,
    /// The affected object, such as "node 3".
    pub subject: String,
}

impl AlertId {
    /// Returns the id of an occurrence.
    #[must_use]
    pub fn of(alert: &Alert) -> Self {
        Self { severity: alert.severity.clone(), problem: alert.problem.clone(), subject: alert.subject.clone() }
    }
}

/// A message that the receiver has not accepted yet.
#[derive(Clone, Debug, PartialEq)]
pub struct Notification {
    /// The occurrence.
    pub alert: Alert,
    /// Whether the message reports the end of the occurrence, and not its start.
    pub is_resolved: bool,
}

/// The occurrences of one webhook's alerts.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Ledger {
    webhook_id: u64,
    /// By id and start time.
    occurrences: BTreeMap<(AlertId, u64), Alert>,
}

impl Ledger {
    /// Creates an empty ledger.
    #[must_use]
    pub fn new(webhook_id: u64) -> Self {
        Self { webhook_id, occurrences: BTreeMap::new() }
    }

    /// Returns the id of the webhook.
    #[must_use]
    pub fn webhook_id(&self) -> u64 {
        self.webhook_id
    }

    /// Returns all occurrences, to store them or to send them to another node.
    #[must_use]
    pub fn list(&self) -> AlertList {
        AlertList { webhook_id: self.webhook_id, alerts: self.occurrences.values().cloned().collect() }
    }

    /// Returns the alerts that fire.
    #[must_use]
    pub fn firing(&self) -> BTreeSet<AlertId> {
        self.occurrences.iter().filter(|(_, alert)| alert.ends_ms == 0).map(|((id, _), _)| id.clone()).collect()
    }

    /// Merges another copy. The copy of another webhook is ignored.
    pub fn merge(&mut self, list: AlertList, now_ms: u64) {
        if list.webhook_id != self.webhook_id {
            return;
        }
        for other in list.alerts {
            let own = self.occurrences.entry((AlertId::of(&other), other.starts_ms)).or_insert_with(|| other.clone());
            own.ends_ms = own.ends_ms.max(other.ends_ms);
            own.is_firing_sent |= other.is_firing_sent;
            own.is_resolved_sent |= other.is_resolved_sent;
        }
        // Both sides of a partition may have fired the same alert. The later occurrence replaces the earlier one.
        let mut later = BTreeSet::new();
        for ((id, _), alert) in self.occurrences.iter_mut().rev().filter(|(_, alert)| alert.ends_ms == 0) {
            if !later.insert(id) {
                alert.ends_ms = now_ms.max(alert.starts_ms);
                alert.is_firing_sent = true;
                alert.is_resolved_sent = true;
            }
        }
        self.trim(now_ms);
    }

    /// Starts an occurrence of an alert that does not fire.
    pub fn fire(&mut self, alert: Alert, now_ms: u64) {
        if self.occurrences.values().filter(|alert| alert.ends_ms == 0).count() >= FIRING_MAX {
            return;
        }
        let id = AlertId::of(&alert);
        // Occurrences stay in order although the senders' clocks differ.
        let earlier = self.occurrences.range((id.clone(), 0)..=(id.clone(), u64::MAX)).next_back();
        let starts_ms = earlier.map_or(now_ms, |((_, starts_ms), _)| now_ms.max(starts_ms.saturating_add(1)));
        self.occurrences.insert((id, starts_ms), Alert { starts_ms, ..alert });
        self.trim(now_ms);
    }

    /// Ends the occurrence of an alert that fires.
    pub fn resolve(&mut self, id: &AlertId, now_ms: u64) {
        for (_, alert) in self.occurrences.range_mut((id.clone(), 0)..=(id.clone(), u64::MAX)) {
            if alert.ends_ms == 0 {
                alert.ends_ms = now_ms.max(alert.starts_ms);
            }
        }
    }

    /// Returns the next notification of each alert that has one, critical alerts first.
    #[must_use]
    pub fn due(&self) -> Vec<Notification> {
        let is_due = |alert: &Alert| !alert.is_firing_sent || (alert.ends_ms != 0 && !alert.is_resolved_sent);
        let mut seen = BTreeSet::new();
        let oldest = self.occurrences.iter().filter(|&((id, _), alert)| is_due(alert) && seen.insert(id));
        oldest.map(|(_, alert)| Notification { alert: alert.clone(), is_resolved: alert.is_firing_sent }).collect()
    }

    /// Records that the receiver has accepted a notification.
    pub fn delivered(&mut self, Notification { alert, is_resolved }: &Notification) {
        if let Some(own) = self.occurrences.get_mut(&(AlertId::of(alert), alert.starts_ms)) {
            own.is_firing_sent = true;
            own.is_resolved_sent |= is_resolved;
        }
    }

    fn trim(&mut self, now_ms: u64) {
        self.occurrences
            .retain(|_, alert| !alert.is_resolved_sent || now_ms.saturating_sub(alert.ends_ms) < TOMBSTONE_MS);
        for alert in self.occurrences.values_mut().filter(|alert| alert.is_resolved_sent) {
            alert.description = String::new();
            alert.remedy = String::new();
        }
        while self.occurrences.len() > OCCURRENCES_MAX {
            // A receiver that has seen an alert fire needs its resolution more than the history of later occurrences.
            let need =
                |alert: &Alert| (alert.ends_ms == 0, !alert.is_resolved_sent, alert.is_firing_sent, alert.ends_ms);
            let least = self.occurrences.iter().min_by_key(|(_, alert)| need(alert)).map(|(key, _)| key.clone());
            let Some(key) = least else { return };
            self.occurrences.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alert(subject: &str) -> Alert {
        Alert { problem: "disk-full".into(), subject: subject.into(), severity: "critical".into(), ..Alert::default() }
    }

    /// Delivers everything, and returns the start time and kind of each notification.
    fn deliver(ledger: &mut Ledger) -> Vec<(u64, bool)> {
        let mut sent = Vec::new();
        while let Some(next) = ledger.due().first() {
            sent.push((next.alert.starts_ms, next.is_resolved));
            ledger.delivered(next);
        }
        sent
    }

    #[test]
    fn a_receiver_that_was_down_gets_each_start_and_end_in_order() {
        let mut ledger = Ledger::new(1);
        ledger.fire(alert("a"), 10);
        ledger.resolve(&AlertId::of(&alert("a")), 20);
        ledger.fire(alert("a"), 5);
        assert_eq!(ledger.due().len(), 1);
        assert_eq!(deliver(&mut ledger), [(10, false), (10, true), (11, false)]);
    }

    #[test]
    fn an_old_copy_neither_repeats_nor_revives_an_alert() {
        let mut ledger = Ledger::new(1);
        ledger.fire(alert("a"), 10);
        let mut old = ledger.clone();
        ledger.resolve(&AlertId::of(&alert("a")), 20);
        deliver(&mut ledger);
        ledger.merge(old.list(), 30);
        old.merge(ledger.list(), 30);
        assert!(old == ledger && ledger.due().is_empty() && ledger.firing().is_empty());
        ledger.merge(Ledger::new(1).list(), 20 + TOMBSTONE_MS);
        assert!(ledger.list().alerts.is_empty());
    }

    #[test]
    fn an_alert_of_both_sides_of_a_partition_is_resolved_once() {
        let mut sides = [10, 12].map(|now_ms| {
            let mut ledger = Ledger::new(1);
            ledger.fire(alert("a"), now_ms);
            deliver(&mut ledger);
            ledger
        });
        let [one, other] = &mut sides;
        one.merge(other.list(), 20);
        one.resolve(&AlertId::of(&alert("a")), 30);
        assert_eq!(deliver(one), [(12, true)]);
    }

    #[test]
    fn a_long_outage_of_the_receiver_needs_bounded_memory_and_keeps_the_current_state() {
        let mut ledger = Ledger::new(1);
        ledger.fire(alert("lasting"), 1);
        ledger.fire(alert("reported"), 1);
        deliver(&mut ledger);
        ledger.resolve(&AlertId::of(&alert("reported")), 2);
        for now_ms in 3..1000 {
            ledger.fire(alert("flapping"), now_ms);
            ledger.resolve(&AlertId::of(&alert("flapping")), now_ms);
        }
        assert_eq!(ledger.list().alerts.len(), OCCURRENCES_MAX);
        assert_eq!(ledger.firing(), BTreeSet::from([AlertId::of(&alert("lasting"))]));
        assert!(ledger.due().iter().any(|next| next.is_resolved && next.alert.subject == "reported"));
    }
}
