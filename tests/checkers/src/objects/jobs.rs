//! Checks that workers take each job at most once. The jobs must be distinct.

use std::collections::HashMap;

use super::{Timed, UNKNOWN};

/// Returns the violations in a history of taken jobs. An attempt of unknown outcome may have failed, so it proves nothing.
#[must_use]
pub fn judge(taken: &[Timed<u64>]) -> Vec<String> {
    let mut first = HashMap::new();
    let again = taken
        .iter()
        .filter(|take| take.complete != UNKNOWN)
        .filter_map(|take| Some((first.insert(take.observed, take)?, take)));
    again.map(|(earlier, take)| format!("two workers took one job: {earlier:?} and {take:?}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::history;

    #[test]
    fn a_job_that_two_workers_certainly_took_is_found() {
        let beside = |other| judge(&history(&[(1, 2, 7), other])).len();
        assert_eq!([(3, 4, 8), (3, UNKNOWN, 7), (3, 4, 7)].map(beside), [0, 0, 1]);
    }
}
