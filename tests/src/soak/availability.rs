//! Counts the requests and the seconds that one protocol served.
//!
//! A request is served if it succeeds within its timeout, measured from the time at which it was due. A second is
//! served if all requests that were due in it are.
//!
//! Not here: when requests are due (load).

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};

/// A second in which a request took longer counts as slow, whether or not it was served.
const SLOW_LATENCY: Duration = Duration::from_secs(1);

/// At most one request in this many may go unserved.
const REQUESTS_PER_FAILURE_MIN: u64 = 10_000;
/// At most one second in this many may go unserved.
const SECONDS_PER_FAILURE_MIN: u64 = 1000;

#[derive(Debug, Default)]
pub(super) struct Availability {
    pub(super) requests: u64,
    pub(super) failed: u64,
    /// The first and the last second in which a request was due.
    period: Option<(u64, u64)>,
    failed_seconds: BTreeSet<u64>,
    slow_seconds: BTreeSet<u64>,
    slowest: Duration,
}

/// How one request ended. Times count from the start of the load.
#[derive(Clone, Copy, Debug)]
pub(super) struct Completion {
    pub(super) due: Duration,
    pub(super) ended: Duration,
    pub(super) timeout: Duration,
    pub(super) is_success: bool,
}

impl Availability {
    /// Counts a request. Returns whether it is the first of its second that was not served.
    pub(super) fn add(&mut self, request: Completion) -> bool {
        let second = request.due.as_secs();
        let latency = request.ended.saturating_sub(request.due);
        self.requests += 1;
        let (first, last) = self.period.unwrap_or((second, second));
        self.period = Some((first.min(second), last.max(second)));
        self.slowest = self.slowest.max(latency);
        if latency > SLOW_LATENCY {
            self.slow_seconds.insert(second);
        }
        if request.is_success && latency <= request.timeout {
            return false;
        }
        self.failed += 1;
        self.failed_seconds.insert(second)
    }

    fn seconds(&self) -> u64 {
        self.period.map_or(0, |(first, last)| last - first + 1)
    }

    /// Describes each limit on unserved requests or seconds that the protocol has exceeded.
    pub(super) fn missed_limits(&self, protocol: &str) -> Vec<String> {
        let counts = [
            ("requests", self.failed, self.requests, REQUESTS_PER_FAILURE_MIN),
            ("seconds", self.failed_seconds.len() as u64, self.seconds(), SECONDS_PER_FAILURE_MIN),
        ];
        let mut missed = Vec::new();
        for (unit, failed, total, per_failure) in counts {
            let allowed = total / per_failure;
            if failed > allowed {
                missed.push(format!("{protocol} did not serve {failed} of {total} {unit}; the limit is {allowed}"));
            }
        }
        missed
    }

    pub(super) fn summary(&self, protocol: &str) -> Value {
        let seconds = self.seconds();
        json!({
            "kind": "soak-protocol",
            "name": protocol,
            "requests": self.requests,
            "requests_served": self.requests - self.failed,
            "seconds": seconds,
            "seconds_served": seconds - self.failed_seconds.len() as u64,
            "seconds_slow": self.slow_seconds.len(),
            "slowest_ms": self.slowest.as_millis() as u64,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seconds_before_the_first_request_do_not_count() {
        let mut availability = Availability::default();
        for due in [61, 60, 62].map(Duration::from_secs) {
            availability.add(Completion { due, ended: due, timeout: SLOW_LATENCY, is_success: true });
        }
        assert_eq!(availability.summary("etcd")["seconds_served"], 3);
    }

    #[test]
    fn one_request_in_ten_thousand_and_one_second_in_a_thousand_may_go_unserved() {
        let mut availability = Availability::default();
        for number in 0..10_000 {
            let due = Duration::from_millis(100 * number);
            availability.add(Completion { due, ended: due, timeout: SLOW_LATENCY, is_success: number > 0 });
        }
        assert_eq!(availability.missed_limits("etcd"), Vec::<String>::new());

        let due = Duration::from_secs(1);
        availability.add(Completion { due, ended: due, timeout: SLOW_LATENCY, is_success: false });
        let expected = [
            "etcd did not serve 2 of 10001 requests; the limit is 1",
            "etcd did not serve 2 of 1000 seconds; the limit is 1",
        ];
        assert_eq!(availability.missed_limits("etcd"), expected);
    }

    #[test]
    fn a_late_or_failed_request_spoils_the_second_in_which_it_was_due() {
        let mut availability = Availability::default();
        let requests =
            [(0, 5000, true), (1000, 1001, true), (1500, 6501, true), (2000, 2001, false), (2500, 2501, false)];
        for (due, ended, is_success) in requests {
            let [due, ended, timeout] = [due, ended, 5000].map(Duration::from_millis);
            availability.add(Completion { due, ended, timeout, is_success });
        }
        let expected = json!({
            "kind": "soak-protocol", "name": "gRPC", "requests": 5, "requests_served": 2,
            "seconds": 3, "seconds_served": 1, "seconds_slow": 2, "slowest_ms": 5001,
        });
        assert_eq!(availability.summary("gRPC"), expected);
    }
}
