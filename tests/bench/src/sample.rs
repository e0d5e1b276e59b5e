//! The figures of one round of a load, which most benchmarks save under the same measures.
//!
//! Not here: running a round (versus).

use std::time::Duration;

use kv_load::Report;

use crate::results::{FAILED, FLUSHED, REQUESTS, Recorder};
use crate::statistics::rounded;

/// One round of a load on one system.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    pub(crate) per_second: f64,
    pub(crate) keys_per_second: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) max_us: f64,
    /// CPU time of all nodes per operation.
    pub(crate) nodes_us: f64,
    /// CPU time of the load generator per operation.
    pub(crate) own_us: f64,
    /// The MiB that the mean node flushed and compacted, in a write round of kv.
    pub(crate) flushed_mib: Option<f64>,
    pub(crate) failed: u64,
}

impl Sample {
    pub(crate) fn record(&self, mut rows: Recorder<'_>) {
        rows.add("keys", "/s", self.keys_per_second).add(REQUESTS, "/s", self.per_second);
        rows.add("p50", "µs", self.p50_us).add("p99", "µs", self.p99_us).add("max", "µs", self.max_us);
        rows.add("CPU", "µs", self.nodes_us).add("client CPU", "µs", self.own_us);
        rows.add(FAILED, "", self.failed as f64).add_all(FLUSHED, "MiB", self.flushed_mib);
    }
}

impl From<&Report> for Sample {
    #[allow(clippy::cast_precision_loss)]
    fn from(report: &Report) -> Self {
        let all = report.all();
        let micros = |percentile| all.latency.value_at_percentile(percentile) as f64;
        // Counts the successful operations that began in the round. `done` omits the last one of each client, which
        // in a short round penalises the system with the higher latency.
        let operations = all.latency.len();
        let keys_each = all.keys.max(1) as f64 / all.done.max(1) as f64;
        let micros_each = |spent: Duration| rounded(spent.as_secs_f64() * 1e6 / operations.max(1) as f64);
        Self {
            per_second: rounded(report.per_second(operations)),
            keys_per_second: rounded(report.per_second(operations) * keys_each),
            p50_us: micros(50.0),
            p99_us: micros(99.0),
            max_us: all.latency.max() as f64,
            nodes_us: micros_each(report.cost.nodes.unwrap_or_default()),
            own_us: micros_each(report.cost.own),
            flushed_mib: None,
            failed: all.failed,
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_load::{Cost, Kind, Stats};

    use super::*;

    #[test]
    fn operations_in_flight_at_the_end_of_a_round_count() {
        // 100 clients with a latency of 250 ms complete 400 batches per second, of which 300 lie wholly in the round.
        let mut stats = Stats { done: 300, keys: 3000, ..Stats::default() };
        stats.latency.record_n(250_000, 400).unwrap();
        let cost = Cost { own: Duration::ZERO, nodes: Some(Duration::from_secs(1)), resident: Vec::new() };
        let report = Report { seconds: 1.0, results: [(Kind::Put, stats)].into(), cost, unsent: 0, keys: 1 };
        let sample = Sample::from(&report);
        assert_eq!([sample.per_second, sample.keys_per_second, sample.nodes_us], [400.0, 4000.0, 2500.0]);
    }
}
