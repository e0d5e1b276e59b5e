//! How much of a tenant's limits is left on this node. Nodes tell each other every second what they served; each takes the part of the
//! limit that its callers ask for.
//!
//! Invariants: no request waits for another node; all nodes together go over a limit by about a second's worth at most.
//!
//! Not here: the limits (catalog); asking other nodes (node, follow).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kv_proto::pb::access::v1::Tenant;
use kv_proto::pb::raft::v1::TenantUse;
use parking_lot::Mutex;

/// What a node is always good for, as a part of the limit: or nobody could begin there.
const FLOOR: f64 = 0.05;

/// What a node said is forgotten after this.
const FRESH: Duration = Duration::from_secs(5);

/// What a tenant has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Left {
    /// Enough.
    Some,
    /// Nothing for so long.
    NothingFor(Duration),
}

#[derive(Debug)]
struct Account {
    tokens: f64,
    filled: Instant,
    /// Since the last second began, served or not.
    asked: u64,
    /// In the second before.
    rate: u64,
    bytes: u64,
    streams: u64,
    others: BTreeMap<u64, (Instant, TenantUse)>,
}

/// Of all tenants, by id.
#[derive(Debug, Default)]
pub struct Quotas(Mutex<BTreeMap<u64, Account>>);

impl Account {
    fn new(now: Instant) -> Self {
        Self { tokens: f64::INFINITY, filled: now, asked: 0, rate: 0, bytes: 0, streams: 0, others: BTreeMap::new() }
    }

    /// What others served, of those that said so lately.
    fn others(&self, now: Instant) -> impl Iterator<Item = &TenantUse> {
        self.others.values().filter(move |(at, _)| now.duration_since(*at) < FRESH).map(|(_, used)| used)
    }

    /// The part of a limit that this node may serve each second.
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

    /// Takes one operation from what a tenant may do each second.
    pub fn spend(&self, tenant: &Tenant, now: Instant) -> Left {
        let limit = tenant.operations_per_second;
        self.with(tenant.tenant_id, now, |account| {
            account.asked += 1;
            if limit == 0 {
                return Left::Some;
            }
            let share = account.share(limit, now).max(1.0);
            let passed = now.duration_since(account.filled).as_secs_f64();
            // One second's worth may come at once.
            account.tokens = (account.tokens + passed * share).min(share);
            account.filled = now;
            if account.tokens >= 1.0 {
                account.tokens -= 1.0;
                return Left::Some;
            }
            Left::NothingFor(Duration::from_secs_f64((1.0 - account.tokens) / share))
        })
    }

    /// What a tenant's data takes on all nodes, as far as they said.
    #[must_use]
    pub fn bytes(&self, tenant: u64, now: Instant) -> u64 {
        self.with(tenant, now, |account| account.bytes + account.others(now).map(|used| used.bytes).sum::<u64>())
    }

    /// Whether a tenant has a space quota and has used it up.
    #[must_use]
    pub fn is_full(&self, tenant: &Tenant, now: Instant) -> bool {
        tenant.bytes > 0 && self.bytes(tenant.tenant_id, now) >= tenant.bytes
    }

    /// What a tenant asked of all nodes in the last second, as far as they said.
    #[must_use]
    pub fn operations(&self, tenant: u64, now: Instant) -> u64 {
        self.with(tenant, now, |account| account.rate + account.others(now).map(|used| used.operations).sum::<u64>())
    }

    /// Streams that a tenant's users have open on all nodes, as far as they said.
    #[must_use]
    pub fn streams(&self, tenant: u64, now: Instant) -> u64 {
        self.with(tenant, now, |account| account.streams + account.others(now).map(|used| used.streams).sum::<u64>())
    }

    /// A stream was opened, or closed.
    pub fn note_stream(&self, tenant: u64, is_open: bool) {
        self.with(tenant, Instant::now(), |account| {
            account.streams = if is_open { account.streams + 1 } else { account.streams.saturating_sub(1) };
        });
    }

    /// What the shards led here hold, by tenant.
    pub fn note_bytes(&self, bytes: &BTreeMap<u64, u64>) {
        for (tenant, account) in self.0.lock().iter_mut() {
            account.bytes = bytes.get(tenant).copied().unwrap_or_default();
        }
        bytes.iter().for_each(|(tenant, bytes)| self.with(*tenant, Instant::now(), |account| account.bytes = *bytes));
    }

    /// A second is over.
    pub fn tick(&self) {
        for account in self.0.lock().values_mut() {
            account.rate = std::mem::take(&mut account.asked);
        }
    }

    /// What this node tells others.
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

    /// What another node told.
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
        answers.filter(|left| *left == Left::Some).count()
    }

    #[test]
    fn a_tenant_gets_its_limit_and_is_told_how_long_to_wait() {
        let (quotas, begin) = (Quotas::default(), Instant::now());
        let tenant = Tenant { tenant_id: 1, operations_per_second: 100, ..Tenant::default() };
        let count = served(&quotas, &tenant, begin, 10);
        assert!((950..=1100).contains(&count), "{count}");
        let later = begin + Duration::from_secs(10);
        while quotas.spend(&tenant, later) == Left::Some {}
        let Left::NothingFor(wait) = quotas.spend(&tenant, later) else { panic!("it is spent") };
        assert!(wait <= Duration::from_millis(20), "{wait:?}");
        let free = Tenant { tenant_id: 2, ..Tenant::default() };
        assert_eq!(quotas.spend(&free, begin), Left::Some, "without a limit there is none");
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
