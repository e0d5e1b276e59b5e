//! The congestion window of a bulk job: how many bytes it keeps in flight, chosen from the latency of its requests.
//! Does no I/O.
//!
//! The control is delay-based, as in TCP Vegas and LEDBAT. The lowest latency seen is the *base*, which smaller
//! requests cannot reduce: round trips and disk syncs. The rest of a latency is the *delay*, which is taken to be
//! proportional to the bytes in flight. The window is the number of bytes whose delay is half a second plus the
//! *jitter*: a write may wait for running syncs before its own, so a delay of a few bases says nothing about size. For
//! example, with a base of 40 ms and a jitter of 100 ms, a response after 340 ms with 150 KiB in flight gives a window
//! of 300 KiB.
//!
//! A long base has one of two causes. On a very slow link it is the time to send the first request. On slow disks it is
//! a *fixed latency*, which shows when a much larger request takes little longer. Each round trip is then expensive and
//! each byte is cheap, so the window grows faster and accepts more delay.
//!
//! Invariants: the window is at least [`WINDOW_BYTES_MIN`]; timeouts are extended by the factor by which the window can
//! grow in a round trip, so a request finishes even if all its latency turns out to be due to its size.
//!
//! Not here: waiting for room in the window (`limiter`); the timeouts of attempts (`retry`).

use std::time::Duration;

/// The first and smallest window, which crosses a link of 256 kbit/s in a second.
pub(super) const WINDOW_BYTES_MIN: usize = 32 << 10;

/// Four round trips take the window from its minimum to 8 MiB.
pub(super) const GROWTH_MAX: usize = 4;

/// The growth per round trip with a long fixed latency: the fourth round trip can carry a job's full batches.
const FIXED_LATENCY_GROWTH_MAX: usize = 16;

/// The least base that can count as a long fixed latency. Below it, [`DELAY_TARGET`] covers a few more syncs.
const FIXED_LATENCY_MIN: Duration = Duration::from_millis(400);

/// The base is a fixed latency once this many bytes in flight took at most [`FIXED_LATENCY_BASES`] times as long.
const FIXED_LATENCY_BYTES: usize = 3 * WINDOW_BYTES_MIN;
const FIXED_LATENCY_BASES: f64 = 2.5;

/// The accepted jitter with a long fixed latency. A node's log takes four syncs to start a segment, and a write may wait
/// for that and for several other syncs.
const FIXED_LATENCY_JITTER_PER_BASE: f64 = 6.0;

/// The window still grows this much while the delay is within the jitter.
const GROWTH_WITHIN_JITTER: usize = 2;

/// The jitter as a multiple of the base. On a slow disk, a write to several shards takes one to three syncs.
const JITTER_PER_BASE: f64 = 2.5;

/// The delay that is accepted in addition to the jitter. A keepalive ping waits behind the data, and has one second.
const DELAY_TARGET: Duration = Duration::from_millis(500);

/// The window shrinks after this many late responses in a row. A single one may be due to an election.
const LATE_RESPONSES_MAX: u32 = 3;

/// The number of requests that share the window, so that one is sent while others are written and answered.
const SHARES_MAX: usize = 4;

/// The congestion window and the latencies that it is derived from.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    bytes: usize,
    base: Duration,
    /// Whether a large request has shown that the base is not due to size.
    is_base_fixed: bool,
    peak_latency: Duration,
    late_responses: u32,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            bytes: WINDOW_BYTES_MIN,
            base: Duration::MAX,
            is_base_fixed: false,
            peak_latency: Duration::ZERO,
            late_responses: 0,
        }
    }
}

impl Window {
    /// Returns the size of the next request while `senders` tasks are sending.
    pub(super) fn batch_bytes(&self, senders: usize) -> usize {
        // On slow disks, a shard commits small requests one after another, so each further one would wait for a sync.
        let shares = if self.base >= FIXED_LATENCY_MIN { 1 } else { senders.clamp(1, SHARES_MAX) };
        (self.bytes / shares).max(WINDOW_BYTES_MIN)
    }

    /// Returns whether a request may be sent now. A request that exceeds the window is sent alone.
    pub(super) fn admits(&self, in_flight: usize, bytes: usize) -> bool {
        in_flight == 0 || in_flight + bytes <= self.bytes
    }

    /// Returns the lowest latency seen, or `Duration::MAX` before the first response.
    pub(super) fn base(&self) -> Duration {
        self.base
    }

    /// Returns whether requests of any size take long, as on slow disks.
    pub(super) fn has_long_fixed_latency(&self) -> bool {
        self.is_base_fixed && self.base >= FIXED_LATENCY_MIN
    }

    /// Returns the time to add to a request's timeout.
    pub(super) fn timeout_extension(&self) -> Duration {
        self.peak_latency * self.growth_max() as u32
    }

    fn growth_max(&self) -> usize {
        if self.has_long_fixed_latency() { FIXED_LATENCY_GROWTH_MAX } else { GROWTH_MAX }
    }

    /// Records a response. `in_flight` is the number of bytes in flight when the request was sent, including its own.
    pub(super) fn on_response(&mut self, in_flight: usize, latency: Duration) {
        self.peak_latency = latency.max(self.peak_latency * 7 / 8);
        self.base = self.base.min(latency);
        let delay = latency - self.base;
        let jitter = self.base.mul_f64(JITTER_PER_BASE);
        self.is_base_fixed |= in_flight >= FIXED_LATENCY_BYTES && latency <= self.base.mul_f64(FIXED_LATENCY_BASES);
        let bases = if self.has_long_fixed_latency() { FIXED_LATENCY_JITTER_PER_BASE } else { JITTER_PER_BASE };
        let accepted = self.base.mul_f64(bases) + DELAY_TARGET;
        let fitting = in_flight as u128 * accepted.as_micros() / delay.as_micros().max(1);
        let fitting = usize::try_from(fitting).unwrap_or(usize::MAX);
        if delay <= accepted {
            self.late_responses = 0;
            let used = in_flight.min(self.bytes);
            let least = if delay <= jitter { used * GROWTH_WITHIN_JITTER } else { 0 };
            self.bytes = self.bytes.max(fitting.clamp(least, used * self.growth_max()));
            return;
        }
        self.late_responses += 1;
        if self.late_responses < LATE_RESPONSES_MAX {
            return;
        }
        self.late_responses = 0;
        if self.bytes == WINDOW_BYTES_MIN {
            // Even the smallest requests are late, so the base has risen.
            self.base = latency;
            self.is_base_fixed = false;
        }
        self.bytes = fitting.min(self.bytes / 2).max(WINDOW_BYTES_MIN);
    }

    /// Records a request that an overloaded node refused. With a long fixed latency, small requests would relieve the
    /// node little, and the way back to large ones is slow.
    pub(super) fn on_refusal(&mut self) {
        let kept = if self.has_long_fixed_latency() { self.bytes / 2 } else { 0 };
        self.bytes = kept.max(WINDOW_BYTES_MIN);
        self.late_responses = 0;
    }

    /// Records a request that timed out.
    pub(super) fn on_timeout(&mut self) {
        self.bytes = WINDOW_BYTES_MIN;
        self.late_responses = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// The most that the modelled job sends at once.
    const JOB_BYTES_MAX: usize = 6 * MIB;

    /// Fills the window `rounds` times on a path with a fixed latency and a rate. Returns the bytes and the latency of
    /// each round.
    fn run(window: &mut Window, rounds: usize, fixed_ms: u64, bytes_per_second: usize) -> Vec<(usize, Duration)> {
        let round = |_| {
            let bytes = window.batch_bytes(1).min(JOB_BYTES_MAX);
            let latency = Duration::from_millis(fixed_ms + (bytes * 1000 / bytes_per_second) as u64);
            window.on_response(bytes, latency);
            (bytes, latency)
        };
        (0..rounds).map(round).collect()
    }

    #[test]
    fn a_fixed_latency_of_any_length_gives_full_batches_after_four_round_trips() {
        for fixed_ms in [1, 150, 500, 2000] {
            let rounds = run(&mut Window::default(), 50, fixed_ms, 100 * MIB);
            assert!(rounds[4..].iter().all(|(bytes, _)| *bytes == JOB_BYTES_MAX), "{fixed_ms} ms: {rounds:?}");
        }
    }

    #[test]
    fn a_long_fixed_latency_gives_full_batches_after_three_round_trips() {
        for fixed_ms in [500, 2000] {
            let rounds = run(&mut Window::default(), 4, fixed_ms, 100 * MIB);
            assert_eq!((rounds[2].0, rounds[3].0), (2 * MIB, JOB_BYTES_MAX), "{fixed_ms} ms");
        }
    }

    #[test]
    fn the_syncs_of_new_log_segments_do_not_shrink_the_window() {
        let mut window = Window::default();
        run(&mut window, 3, 500, 100 * MIB);
        let rounds = run(&mut window, 20, 3500, 100 * MIB);
        assert!(rounds.iter().all(|(bytes, _)| *bytes == JOB_BYTES_MAX), "{rounds:?}");
    }

    #[test]
    fn a_very_slow_link_is_not_mistaken_for_slow_disks() {
        for bytes_per_second in [32_000, 64_000] {
            let mut window = Window::default();
            let rounds = run(&mut window, 20, 20, bytes_per_second);
            assert!(!window.has_long_fixed_latency());
            assert!(rounds.iter().all(|(bytes, _)| *bytes < 7 * WINDOW_BYTES_MIN), "{rounds:?}");
        }
    }

    #[test]
    fn slow_disks_behind_a_slow_link_keep_the_link_busy_and_the_delay_bounded() {
        let rounds = run(&mut Window::default(), 50, 500, 500_000);
        assert!(rounds.iter().all(|(_, latency)| *latency < Duration::from_secs(5)), "{rounds:?}");
        assert!(rounds[3..].iter().all(|(_, latency)| *latency > Duration::from_secs(2)), "{rounds:?}");
    }

    #[test]
    fn on_slow_disks_a_refusal_halves_the_window_and_a_timeout_resets_it() {
        let mut window = Window::default();
        run(&mut window, 2, 500, 100 * MIB);
        window.on_refusal();
        assert_eq!(window.batch_bytes(1), MIB);
        window.on_timeout();
        assert_eq!(window.batch_bytes(1), WINDOW_BYTES_MIN);
    }

    #[test]
    fn the_window_grows_when_writes_wait_for_more_syncs_than_the_first_did() {
        for later_ms in [4100, 6100] {
            let mut window = Window::default();
            run(&mut window, 1, 2000, 100 * MIB);
            let rounds = run(&mut window, 7, later_ms, 100 * MIB);
            assert_eq!(rounds[6].0, JOB_BYTES_MAX, "{rounds:?}");
        }
    }

    #[test]
    fn a_slow_link_stays_busy_and_no_request_takes_a_second() {
        let rounds = run(&mut Window::default(), 50, 20, 500_000);
        assert!(rounds.iter().all(|(_, latency)| *latency < Duration::from_secs(1)), "{rounds:?}");
        assert!(rounds[3..].iter().all(|(_, latency)| *latency > Duration::from_millis(300)), "{rounds:?}");
    }

    #[test]
    fn the_window_follows_a_link_that_slows_down_and_recovers() {
        let mut window = Window::default();
        run(&mut window, 10, 5, 100 * MIB);
        let slow = run(&mut window, 20, 5, 2 * MIB);
        assert!(slow[3..].iter().all(|(bytes, _)| (MIB / 2..=MIB * 5 / 4).contains(bytes)), "{slow:?}");
        assert_eq!(run(&mut window, 4, 5, 100 * MIB)[3].0, JOB_BYTES_MAX);
    }

    #[test]
    fn batches_return_to_full_size_after_the_disks_become_slow() {
        for fixed_ms in [520, 2000] {
            let mut window = Window::default();
            run(&mut window, 10, 5, 100 * MIB);
            let rounds = run(&mut window, 60, fixed_ms, 100 * MIB);
            assert!(rounds[35..].iter().all(|(bytes, _)| *bytes == JOB_BYTES_MAX), "{fixed_ms} ms: {rounds:?}");
        }
    }

    #[test]
    fn occasional_late_responses_do_not_shrink_the_window() {
        let mut window = Window::default();
        for fixed_ms in [2000, 12_000, 12_000].repeat(5) {
            run(&mut window, 1, fixed_ms, 100 * MIB);
        }
        assert!(window.batch_bytes(1) >= JOB_BYTES_MAX);
    }

    #[test]
    fn after_an_overload_requests_are_small_and_sent_one_at_a_time() {
        let mut window = Window::default();
        run(&mut window, 10, 5, 100 * MIB);
        assert!(window.admits(4 * MIB, 2 * MIB));
        window.on_refusal();
        assert_eq!(window.batch_bytes(3), WINDOW_BYTES_MIN);
        assert!(!window.admits(WINDOW_BYTES_MIN, WINDOW_BYTES_MIN));
        assert!(window.admits(0, MIB));
    }
}
