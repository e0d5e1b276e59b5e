//! Checks the safety and liveness of leases: a key attached to a lease exists for at least the TTL after the last
//! successful renewal was sent, and is eventually deleted once the renewals stop.
//!
//! Invariants: the bound tolerates node clocks that run 10% fast, and one second of skew between successive leaders.
//!
//! Not here: an upper bound on the expiry time. An outage delays expiry by its own length and a few seconds more.

use crate::history::{History, LeasedKey};
use crate::violation::Violation;

const PROPERTY: &str = "lease_bounds";

/// The tolerated skew between the clocks of successive leaders.
const CLOCK_SKEW_MAX_NANOS: u64 = 1_000_000_000;

/// Checks every lease. Returns the number of leases, and the violations.
#[must_use]
pub fn check(history: &History) -> (usize, Vec<Violation>) {
    let violations = history.leases.iter().filter_map(|leased| Some(Violation::new(PROPERTY, fault(leased)?)));
    (history.leases.len(), violations.collect())
}

/// Returns the earliest time at which a lease may expire, given the time at which its last renewal was sent.
pub(crate) fn earliest_expiry(renewed: u64, ttl: u64) -> u64 {
    renewed + (ttl - ttl / 10).saturating_sub(CLOCK_SKEW_MAX_NANOS)
}

fn fault(LeasedKey { process, key, ttl, renewed, gone }: &LeasedKey) -> Option<String> {
    let Some(gone) = gone else {
        return Some(format!("key {key} of process {process} still exists, although its lease is no longer renewed"));
    };
    (*gone < earliest_expiry(*renewed, *ttl)).then(|| {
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
}
