//! Checks mutual exclusion for a lock that does not expire: the intervals of its holders must not overlap.

use super::Timed;

/// Returns the violations. Each interval lasts from the response that granted the lock until the release was sent, and
/// `observed` identifies the holder.
#[must_use]
pub fn judge(holdings: &[Timed<u64>]) -> Vec<String> {
    let mut holdings = holdings.to_vec();
    holdings.sort_unstable_by_key(|holding| holding.invoke);
    let overlaps = holdings.iter().zip(holdings.iter().skip(1)).filter(|(first, next)| next.invoke < first.complete);
    overlaps.map(|(first, next)| format!("{first:?} and {next:?} held it at once")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::history;

    #[test]
    fn two_holders_at_once_are_found() {
        assert_eq!([3, 5].map(|until| judge(&history(&[(4, 6, 2), (1, until, 1)])).len()), [0, 1]);
    }
}
