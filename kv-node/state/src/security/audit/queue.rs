//! The events of one trail that wait for the writer thread, and the counts of its repeated events. Does no I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::chain::Event;

/// Repeats are summarized in one line with a count per window of this length.
const REPEAT_WINDOW: Duration = Duration::from_secs(60);

/// Maximum number of distinct events whose repeats are counted separately.
const DISTINCT_REPEATS_MAX: usize = 1024;

/// A kind of event that is summarized when it repeats. One kind never hides in the count of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Repeatable {
    /// The caller lacks valid credentials or a permission.
    Denial,
    /// The caller has exceeded a rate limit or a quota.
    OverLimit,
    /// A login with an API key or a token, which some clients make for every request.
    KeyLogin,
}

/// An event, and how often it has recurred since it was logged.
struct Repeats {
    last: Event,
    logged: Instant,
    again: u64,
}

#[derive(Default)]
pub(super) struct TrailQueue {
    events: Vec<Event>,
    pub(super) bytes: u64,
    lost: u64,
    repeats: BTreeMap<(Repeatable, [String; 4]), Repeats>,
}

impl TrailQueue {
    /// Queues an event, or counts it as lost if `bytes_max` or more wait.
    pub(super) fn offer(&mut self, event: Event, bytes_max: u64) {
        if self.bytes < bytes_max { self.push(event) } else { self.lost += 1 }
    }

    /// Queues an event even if the queue is full. The caller must bound the number of such events.
    pub(super) fn push(&mut self, event: Event) {
        self.bytes += event.line_bytes();
        self.events.push(event);
    }

    /// Queues an event unless it repeats a recent one. Returns whether it was queued.
    pub(super) fn summarize(&mut self, kind: Repeatable, event: Event, now: Instant) -> bool {
        let mut same = (kind, [event.who.clone(), event.from.clone(), event.keyspace.clone(), event.does.clone()]);
        if self.repeats.len() >= DISTINCT_REPEATS_MAX && !self.repeats.contains_key(&same) {
            // A client may be inventing names, so group further events by method alone.
            same.1 = [String::new(), String::new(), String::new(), event.does.clone()];
        }
        if let Some(repeats) = self.repeats.get_mut(&same) {
            repeats.again += 1;
            repeats.last = event;
            return false;
        }
        self.repeats.insert(same, Repeats { last: event.clone(), logged: now, again: 0 });
        self.push(event);
        true
    }

    /// Queues the counts of the windows that have ended, or of all windows.
    pub(super) fn close_windows(&mut self, now: Instant, closes_all: bool) {
        self.repeats.retain(|_, repeats| {
            let is_over = closes_all || now.duration_since(repeats.logged) >= REPEAT_WINDOW;
            if is_over && repeats.again > 0 {
                self.events.push(Event { again: repeats.again, ..repeats.last.clone() });
            }
            !is_over
        });
    }

    /// Removes the queued events, and returns them with the number of events that were dropped.
    pub(super) fn take(&mut self) -> Option<(Vec<Event>, u64)> {
        self.bytes = 0;
        (!self.events.is_empty()).then(|| (std::mem::take(&mut self.events), std::mem::take(&mut self.lost)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(queue: &mut TrailQueue) -> Vec<u64> {
        queue.take().unwrap_or_default().0.iter().map(|event| event.again).collect()
    }

    #[test]
    fn repeats_are_counted_by_kind_and_logged_when_their_window_ends() {
        let (mut queue, now) = (TrailQueue::default(), Instant::now());
        for kind in [Repeatable::OverLimit, Repeatable::OverLimit, Repeatable::Denial, Repeatable::OverLimit] {
            queue.summarize(kind, Event::default(), now);
        }
        queue.close_windows(now + REPEAT_WINDOW / 2, false);
        assert_eq!(counts(&mut queue), [0, 0]);
        queue.close_windows(now + REPEAT_WINDOW, false);
        assert_eq!(counts(&mut queue), [2]);
        assert!(queue.summarize(Repeatable::Denial, Event::default(), now + REPEAT_WINDOW));
    }

    #[test]
    fn invented_names_add_a_bounded_number_of_lines() {
        let (mut queue, now) = (TrailQueue::default(), Instant::now());
        for name in 0..3 * DISTINCT_REPEATS_MAX {
            queue.summarize(Repeatable::Denial, Event { who: name.to_string(), ..Event::default() }, now);
        }
        assert_eq!(counts(&mut queue).len(), DISTINCT_REPEATS_MAX + 1);
    }

    #[test]
    fn a_full_queue_counts_dropped_requests_and_still_takes_denials() {
        let mut queue = TrailQueue { bytes: 100, ..TrailQueue::default() };
        queue.offer(Event::default(), 100);
        queue.summarize(Repeatable::Denial, Event::of_node(1, "denied"), Instant::now());
        assert_eq!(queue.take(), Some((vec![Event::of_node(1, "denied")], 1)));
    }
}
