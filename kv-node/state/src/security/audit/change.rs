//! Write-ahead logging of administrative changes. A change has two lines with the same id: its intent, which is on disk
//! before the change starts, and its result. If the client leaves or the node crashes in between, the intent remains.
//!
//! Not here: the fields of a change (kv-node-admin, `services::admin::subjects`).

use std::collections::VecDeque;

use kv_node_base::time::now_ms;
use kv_proto::errors::ServiceError;

use super::Audit;
use super::chain::{ASKED, Event};

/// A reader pairs a result with its intent only if fewer than this many later intents lack a result.
const OPEN_INTENTS_MAX: usize = 4096;

/// A change whose intent is recorded. Dropping it leaves the outcome unknown. The default records nothing.
#[derive(Default)]
#[must_use]
pub struct AuditedChange {
    audit: Audit,
    event: Box<Event>,
}

impl Audit {
    /// Records the intent of a change. Also returns whether the intent is on disk.
    pub async fn begin_change(&self, event: Event) -> (AuditedChange, bool) {
        if self.0.is_none() {
            return (AuditedChange::default(), true);
        }
        let change_id = format!("{:016x}", rand::random::<u64>());
        let event = Box::new(Event { outcome: ASKED.to_owned(), change_id, ..event }.truncated());
        let is_written = self.record_durably(Event::clone(&event)).await;
        (AuditedChange { audit: self.clone(), event }, is_written)
    }
}

impl AuditedChange {
    /// Records the result of the change: its error, or else success.
    pub async fn finish(self, error: Option<&ServiceError>) {
        let outcome = error.map_or_else(|| "ok".to_owned(), ToString::to_string);
        self.audit.record_durably(Event { time_ms: now_ms(), outcome, ..*self.event }).await;
    }
}

/// The intents whose results a reader of a trail has not met yet. A query returns one line for each change: its result,
/// or else its intent.
#[derive(Debug)]
pub struct OpenIntents<T>(VecDeque<(String, T)>);

impl<T> Default for OpenIntents<T> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<T> OpenIntents<T> {
    /// Takes the next event of a trail, with its line if the reader wants that. Returns a line that is final.
    pub fn next_line(&mut self, event: &Event, line: Option<T>) -> Option<T> {
        if event.change_id.is_empty() {
            return line;
        }
        if event.outcome != ASKED {
            if let Some(position) = self.0.iter().rposition(|(id, _)| *id == event.change_id) {
                self.0.remove(position);
            }
            return line;
        }
        self.0.push_back((event.change_id.clone(), line?));
        let oldest = if self.0.len() > OPEN_INTENTS_MAX { self.0.pop_front() } else { None };
        oldest.map(|(_, line)| line)
    }

    /// Returns the intents that have no result.
    pub fn into_lines(self) -> impl Iterator<Item = T> {
        self.0.into_iter().map(|(_, line)| line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(change_id: &str, outcome: &str) -> Event {
        Event { change_id: change_id.into(), outcome: outcome.into(), ..Event::default() }
    }

    #[test]
    fn a_result_replaces_its_intent_even_if_the_reader_does_not_want_the_result() {
        let mut open = OpenIntents::default();
        let lines =
            [("a", ASKED), ("b", ASKED), ("c", ASKED), ("", ASKED), ("a", "ok"), ("c", "unwanted"), ("d", "ok")];
        let read =
            |(id, outcome)| open.next_line(&event(id, outcome), (outcome != "unwanted").then_some((id, outcome)));
        let settled: Vec<_> = lines.into_iter().filter_map(read).collect();
        assert_eq!(settled, [("", ASKED), ("a", "ok"), ("d", "ok")]);
        assert_eq!(open.into_lines().collect::<Vec<_>>(), [("b", ASKED)]);
    }

    #[test]
    fn intents_beyond_the_limit_are_returned_instead_of_dropped() {
        let mut open = OpenIntents::default();
        let read = |number: usize| open.next_line(&event(&number.to_string(), ASKED), Some(number));
        assert_eq!((0..OPEN_INTENTS_MAX + 2).filter_map(read).collect::<Vec<_>>(), [0, 1]);
        assert_eq!(open.into_lines().count(), OPEN_INTENTS_MAX);
    }
}
