//! A token bucket with fair queueing, which admits writes at a given rate. Pure.
//!
//! Every writer gets an equal share of the bytes. A write is ordered by its virtual finish time: the bytes that its
//! writer will have written with it. A writer that was quiet starts at the current virtual time, so its small write
//! overtakes large ones and takes the tokens that they are saving up, until the small writers have had as much as a
//! large write needs. The retry of a write that was not admitted keeps the write's place, so it cannot starve.
//!
//! Invariants: admitted bytes never exceed the tokens earned; the queue and its table of writers are bounded.
//!
//! Not here: the rate (`backlog`); waiting (`replica::pacing`).

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::time::{Duration, Instant};

/// The time for which unused tokens are kept.
const BURST: Duration = Duration::from_millis(100);

/// The most writes that wait. Beyond it, the one that would be admitted last is dropped.
const WAITING_MAX: usize = 2048;

/// The most writers whose share is remembered.
const WRITERS_MAX: usize = 4 * WAITING_MAX;

/// The position of a waiting write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket {
    finish: u64,
    arrival: u64,
}

/// How much a writer has written, in virtual time.
#[derive(Default)]
struct Share {
    /// The finish time of its last write.
    finish: u64,
    /// Whether a write was removed since, so that the next one may start before the current virtual time.
    is_retrying: bool,
}

struct Waiting<W, T> {
    writer: W,
    bytes: u64,
    item: T,
}

/// The writes that wait for one rate. `W` identifies a writer, and `T` belongs to one write.
pub(crate) struct FairQueue<W, T> {
    waiting: BTreeMap<Ticket, Waiting<W, T>>,
    shares: BTreeMap<W, Share>,
    /// The highest virtual start time of an admitted write.
    virtual_time: u64,
    arrivals: u64,
    tokens: u64,
    refilled: Instant,
    /// Whether a write was left waiting at the last refill, so that tokens are saved beyond a burst.
    is_saving: bool,
}

impl<W: Copy + Ord, T> FairQueue<W, T> {
    pub(crate) fn new(now: Instant) -> Self {
        let (waiting, shares) = Default::default();
        Self { waiting, shares, virtual_time: 0, arrivals: 0, tokens: 0, refilled: now, is_saving: false }
    }

    pub(crate) fn push(&mut self, writer: W, bytes: u64, item: T) -> Ticket {
        if self.shares.len() >= WRITERS_MAX {
            self.shares.clear();
        }
        let share = self.shares.entry(writer).or_default();
        let start = if share.is_retrying { share.finish } else { share.finish.max(self.virtual_time) };
        *share = Share { finish: start + bytes, is_retrying: false };
        self.arrivals += 1;
        let ticket = Ticket { finish: share.finish, arrival: self.arrivals };
        self.waiting.insert(ticket, Waiting { writer, bytes, item });
        if let Some((last, _)) = self.waiting.last_key_value().filter(|_| self.waiting.len() > WAITING_MAX) {
            self.cancel(*last);
        }
        ticket
    }

    /// Removes a write unless it was admitted. Its place and the tokens that were saved for it remain for its retry.
    pub(crate) fn cancel(&mut self, ticket: Ticket) {
        if let Some(Waiting { writer, bytes, .. }) = self.waiting.remove(&ticket)
            && let Some(share) = self.shares.get_mut(&writer)
        {
            *share = Share { finish: share.finish.saturating_sub(bytes), is_retrying: true };
        }
    }

    /// Earns the tokens since the last call, and passes each write that they cover to `admit`.
    pub(crate) fn advance(&mut self, rate: NonZeroU64, now: Instant, mut admit: impl FnMut(T)) {
        let earned_in =
            |time: Duration| u64::try_from(u128::from(rate.get()) * time.as_micros() / 1_000_000).unwrap_or(u64::MAX);
        let earned = earned_in(now.saturating_duration_since(self.refilled));
        if earned > 0 {
            self.refilled = now;
        }
        let tokens_max = if self.is_saving { u64::MAX } else { earned_in(BURST).max(self.tokens) };
        self.tokens = self.tokens.saturating_add(earned).min(tokens_max);
        while let Some(next) = self.waiting.first_entry().filter(|next| next.get().bytes <= self.tokens) {
            let (ticket, Waiting { bytes, item, .. }) = next.remove_entry();
            self.tokens -= bytes;
            self.virtual_time = self.virtual_time.max(ticket.finish - bytes);
            admit(item);
        }
        self.is_saving = !self.waiting.is_empty();
        if !self.is_saving {
            self.shares.clear();
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Removes all waiting writes.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = T> + use<W, T> {
        self.is_saving = false;
        std::mem::take(&mut self.waiting).into_values().map(|waiting| waiting.item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const RATE: NonZeroU64 = NonZeroU64::new(MIB).unwrap();
    const TICK: Duration = Duration::from_millis(10);

    struct Clocked {
        queue: FairQueue<u64, u64>,
        now: Instant,
    }

    impl Clocked {
        fn new() -> Self {
            let now = Instant::now();
            Self { queue: FairQueue::new(now), now }
        }

        fn tick(&mut self) -> Vec<u64> {
            let mut admitted = Vec::new();
            self.now += TICK;
            self.queue.advance(RATE, self.now, |writer| admitted.push(writer));
            admitted
        }
    }

    #[test]
    fn writers_share_the_rate_equally_regardless_of_size_and_concurrency() {
        let writers = [(MIB, 1), (256 << 10, 16), (1 << 10, 64)];
        let (mut clocked, mut written) = (Clocked::new(), [0; 3]);
        for (writer, (bytes, concurrency)) in (0..).zip(writers) {
            (0..concurrency).for_each(|_| _ = clocked.queue.push(writer, bytes, writer));
        }
        for _ in 0..12_000 {
            for writer in clocked.tick() {
                let index = usize::try_from(writer).unwrap();
                written[index] += writers[index].0;
                clocked.queue.push(writer, writers[index].0, writer);
            }
        }
        assert!((118 * MIB..=120 * MIB).contains(&written.iter().sum()), "{written:?}");
        assert!(written.iter().all(|bytes| (35 * MIB..45 * MIB).contains(bytes)), "{written:?}");
    }

    #[test]
    fn a_small_write_never_waits_for_large_ones() {
        let mut clocked = Clocked::new();
        (1..=8).for_each(|writer| _ = clocked.queue.push(writer, 2 * MIB, writer));
        let mut large = 0;
        for _ in 0..1700 {
            clocked.queue.push(0, 100, 0);
            let admitted = clocked.tick();
            assert_eq!(admitted.first(), Some(&0));
            large += admitted.len() - 1;
        }
        assert_eq!(large, 8);
    }

    #[test]
    fn a_write_that_needs_longer_than_its_timeout_is_admitted_on_a_retry() {
        let mut clocked = Clocked::new();
        let is_admitted = |_: &u32| {
            let ticket = clocked.queue.push(1, 4 * MIB, 1);
            let is_admitted = (0..100).any(|_| !clocked.tick().is_empty());
            clocked.queue.cancel(ticket);
            clocked.tick();
            is_admitted
        };
        assert!(matches!((1..10).find(is_admitted), Some(4 | 5)));
    }

    #[test]
    fn a_large_write_gets_its_share_beside_busy_small_writers_although_each_attempt_times_out() {
        let mut clocked = Clocked::new();
        (1..=9).for_each(|writer| (0..32).for_each(|_| _ = clocked.queue.push(writer, 1 << 10, writer)));
        // Each attempt lasts two seconds. A tenth of the rate gives the write ten.
        let is_admitted = |_: &u32| {
            let ticket = clocked.queue.push(0, MIB, 0);
            let is_admitted = (0..200).any(|_| {
                let admitted = clocked.tick();
                admitted.iter().for_each(|writer| _ = clocked.queue.push(*writer, 1 << 10, *writer));
                admitted.contains(&0)
            });
            clocked.queue.cancel(ticket);
            is_admitted
        };
        assert!(matches!((1..50).find(is_admitted), Some(5 | 6)));
    }

    #[test]
    fn an_idle_queue_saves_only_a_short_burst() {
        let mut clocked = Clocked::new();
        (0..1000).for_each(|_| _ = clocked.tick());
        (0..100).for_each(|_| _ = clocked.queue.push(1, MIB / 100, 1));
        assert!((10..=11).contains(&clocked.tick().len()));
    }

    #[test]
    fn a_full_queue_drops_writes_of_the_busiest_writer() {
        let mut clocked = Clocked::new();
        (0..WAITING_MAX * 2).for_each(|_| _ = clocked.queue.push(1, 100, 1));
        clocked.queue.push(2, 100, 2);
        let waiting: Vec<_> = clocked.queue.drain().collect();
        assert_eq!((waiting.len(), &waiting[..3]), (WAITING_MAX, &[1, 2, 1][..]));
    }
}
