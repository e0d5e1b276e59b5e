//! The rate limits of users and API keys. They work like a tenant's, but only callers that have a limit are counted.
//!
//! Not here: the algorithm (`token_bucket`); which requests are charged (`serve::policy`).

use std::collections::BTreeMap;
use std::time::Instant;

use kv_proto::pb::raft::v1::CallerUse;
use parking_lot::Mutex;

use super::token_bucket::{REPORT_TTL, RateDecision, TokenBucket};

/// The owner of a rate limit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LimitOwner {
    /// The user, or the API key's user.
    pub user_id: u64,
    /// Empty for the user's own limit.
    pub key_id: String,
}

#[derive(Debug)]
struct Account {
    bucket: TokenBucket,
    /// When this node last charged the account, or heard that another node did.
    used: Instant,
    /// The demand on each other node, and when it was reported.
    others: BTreeMap<u64, (Instant, u64)>,
}

/// The recent demand of all rate-limited users and API keys.
#[derive(Debug, Default)]
pub struct CallerRates(Mutex<BTreeMap<LimitOwner, Account>>);

/// Returns the owner's account, which may be new, and marks it as used.
fn use_account(accounts: &mut BTreeMap<LimitOwner, Account>, owner: LimitOwner, now: Instant) -> &mut Account {
    let new = || Account { bucket: TokenBucket::new(now), used: now, others: BTreeMap::new() };
    let account = accounts.entry(owner).or_insert_with(new);
    account.used = now;
    account
}

impl CallerRates {
    /// Takes one token from the owner's bucket. `limit` is in operations per second.
    pub fn spend(&self, owner: LimitOwner, limit: u64, now: Instant) -> RateDecision {
        let mut accounts = self.0.lock();
        let account = use_account(&mut accounts, owner, now);
        let current = account.others.values().filter(|(at, _)| now.duration_since(*at) < REPORT_TTL);
        let elsewhere = current.map(|(_, operations)| *operations).fold(0, u64::saturating_add);
        account.bucket.take(limit, elsewhere, now)
    }

    /// Starts the next one-second measurement window. Forgets idle owners, whose buckets are full again.
    pub fn tick(&self, now: Instant) {
        self.0.lock().retain(|_, account| {
            account.bucket.tick();
            now.duration_since(account.used) < REPORT_TTL
        });
    }

    /// Returns this node's report for its peers.
    #[must_use]
    pub fn used(&self) -> Vec<CallerUse> {
        let accounts = self.0.lock();
        let active = accounts.iter().filter(|(_, account)| account.bucket.demand() > 0);
        let report = |(owner, account): (&LimitOwner, &Account)| CallerUse {
            user_id: owner.user_id,
            key_id: owner.key_id.clone(),
            operations: account.bucket.demand(),
        };
        active.map(report).collect()
    }

    /// Replaces a peer's report. An owner that is missing from it has no demand on that peer.
    pub fn learn(&self, node: u64, used: &[CallerUse], now: Instant) {
        let mut accounts = self.0.lock();
        for account in accounts.values_mut() {
            account.others.remove(&node);
        }
        for CallerUse { user_id, key_id, operations } in used {
            let owner = LimitOwner { user_id: *user_id, key_id: key_id.clone() };
            use_account(&mut accounts, owner, now).others.insert(node, (now, *operations));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn owner(key_id: &str) -> LimitOwner {
        LimitOwner { user_id: 7, key_id: key_id.to_owned() }
    }

    #[test]
    fn three_nodes_together_serve_one_limit() {
        let nodes: [CallerRates; 3] = Default::default();
        let start = Instant::now();
        let mut served = 0;
        // Each node is asked for 200 operations per second.
        for step in 0..2200 {
            let now = start + Duration::from_millis(step * 5);
            for (id, node) in (1..).zip(&nodes) {
                if step % 200 == 0 {
                    node.tick(now);
                    for peer in nodes.iter().filter(|peer| !std::ptr::eq(*peer, node)) {
                        peer.learn(id, &node.used(), now);
                    }
                }
                let is_allowed = node.spend(owner("k"), 90, now) == RateDecision::Allowed;
                served += u32::from(is_allowed && step >= 200);
            }
        }
        assert!((850..=950).contains(&served), "{served} in ten seconds");
    }

    #[test]
    fn a_client_that_has_left_a_node_gets_its_whole_limit_on_another() {
        let rates = CallerRates::default();
        let now = Instant::now();
        rates.learn(2, &[CallerUse { user_id: 7, key_id: "k".to_owned(), operations: 1000 }], now);
        rates.learn(2, &[], now);
        assert_eq!((0..200).filter(|_| rates.spend(owner("k"), 100, now) == RateDecision::Allowed).count(), 100);
    }

    #[test]
    fn owners_have_separate_buckets_and_idle_owners_are_forgotten() {
        let rates = CallerRates::default();
        let now = Instant::now();
        assert_eq!(rates.spend(owner("a"), 1, now), RateDecision::Allowed);
        assert_eq!(rates.spend(owner("a"), 1, now), RateDecision::RetryAfter(Duration::from_secs(1)));
        assert_eq!(rates.spend(owner("b"), 1, now), RateDecision::Allowed);
        assert_eq!(rates.spend(owner(""), 1, now), RateDecision::Allowed);
        rates.tick(now + REPORT_TTL);
        assert!(rates.0.lock().is_empty());
    }
}
