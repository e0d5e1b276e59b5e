//! The rounds of a workload on the system under test and on its baseline, and the rows that they yield.

use super::generator::LoadResult;
use crate::results::{BASELINE, FAILED, KV, Recorder, Results, WHOLE_RUN};

/// The rounds of one workload.
#[derive(Clone, Debug, Default)]
pub(super) struct Series {
    pub(super) subject: Vec<LoadResult>,
    pub(super) baseline: Vec<LoadResult>,
}

impl Series {
    /// Calls `add` for each round, with the rows of its system.
    pub(super) fn record(&self, results: &mut Results, load: &str, add: impl Fn(&mut Recorder<'_>, &LoadResult)) {
        for (system, rounds) in [(KV, &self.subject), (BASELINE, &self.baseline)] {
            rounds.iter().for_each(|round| add(&mut results.of(load, system), round));
        }
    }

    /// Records rounds whose operations are the pages of lists.
    pub(super) fn record_pages(&self, results: &mut Results, load: &str) {
        self.record(results, load, |rows, round| {
            if round.operations > 0.0 {
                rows.add("p50", "ms", round.p50_ms).add("server CPU", "ms", round.server_us() / 1e3);
            }
        });
    }
}

/// Records each system's total of failed requests, which a median would hide.
pub(super) fn record_failed(results: &mut Results, all: &[Series]) {
    let total = |side: fn(&Series) -> &Vec<LoadResult>| {
        all.iter().flat_map(side).map(|round| round.errors).reduce(|sum, errors| sum + errors)
    };
    results.of(WHOLE_RUN, KV).add_all(FAILED, "", total(|series| &series.subject));
    results.of(WHOLE_RUN, BASELINE).add_all(FAILED, "", total(|series| &series.baseline));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_failures_of_all_rounds_are_added_up() {
        let subject = [0.0, 2.0, 7.0].map(|errors| LoadResult { errors, ..LoadResult::default() }).to_vec();
        let mut results = Results::default();
        record_failed(&mut results, &[Series { subject, baseline: Vec::new() }]);
        assert_eq!(results.rounds(WHOLE_RUN, FAILED, KV), [9.0]);
        assert!(results.rounds(WHOLE_RUN, FAILED, BASELINE).is_empty());
    }
}
