//! Decides whether the node is busy, and when it surveys its files. Pure.
//!
//! Invariants: looking for newly dead rows takes a bounded share of one thread, however large the data is.
//!
//! Not here: the choice of files (kv-raft, `data_engine::rewrite`); the pauses for quotas (`replicas`).

use std::collections::VecDeque;
use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use kv_raft::data_engine::Demand;
use tokio::time::Instant;

/// A node is busy if it has logged this much within two flush intervals. Heartbeats and lease renewals stay below it.
const BUSY_BYTES_MIN: u64 = 1 << 20;
const WINDOW_MIN: Duration = Duration::from_secs(5);
const WINDOW_MAX: Duration = Duration::from_secs(60);

/// The interval of surveys without a flush. They notice ingested files and the end of a replica's transfer.
const SURVEY_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// The pauses after a survey and after a round of surveys through all files, as multiples of their durations.
const SURVEY_PAUSE_FACTOR: u32 = 20;
const ROUND_PAUSE_FACTOR: u32 = 50;
const URGENT_ROUND_PAUSE_FACTOR: u32 = 1;

/// The growth of the log in the recent past.
#[derive(Debug, Default)]
pub(super) struct RecentWrites(VecDeque<(Instant, u64)>);

impl RecentWrites {
    /// Records the bytes logged so far, and returns the demand of a node with enough space.
    pub(super) fn demand(&mut self, log_bytes: u64, flush_interval: Duration, now: Instant) -> Demand {
        let window = flush_interval.saturating_mul(2).clamp(WINDOW_MIN, WINDOW_MAX);
        self.0.push_back((now, log_bytes));
        while self.0.get(1).is_some_and(|(at, _)| *at + window <= now) {
            self.0.pop_front();
        }
        match self.0.front().map_or(0, |(_, earlier)| log_bytes.saturating_sub(*earlier)) {
            ..BUSY_BYTES_MIN => Demand::Idle,
            written_bytes => Demand::Busy { written_bytes },
        }
    }
}

/// Which files a survey examines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    NewFiles,
    /// Begins a round, which later surveys continue.
    AllFiles,
}

/// The state of the node, whose changes make a survey due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Seen {
    flushed_sequence: u64,
    demand: Discriminant<Demand>,
}

#[derive(Clone, Copy, Debug)]
struct Measurement {
    seen: Seen,
    ended: Instant,
    took: Duration,
}

/// The last survey and the last round. The default makes a round due at once.
#[derive(Debug, Default)]
pub(super) struct Surveys {
    last: Option<(Measurement, Measurement)>,
    is_in_round: bool,
}

impl Surveys {
    /// Returns the survey to take now, if any. While there is work, each step needs one.
    pub(super) fn begin(
        &mut self,
        demand: Demand,
        flushed_sequence: u64,
        has_work: bool,
        now: Instant,
    ) -> Option<Scope> {
        let seen = Seen { flushed_sequence, demand: discriminant(&demand) };
        let new = Measurement { seen, ended: now, took: Duration::ZERO };
        if let Some((survey, round)) = &mut self.last {
            let factor = match demand {
                Demand::All { .. } => URGENT_ROUND_PAUSE_FACTOR,
                Demand::Idle if round.seen.demand != seen.demand => URGENT_ROUND_PAUSE_FACTOR,
                Demand::Idle | Demand::Busy { .. } => ROUND_PAUSE_FACTOR,
            };
            let has_changed = round.seen != seen || now >= round.ended + SURVEY_INTERVAL_MAX;
            if self.is_in_round || !has_changed || now < round.ended + round.took * factor {
                let pause = if survey.seen == seen { Duration::MAX } else { survey.took * SURVEY_PAUSE_FACTOR };
                let is_due = has_work || now >= survey.ended + pause.min(SURVEY_INTERVAL_MAX);
                if is_due {
                    *survey = new;
                }
                return is_due.then_some(Scope::NewFiles);
            }
        }
        *self = Self { last: Some((new, new)), is_in_round: true };
        Some(Scope::AllFiles)
    }

    /// Records the end of the survey that [`Self::begin`] returned.
    pub(super) fn end(&mut self, is_complete: bool, now: Instant) {
        let Some((survey, round)) = &mut self.last else { return };
        survey.took = now.duration_since(survey.ended);
        survey.ended = now;
        if self.is_in_round {
            round.took += survey.took;
            round.ended = now;
        }
        self.is_in_round &= !is_complete;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_node_is_idle_two_flush_intervals_after_a_load_despite_small_writes() {
        let (mut writes, start) = (RecentWrites::default(), Instant::now());
        let log_bytes = |second: u32| u64::from(second.min(10)) * (5 << 20) + u64::from(second) * 1000;
        let is_busy =
            |second: &u32| writes.demand(log_bytes(*second), 30 * SECOND, start + *second * SECOND) != Demand::Idle;
        assert!((0..200).filter(is_busy).eq(1..70));
    }

    /// Returns the seconds at which rounds begin in ten minutes, if each takes four seconds.
    fn rounds(state: impl Fn(u32) -> (Demand, u64)) -> Vec<u32> {
        let (mut surveys, start, mut rounds, mut second) = (Surveys::default(), Instant::now(), Vec::new(), 0);
        while second < 600 {
            let (demand, sequence) = state(second);
            if let Some(scope) = surveys.begin(demand, sequence, false, start + second * SECOND) {
                if scope == Scope::AllFiles {
                    rounds.push(second);
                    second += 4;
                }
                surveys.end(true, start + second * SECOND);
            }
            second += 1;
        }
        rounds
    }

    #[test]
    fn rounds_take_a_fiftieth_of_the_time_but_follow_the_end_of_the_writes_at_once() {
        let busy = |second: u32| (Demand::Busy { written_bytes: second.into() }, second.into());
        assert_eq!(rounds(busy), [0, 204, 408]);
        assert_eq!(rounds(|second| if second < 250 { busy(second) } else { (Demand::Idle, 250) }), [0, 204, 250, 454]);
    }
}
