//! Transactions that move money between the accounts of a bank, or look at all of them, every one recorded.
//!
//! Invariants: what is written is unique, so that the judge knows who wrote it; the sum never changes.
//!
//! Not here: the judgement (kv-checkers, serializability).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Result, ensure};
use kv_checkers::history::{self, Outcome, Versioned};
use kv_client::{Client, Entry, Error, Transaction};
use kv_tier::limit;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::clients::language::{Language, Read, Seen};
use crate::recorder::Recorder;

const EACH: i64 = 100;
/// Time that one transaction gets, with all its runs. A timeout is recorded as an outcome, and fails no test.
const WITHIN: Duration = Duration::from_secs(5);

/// Where the accounts of a bank are.
#[derive(Clone, Copy, Debug)]
pub enum Place {
    /// In one shard, by a common hash tag.
    Shard,
    /// In all shards.
    Everywhere,
}

/// See the module.
#[derive(Clone, Debug)]
pub struct Bank {
    place: Place,
    accounts: u64,
    /// Of values.
    numbers: Arc<AtomicU64>,
}

/// Values are an amount and a number that makes them unique.
fn amount(value: &[u8]) -> i64 {
    std::str::from_utf8(value).ok().and_then(|value| value.split(' ').next()?.parse().ok()).unwrap_or(0)
}

impl Bank {
    /// Opens accounts.
    pub async fn open(client: &Client, recorder: &Recorder, place: Place, accounts: u64) -> Result<Self> {
        let bank = Self { place, accounts, numbers: Arc::default() };
        let writes: Vec<_> = (0..accounts).map(|number| (bank.account(number), bank.value(EACH))).collect();
        let (opened, invoke) = (writes.clone(), recorder.now());
        let open = client.transaction(move |t: Transaction| {
            opened.iter().for_each(|(key, value)| t.put(key.clone(), value.clone()));
            async { Ok::<_, Error>(()) }
        });
        let ((), version) = open.timeout(limit(WITHIN * 4)).versioned().await?;
        let (complete, outcome) = (Some(recorder.now()), Outcome::Written { version: version.0 });
        let begun = history::Transaction { process: 0, invoke, complete, reads: Vec::new(), writes, outcome };
        recorder.with(|history| history.transactions.push(begun));
        Ok(bank)
    }

    fn account(&self, number: u64) -> String {
        match self.place {
            Place::Shard => format!("{{bank}}:{number}"),
            Place::Everywhere => format!("bank:{number}"),
        }
    }

    fn value(&self, amount: i64) -> String {
        format!("{amount} {}", self.numbers.fetch_add(1, Ordering::Relaxed))
    }

    async fn read(&self, t: &Transaction, number: u64) -> Result<(i64, Read), Error> {
        let entry = t.get(self.account(number)).await?;
        let found = entry.as_ref().map_or(0, |entry| amount(&entry.value));
        let entry = entry.map(|entry| Versioned {
            value: String::from_utf8_lossy(&entry.value).into_owned(),
            version: entry.version.0,
        });
        Ok((found, (self.account(number), entry)))
    }

    /// Between which accounts something is moved; none to look at all.
    fn choose(&self, rng: &mut StdRng) -> Option<(u64, u64)> {
        let (from, to) = (rng.random_range(0..self.accounts), rng.random_range(0..self.accounts));
        (from != to && !rng.random_ratio(1, 4)).then_some((from, to))
    }

    async fn run(&self, t: &Transaction, payment: Option<(u64, u64)>) -> Result<Seen, Error> {
        let Some((from, to)) = payment else {
            let mut reads = Vec::new();
            for number in 0..self.accounts {
                reads.push(self.read(t, number).await?.1);
            }
            return Ok((reads, Vec::new()));
        };
        let ((one, first), (other, second)) = (self.read(t, from).await?, self.read(t, to).await?);
        let writes = vec![(self.account(from), self.value(one - 1)), (self.account(to), self.value(other + 1))];
        writes.iter().for_each(|(key, value)| t.put(key.clone(), value.clone()));
        Ok((vec![first, second], writes))
    }

    /// One transaction after the other, until told to stop.
    pub async fn work(self, client: Client, recorder: Arc<Recorder>, pace: Duration, stop: Arc<AtomicBool>) {
        let process = recorder.process();
        let mut rng = StdRng::seed_from_u64(kv_tier::seed().wrapping_add(process));
        while !stop.load(Ordering::Relaxed) {
            let invoke = recorder.now();
            // What a run did whose outcome is not known is in here.
            let last = Arc::new(Mutex::new(Seen::default()));
            let (kept, bank, payment) = (Arc::clone(&last), self.clone(), self.choose(&mut rng));
            let transaction = client.transaction(move |t| {
                let (kept, bank) = (Arc::clone(&kept), bank.clone());
                async move {
                    let seen = bank.run(&t, payment).await?;
                    *kept.lock().unwrap_or_else(PoisonError::into_inner) = seen;
                    Ok::<_, Error>(())
                }
            });
            let outcome = match transaction.timeout(WITHIN).versioned().await {
                Ok(((), version)) => Outcome::Written { version: version.0 },
                Err(error) if error.outcome() == kv_client::Outcome::NotApplied => {
                    Outcome::NotApplied { reason: error.to_string() }
                }
                Err(error) => Outcome::Unknown { reason: error.to_string() },
            };
            let (reads, writes) = last.lock().unwrap_or_else(PoisonError::into_inner).clone();
            let complete = Some(recorder.now());
            let done = history::Transaction { process, invoke, complete, reads, writes, outcome };
            recorder.with(|history| history.transactions.push(done));
            tokio::time::sleep(pace).await;
        }
    }

    /// The same through the client of another language.
    pub async fn work_in(
        self,
        language: Arc<Language>,
        recorder: Arc<Recorder>,
        pace: Duration,
        stop: Arc<AtomicBool>,
    ) {
        let process = recorder.process();
        let mut rng = StdRng::seed_from_u64(kv_tier::seed().wrapping_add(process));
        while !stop.load(Ordering::Relaxed) {
            let (invoke, payment) = (recorder.now(), self.choose(&mut rng));
            let keys = payment.map_or_else(|| self.keys(), |(from, to)| vec![self.account(from), self.account(to)]);
            let pay = |reads: &[Read]| {
                let moved = reads.iter().zip([-1, 1]).filter(|_| payment.is_some());
                let held = |found: &Option<Versioned>| found.as_ref().map_or(0, |found| amount(found.value.as_bytes()));
                moved.map(|((key, found), change)| (key.clone(), self.value(held(found) + change))).collect()
            };
            let ((reads, writes), outcome) = language.transaction(&keys, pay).await;
            let done = history::Transaction { process, invoke, complete: Some(recorder.now()), reads, writes, outcome };
            recorder.with(|history| history.transactions.push(done));
            tokio::time::sleep(pace).await;
        }
    }

    /// All accounts.
    #[must_use]
    pub fn keys(&self) -> Vec<String> {
        (0..self.accounts).map(|number| self.account(number)).collect()
    }

    /// Whether nothing came or went, by what was found of the accounts at one moment.
    pub fn check(&self, found: &[Option<Entry>]) -> Result<()> {
        let sum: i64 = found.iter().flatten().map(|entry| amount(&entry.value)).sum();
        ensure!(sum == EACH * i64::try_from(self.accounts)?, "{sum} is left in {} accounts", self.accounts);
        Ok(())
    }
}
