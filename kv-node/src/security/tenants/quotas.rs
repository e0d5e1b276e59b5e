//! Distributed rate limiting and usage accounting for tenants.
//!
//! Nodes exchange their usage every second. Each node runs a token bucket per tenant, refilled with a share of the
//! limit that is proportional to its local demand.
//!
//! Invariants: no request waits for another node; the cluster exceeds a limit by at most about one second's worth.
//!
//! Not here: storing the limits (`catalog`); exchanging usage (`node`).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kv_proto::pb::access::v1::Tenant;
use kv_proto::pb::raft::v1::TenantUse;
use parking_lot::Mutex;

/// Minimum demand assumed for this node, as a fraction of the limit, so that an idle node can start serving.
const FLOOR: f64 = 0.05;

/// How long a peer's usage report stays valid.
const REPORT_TTL: Duration = Duration::from_secs(5);

/// The rate limiter's decision on one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RateDecision {
    /// The operation is within the limit.
    Allowed,
    /// The limit is exceeded, and the next token is available after this delay.
    RetryAfter(Duration),
}

#[derive(Debug)]
struct Account {
    tokens: f64,
    filled: Instant,
    /// Operations requested in the current second, including rejected ones.
    asked: u64,
    /// Operations requested in the previous second.
    rate: u64,
    bytes: u64,
    streams: u64,
    others: BTreeMap<u64, (Instant, TenantUse)>,
}

/// The usage of all tenants, by tenant id.
#[derive(Debug, Default)]
pub struct Quotas(Mutex<BTreeMap<u64, Account>>);

impl Account {
    fn new(now: Instant) -> Self {
        Self { tokens: f64::INFINITY, filled: now, asked: 0, rate: 0, bytes: 0, streams: 0, others: BTreeMap::new() }
    }

    /// Iterates over the peers' usage reports that are still valid.
    fn others(&self, now: Instant) -> impl Iterator<Item = &TenantUse> {
        self.others.values().filter(move |(at, _)| now.duration_since(*at) < REPORT_TTL).map(|(_, used)| used)
    }

    /// Returns this node's share of `limit`, in operations per second.
    fn share(&self, limit: u64, now: Instant) -> f64 {
        let limit = as_float(limit);
        let floor = limit * FLOOR;
        let own = as_float(self.rate.max(self.asked)).max(floor);
        let others: f64 = self.others(now).map(|used| as_float(used.operations)).sum();
        limit * own / (own + others)
    }
}

#[expect(clippy::cast_precision_loss, reason = "rates and limits far below 2^52")]
fn as_float(number: u64) -> f64 {
    number as f64
}

impl Quotas {
    fn with<T>(&self, tenant: u64, now: Instant, run: impl FnOnce(&mut Account) -> T) -> T {
        run(self.0.lock().entry(tenant).or_insert_with(|| Account::new(now)))
    }

    /// Takes one token from the tenant's bucket.
    pub fn spend(&self, tenant: &Tenant, now: Instant) -> RateDecision {
        let limit = tenant.operations_per_second;
        self.with(tenant.tenant_id, now, |account| {
            account.asked += 1;
            if limit == 0 {
                return RateDecision::Allowed;
            }
            let share = account.share(limit, now).max(1.0);
            let passed = now.duration_since(account.filled).as_secs_f64();
            // The burst size is one second's worth.
            account.tokens = (account.tokens + passed * share).min(share);
            account.filled = now;
            if account.tokens >= 1.0 {
                account.tokens -= 1.0;
                return RateDecision::Allowed;
            }
            RateDecision::RetryAfter(Duration::from_secs_f64((1.0 - account.tokens) / share))
        })
    }

    /// Returns the tenant's stored bytes across the cluster, by the latest reports.
    #[must_use]
    pub fn bytes(&self, tenant: u64, now: Instant) -> u64 {
        self.with(tenant, now, |account| account.bytes + account.others(now).map(|used| used.bytes).sum::<u64>())
    }

    /// Whether a tenant has a space quota and has used it up.
    #[must_use]
    pub fn is_full(&self, tenant: &Tenant, now: Instant) -> bool {
        tenant.bytes > 0 && self.bytes(tenant.tenant_id, now) >= tenant.bytes
    }

    /// Returns the tenant's requested operations per second across the cluster, by the latest reports.
    #[must_use]
    pub fn operations(&self, tenant: u64, now: Instant) -> u64 {
        self.with(tenant, now, |account| account.rate + account.others(now).map(|used| used.operations).sum::<u64>())
    }

    /// Returns the tenant's open streams across the cluster, by the latest reports.
    #[must_use]
    pub fn streams(&self, tenant: u64, now: Instant) -> u64 {
        self.with(tenant, now, |account| account.streams + account.others(now).map(|used| used.streams).sum::<u64>())
    }

    /// Counts a stream as opened or closed.
    pub fn note_stream(&self, tenant: u64, is_open: bool) {
        self.with(tenant, Instant::now(), |account| {
            account.streams = if is_open { account.streams + 1 } else { account.streams.saturating_sub(1) };
        });
    }

    /// Sets each tenant's stored bytes in the shards that this node leads.
    pub fn note_bytes(&self, bytes: &BTreeMap<u64, u64>) {
        for (tenant, account) in self.0.lock().iter_mut() {
            account.bytes = bytes.get(tenant).copied().unwrap_or_default();
        }
        bytes.iter().for_each(|(tenant, bytes)| self.with(*tenant, Instant::now(), |account| account.bytes = *bytes));
    }

    /// Starts the next one-second measurement window.
    pub fn tick(&self) {
        for account in self.0.lock().values_mut() {
            account.rate = std::mem::take(&mut account.asked);
        }
    }

    /// Returns this node's usage report for its peers.
    #[must_use]
    pub fn used(&self) -> Vec<TenantUse> {
        let accounts = self.0.lock();
        let used = accounts.iter().map(|(tenant_id, account)| TenantUse {
            tenant_id: *tenant_id,
            operations: account.rate.max(account.asked),
            bytes: account.bytes,
            streams: account.streams,
        });
        used.filter(|used| used.operations + used.bytes + used.streams > 0).collect()
    }

    /// Stores a peer's usage report.
    pub fn learn(&self, node: u64, used: Vec<TenantUse>, now: Instant) {
        for used in used {
            self.with(used.tenant_id, now, |account| _ = account.others.insert(node, (now, used)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn served(quotas: &Quotas, tenant: &Tenant, from: Instant, seconds: u64) -> usize {
        // Twice as many as the limit allows, evenly.
        let moments = (0..seconds * 200).map(|at| (at, from + Duration::from_millis(at * 5)));
        let answers = moments.map(|(at, moment)| {
            if at % 200 == 0 {
                quotas.tick();
            }
            quotas.spend(tenant, moment)
        });
        answers.filter(|left| *left == RateDecision::Allowed).count()
    }

    #[test]
    fn a_tenant_gets_its_limit_and_is_told_how_long_to_wait() {
        let (quotas, begin) = (Quotas::default(), Instant::now());
        let tenant = Tenant { tenant_id: 1, operations_per_second: 100, ..Tenant::default() };
        let count = served(&quotas, &tenant, begin, 10);
        assert!((950..=1100).contains(&count), "{count}");
        let later = begin + Duration::from_secs(10);
        while quotas.spend(&tenant, later) == RateDecision::Allowed {}
        let RateDecision::RetryAfter(wait) = quotas.spend(&tenant, later) else { panic!("it is spent") };
        assert!(wait <= Duration::from_millis(20), "{wait:?}");
        let free = Tenant { tenant_id: 2, ..Tenant::default() };
        assert_eq!(quotas.spend(&free, begin), RateDecision::Allowed, "without a limit there is none");
    }

    #[test]
    fn nodes_share_a_limit_by_what_is_asked_of_them() {
        let (quotas, begin) = (Quotas::default(), Instant::now());
        let tenant = Tenant { tenant_id: 1, operations_per_second: 100, ..Tenant::default() };
        served(&quotas, &tenant, begin, 2);
        let other = TenantUse { tenant_id: 1, operations: 600, bytes: 7, streams: 2 };
        quotas.learn(2, vec![other], begin + Duration::from_secs(2));
        // 200 here and 600 there: a quarter.
        let count = served(&quotas, &tenant, begin + Duration::from_secs(2), 4);
        assert!((80..=140).contains(&count), "{count}");
        let later = begin + Duration::from_secs(3);
        assert_eq!((quotas.bytes(1, later), quotas.streams(1, later)), (7, 2));
        assert_eq!(quotas.bytes(1, begin + Duration::from_secs(60)), 0, "a node that is gone holds nothing back");
    }
}
