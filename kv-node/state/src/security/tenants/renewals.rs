//! The allowance of lease renewals, which is separate from the rate limits of tenants, users and API keys. No I/O.
//!
//! Each lease may be renewed a few times in every quarter of its TTL. Only a lease's shard knows whether the lease
//! exists, so the node remembers the leases that it has seen alive. A request for any other lease takes a unit of its
//! client's credit, and returns the unit if it finds the lease.
//!
//! Invariants: a request that the allowance does not cover is still served within the rate limits; memory is bounded,
//! and a forgotten lease only needs credit again.
//!
//! Not here: which requests renew a lease (kv-node-serving, `requests::lease_use`).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const WINDOWS_PER_TTL: u32 = 4;
const WINDOW_MIN: Duration = Duration::from_millis(250);

/// Clients renew three times per TTL, so most of these are left for retries.
const REQUESTS_PER_WINDOW: u8 = 4;

/// Assumed until a response shows a lease's TTL.
const DEFAULT_TTL: Duration = Duration::from_secs(10);

/// A client's credit, and the time in which one lost unit returns.
const CREDIT_UNITS: u32 = 1024;
const CREDIT_REFILL_INTERVAL: Duration = Duration::from_millis(100);

/// A lease that is found returns more than it took, so that a client recovers quickly from the errors of a failover.
const REFUND_UNITS: u32 = 2;

/// The node remembers between one and two times this many leases, and as many clients.
const GENERATION_ENTRIES_MAX: usize = 32_768;

/// The most memory that a node's tables take. No load changes this bound, so the memory account is not charged.
const TABLE_BYTES_MAX: usize = 12 << 20;
const _: () = {
    let entry_bytes = size_of::<(u64, Lease)>() + size_of::<(u64, Instant)>();
    // A B-tree node uses at least 5 of its 11 slots. With its links, that is less than 5/2 of the entries' size.
    assert!(2 * GENERATION_ENTRIES_MAX * entry_bytes * 5 / 2 <= TABLE_BYTES_MAX);
};

/// What a request does with its leases. Reads are counted apart, so that they cannot use up the holder's renewals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseAccess {
    /// Extends the lease.
    Renew,
    /// Reads the lease, as a client does that knows its id but not its TTL.
    Read,
}

#[derive(Debug)]
struct Lease {
    is_alive: bool,
    window: Duration,
    window_start: Instant,
    renewals: u8,
    reads: u8,
}

impl Lease {
    fn new(is_alive: bool, now: Instant) -> Self {
        Self { is_alive, window: DEFAULT_TTL / WINDOWS_PER_TTL, window_start: now, renewals: 0, reads: 0 }
    }

    /// Returns the number of such requests in the current window.
    fn requests(&mut self, access: LeaseAccess, now: Instant) -> &mut u8 {
        if now.duration_since(self.window_start) >= self.window {
            *self = Self { window: self.window, ..Self::new(self.is_alive, now) };
        }
        match access {
            LeaseAccess::Renew => &mut self.renewals,
            LeaseAccess::Read => &mut self.reads,
        }
    }
}

/// A map that keeps the recently used entries, in two generations.
#[derive(Debug)]
struct RecentMap<T> {
    current: BTreeMap<u64, T>,
    previous: BTreeMap<u64, T>,
}

impl<T> Default for RecentMap<T> {
    fn default() -> Self {
        Self { current: BTreeMap::new(), previous: BTreeMap::new() }
    }
}

impl<T> RecentMap<T> {
    /// Does not count as a use.
    fn get_mut(&mut self, key: u64) -> Option<&mut T> {
        self.current.get_mut(&key).or_else(|| self.previous.get_mut(&key))
    }

    fn use_or_insert(&mut self, key: u64, new: T) -> &mut T {
        let earlier = self.previous.remove(&key);
        if self.current.len() >= GENERATION_ENTRIES_MAX && !self.current.contains_key(&key) {
            self.previous = std::mem::take(&mut self.current);
        }
        self.current.entry(key).or_insert(earlier.unwrap_or(new))
    }
}

#[derive(Debug, Default)]
struct Ledger {
    leases: RecentMap<Lease>,
    /// When each client's credit is whole again.
    repaid_at: RecentMap<Instant>,
}

/// The renewals that this node has recently received. Clients and leases are named by hashes.
#[derive(Debug, Default)]
pub struct RenewalAllowance(Mutex<Ledger>);

impl RenewalAllowance {
    /// Charges a request to the allowance of each of its leases. Returns false, and charges nothing, if one has none left.
    pub fn take(&self, client: u64, leases: &[u64], access: LeaseAccess, now: Instant) -> bool {
        let mut ledger = self.0.lock();
        let mut needs_credit = false;
        for lease in leases {
            let known = ledger.leases.get_mut(*lease);
            needs_credit |= known.as_ref().is_none_or(|known| !known.is_alive);
            if known.is_some_and(|known| *known.requests(access, now) >= REQUESTS_PER_WINDOW) {
                return false;
            }
        }
        if needs_credit {
            let repaid_at = ledger.repaid_at.use_or_insert(client, now);
            let with_request = now.max(*repaid_at) + CREDIT_REFILL_INTERVAL;
            if with_request > now + CREDIT_REFILL_INTERVAL * CREDIT_UNITS {
                return false;
            }
            *repaid_at = with_request;
        }
        for lease in leases {
            let requests = ledger.leases.use_or_insert(*lease, Lease::new(false, now)).requests(access, now);
            *requests = requests.saturating_add(1);
        }
        true
    }

    /// Records that a request has created or found these leases. `ttl` is the shortest of their TTLs, if it is known.
    pub fn note_alive(&self, client: u64, leases: &[u64], ttl: Option<Duration>, now: Instant) {
        let mut ledger = self.0.lock();
        let mut took_credit = false;
        for lease in leases {
            let lease = ledger.leases.use_or_insert(*lease, Lease::new(true, now));
            took_credit |= !std::mem::replace(&mut lease.is_alive, true);
            lease.window = ttl.map_or(lease.window, |ttl| (ttl / WINDOWS_PER_TTL).max(WINDOW_MIN));
        }
        if took_credit && let Some(repaid_at) = ledger.repaid_at.get_mut(client) {
            *repaid_at = repaid_at.checked_sub(CREDIT_REFILL_INTERVAL * REFUND_UNITS).unwrap_or(now);
        }
    }

    /// Records that a request has not found one of these leases.
    pub fn note_missing(&self, leases: &[u64]) {
        let mut ledger = self.0.lock();
        for lease in leases {
            if let Some(lease) = ledger.leases.get_mut(*lease) {
                lease.is_alive = false;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT: u64 = 1;
    const TTL: Duration = Duration::from_secs(12);

    /// Renews a lease that exists, and returns whether the allowance has covered that.
    fn renew(allowance: &RenewalAllowance, client: u64, lease: u64, now: Instant) -> bool {
        let is_covered = allowance.take(client, &[lease], LeaseAccess::Renew, now);
        if is_covered {
            allowance.note_alive(client, &[lease], Some(TTL), now);
        }
        is_covered
    }

    #[test]
    fn more_leases_than_the_node_remembers_are_all_renewed_on_time() {
        let allowance = RenewalAllowance::default();
        let start = Instant::now();
        for round in 0..2 {
            let now = start + TTL / 3 * round;
            assert!((0..3 * GENERATION_ENTRIES_MAX as u64).all(|lease| renew(&allowance, CLIENT, lease, now)));
        }
        let ledger = allowance.0.lock();
        assert!(ledger.leases.current.len() + ledger.leases.previous.len() <= 2 * GENERATION_ENTRIES_MAX);
    }

    #[test]
    fn a_flood_of_clients_and_unknown_leases_keeps_both_tables_bounded() {
        let allowance = RenewalAllowance::default();
        let now = Instant::now();
        for id in 0..3 * GENERATION_ENTRIES_MAX as u64 {
            assert!(allowance.take(id, &[id], LeaseAccess::Renew, now));
        }
        let Ledger { leases, repaid_at } = allowance.0.into_inner();
        let sizes = [leases.current.len(), leases.previous.len(), repaid_at.current.len(), repaid_at.previous.len()];
        assert_eq!(sizes, [GENERATION_ENTRIES_MAX; 4]);
    }

    #[test]
    fn a_loop_gets_sixteen_renewals_per_ttl_and_a_reader_takes_none_of_them() {
        let allowance = RenewalAllowance::default();
        let start = Instant::now();
        let covered = (0..1200).map(|step| start + TTL / 1200 * step).filter(|now| {
            allowance.take(CLIENT, &[7], LeaseAccess::Read, *now);
            renew(&allowance, CLIENT, 7, *now)
        });
        assert_eq!(covered.count(), 16);
    }

    #[test]
    fn a_batch_is_covered_only_if_each_of_its_leases_is() {
        let allowance = RenewalAllowance::default();
        let now = Instant::now();
        while renew(&allowance, CLIENT, 7, now) {}
        assert!(!allowance.take(CLIENT, &[8, 7], LeaseAccess::Renew, now));
        assert!(allowance.take(CLIENT, &[8, 9], LeaseAccess::Renew, now));
    }

    #[test]
    fn missing_leases_use_up_the_credit_of_their_client_but_not_the_renewals_of_known_leases() {
        let allowance = RenewalAllowance::default();
        let now = Instant::now();
        allowance.note_alive(CLIENT, &[1, 2], Some(TTL), now);
        allowance.note_missing(&[2]);
        let covered = (100..10_000).filter(|lease| allowance.take(CLIENT, &[*lease], LeaseAccess::Renew, now));
        assert_eq!(covered.count(), CREDIT_UNITS as usize);
        assert_eq!([1, 2, 3].map(|lease| renew(&allowance, CLIENT, lease, now)), [true, false, false]);
        assert!(renew(&allowance, CLIENT + 1, 3, now), "another client has its own credit");
        let later = now + CREDIT_REFILL_INTERVAL;
        assert!((20_000..25_000).all(|lease| renew(&allowance, CLIENT, lease, later)), "one unit is enough to recover");
    }
}
