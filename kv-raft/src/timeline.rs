//! A record of recent events that can explain a slow request: the timing of each log entry, elections and stalls.
//!
//! Invariants: nothing is recorded per command; memory is bounded, and stalls never evict elections.
//!
//! Not here: matching events to a request (kv-node, `observe::activity`).

use std::collections::VecDeque;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kv_proto::ids::ShardId;
use kv_proto::pb::admin::v1::{Event, EventKind};
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;

/// The minimum duration of a stall. A healthy disk or peer responds sooner.
const STALL: Duration = Duration::from_millis(10);
/// Stalls of one kind within this window are coalesced. Otherwise a slow disk would fill the list within a minute.
const JOINED_US: u64 = 1_000_000;
/// Enough for an hour of continuous stalls from one source.
const EVENTS_MAX: usize = 4096;
/// Few timings are needed, because an entry is looked up right after it is applied.
const PASSAGES_MAX: usize = 512;

/// The timing of one log entry on its leader.
#[derive(Clone, Copy, Debug)]
pub struct EntryTiming {
    /// The entry's shard.
    pub shard: ShardId,
    /// The shard's last commit timestamp after the entry.
    pub last_commit: Timestamp,
    /// When the entry was proposed to Raft.
    pub proposed: Instant,
    /// When a majority had stored the entry.
    pub committed: Instant,
    /// When the replies were available.
    pub applied: Instant,
}

/// A node's recent entry timings, stalls and elections.
#[derive(Debug, Default)]
pub struct Timeline {
    passages: Mutex<VecDeque<EntryTiming>>,
    stalls: Mutex<VecDeque<Event>>,
    elections: Mutex<VecDeque<Event>>,
}

impl Timeline {
    pub(crate) fn passed(&self, passage: EntryTiming) {
        keep(&mut self.passages.lock(), passage, PASSAGES_MAX);
    }

    /// Returns the entry timing of a write that arrived at `arrived` and has just committed at `commit`.
    #[must_use]
    pub fn passage(&self, shard: ShardId, arrived: Instant, commit: Timestamp) -> Option<EntryTiming> {
        let passages = self.passages.lock();
        let since = passages.iter().rev().take_while(|passage| passage.applied >= arrived);
        let own = since.filter(|passage| passage.shard == shard);
        own.take_while(|passage| passage.proposed >= arrived && passage.last_commit >= commit).last().copied()
    }

    pub(crate) fn elected(&self, shard: ShardId) {
        keep(&mut self.elections.lock(), event(EventKind::Election, shard.0, Duration::ZERO), EVENTS_MAX);
    }

    /// Records an operation that has just finished, if it was slow enough to be a stall.
    pub(crate) fn took(&self, kind: EventKind, subject: u64, taken: Duration) {
        if taken >= STALL {
            join(&mut self.stalls.lock(), event(kind, subject, taken));
        }
    }

    /// Returns the events that overlap the given interval.
    #[must_use]
    pub fn events(&self, since_us: u64, until_us: u64) -> Vec<Event> {
        let elections = self.elections.lock();
        let stalls = self.stalls.lock();
        elections
            .iter()
            .chain(&*stalls)
            .filter(|event| event.ended_us >= since_us && event.began_us <= until_us)
            .copied()
            .collect()
    }
}

fn event(kind: EventKind, subject: u64, taken: Duration) -> Event {
    let ended_us = now_us();
    let longest_us = micros(taken);
    Event { kind: kind.into(), subject, began_us: ended_us.saturating_sub(longest_us), ended_us, longest_us }
}

fn join(stalls: &mut VecDeque<Event>, new: Event) {
    let mut recent = stalls.iter_mut().rev().take_while(|old| new.ended_us.abs_diff(old.began_us) < JOINED_US);
    match recent.find(|old| (old.kind, old.subject) == (new.kind, new.subject)) {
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

/// Appends `item`, evicting the oldest item if the list already has `most`.
#[inline]
pub fn keep<T>(latest: &mut VecDeque<T>, item: T, most: usize) {
    if latest.len() >= most {
        latest.pop_front();
    }
    latest.push_back(item);
}

/// Converts a duration to whole microseconds, saturating.
#[inline]
#[must_use]
pub fn micros(duration: Duration) -> u64 {
    duration.as_secs().saturating_mul(1_000_000).saturating_add(duration.subsec_micros().into())
}

/// Returns the Unix time in microseconds.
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
            timeline.passed(EntryTiming {
                shard,
                last_commit,
                proposed: at(ms),
                committed: at(ms),
                applied: at(ms + 5),
            });
        }
        assert_eq!(timeline.passage(ShardId(2), at(1), Timestamp(15)).unwrap().proposed, at(30));
        assert!(timeline.passage(ShardId(3), at(21), Timestamp(0)).is_none());
    }
}
