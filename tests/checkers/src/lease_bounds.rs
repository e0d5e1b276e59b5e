//! Checks the safety and liveness of leases: a key attached to a lease exists for at least the TTL after the last
//! successful renewal was sent, and is eventually deleted once the renewals stop. A stall of all nodes does not count
//! toward the TTL.
//!
//! Invariants: the bound tolerates node clocks that run 10% fast, and one second of skew between successive leaders.
//!
//! Not here: an upper bound on the expiry time. An outage delays expiry by its own length and a few seconds more.

use std::ops::Range;

use crate::history::{History, LeasedKey};
use crate::violation::Violation;

const PROPERTY: &str = "lease_bounds";

/// The tolerated skew between the clocks of successive leaders.
const CLOCK_SKEW_MAX_NANOS: u64 = 1_000_000_000;

/// The [`crate::history::Fault`] that is recorded once no shard can commit.
pub const STALL_BEGINS: &str = "all nodes stall";

/// The fault that is recorded before the nodes continue.
pub const STALL_ENDS: &str = "all nodes continue";

/// The part of a stall that may count toward a lease, because its leader has not noticed the stall yet.
const STALL_DETECTION_NANOS: u64 = 1_500_000_000;

/// A new leader of the lease grants five seconds by its clock, and may not know of the stall.
const GRACE_PERIOD_NANOS: u64 = 4_500_000_000;

/// Checks every lease. Returns the number of leases, and the violations.
#[must_use]
pub fn check(history: &History) -> (usize, Vec<Violation>) {
    let times_of =
        |what: &'static str| history.faults.iter().filter(move |fault| fault.what == what).map(|fault| fault.at);
    let stalls: Vec<Range<u64>> =
        times_of(STALL_BEGINS).zip(times_of(STALL_ENDS)).map(|(begin, end)| begin..end).collect();
    let violations = history.leases.iter().filter_map(|leased| Some(Violation::new(PROPERTY, fault(leased, &stalls)?)));
    (history.leases.len(), violations.collect())
}

/// Returns the earliest time at which a lease may expire, given the time at which its last renewal was sent.
pub(crate) fn earliest_expiry(renewed: u64, ttl: u64) -> u64 {
    renewed + (ttl - ttl / 10).saturating_sub(CLOCK_SKEW_MAX_NANOS)
}

/// Returns the earliest expiry of a lease that would have expired at `expiry` without the stall.
fn after_stall(expiry: u64, stall: &Range<u64>) -> u64 {
    let left = expiry.checked_sub(stall.start + STALL_DETECTION_NANOS);
    left.map_or(expiry, |left| expiry.max(stall.end + left.min(GRACE_PERIOD_NANOS)))
}

fn fault(LeasedKey { process, key, ttl, renewed, gone }: &LeasedKey, stalls: &[Range<u64>]) -> Option<String> {
    let Some(gone) = gone else {
        return Some(format!("key {key} of process {process} still exists, although its lease is no longer renewed"));
    };
    let later_stalls = stalls.iter().filter(|stall| stall.start >= *renewed);
    (*gone < later_stalls.fold(earliest_expiry(*renewed, *ttl), after_stall)).then(|| {
        let after = gone.saturating_sub(*renewed) / 1_000_000;
        format!(
            "key {key} of process {process} was gone {after} ms after its lease of {} ms was renewed",
            ttl / 1_000_000
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Fault;

    const SECOND: u64 = 1_000_000_000;

    fn judged(renewed: u64, gone: Option<u64>) -> usize {
        let leased = LeasedKey { process: 1, key: "k".into(), ttl: 10 * SECOND, renewed, gone };
        check(&History { leases: vec![leased], ..History::default() }).1.len()
    }

    #[test]
    fn a_key_that_expires_early_or_never_is_caught() {
        assert_eq!(judged(5 * SECOND, Some(15 * SECOND)), 0);
        assert_eq!(judged(5 * SECOND, Some(13 * SECOND)), 0, "by a fast clock");
        assert_eq!(judged(5 * SECOND, Some(12 * SECOND)), 1);
        assert_eq!(judged(5 * SECOND, None), 1);
    }

    #[test]
    fn a_key_that_expires_right_after_a_stall_is_caught_unless_it_was_nearly_due() {
        let judged = |stall_begins, gone| {
            let leased =
                LeasedKey { process: 1, key: "k".into(), ttl: 10 * SECOND, renewed: 0, gone: Some(gone * SECOND) };
            let faults = [(stall_begins, STALL_BEGINS), (20, STALL_ENDS)];
            let faults = faults.map(|(at, what)| Fault { at: at * SECOND, what: what.to_owned() }).into();
            check(&History { leases: vec![leased], faults, ..History::default() }).1.len()
        };
        assert_eq!([judged(2, 21), judged(2, 25), judged(7, 21)], [1, 0, 0]);
    }
}
