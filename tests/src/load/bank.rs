//! Recorded transactions that transfer money between the accounts of a bank, or read all accounts.
//!
//! Invariants: every written value is unique, so that the checker knows its writer; the total balance never changes.
//!
//! Not here: running and recording a transaction (`kv_workloads::transactions`); the checker
//! (`kv_checkers::serializability`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use kv_checkers::history::Versioned;
use kv_client::{Client, Entry, Transaction};
use kv_tier::limit;
use kv_workloads::calls::versioned;
use kv_workloads::recorder::{Attempt, Recorder};
use kv_workloads::transactions;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::sleep;

use crate::clients::language::Language;

const KEYSPACE: &str = "default";
const OPENING_BALANCE: i64 = 100;
/// Covers all attempts of a transaction. A timeout is recorded as an outcome, and fails no test.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The shards that hold the accounts of a bank.
#[derive(Clone, Copy, Debug)]
pub enum Placement {
    /// One shard, through a common hash tag.
    OneShard,
    /// All shards.
    AllShards,
}

/// Accounts in the default keyspace. Clones refer to the same bank.
#[derive(Clone, Debug)]
pub struct Bank {
    placement: Placement,
    accounts: u64,
    next_serial: Arc<AtomicU64>,
}

/// The accounts that a transaction reads.
struct Plan {
    keys: Vec<String>,
    /// Whether it moves one unit from the first account to the second.
    is_transfer: bool,
}

/// A value consists of the balance and a serial number that makes it unique.
fn balance(value: &[u8]) -> i64 {
    std::str::from_utf8(value).ok().and_then(|value| value.split(' ').next()?.parse().ok()).unwrap_or(0)
}

impl Bank {
    /// Creates the accounts.
    pub async fn open(client: &Client, recorder: &Recorder, placement: Placement, accounts: u64) -> Result<Self> {
        let bank = Self { placement, accounts, next_serial: Arc::default() };
        let writes: Vec<_> = bank.keys().into_iter().map(|key| (key, bank.value(OPENING_BALANCE))).collect();
        let attempt = |_| std::future::ready(Ok(Attempt { reads: Vec::new(), writes: writes.clone() }));
        let timeout = limit(TRANSACTION_TIMEOUT * 4);
        let outcome = transactions::run(&client.keyspace(KEYSPACE), recorder, 0, timeout, attempt).await;
        ensure!(outcome.written().is_some(), "opening the accounts failed: {outcome:?}");
        Ok(bank)
    }

    /// Runs one transaction after another until `stop` is set.
    pub async fn work(self, client: Client, recorder: Arc<Recorder>, pace: Duration, stop: Arc<AtomicBool>) {
        let keyspace = client.keyspace(KEYSPACE);
        let process = recorder.process();
        let mut rng = StdRng::seed_from_u64(recorder.with(|history| history.header.seed).wrapping_add(process));
        while !stop.load(Ordering::Relaxed) {
            let plan = self.plan(&mut rng);
            let attempt = |transaction| self.attempt(transaction, &plan);
            transactions::run(&keyspace, &recorder, process, TRANSACTION_TIMEOUT, attempt).await;
            sleep(pace).await;
        }
    }

    /// Like [`Self::work`], through the client of another language.
    pub async fn work_in(
        self,
        language: Arc<Language>,
        recorder: Arc<Recorder>,
        pace: Duration,
        stop: Arc<AtomicBool>,
    ) {
        let process = recorder.process();
        let mut rng = StdRng::seed_from_u64(recorder.with(|history| history.header.seed).wrapping_add(process));
        while !stop.load(Ordering::Relaxed) {
            let plan = self.plan(&mut rng);
            let transaction = language.transaction(&plan.keys, |reads| self.writes(&plan, reads));
            recorder.record_transaction(process, transaction).await;
            sleep(pace).await;
        }
    }

    /// The keys of all accounts.
    #[must_use]
    pub fn keys(&self) -> Vec<String> {
        (0..self.accounts).map(|number| self.key(number)).collect()
    }

    /// Checks the total balance in the entries of all accounts, which must have been read at one timestamp.
    pub fn check(&self, found: &[Option<Entry>]) -> Result<()> {
        let total: i64 = found.iter().flatten().map(|entry| balance(&entry.value)).sum();
        let expected = OPENING_BALANCE * i64::try_from(self.accounts)?;
        ensure!(total == expected, "the {} accounts hold {total}, not {expected}", self.accounts);
        Ok(())
    }

    fn key(&self, account: u64) -> String {
        match self.placement {
            Placement::OneShard => format!("{{bank}}:{account}"),
            Placement::AllShards => format!("bank:{account}"),
        }
    }

    fn value(&self, balance: i64) -> String {
        format!("{balance} {}", self.next_serial.fetch_add(1, Ordering::Relaxed))
    }

    fn plan(&self, rng: &mut StdRng) -> Plan {
        let (from, to) = (rng.random_range(0..self.accounts), rng.random_range(0..self.accounts));
        let is_transfer = from != to && !rng.random_ratio(1, 4);
        Plan { keys: if is_transfer { vec![self.key(from), self.key(to)] } else { self.keys() }, is_transfer }
    }

    async fn attempt(&self, transaction: Transaction, plan: &Plan) -> kv_client::Result<Attempt> {
        let mut reads = Vec::new();
        for key in &plan.keys {
            reads.push((key.clone(), transaction.get(key).await?.map(versioned)));
        }
        Ok(Attempt { writes: self.writes(plan, &reads), reads })
    }

    fn writes(&self, plan: &Plan, reads: &[(String, Option<Versioned>)]) -> Vec<(String, String)> {
        let changes = reads.iter().zip([-1, 1]).filter(|_| plan.is_transfer);
        let held = |found: &Option<Versioned>| found.as_ref().map_or(0, |found| balance(found.value.as_bytes()));
        changes.map(|((key, found), change)| (key.clone(), self.value(held(found) + change))).collect()
    }
}
