//! The facts that several rules need: when each revision was first seen, and when compactions and the ends of leases
//! were possible.

use super::history::{History, Operation, Request, event_revision};
use super::model::Timeline;
use super::rule::{CONSECUTIVE_REVISIONS, require};
use crate::lease_bounds::earliest_expiry;
use crate::violation::Violation;

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// A history with its model and its indexes.
pub(super) struct Evidence<'a> {
    pub(super) history: &'a History,
    pub(super) timeline: Timeline,
    /// Each time at which a client saw a higher revision than all before, with that revision. Ascending in both.
    sightings: Vec<(u64, i64)>,
    /// The compactions that did not definitely fail, with their revisions.
    compactions: Vec<(i64, &'a Operation)>,
}

impl<'a> Evidence<'a> {
    /// Fails if a client saw a revision that the timeline lacks.
    pub(super) fn new(history: &'a History, timeline: Timeline) -> Result<Self, Violation> {
        let mut sightings = Vec::new();
        let mut compactions = Vec::new();
        for operation in &history.operations {
            sightings.extend(operation.revision().map(|revision| (operation.complete, revision)));
            if let Request::Compact(revision) = operation.request
                && operation.may_have_applied()
            {
                compactions.push((revision, operation));
            }
        }
        for (time, response) in history.watches.iter().flat_map(|watch| &watch.responses) {
            let revisions = response.events.iter().map(event_revision);
            let newest = revisions.chain(response.header.map(|header| header.revision)).max();
            sightings.extend(newest.map(|revision| (*time, revision)));
        }
        sightings.sort_unstable();
        sightings.dedup_by(|(_, later), (_, earlier)| later <= earlier);
        let last = timeline.last();
        let evidence = Self { history, timeline, sightings, compactions };
        let seen = evidence.seen_before(u64::MAX);
        require(seen <= last, CONSECUTIVE_REVISIONS, || {
            format!("a client saw revision {seen}, but the last is {last}")
        })?;
        Ok(evidence)
    }

    /// Returns the highest revision that any client saw before this time.
    pub(super) fn seen_before(&self, time: u64) -> i64 {
        let (earlier, _) = self.sightings.split_at(self.sightings.partition_point(|(at, _)| *at < time));
        earlier.last().map_or(self.history.first_revision(), |(_, revision)| *revision)
    }

    /// Returns the first time at which a client saw this revision or a later one.
    pub(super) fn first_seen(&self, revision: i64) -> u64 {
        let first = self.sightings.partition_point(|(_, seen)| *seen < revision);
        self.sightings.get(first).map_or(u64::MAX, |(time, _)| *time)
    }

    /// Returns the revisions of the compactions that may have happened before this time.
    pub(super) fn possible_compactions(&self, time: u64) -> impl Iterator<Item = i64> {
        self.compactions.iter().filter(move |(_, operation)| operation.invoke < time).map(|(revision, _)| *revision)
    }

    /// Returns the revision of the highest compaction that was acknowledged before this time, or 0.
    pub(super) fn certain_compaction(&self, time: u64) -> i64 {
        let done = self.compactions.iter().filter(|(_, done)| done.revision().is_some() && done.complete < time);
        done.map(|(revision, _)| *revision).max().unwrap_or(0)
    }

    pub(super) fn may_be_revoked(&self, lease: i64, time: u64) -> bool {
        let mut revocations = self.history.operations.iter().filter(|sent| sent.request == Request::Revoke(lease));
        revocations.any(|operation| operation.may_have_applied() && operation.invoke < time)
    }

    /// Returns whether a lease may have been revoked or may have expired by this time. A later renewal that succeeded
    /// rules out an expiry too.
    pub(super) fn may_have_ended(&self, lease: i64, time: u64) -> bool {
        let mut ttl = 0;
        let mut renewed = 0;
        for operation in self.history.operations.iter().filter(|operation| operation.revision().is_some()) {
            if let Request::Grant { lease: granted, seconds } = operation.request
                && granted == lease
            {
                ttl = u64::from(seconds) * NANOS_PER_SECOND;
            } else if operation.request != Request::Renew(lease) {
                continue;
            }
            renewed = renewed.max(operation.invoke);
        }
        time >= earliest_expiry(renewed, ttl) || self.may_be_revoked(lease, time)
    }
}
