//! Measures how long clients wait for named locks.
//!
//! Nodes do not grant locks: a client writes a claim, and scans the lock's queue until the claim holds the lock. A wait
//! therefore lasts from the claim's commit until the first scan that shows it as a holder. This works for clients of
//! every language and version.
//!
//! Invariants: a claim counts once, and only if this node has seen it waiting.
//!
//! Not here: waits for the locks of transactions (`kv_raft::metrics`).

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use kv_client::latest::stored::locks;
use kv_node_base::time::now_ms;
use kv_proto::ids::LOCK_PREFIX;
use kv_proto::pb::v1::{ScanRequest, ScanResponse};
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

/// Buckets from 1 ms to 70 minutes.
const BUCKETS: u16 = 23;

/// The most claims that a node remembers. It forgets the oldest first.
const CLAIMS_MAX: usize = 16_384;

/// A claim's fencing token, and a checksum of its lock's name.
type ClaimId = (Timestamp, u32);

/// The histogram of waits, and the claims that were seen waiting.
#[derive(Debug)]
pub struct NamedLockWaits {
    seconds: Histogram,
    /// Whether each claim still waits. A granted claim stays, because responses can overtake each other.
    claims: Mutex<BTreeMap<ClaimId, bool>>,
}

impl NamedLockWaits {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let seconds = Histogram::new(exponential_buckets(1e-3, 2.0, BUCKETS));
        let help = "Time from claiming a named lock that others held until acquiring it";
        registry.register_with_unit("kv_named_lock_wait", help, Unit::Seconds, seconds.clone());
        Self { seconds, claims: Mutex::default() }
    }

    /// Records the waits that a scan's decrypted response ends, if it lists a lock's whole queue.
    pub fn scanned(&self, scan: &ScanRequest, page: &ScanResponse) {
        let is_queue = scan.prefix.starts_with(LOCK_PREFIX.as_bytes()) && scan.prefix.ends_with(b"}:");
        let is_whole = scan.cursor.is_empty() && page.cursor.is_empty() && scan.pattern.is_empty() && !scan.keys_only;
        if is_queue && is_whole && !scan.user_keys_only {
            for token in self.granted(page) {
                self.seconds.observe(Duration::from_millis(now_ms().saturating_sub(token.millis())).as_secs_f64());
            }
        }
    }

    /// Remembers a queue's waiters, and returns the tokens of earlier waiters that now hold the lock.
    fn granted(&self, page: &ScanResponse) -> Vec<Timestamp> {
        let mut granted = Vec::new();
        for (name, queue) in locks(&page.entries) {
            let lock = crc32c::crc32c(&name);
            let mut claims = self.claims.lock();
            for claim in queue {
                let id = (claim.token, lock);
                if !claim.holds {
                    claims.entry(id).or_insert(true);
                } else if claims.get_mut(&id).is_some_and(mem::take) {
                    granted.push(claim.token);
                }
            }
            while claims.len() > CLAIMS_MAX {
                claims.pop_first();
            }
        }
        granted
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use kv_proto::pb::v1::KeyValue;

    use super::*;

    fn queue(tokens: RangeInclusive<u64>) -> ScanResponse {
        let claim = |token| KeyValue {
            key: format!("lock:{{a}}:{token:016x}").into(),
            value: "exclusive owner".into(),
            commit_timestamp: token,
            ..KeyValue::default()
        };
        ScanResponse { entries: tokens.map(claim).collect(), ..ScanResponse::default() }
    }

    #[test]
    fn a_wait_counts_once_even_if_responses_are_reordered() {
        let waits = NamedLockWaits::new(&mut Registry::default());
        let granted = [1..=3, 2..=3, 1..=3, 2..=3, 4..=4].map(|tokens| waits.granted(&queue(tokens)));
        assert_eq!(granted, [vec![], vec![Timestamp(2)], vec![], vec![], vec![]]);
    }

    #[test]
    fn the_oldest_claims_are_forgotten() {
        let waits = NamedLockWaits::new(&mut Registry::default());
        waits.granted(&queue(1..=CLAIMS_MAX as u64 + 2));
        assert_eq!([2..=2, 3..=3].map(|tokens| waits.granted(&queue(tokens))), [vec![], vec![Timestamp(3)]]);
    }
}
