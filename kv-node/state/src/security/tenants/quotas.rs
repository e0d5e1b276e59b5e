//! Distributed rate limiting and usage accounting for tenants.
//!
//! Nodes exchange their usage every second, and each node runs a token bucket per tenant.
//!
//! Not here: the rate limiter (`token_bucket`); storing the limits (`catalog`); exchanging usage (`node`).

use std::collections::BTreeMap;
use std::time::Instant;

use kv_proto::pb::access::v1::Tenant;
use kv_proto::pb::raft::v1::TenantUse;
use parking_lot::Mutex;

use super::caller_rates::CallerRates;
use super::renewals::RenewalAllowance;
pub use super::token_bucket::RateDecision;
use super::token_bucket::{REPORT_TTL, TokenBucket};

#[derive(Debug)]
struct Account {
    bucket: TokenBucket,
    /// The size of the files of the shards that this node leads, except etcd stores.
    file_bytes: u64,
    /// The counted size of the etcd stores that this node leads.
    store_bytes: u64,
    streams: u64,
    others: BTreeMap<u64, (Instant, TenantUse)>,
}

/// The usage of everything that can have a limit.
#[derive(Debug, Default)]
pub struct Quotas {
    /// By tenant id.
    tenants: Mutex<BTreeMap<u64, Account>>,
    /// The rate limits of users and API keys.
    pub callers: CallerRates,
    /// The renewals that count toward no rate limit.
    pub renewals: RenewalAllowance,
}

impl Account {
    fn new(now: Instant) -> Self {
        Self { bucket: TokenBucket::new(now), file_bytes: 0, store_bytes: 0, streams: 0, others: BTreeMap::new() }
    }

    fn bytes(&self) -> u64 {
        self.file_bytes + self.store_bytes
    }

    /// Iterates over the peers' usage reports that are still valid.
    fn others(&self, now: Instant) -> impl Iterator<Item = &TenantUse> {
        self.others.values().filter(move |(at, _)| now.duration_since(*at) < REPORT_TTL).map(|(_, used)| used)
    }
}

impl Quotas {
    fn with<T>(&self, tenant: u64, now: Instant, run: impl FnOnce(&mut Account) -> T) -> T {
        run(self.tenants.lock().entry(tenant).or_insert_with(|| Account::new(now)))
    }

    /// Takes one token from the tenant's bucket.
    pub fn spend(&self, tenant: &Tenant, now: Instant) -> RateDecision {
        self.with(tenant.tenant_id, now, |account| {
            let elsewhere = account.others(now).map(|used| used.operations).fold(0, u64::saturating_add);
            account.bucket.take(tenant.operations_per_second, elsewhere, now)
        })
    }

    /// Returns the tenant's stored bytes across the cluster, by the latest reports.
    #[must_use]
    pub fn bytes(&self, tenant: u64, now: Instant) -> u64 {
        self.with(tenant, now, |account| account.bytes() + account.others(now).map(|used| used.bytes).sum::<u64>())
    }

    /// Whether a tenant has a space quota and has used it up.
    #[must_use]
    pub fn is_full(&self, tenant: &Tenant, now: Instant) -> bool {
        tenant.bytes > 0 && self.bytes(tenant.tenant_id, now) >= tenant.bytes
    }

    /// Returns the tenant's requested operations per second across the cluster, by the latest reports.
    #[must_use]
    pub fn operations(&self, tenant: u64, now: Instant) -> u64 {
        self.with(tenant, now, |account| {
            account.bucket.rate + account.others(now).map(|used| used.operations).sum::<u64>()
        })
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

    /// Sets each tenant's stored bytes in the shards that this node leads, except etcd stores.
    pub fn note_bytes(&self, bytes: &BTreeMap<u64, u64>) {
        self.set_all(bytes, |account| &mut account.file_bytes);
    }

    /// Sets each tenant's bytes in the etcd stores that this node leads.
    pub fn note_store_bytes(&self, bytes: &BTreeMap<u64, u64>) {
        self.set_all(bytes, |account| &mut account.store_bytes);
    }

    fn set_all(&self, bytes: &BTreeMap<u64, u64>, field: fn(&mut Account) -> &mut u64) {
        for (tenant, account) in self.tenants.lock().iter_mut() {
            *field(account) = bytes.get(tenant).copied().unwrap_or_default();
        }
        bytes.iter().for_each(|(tenant, bytes)| self.with(*tenant, Instant::now(), |account| *field(account) = *bytes));
    }

    /// Starts the next one-second measurement window.
    pub fn tick(&self) {
        for account in self.tenants.lock().values_mut() {
            account.bucket.tick();
        }
        self.callers.tick(Instant::now());
    }

    /// Returns this node's usage report for its peers.
    #[must_use]
    pub fn used(&self) -> Vec<TenantUse> {
        let accounts = self.tenants.lock();
        let used = accounts.iter().map(|(tenant_id, account)| TenantUse {
            tenant_id: *tenant_id,
            operations: account.bucket.demand(),
            bytes: account.bytes(),
            streams: account.streams,
        });
        used.filter(|used| used.operations + used.bytes + used.streams > 0).collect()
    }

    /// Replaces a peer's usage report, which omits the tenants that use nothing there.
    pub fn learn(&self, node: u64, used: Vec<TenantUse>, now: Instant) {
        let mut accounts = self.tenants.lock();
        for account in accounts.values_mut() {
            account.others.remove(&node);
        }
        for used in used {
            accounts.entry(used.tenant_id).or_insert_with(|| Account::new(now)).others.insert(node, (now, used));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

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
    fn a_tenant_gets_its_limit_and_a_retry_delay_beyond_it() {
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
    fn nodes_share_a_limit_in_proportion_to_their_demand() {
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
        quotas.learn(2, Vec::new(), later);
        assert_eq!(quotas.bytes(1, later), 0, "nor does one that has handed its shards over");
    }
}
