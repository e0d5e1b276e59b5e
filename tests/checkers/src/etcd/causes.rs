//! Finds the one cause of each revision: an acknowledged write, the end of a lease, or a write with an unknown outcome.
//!
//! Deletions carry no unique value, so several unknown writes may fit one revision, and one write may fit several. A
//! bipartite matching assigns them.

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::pb::etcd::mvccpb::Event;
use kv_proto::pb::etcd::mvccpb::event::EventType;

use super::evidence::Evidence;
use super::history::{Operation, Outcome, Request};
use super::model::reports_change;
use super::rule::{FAILED_WRITES, LEASE_KEYS, LEASE_TTL, ONE_CAUSE, Report, require};
use crate::violation::Violation;

pub(super) fn check(evidence: &Evidence<'_>, report: &mut Report) {
    let mut acknowledged: BTreeMap<i64, Vec<&Operation>> = BTreeMap::new();
    for operation in &evidence.history.operations {
        if let Outcome::Done { revision, response } = &operation.outcome
            && reports_change(response)
        {
            acknowledged.entry(*revision).or_default().push(operation);
        }
    }
    let mut matching = Matching::default();
    for revision in evidence.history.first_revision() + 1..=evidence.timeline.last() {
        report.revisions += 1;
        let checked = match acknowledged.get(&revision) {
            Some(writes) => {
                let is_explained = matches!(writes.as_slice(), [write] if produces(evidence, write, revision));
                require(is_explained, ONE_CAUSE, || format!("was acknowledged to {writes:?}"))
            }
            None => explain(evidence, revision, &mut matching, report),
        };
        if let Err(Violation { property, message }) = checked {
            let events = evidence.timeline.events_of(revision);
            report.violations.push(Violation::new(property, format!("revision {revision} {message}: {events:?}")));
        }
    }
}

/// Returns whether the request, on the preceding state, causes exactly the events of this revision.
fn produces(evidence: &Evidence<'_>, operation: &Operation, revision: i64) -> bool {
    let Request::Txn(txn) = &operation.request else { return false };
    evidence.timeline.evaluate(revision - 1, txn).events == evidence.timeline.events_of(revision)
}

/// Finds the cause of a revision that no transaction's response names.
fn explain(
    evidence: &Evidence<'_>,
    revision: i64,
    matching: &mut Matching,
    report: &mut Report,
) -> Result<(), Violation> {
    let seen = evidence.first_seen(revision);
    let lease = common_lease(evidence.timeline.events_of(revision));
    let emptied = lease.filter(|lease| !evidence.timeline.has_keys_from(*lease, revision));
    if let Some(lease) = emptied.filter(|lease| evidence.may_have_ended(*lease, seen)) {
        report.expiries += usize::from(!evidence.may_be_revoked(lease, seen));
        return Ok(());
    }
    let operations = &evidence.history.operations;
    let fits = |operation: &Operation| operation.invoke < seen && produces(evidence, operation, revision);
    let unknown = operations.iter().enumerate().filter(|(_, write)| write.outcome == Outcome::Unknown && fits(write));
    matching.candidates.insert(revision, unknown.map(|(index, _)| index).collect());
    if matching.assign(revision, &mut BTreeSet::new()) {
        report.unacknowledged_revisions += 1;
        return Ok(());
    }
    Err(if let Some(lease) = emptied {
        Violation::new(LEASE_TTL, format!("ends lease {lease} within its TTL"))
    } else if let Some(lease) = lease {
        Violation::new(LEASE_KEYS, format!("ends lease {lease}, which has keys afterwards"))
    } else if let Some(failed) = operations.iter().rfind(|write| !write.may_have_applied() && fits(write)) {
        Violation::new(FAILED_WRITES, format!("is the effect of {failed:?}"))
    } else {
        Violation::new(ONE_CAUSE, "has no write of its own")
    })
}

/// Returns the lease, if all events are deletions of that lease's keys.
fn common_lease(events: &[Event]) -> Option<i64> {
    let deleted_from = |event: &Event| {
        let lease = event.prev_kv.as_ref()?.lease;
        (event.r#type() == EventType::Delete && lease != 0).then_some(lease)
    };
    deleted_from(events.first()?).filter(|lease| events.iter().all(|event| deleted_from(event) == Some(*lease)))
}

/// Pairs revisions with unknown writes, which are indexes of the history's operations.
#[derive(Default)]
struct Matching {
    candidates: BTreeMap<i64, Vec<usize>>,
    assigned: BTreeMap<usize, i64>,
}

impl Matching {
    /// Gives the revision a write by searching for an augmenting path (Kuhn's algorithm).
    fn assign(&mut self, revision: i64, visited: &mut BTreeSet<usize>) -> bool {
        for write in self.candidates.get(&revision).cloned().unwrap_or_default() {
            if visited.insert(write)
                && self.assigned.get(&write).copied().is_none_or(|other| self.assign(other, visited))
            {
                self.assigned.insert(write, revision);
                return true;
            }
        }
        false
    }
}
