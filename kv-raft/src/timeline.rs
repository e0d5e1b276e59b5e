//! What happened lately that a request may have waited for: the way of each entry, elections, stalls.
//!
//! Invariants: nothing is noted for a single command; memory is bounded, and stalls never push elections out.
//!
//! Not here: which of it explains a request (kv-node, activity).

use std::collections::VecDeque;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kv_proto::ids::ShardId;
use kv_proto::pb::admin::v1::{Event, EventKind};
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;

/// A healthy disk or neighbour answers sooner.
const STALL: Duration = Duration::from_millis(10);
/// Stalls of one kind are joined for so long, or a disk that is always slow would fill the list within a minute.
const JOINED_US: u64 = 1_000_000;
/// An hour of one thing that stalls all the time.
const EVENTS_MAX: usize = 4096;
/// An entry is looked up when its commands are answered, a moment after it was applied.
const PASSAGES_MAX: usize = 512;

/// The way of one entry through its leader.
#[derive(Clone, Copy, Debug)]
pub struct Passage {
    /// Whose log it is in.
    pub shard: ShardId,
    /// The shard's last commit timestamp after it.
    pub last_commit: Timestamp,
    /// Handed to consensus.
    pub proposed: Instant,
    /// On the disks of a majority.
    pub committed: Instant,
    /// Its replies are there.
    pub applied: Instant,
}

/// One for each node.
#[derive(Debug, Default)]
pub struct Timeline {
    passages: Mutex<VecDeque<Passage>>,
    stalls: Mutex<VecDeque<Event>>,
    elections: Mutex<VecDeque<Event>>,
}

impl Timeline {
    pub(crate) fn passed(&self, passage: Passage) {
        keep(&mut self.passages.lock(), passage, PASSAGES_MAX);
    }

    /// The entry of a write that arrived then, and was answered just now with this commit timestamp.
    #[must_use]
    pub fn passage(&self, shard: ShardId, arrived: Instant, commit: Timestamp) -> Option<Passage> {
        let passages = self.passages.lock();
        let since = passages.iter().rev().take_while(|passage| passage.applied >= arrived);
        let own = since.filter(|passage| passage.shard == shard);
        own.take_while(|passage| passage.proposed >= arrived && passage.last_commit >= commit).last().copied()
    }

    pub(crate) fn elected(&self, shard: ShardId) {
        keep(&mut self.elections.lock(), event(EventKind::Election, shard.0, Duration::ZERO), EVENTS_MAX);
    }

    /// Notes something that has just ended, if it took long.
    pub(crate) fn took(&self, kind: EventKind, subject: u64, taken: Duration) {
        if taken >= STALL {
            join(&mut self.stalls.lock(), event(kind, subject, taken));
        }
    }

    /// What went on at any time between two moments.
    #[must_use]
    pub fn events(&self, since_us: u64, until_us: u64) -> Vec<Event> {
        let (elections, stalls) = (self.elections.lock(), self.stalls.lock());
        elections
            .iter()
            .chain(&*stalls)
            .filter(|event| event.ended_us >= since_us && event.began_us <= until_us)
            .copied()
            .collect()
    }
}

fn event(kind: EventKind, subject: u64, taken: Duration) -> Event {
    let (ended_us, longest_us) = (now_us(), micros(taken));
    Event { kind: kind.into(), subject, began_us: ended_us.saturating_sub(longest_us), ended_us, longest_us }
}

fn join(stalls: &mut VecDeque<Event>, new: Event) {
    let mut lately = stalls.iter_mut().rev().take_while(|old| new.ended_us.abs_diff(old.began_us) < JOINED_US);
    match lately.find(|old| (old.kind, old.subject) == (new.kind, new.subject)) {
        Some(old) => {
            *old = Event {
                began_us: old.began_us.min(new.began_us),
                longest_us: old.longest_us.max(new.longest_us),
                ..new
            }
        }
        None => keep(stalls, new, EVENTS_MAX),
    }
}

/// Adds to a list of the latest so many.
#[inline]
pub fn keep<T>(latest: &mut VecDeque<T>, item: T, most: usize) {
    if latest.len() >= most {
        latest.pop_front();
    }
    latest.push_back(item);
}

/// In whole microseconds.
#[inline]
#[must_use]
pub fn micros(duration: Duration) -> u64 {
    duration.as_secs().saturating_mul(1_000_000).saturating_add(duration.subsec_micros().into())
}

/// Microseconds since 1970.
#[must_use]
pub fn now_us() -> u64 {
    micros(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_is_always_slow_takes_about_one_event_a_second() {
        let mut stalls = VecDeque::new();
        for began_us in (0..10_000_000).step_by(20_000) {
            join(&mut stalls, Event { began_us, ended_us: began_us + 20_000, longest_us: 20_000, ..Event::default() });
        }
        assert_eq!((stalls.len(), stalls[0].ended_us, stalls[0].longest_us), (11, 980_000, 20_000));
    }

    #[test]
    fn a_write_finds_its_own_entry_among_earlier_and_later_ones() {
        let (timeline, began) = (Timeline::default(), Instant::now());
        let at = |ms| began + Duration::from_millis(ms);
        for (shard, ms) in [(2, 10), (3, 20), (2, 30), (2, 40)] {
            let (shard, last_commit) = (ShardId(shard), Timestamp(ms));
            timeline.passed(Passage { shard, last_commit, proposed: at(ms), committed: at(ms), applied: at(ms + 5) });
        }
        assert_eq!(timeline.passage(ShardId(2), at(1), Timestamp(15)).unwrap().proposed, at(30));
        assert!(timeline.passage(ShardId(3), at(21), Timestamp(0)).is_none());
    }
}
