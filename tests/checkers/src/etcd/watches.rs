//! Checks that each watch is a gapless part of the history, with correct previous values, progress and cancellation.
//!
//! Not here: that watches eventually reach the last revision, which the workload waits for.

use kv_proto::pb::etcd::etcdserverpb::watch_create_request::FilterType;
use kv_proto::pb::etcd::etcdserverpb::{WatchCreateRequest, WatchResponse};
use kv_proto::pb::etcd::mvccpb::Event;
use kv_proto::pb::etcd::mvccpb::event::EventType;

use super::evidence::Evidence;
use super::history::event_revision;
use super::model::selects;
use super::rule::{
    CANCELLATION, PREVIOUS_VALUES, PROGRESS, Report, WATCH_EVENTS, WATCH_ORDER, WHOLE_REVISIONS, require,
};
use crate::violation::Violation;

/// Reports the first violation of each watch, because its position is unknown afterwards.
pub(super) fn check(evidence: &Evidence<'_>, report: &mut Report) {
    for watch in &evidence.history.watches {
        let request = &watch.request;
        let mut cursor = Cursor { evidence, request, next: request.start_revision, is_open: false };
        for (time, response) in &watch.responses {
            if let Err(Violation { property, message }) = cursor.advance(*time, response, report) {
                let position = format!("a watch that expects revision {} at time {time}", cursor.next);
                report.violations.push(Violation::new(property, format!("{position} {message}: {request:?}")));
                break;
            }
        }
    }
}

/// The position of a watch in the history.
struct Cursor<'a> {
    evidence: &'a Evidence<'a>,
    request: &'a WatchCreateRequest,
    /// The revision at which the client would resume.
    next: i64,
    is_open: bool,
}

impl Cursor<'_> {
    fn advance(&mut self, time: u64, response: &WatchResponse, report: &mut Report) -> Result<(), Violation> {
        require(response.created != self.is_open, WATCH_ORDER, || format!("got {response:?} out of turn"))?;
        self.is_open = !response.canceled;
        let revision = response.header.map_or(0, |header| header.revision);
        if response.canceled {
            report.compacted_watches += 1;
            let compacted = response.compact_revision;
            let is_justified = compacted > self.next && self.may_be_compacted_at(compacted, time);
            require(is_justified, CANCELLATION, || format!("got {response:?}"))?;
        } else if response.created {
            if self.next == 0 {
                self.next = revision + 1;
            }
        } else if let Some(last) = response.events.last().map(event_revision) {
            report.events += response.events.len();
            self.check_events(time, &response.events, last)?;
            self.next = last + 1;
        } else {
            report.progress_notifications += 1;
            require(revision + 1 >= self.next, PROGRESS, || format!("went back to {revision}"))?;
            let skipped = self.expected(revision).next();
            require(skipped.is_none(), PROGRESS, || format!("progressed to {revision} without {skipped:?}"))?;
            self.next = revision + 1;
        }
        Ok(())
    }

    fn check_events(&self, time: u64, events: &[Event], last: i64) -> Result<(), Violation> {
        let revisions: Vec<i64> = events.iter().map(event_revision).collect();
        let is_ordered = revisions.is_sorted() && revisions.first() >= Some(&self.next);
        require(is_ordered, WATCH_ORDER, || format!("got the revisions {revisions:?}"))?;
        let mut remaining = self.expected(last);
        for event in events {
            let expected = remaining.next();
            let difference = || format!("got {event:?} instead of {expected:?}");
            let is_same = expected.is_some_and(|expected| expected.r#type == event.r#type && expected.kv == event.kv);
            require(is_same, WATCH_EVENTS, difference)?;
            let previous = expected.and_then(|expected| expected.prev_kv.as_ref()).filter(|_| self.request.prev_kv);
            let is_correct = event.prev_kv.as_ref() == previous
                || (event.prev_kv.is_none() && self.may_be_compacted_at(event_revision(event), time));
            require(is_correct, PREVIOUS_VALUES, difference)?;
        }
        let missing = remaining.next();
        require(missing.is_none(), WHOLE_REVISIONS, || format!("got revision {last} without {missing:?}"))
    }

    /// Returns the events that the watch must receive up to this revision.
    fn expected(&self, last: i64) -> impl Iterator<Item = &Event> {
        let WatchCreateRequest { key, range_end, filters, .. } = self.request;
        (self.next..=last).flat_map(|revision| self.evidence.timeline.events_of(revision)).filter(move |event| {
            let filter = if event.r#type() == EventType::Put { FilterType::Noput } else { FilterType::Nodelete };
            !filters.contains(&filter.into()) && event.kv.as_ref().is_some_and(|kv| selects(key, range_end, &kv.key))
        })
    }

    fn may_be_compacted_at(&self, revision: i64, time: u64) -> bool {
        self.evidence.possible_compactions(time).any(|compacted| compacted == revision)
    }
}
