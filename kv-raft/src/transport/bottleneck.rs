//! Decides whether a link limits the Raft traffic to a peer, so that compression is worth its CPU time.
//!
//! The receiver times its large messages from their first bytes to their last. On a saturated link those times fill
//! most of each second. A receiver that lacks CPU time responds late too, but finds whole messages in its socket.
//!
//! Compression relieves the link, so an idle link is no reason to end it. It ends once the traffic of a whole period,
//! uncompressed, would have occupied at most a quarter of that period at the link's measured speed.
//!
//! Invariants: no clock is read here, so equal samples give equal decisions.
//!
//! Not here: timing the messages (`congestion`); the setting and the zones (`compression`).

use std::time::Duration;

use super::congestion::Transfer;

/// A link is the bottleneck once it has been busy for more than half of the time, by this much in total. That takes a
/// saturated link twice as long. A shorter pause of a process in the middle of a message has no effect.
const EXCESS_MAX: Duration = Duration::from_millis(300);

/// The period over which a bottleneck's traffic is judged.
const PERIOD: Duration = Duration::from_secs(10);

/// The speed that is assumed if no message was large enough to be timed: 1 Mbit/s.
const SLOWEST: Transfer = Transfer { bytes: 125_000, time: Duration::from_secs(1) };

/// What a stream has observed during some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Sample {
    pub(super) elapsed: Duration,
    /// The bytes sent, before compression.
    pub(super) input_bytes: u64,
    /// The messages that the receiver has timed.
    pub(super) arrived: Transfer,
    /// Whether heartbeats were overdue although the peer was responding. This reveals a backlog of small messages.
    pub(super) is_backlogged: bool,
}

/// The state of one stream's link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkLoad {
    /// The link has spare capacity. `excess` is a leaky bucket of its busy time.
    Spare { excess: Duration },
    /// The link limits the traffic, or would without compression.
    Bottleneck { speed: Transfer, period: Sample },
}

impl LinkLoad {
    pub(super) const IDLE: Self = Self::Spare { excess: Duration::ZERO };

    pub(super) fn is_bottleneck(self) -> bool {
        matches!(self, Self::Bottleneck { .. })
    }

    /// Returns the state after the next sample.
    pub(super) fn next(self, sample: Sample) -> Self {
        let measured = |sample: Sample| (sample.arrived.bytes > 0).then_some(sample.arrived);
        match self {
            Self::Spare { excess } => {
                let busy =
                    if sample.is_backlogged { sample.arrived.time.max(sample.elapsed) } else { sample.arrived.time };
                let excess = excess.saturating_add(busy).saturating_sub(sample.elapsed / 2);
                if excess < EXCESS_MAX {
                    return Self::Spare { excess };
                }
                Self::Bottleneck { speed: measured(sample).unwrap_or(SLOWEST), period: Sample::default() }
            }
            Self::Bottleneck { speed, period } => {
                let period = Sample {
                    elapsed: period.elapsed + sample.elapsed,
                    input_bytes: period.input_bytes + sample.input_bytes,
                    arrived: period.arrived.plus(sample.arrived),
                    is_backlogged: period.is_backlogged || sample.is_backlogged,
                };
                if period.elapsed < PERIOD {
                    return Self::Bottleneck { speed, period };
                }
                let speed = measured(period).unwrap_or(speed);
                let needed_seconds = speed.time.as_secs_f64() * period.input_bytes as f64 / speed.bytes as f64;
                if period.is_backlogged || needed_seconds > period.elapsed.as_secs_f64() / 4.0 {
                    Self::Bottleneck { speed, period: Sample::default() }
                } else {
                    Self::IDLE
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);

    /// A link whose traffic shrinks to a fifth while it is compressed.
    struct Model {
        load: LinkLoad,
        /// Bytes per tick.
        capacity: u64,
        /// Whether compressed messages are still large enough to be timed.
        times_compressed: bool,
        backlog: u64,
    }

    impl Model {
        fn new(capacity: u64, times_compressed: bool) -> Self {
            Self { load: LinkLoad::IDLE, capacity, times_compressed, backlog: 0 }
        }

        /// Offers `input_bytes` in each tick, and returns the number of ticks that were compressed.
        fn run(&mut self, ticks: usize, input_bytes: u64) -> usize {
            let mut compressed_ticks = 0;
            for _ in 0..ticks {
                let compresses = self.load.is_bottleneck();
                compressed_ticks += usize::from(compresses);
                self.backlog += if compresses { input_bytes / 5 } else { input_bytes };
                let bytes = self.backlog.min(self.capacity);
                self.backlog -= bytes;
                let timed = Transfer { bytes, time: TICK.mul_f64(bytes as f64 / self.capacity as f64) };
                let arrived = if compresses && !self.times_compressed { Transfer::default() } else { timed };
                self.load = self.load.next(Sample { elapsed: TICK, input_bytes, arrived, is_backlogged: false });
            }
            compressed_ticks
        }
    }

    #[test]
    fn a_link_that_is_busy_less_than_half_of_the_time_is_no_bottleneck() {
        assert_eq!(Model::new(100_000, true).run(1000, 45_000), 0);
    }

    #[test]
    fn a_link_that_suffices_only_with_compression_keeps_it_until_the_traffic_falls() {
        for times_compressed in [true, false] {
            for input_bytes in [100_000, 120_000, 400_000] {
                let mut model = Model::new(100_000, times_compressed);
                assert_eq!(model.run(1000, input_bytes), 994);
                assert_eq!(model.backlog, 0);
                assert_eq!(model.run(1000, 30_000), 1000, "between the two thresholds");
                assert!(model.run(1000, 20_000) <= 200 && !model.load.is_bottleneck());
            }
        }
    }

    #[test]
    fn compression_ends_when_the_link_becomes_faster() {
        let mut model = Model::new(100_000, true);
        model.run(50, 200_000);
        model.capacity *= 100;
        assert!((1..=200).contains(&model.run(1000, 200_000)) && !model.load.is_bottleneck());
    }

    #[test]
    fn short_pauses_within_messages_are_no_bottleneck() {
        let quiet = Sample { elapsed: TICK, ..Sample::default() };
        let paused = Sample { arrived: Transfer { bytes: 1 << 20, time: 3 * TICK }, ..quiet };
        let mut load = LinkLoad::IDLE;
        for tick in 0..1000 {
            load = load.next(if tick % 10 == 0 { paused } else { quiet });
            assert!(!load.is_bottleneck());
        }
    }

    #[test]
    fn a_backlog_of_small_messages_is_a_bottleneck_until_the_link_is_nearly_idle() {
        let after = |load, ticks, input_bytes, is_backlogged| {
            let sample = Sample { elapsed: TICK, input_bytes, is_backlogged, ..Sample::default() };
            (0..ticks).fold(load, |load: LinkLoad, _| load.next(sample))
        };
        assert!(!after(LinkLoad::IDLE, 5, 50_000, true).is_bottleneck());
        let load = after(LinkLoad::IDLE, 6, 50_000, true);
        assert!(after(load, 1000, 50_000, false).is_bottleneck() && after(load, 1000, 0, true).is_bottleneck());
        assert!(!after(load, 100, 1000, false).is_bottleneck());
    }
}
