//! The node's time, and the hybrid logical clock that stamps commands with it (Kulkarni et al., 2014).
//!
//! The node's time is the monotonic clock plus an *origin*: the Unix time at which the monotonic clock showed 0.
//! Stepping the wall clock does not change the origin. Only [`Clock::set_basis`] does, which the node calls after
//! comparing clocks with its peers.
//!
//! Invariants:
//! - a clock whose basis is [`TimeBasis::Unknown`] gives no time and no stamp;
//! - in a cluster of several nodes, the node's time is within the maximum offset of origin plus monotonic clock,
//!   whatever the wall clock does;
//! - an observed timestamp moves the hybrid clock at most twice the maximum offset ahead of the node's time;
//! - timestamps ascend, unless a new basis shows that they were far ahead. Commits ascend even then, because the state
//!   machine takes the maximum of the stamp and the last commit + 1.
//!
//! Not here: choosing the basis (kv-node, `host/clocks`); measuring the peers' clocks (transport).

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kv_proto::timestamp::Timestamp;

/// A source of wall-clock and monotonic time.
pub trait TimeSource: Send + Sync + 'static {
    /// Milliseconds since the Unix epoch; may jump either way.
    fn wall_millis(&self) -> u64;
    /// Milliseconds since an arbitrary instant; never jumps.
    fn elapsed_millis(&self) -> u64;
}

/// The system's clocks.
#[derive(Clone, Copy, Debug)]
pub struct SystemClock(Instant);

impl Default for SystemClock {
    fn default() -> Self {
        Self(Instant::now())
    }
}

impl TimeSource for SystemClock {
    fn wall_millis(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        #[cfg(feature = "sim")]
        return millis(since).saturating_add_signed(crate::simulated::clock_offset_ms());
        #[cfg(not(feature = "sim"))]
        millis(since)
    }

    fn elapsed_millis(&self) -> u64 {
        millis(self.0.elapsed())
    }
}

/// Converts a duration to milliseconds, saturating.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Milliseconds as a signed number, small enough that sums and differences of a few cannot overflow.
pub(crate) fn signed(millis: u64) -> i64 {
    millis.min(Timestamp::MAX.millis()).cast_signed()
}

/// A timestamp is too far ahead of this node's time to be accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("timestamp is {ahead_ms} ms ahead of this node's clock; the limit is {max_ms} ms")]
pub struct TooFarAhead {
    /// How far ahead the timestamp is, in milliseconds.
    pub ahead_ms: u64,
    /// The maximum offset, in milliseconds.
    pub max_ms: u64,
}

/// Where a node's time comes from. Each origin is the Unix time, in milliseconds, at which the monotonic clock showed
/// 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeBasis {
    /// The node has no time that it may use.
    Unknown,
    /// The node uses its wall clock because no peer answers. Peers do not adopt this time.
    Assumed(i64),
    /// The time is confirmed, and the wall clock agreed with it at the last comparison.
    Wall(i64),
    /// The time is confirmed, but the wall clock differs from it and is ignored.
    Monotonic(i64),
    /// The cluster has no other node, so the wall clock is the time, including every step.
    SingleNode(i64),
}

impl TimeBasis {
    /// The origin, unless the basis is unknown.
    #[must_use]
    pub fn origin(self) -> Option<i64> {
        match self {
            Self::Unknown => None,
            Self::Assumed(origin_ms)
            | Self::Wall(origin_ms)
            | Self::Monotonic(origin_ms)
            | Self::SingleNode(origin_ms) => Some(origin_ms),
        }
    }
}

/// A [`TimeBasis`] that writes can read without a lock. It has one writer at a time.
#[derive(Debug, Default)]
struct SharedBasis {
    kind: AtomicU8,
    /// Stored before `kind`. While the basis is unknown it is the last origin, or that of the wall clock at start.
    origin_ms: AtomicI64,
}

impl SharedBasis {
    const UNKNOWN: u8 = 0;
    const ASSUMED: u8 = 1;
    const WALL: u8 = 2;
    const MONOTONIC: u8 = 3;
    const SINGLE_NODE: u8 = 4;

    fn load(&self) -> TimeBasis {
        let kind = self.kind.load(Ordering::Acquire);
        let origin_ms = self.origin_ms.load(Ordering::Acquire);
        match kind {
            Self::ASSUMED => TimeBasis::Assumed(origin_ms),
            Self::WALL => TimeBasis::Wall(origin_ms),
            Self::MONOTONIC => TimeBasis::Monotonic(origin_ms),
            Self::SINGLE_NODE => TimeBasis::SingleNode(origin_ms),
            _ => TimeBasis::Unknown,
        }
    }

    fn store(&self, basis: TimeBasis) {
        let (kind, origin_ms) = match basis {
            TimeBasis::Unknown => (Self::UNKNOWN, self.origin_ms.load(Ordering::Acquire)),
            TimeBasis::Assumed(origin_ms) => (Self::ASSUMED, origin_ms),
            TimeBasis::Wall(origin_ms) => (Self::WALL, origin_ms),
            TimeBasis::Monotonic(origin_ms) => (Self::MONOTONIC, origin_ms),
            TimeBasis::SingleNode(origin_ms) => (Self::SINGLE_NODE, origin_ms),
        };
        self.origin_ms.store(origin_ms, Ordering::Release);
        self.kind.store(kind, Ordering::Release);
    }
}

/// A node's wall clock and its confirmed time, each as an origin relative to *this* node's monotonic clock. Origins
/// stay comparable as time passes, and a step of this node's wall clock does not change those of its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockSample {
    /// The origin of the wall clock, in milliseconds.
    pub wall: i64,
    /// The origin of the confirmed time. None if the node has none, or if its build does not report it.
    pub confirmed: Option<i64>,
}

/// The wall clock and the monotonic clock at the same instant, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    pub(crate) wall_ms: u64,
    pub(crate) elapsed_ms: u64,
}

impl Reading {
    pub(crate) fn wall_origin(self) -> i64 {
        signed(self.wall_ms) - signed(self.elapsed_ms)
    }
}

/// How often both clocks are read again if the thread was preempted between them.
const READING_RETRIES: usize = 3;

/// A node's clock; clones share it.
#[derive(Clone)]
pub struct Clock {
    source: Arc<dyn TimeSource>,
    basis: Arc<SharedBasis>,
    /// The highest timestamp given or observed. Only [`Clock::set_basis`] lowers it.
    last: Arc<AtomicU64>,
    max_offset_ms: u64,
}

impl Clock {
    /// A clock over the system's clocks that takes the present wall time as confirmed.
    #[must_use]
    pub fn new(max_offset: Duration) -> Self {
        Self::with_source(Arc::new(SystemClock::default()), max_offset)
    }

    /// A clock over any source of time that takes the present wall time as confirmed.
    #[must_use]
    pub fn with_source(source: Arc<dyn TimeSource>, max_offset: Duration) -> Self {
        let clock = Self { source, basis: Arc::default(), last: Arc::default(), max_offset_ms: millis(max_offset) };
        clock.set_basis(TimeBasis::Wall(clock.read().wall_origin()));
        clock
    }

    /// Where the node's time comes from.
    #[must_use]
    pub fn basis(&self) -> TimeBasis {
        self.basis.load()
    }

    /// Changes where the node's time comes from. If the hybrid clock is far ahead of the new time, it is set back, so
    /// that it does not carry the error into further shards.
    pub fn set_basis(&self, basis: TimeBasis) {
        self.basis.store(basis);
        let steady_ms = self.steady_ms();
        let set_back =
            |last| self.is_far_ahead(Timestamp(last), steady_ms).then_some(Timestamp::from_millis(steady_ms).0);
        let _ = self.last.try_update(Ordering::AcqRel, Ordering::Acquire, set_back);
    }

    /// The node's time in milliseconds since the Unix epoch, or None while it has none. Expiry decisions use this time.
    #[must_use]
    pub fn millis(&self) -> Option<u64> {
        match self.basis.load() {
            TimeBasis::Unknown => None,
            TimeBasis::Monotonic(_) => Some(self.steady_ms()),
            TimeBasis::SingleNode(_) => Some(self.source.wall_millis()),
            TimeBasis::Assumed(_) | TimeBasis::Wall(_) => {
                let wall_ms = self.source.wall_millis();
                let steady_ms = self.steady_ms();
                let earliest_ms = steady_ms.saturating_sub(self.max_offset_ms);
                Some(wall_ms.clamp(earliest_ms, steady_ms.saturating_add(self.max_offset_ms)))
            }
        }
    }

    /// The node's time, or the wall clock while the node has none. Not for timestamps or the expiry of data.
    #[must_use]
    pub fn millis_or_wall(&self) -> u64 {
        self.millis().unwrap_or_else(|| self.source.wall_millis())
    }

    /// A timestamp after every one this clock gave or observed, or None while the node has no time.
    #[must_use]
    pub fn stamp(&self) -> Option<Timestamp> {
        let mut stamp = None;
        // The time is read inside the update, so a stamp that races with `set_basis` cannot undo its correction.
        let advance = |last: u64| {
            stamp = self.millis().map(|now_ms| Timestamp::from_millis(now_ms).max(Timestamp(last).next()));
            stamp.map(|stamp| stamp.0)
        };
        let _ = self.last.try_update(Ordering::AcqRel, Ordering::Acquire, advance);
        stamp
    }

    /// Like [`Clock::stamp`], but while the node has no time it returns the last timestamp.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.stamp().unwrap_or_else(|| Timestamp(self.last.load(Ordering::Acquire)))
    }

    /// Moves the clock past a timestamp of another node; refuses one beyond twice the maximum offset and stays as it
    /// is.
    pub fn observe(&self, other: Timestamp) -> Result<(), TooFarAhead> {
        if other.0 <= self.last.load(Ordering::Acquire) {
            return Ok(());
        }
        let steady_ms = self.steady_ms();
        let trusted_ms = match self.basis.load() {
            TimeBasis::Monotonic(_) => steady_ms,
            TimeBasis::SingleNode(_) => self.source.wall_millis(),
            TimeBasis::Unknown | TimeBasis::Assumed(_) | TimeBasis::Wall(_) => steady_ms.min(self.source.wall_millis()),
        };
        let ahead_ms = other.millis().saturating_sub(trusted_ms);
        let max_ms = self.apart_max_ms();
        if ahead_ms > max_ms {
            return Err(TooFarAhead { ahead_ms, max_ms });
        }
        self.last.fetch_max(other.0, Ordering::AcqRel);
        Ok(())
    }

    /// How far a timestamp is ahead of the confirmed time. None if permitted clock offsets explain the difference, or
    /// if the node has no confirmed time.
    #[must_use]
    pub fn excess(&self, timestamp: Timestamp) -> Option<Duration> {
        let now_ms = self.confirmed_origin().and(self.millis())?;
        self.is_far_ahead(timestamp, now_ms).then(|| Duration::from_millis(timestamp.millis() - now_ms))
    }

    /// Another leader's clock may be ahead by the maximum distance, and a client may have moved it as far again.
    fn is_far_ahead(&self, timestamp: Timestamp, now_ms: u64) -> bool {
        timestamp.millis().saturating_sub(now_ms) > self.apart_max_ms().saturating_mul(2)
    }

    /// How far apart the clocks of two nodes that may lead can be.
    pub(crate) fn apart_max_ms(&self) -> u64 {
        self.max_offset_ms.saturating_mul(2)
    }

    /// This node's clocks, for comparison with the samples of its peers.
    #[must_use]
    pub fn sample(&self) -> ClockSample {
        ClockSample { wall: self.read().wall_origin(), confirmed: self.confirmed_origin() }
    }

    /// The origin of a clock that shows this timestamp now.
    #[must_use]
    pub fn origin_at(&self, timestamp: Timestamp) -> i64 {
        Reading { wall_ms: timestamp.millis(), elapsed_ms: self.source.elapsed_millis() }.wall_origin()
    }

    /// The confirmed time at a reading of the monotonic clock.
    pub(crate) fn confirmed_millis(&self, elapsed_ms: u64) -> Option<u64> {
        self.confirmed_origin().map(|origin_ms| elapsed_ms.saturating_add_signed(origin_ms))
    }

    fn confirmed_origin(&self) -> Option<i64> {
        match self.basis.load() {
            TimeBasis::Wall(origin_ms) | TimeBasis::Monotonic(origin_ms) | TimeBasis::SingleNode(origin_ms) => {
                Some(origin_ms)
            }
            TimeBasis::Unknown | TimeBasis::Assumed(_) => None,
        }
    }

    /// Reads both clocks.
    pub(crate) fn read(&self) -> Reading {
        let mut retries = READING_RETRIES;
        loop {
            let before_ms = self.source.elapsed_millis();
            let wall_ms = self.source.wall_millis();
            let elapsed_ms = self.source.elapsed_millis();
            if elapsed_ms == before_ms || retries == 0 {
                return Reading { wall_ms, elapsed_ms };
            }
            retries -= 1;
        }
    }

    /// The origin plus the monotonic clock.
    fn steady_ms(&self) -> u64 {
        self.source.elapsed_millis().saturating_add_signed(self.basis.origin_ms.load(Ordering::Acquire))
    }

    /// The wall clock as it is, in milliseconds since the Unix epoch. It may be wrong by any amount: use
    /// [`Clock::millis`].
    #[must_use]
    pub fn wall_millis(&self) -> u64 {
        self.source.wall_millis()
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Clock").field("last", &self.last).field("max_offset_ms", &self.max_offset_ms).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Hand {
        wall: AtomicU64,
        elapsed: AtomicU64,
    }

    impl Hand {
        /// Both clocks run.
        fn pass(&self, millis: u64) {
            self.wall.fetch_add(millis, Ordering::SeqCst);
            self.elapsed.fetch_add(millis, Ordering::SeqCst);
        }

        fn set(&self, wall: u64) {
            self.wall.store(wall, Ordering::SeqCst);
        }
    }

    impl TimeSource for Hand {
        fn wall_millis(&self) -> u64 {
            self.wall.load(Ordering::SeqCst)
        }

        fn elapsed_millis(&self) -> u64 {
            self.elapsed.load(Ordering::SeqCst)
        }
    }

    fn clock() -> (Arc<Hand>, Clock) {
        let hand = Arc::new(Hand { wall: AtomicU64::new(1000), elapsed: AtomicU64::new(70) });
        let source: Arc<dyn TimeSource> = Arc::<Hand>::clone(&hand);
        (hand, Clock::with_source(source, Duration::from_millis(500)))
    }

    #[test]
    fn timestamps_ascend_while_wall_time_stands_still_and_when_it_jumps_back() {
        let (hand, clock) = clock();
        let first = clock.now();
        assert_eq!(first, Timestamp::from_millis(1000));
        let second = clock.now();
        assert!(first < second);
        hand.set(10);
        let third = clock.now();
        assert!(second < third);
        hand.set(1000);
        hand.pass(1000);
        assert_eq!(clock.now(), Timestamp::from_millis(2000));
    }

    #[test]
    fn a_timestamp_of_another_node_moves_the_clock_only_within_twice_the_maximum_offset() {
        let (_, clock) = clock();
        let near = Timestamp::from_millis(2000);
        clock.observe(near).unwrap();
        assert!(clock.now() > near);
        let far = Timestamp::from_millis(2001);
        assert_eq!(clock.observe(far), Err(TooFarAhead { ahead_ms: 1001, max_ms: 1000 }));
        assert!(clock.now() < far);
    }

    #[test]
    fn a_forward_jump_of_the_wall_clock_is_limited_to_the_maximum_offset() {
        let (hand, clock) = clock();
        hand.pass(100);
        assert_eq!(clock.now(), Timestamp::from_millis(1100));
        hand.set(86_400_000);
        assert_eq!(clock.now(), Timestamp::from_millis(1600));
        hand.pass(10);
        assert_eq!(clock.now(), Timestamp::from_millis(1610));
        let far = Timestamp::from_millis(2111);
        assert_eq!(clock.observe(far), Err(TooFarAhead { ahead_ms: 1001, max_ms: 1000 }));
        hand.set(1110);
        hand.pass(1000);
        assert_eq!(clock.now(), Timestamp::from_millis(2110), "set right, it is followed as before");
    }

    const DAY_MS: u64 = 86_400_000;

    #[test]
    fn a_clock_without_a_time_basis_returns_no_timestamp_and_forgets_the_wrong_wall_time() {
        let (hand, clock) = clock();
        hand.set(DAY_MS);
        clock.set_basis(TimeBasis::Assumed(clock.sample().wall));
        assert_eq!((clock.millis(), clock.sample().confirmed), (Some(DAY_MS), None));
        clock.set_basis(TimeBasis::Unknown);
        assert_eq!((clock.millis(), clock.stamp(), clock.now()), (None, None, Timestamp(0)));
        assert_eq!(clock.excess(Timestamp::MAX), None);
        clock.observe(Timestamp::from_millis(DAY_MS)).unwrap();
        hand.set(1000);
        clock.set_basis(TimeBasis::Wall(clock.sample().wall));
        assert_eq!(clock.stamp().map(Timestamp::millis), Some(1000));
    }

    #[test]
    fn a_confirmed_step_is_followed_in_both_directions() {
        let (hand, clock) = clock();
        for wall_ms in [DAY_MS, 2 * DAY_MS, DAY_MS] {
            let before_ms = clock.now().millis();
            hand.set(wall_ms);
            assert_eq!(clock.millis().unwrap().abs_diff(before_ms), 500, "the step is not confirmed yet");
            clock.set_basis(TimeBasis::Wall(clock.sample().wall));
            assert_eq!(clock.now().millis(), wall_ms);
        }
    }

    #[test]
    fn a_single_node_follows_a_step_at_once() {
        let (hand, clock) = clock();
        clock.set_basis(TimeBasis::SingleNode(clock.sample().wall));
        hand.set(DAY_MS);
        let stamp = clock.now();
        assert_eq!((stamp.millis(), clock.excess(stamp)), (DAY_MS, None));
    }

    #[test]
    fn a_small_correction_does_not_set_the_hybrid_clock_back() {
        let (hand, clock) = clock();
        let seen = Timestamp::from_millis(2000);
        clock.observe(seen).unwrap();
        hand.set(600);
        clock.set_basis(TimeBasis::Wall(clock.sample().wall));
        assert!(clock.now() > seen);
    }

    #[test]
    fn a_time_from_peers_ignores_the_wall_clock() {
        let (hand, clock) = clock();
        clock.set_basis(TimeBasis::Monotonic(signed(DAY_MS) - 70));
        hand.pass(10);
        assert_eq!(clock.now().millis(), DAY_MS + 10);
        clock.observe(Timestamp::from_millis(DAY_MS + 1010)).unwrap();
        assert_eq!(clock.excess(Timestamp::from_millis(DAY_MS + 2010)), None);
        assert_eq!(clock.excess(Timestamp::from_millis(DAY_MS + 2011)), Some(Duration::from_millis(2001)));
    }

    proptest::proptest! {
        #[test]
        fn the_clock_ascends_within_its_bound_for_any_wall_clock_and_peer_timestamps(
            steps in proptest::collection::vec((0u8..4, 0u64..5000), 1..60),
        ) {
            let (hand, clock) = clock();
            let (mut before, mut steady) = (clock.now(), 1000);
            for (kind, millis) in steps {
                match kind {
                    0 => hand.set(millis * 1000),
                    1 => {
                        hand.pass(millis);
                        steady += millis;
                    }
                    2 => {
                        let _ = clock.observe(Timestamp::from_millis(millis));
                    }
                    _ => hand.set(steady),
                }
                let now = clock.now();
                proptest::prop_assert!(now > before);
                proptest::prop_assert!(now.millis() <= steady + 1000, "{now:?} when it is {steady}");
                before = now;
            }
        }
    }

    #[test]
    fn no_two_threads_are_given_the_same_timestamp() {
        let (_, clock) = clock();
        let drawn = std::thread::scope(|scope| {
            let threads: Vec<_> =
                (0..4).map(|_| scope.spawn(|| (0..1000).map(|_| clock.now()).collect::<Vec<_>>())).collect();
            threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect::<std::collections::BTreeSet<_>>()
        });
        assert_eq!(drawn.len(), 4000);
    }
}
