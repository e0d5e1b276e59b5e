//! Checks a linearizable counter that starts at 0: no increment is lost or applied twice, and reads are monotonic.

use std::collections::HashSet;

use super::Timed;

/// An operation on the counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// An increment by one, with the new value if the response arrived.
    Increment(Option<u64>),
    /// A read, with the value that it returned.
    Read(u64),
}

/// Returns the violations in a counter's history.
#[must_use]
pub fn judge(history: &[Timed<Call>]) -> Vec<String> {
    let value = |one: &Timed<Call>| match one.observed {
        Call::Increment(value) => value,
        Call::Read(value) => Some(value),
    };
    let is_increment = |one: &Timed<Call>| matches!(one.observed, Call::Increment(_));
    let mut invoked: Vec<u64> = history.iter().filter(|one| is_increment(one)).map(|one| one.invoke).collect();
    invoked.sort_unstable();
    let mut returned: Vec<_> = history.iter().filter_map(|one| Some((one.complete, value(one)?))).collect();
    returned.sort_unstable();
    returned.iter_mut().fold(0, |highest, (_, value)| {
        *value = highest.max(*value);
        *value
    });
    let (mut given, mut found) = (HashSet::new(), Vec::new());
    for (one, value) in history.iter().filter_map(|one| Some((one, value(one)?))) {
        let earlier = returned.partition_point(|(complete, _)| *complete < one.invoke).checked_sub(1);
        let before = earlier.and_then(|at| returned.get(at)).map_or(0, |(_, value)| *value);
        if value < before + u64::from(is_increment(one)) {
            found.push(format!("{one:?} came after {before} was returned"));
        }
        if value > invoked.partition_point(|invoke| *invoke <= one.complete) as u64 {
            found.push(format!("{one:?} counts more increments than were invoked"));
        }
        if is_increment(one) && !given.insert(value) {
            found.push(format!("{one:?} got the same value as another increment"));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::Call::{Increment, Read};
    use super::*;
    use crate::objects::{UNKNOWN, history};

    #[test]
    fn an_increment_without_an_answer_may_count_late_or_never() {
        for last in [1, 2] {
            let calls =
                [(0, UNKNOWN, Increment(None)), (1, 2, Increment(Some(1))), (3, 4, Read(1)), (5, 6, Read(last))];
            assert_eq!(judge(&history(&calls)), [""; 0]);
        }
    }

    #[test]
    fn lost_duplicated_and_stale_counts_are_caught() {
        for (second, expected) in
            [((3, 4, Read(0)), "came after"), ((3, 4, Read(2)), "more"), ((1, 4, Increment(Some(1))), "another")]
        {
            assert!(judge(&history(&[(1, 2, Increment(Some(1))), second])).concat().contains(expected), "{second:?}");
        }
    }
}
