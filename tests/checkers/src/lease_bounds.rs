//! Property: a key that lives as long as a lease is there for the lease's time after each renewal that succeeded, and is gone once nobody
//! renews it any more.
//!
//! Invariants: clocks of nodes may run a tenth too fast, and differ by a second where one leader follows another.
//!
//! Not here: when a key is gone that nobody renewed during an outage, which takes as long as that and some seconds more.

use crate::history::{History, Leased};
use crate::violation::Violation;

const PROPERTY: &str = "lease_bounds";

/// Nanoseconds by which the clocks of leaders may differ.
const OFF: u64 = 1_000_000_000;

/// Judges each lease; how many there were, and what is wrong.
#[must_use]
pub fn check(history: &History) -> (usize, Vec<Violation>) {
    let violations = history.leases.iter().filter_map(|leased| Some(Violation::new(PROPERTY, fault(leased)?)));
    (history.leases.len(), violations.collect())
}

fn fault(Leased { process, key, ttl, renewed, gone }: &Leased) -> Option<String> {
    let Some(gone) = gone else {
        return Some(format!("key {key} of process {process} is still there, and nobody renews its lease"));
    };
    let least = renewed + (ttl - ttl / 10).saturating_sub(OFF);
    (*gone < least).then(|| {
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
        let leased = Leased { process: 1, key: "k".into(), ttl: 10 * SECOND, renewed, gone };
        check(&History { leases: vec![leased], ..History::default() }).1.len()
    }

    #[test]
    fn a_key_that_goes_early_or_stays_is_caught() {
        assert_eq!(judged(5 * SECOND, Some(15 * SECOND)), 0);
        assert_eq!(judged(5 * SECOND, Some(13 * SECOND)), 0, "by a fast clock");
        assert_eq!(judged(5 * SECOND, Some(12 * SECOND)), 1);
        assert_eq!(judged(5 * SECOND, None), 1);
    }
}
