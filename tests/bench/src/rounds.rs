//! Repeats a measurement and keeps the result of every round, so that a table can show their median and range.
//!
//! Not here: formatting the range (renderer), repeating a disturbed benchmark (run).

use std::time::Duration;

use anyhow::Result;

use crate::results::Results;

/// A round without writes has no flush to wait for.
pub(crate) const READ_DURATION_MAX: Duration = Duration::from_secs(5);
/// A node checks twice a second whether a flush is due.
const FLUSH_MARGIN: Duration = Duration::from_secs(1);
const DEFAULT_FLUSH_INTERVAL: Duration = Duration::from_secs(30);

/// The number and duration of rounds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rounds {
    pub(crate) count: u64,
    pub(crate) warm_up: Duration,
    pub(crate) duration: Duration,
}

impl Rounds {
    /// Runs every round, and merges their rows.
    pub(crate) async fn repeat(self, mut round: impl AsyncFnMut() -> Result<Results>) -> Result<Results> {
        let mut results = Results::default();
        for number in 1..=self.count {
            eprintln!("round {number} of {}", self.count);
            let measured = Box::pin(round()).await?;
            measured.log();
            results.merge(measured);
        }
        Ok(results)
    }

    /// Returns the duration of a round without writes.
    pub(crate) fn read_duration(self) -> Duration {
        self.duration.min(READ_DURATION_MAX)
    }

    /// Returns a `flush_interval` in seconds that puts a flush into every round, unless the default does so.
    pub(crate) fn flush_seconds(self) -> Option<u64> {
        let interval = self.duration.saturating_sub(FLUSH_MARGIN);
        (interval < DEFAULT_FLUSH_INTERVAL).then_some(interval.as_secs().max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rounds(seconds: f64) -> Rounds {
        Rounds { count: 3, warm_up: Duration::ZERO, duration: Duration::from_secs_f64(seconds) }
    }

    #[tokio::test]
    async fn every_row_keeps_all_its_rounds() {
        let mut number = 0;
        let round = async || {
            number += 1;
            let mut results = Results::default();
            results.of("put", "kv").add("p99", "ms", number.into());
            results.of("put", "etcd").add("p99", "ms", (10 * number).into());
            results.failures.extend((number == 2).then(|| "no space".to_owned()));
            Ok(results)
        };
        let results = rounds(0.0).repeat(round).await.unwrap();
        assert_eq!(results.rounds("put", "p99", "kv"), [1.0, 2.0, 3.0]);
        assert_eq!(results.rounds("put", "p99", "etcd"), [10.0, 20.0, 30.0]);
        assert_eq!(results.failures, ["no space"]);
    }

    #[test]
    fn only_short_rounds_change_the_flush_interval() {
        assert_eq!([0.4, 10.0, 31.0].map(|seconds| rounds(seconds).flush_seconds()), [Some(1), Some(9), None]);
    }
}
