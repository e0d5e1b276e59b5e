//! Benchmarks payments among ten accounts on one shard: bounded `add`, beside blind puts, transactions and PostgreSQL.
//!
//! Invariants: after a load of payments, every balance must match the acknowledged payments.
//!
//! Not here: payments across shards (transactions).

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use anyhow::{Context as _, Result, ensure};
use kv_client::Client;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::postgres::Postgres;
use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinSet;
use tokio_postgres::{NoTls, Statement};

use crate::measurements::footprint::pids;
use crate::measurements::transactions::{ACCOUNTS, Payment, Setup, account_key, pay, run};
use crate::results::Results;
use crate::rounds::Rounds;

const CLIENTS: usize = 64;
/// PostgreSQL spends less time on contended row locks if the clients wait in a small pool.
const SMALL_POOL: usize = 8;
/// No run overdraws it.
const OPENING_BALANCE: i64 = 1_000_000_000;
/// The function updates the rows in the order of their ids, which prevents deadlocks.
const SCHEMA: &str = "
    CREATE TABLE accounts (id bigint PRIMARY KEY, balance bigint NOT NULL CHECK (balance >= 0));
    CREATE FUNCTION pay(payer bigint, payee bigint) RETURNS void LANGUAGE plpgsql AS $$
    DECLARE delta bigint := CASE WHEN payer < payee THEN -1 ELSE 1 END;
    BEGIN
        UPDATE accounts SET balance = balance + delta WHERE id = least(payer, payee);
        UPDATE accounts SET balance = balance - delta WHERE id = greatest(payer, payee);
    END $$";

/// A store of accounts, and its way to make a payment.
enum Bank {
    Add(Client),
    Transaction(Client),
    Postgres(Pool),
}

/// Connections to PostgreSQL, each with the prepared call of `pay`.
struct Pool {
    permits: Semaphore,
    idle: Mutex<Vec<(tokio_postgres::Client, Statement)>>,
    _drivers: JoinSet<Result<(), tokio_postgres::Error>>,
}

/// Runs every load once, on new servers.
pub(crate) async fn measure(lines: &[String], rounds: Rounds) -> Result<Results> {
    let mut results = on_kv(lines, rounds).await?;
    results.merge(on_postgres(rounds).await?);
    Ok(results)
}

async fn on_kv(lines: &[String], rounds: Rounds) -> Result<Results> {
    let cluster = Cluster::start(Settings { lines: lines.to_vec(), ..Settings::default().shards(1) }).await?;
    let client = cluster.client().await?;
    let setup = &Setup { rounds, pids: pids(&cluster) };
    let writer = client.clone();
    let put_both = move || {
        let Payment { from, to } = Payment::random();
        let value = OPENING_BALANCE.to_string();
        let batch = writer.batch().put(account_key(from), value.clone()).put(account_key(to), value);
        async move { Ok(batch.await.map(|_| 1)?) }
    };
    let mut results = run(setup, "blind puts", CLIENTS, put_both).await?;
    for (name, bank) in [("add", Bank::Add(client.clone())), ("transaction", Bank::Transaction(client.clone()))] {
        for account in 0..ACCOUNTS {
            client.put(account_key(account), OPENING_BALANCE.to_string()).await?;
        }
        let balance_of = async |account: i64| {
            let entry = client.get(account_key(account)).await?.context("an account is missing")?;
            Ok(std::str::from_utf8(&entry.value)?.parse()?)
        };
        results.merge(run_and_audit(setup, name, bank, balance_of).await?);
    }
    client.close().await;
    cluster.discard().await?;
    Ok(results)
}

async fn on_postgres(rounds: Rounds) -> Result<Results> {
    let mut primary = Postgres::start().await?.context("PostgreSQL is missing: run scripts/install --postgresql")?;
    let _standby = primary.add_synchronous_standby().await?;
    primary.rows(SCHEMA).await?;
    let version = primary.value("SELECT split_part(version(), ' ', 2)").await?.context("PostgreSQL has no version")?;
    let setup = &Setup { rounds, pids: Vec::new() };
    let mut results = Results::default();
    for (name, connections) in [("postgres", CLIENTS), ("postgres pooled", SMALL_POOL)] {
        let accounts = format!("SELECT generate_series(0, {ACCOUNTS} - 1), {OPENING_BALANCE}");
        primary.rows(&format!("TRUNCATE accounts; INSERT INTO accounts {accounts}")).await?;
        let bank = Bank::Postgres(Pool::connect(&primary.url(), connections).await?);
        let balance_of = async |account: i64| {
            let balance = primary.value(&format!("SELECT balance FROM accounts WHERE id = {account}")).await?;
            Ok(balance.context("an account has no balance")?.parse()?)
        };
        results.merge(run_and_audit(setup, name, bank, balance_of).await?);
        results.set_name(name, &format!("PostgreSQL {version}, {connections} connections"));
    }
    Ok(results)
}

async fn run_and_audit(
    setup: &Setup,
    name: &str,
    bank: Bank,
    balance_of: impl AsyncFn(i64) -> Result<i64>,
) -> Result<Results> {
    let bank = Arc::new(bank);
    let expected: Arc<[AtomicI64]> = (0..ACCOUNTS).map(|_| AtomicI64::new(OPENING_BALANCE)).collect();
    let balances = Arc::clone(&expected);
    let pay_one = move || {
        let bank = Arc::clone(&bank);
        let balances = Arc::clone(&balances);
        async move {
            let payment = Payment::random();
            let attempts = bank.pay(payment).await?;
            for (account, delta) in payment.deltas() {
                let balance = balances.get(usize::try_from(account)?).context("an unknown account")?;
                balance.fetch_add(delta, Ordering::Relaxed);
            }
            Ok(attempts)
        }
    };
    let results = run(setup, name, CLIENTS, pay_one).await?;
    for (account, expected) in (0..).zip(expected.iter()) {
        let expected = expected.load(Ordering::Relaxed);
        let found = balance_of(account).await?;
        ensure!(found == expected, "{name}: account {account} has {found}, but the payments leave {expected}");
    }
    Ok(results)
}

impl Bank {
    /// Returns the number of attempts.
    async fn pay(&self, payment: Payment) -> Result<u64> {
        match self {
            Self::Add(client) => {
                client.batch().add(account_key(payment.from), -1, 0..).add(account_key(payment.to), 1, ..).await?;
                Ok(1)
            }
            Self::Transaction(client) => pay(client.clone(), payment).await,
            Self::Postgres(pool) => pool.pay(payment).await.map(|()| 1),
        }
    }
}

impl Pool {
    async fn connect(url: &str, connections: usize) -> Result<Self> {
        let mut drivers = JoinSet::new();
        let mut idle = Vec::new();
        for _ in 0..connections {
            let (client, driver) = tokio_postgres::connect(url, NoTls).await?;
            drivers.spawn(driver);
            let statement = client.prepare("SELECT pay($1, $2)").await?;
            idle.push((client, statement));
        }
        Ok(Self { permits: Semaphore::new(connections), idle: Mutex::new(idle), _drivers: drivers })
    }

    async fn pay(&self, Payment { from, to }: Payment) -> Result<()> {
        let _permit = self.permits.acquire().await?;
        let (client, statement) = self.idle.lock().await.pop().context("every permit has a connection")?;
        let outcome = client.execute(&statement, &[&from, &to]).await;
        self.idle.lock().await.push((client, statement));
        outcome?;
        Ok(())
    }
}
