//! A bank whose transfers are batches with bounded adds, beside ordinary transactions on the same accounts.
//!
//! The bounds are narrow, so many transfers are refused. Only some batches require their receipt to be absent, because
//! that condition would hide a session that applies a retry again.
//!
//! Not here: the rules (`kv_checkers::objects::bank`).

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use kv_checkers::objects::bank::{self, BOUNDS, Response, Transfer};
use kv_checkers::objects::{Timed, UNKNOWN, answered};
use kv_client::{AddError, Batch, Entry, Error, Keyspace, Outcome, Transaction};
use kv_proto::levels::BOUNDED_ADD;
use rand::RngExt as _;

use crate::calls::text;
use crate::context::{Context, Judgement, tolerate};

const PROCESSES: u64 = 3;
const ACCOUNTS: usize = 4;
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
const RECEIPTS_PER_READ: usize = 500;

type Legs = [(usize, i64); 2];

/// Three accounts share a hash tag, so a hash keyspace has transfers within a shard and across shards.
fn key(account: usize) -> String {
    format!("~ledger{{{}}}/{account}", account / 3)
}

/// A value that is no number yields a balance that fails every check.
fn balance(entry: Option<Entry>) -> i64 {
    entry.map_or(0, |entry| text(&entry.value).parse().unwrap_or(i32::MAX.into()))
}

pub(super) async fn run(context: Context) -> Result<Judgement> {
    let keyspace = context.any_keyspace()?;
    context.await_level(BOUNDED_ADD).await;
    let processes = try_join_all((0..PROCESSES).map(|process| pay(&context, &keyspace, process))).await?;
    let (receipts, mut history): (Vec<_>, Vec<_>) = processes.into_iter().flatten().unzip();
    context.healed().await;
    let read_accounts = || keyspace.batch_get((0..ACCOUNTS).map(key));
    loop {
        let accounts = context.retry(read_accounts).await?;
        let mut stored = Vec::new();
        for keys in receipts.chunks(RECEIPTS_PER_READ) {
            stored.extend(context.retry(|| keyspace.batch_get(keys)).await?);
        }
        // A transfer of unknown outcome may have been applied between the reads.
        if context.retry(read_accounts).await? != accounts {
            continue;
        }
        for (transfer, receipt) in history.iter_mut().zip(stored) {
            transfer.observed.receipt = receipt.map(|entry| entry.version.0);
        }
        let violations = bank::judge(&history, &accounts.into_iter().map(balance).collect::<Vec<_>>());
        return Ok(Judgement { operations: answered(&history), violations, ..Judgement::default() });
    }
}

/// Returns the transfers of one process, each with the key of its receipt.
async fn pay(context: &Context, keyspace: &Keyspace, process: u64) -> Result<Vec<(String, Timed<Transfer>)>> {
    let mut rng = context.rng(process);
    let mut transfers = Vec::new();
    while context.pace(&mut rng).await {
        let payer = rng.random_range(0..ACCOUNTS);
        let amount = rng.random_range(1..=*BOUNDS.end());
        let legs = [(payer, -amount), ((payer + rng.random_range(1..ACCOUNTS)) % ACCOUNTS, amount)];
        let receipt = format!("{}/{process}/{}", key(payer), transfers.len());
        let guarded = || batch(keyspace, legs, &receipt).require_absent(&receipt);
        let invoke = context.now();
        let response = match rng.random_range(0..3) {
            0 => transact(keyspace, legs, &receipt).await.or_else(failure)?,
            1 => add(batch(keyspace, legs, &receipt), legs).await?,
            _ => add(guarded(), legs).await?,
        };
        let complete = if response == Response::Unknown { UNKNOWN } else { context.now() };
        if matches!(response, Response::Applied(_)) && rng.random_bool(0.2) {
            match guarded().with_values().await {
                Ok(added) if !added.result.applied() => {}
                Err(AddError::Failed(error)) => tolerate(error)?,
                other => bail!("the duplicate of transfer {receipt} got {other:?}"),
            }
            audit(keyspace).await?;
            context.offer_split_key(keyspace, &key(payer));
        }
        transfers.push((receipt, Timed { invoke, complete, observed: Transfer { legs, response, receipt: None } }));
    }
    Ok(transfers)
}

fn batch(keyspace: &Keyspace, legs: Legs, receipt: &str) -> Batch {
    let adds =
        legs.into_iter().fold(keyspace.batch(), |batch, (account, delta)| batch.add(key(account), delta, BOUNDS));
    adds.put(receipt, "paid").timeout(TIMEOUT)
}

async fn add(batch: Batch, legs: Legs) -> Result<Response> {
    match batch.with_values().await {
        Ok(added) => {
            ensure!(added.result.applied(), "a new transfer found its own receipt: {added:?}");
            Ok(Response::Applied(added.values.as_slice().try_into()?))
        }
        Err(AddError::OutOfBounds(bound)) => {
            let leg = legs.get(bound.operation).filter(|(account, _)| bound.key == key(*account));
            let (account, _) = *leg.with_context(|| format!("{bound:?} names no add of {legs:?}"))?;
            Ok(Response::Refused { account, balance: bound.current })
        }
        Err(AddError::Failed(error)) => failure(error),
    }
}

async fn transact(keyspace: &Keyspace, legs: Legs, receipt: &str) -> Result<Response, Error> {
    let transfer = |transaction: Transaction| async move {
        let mut sums = [0; 2];
        for ((account, delta), sum) in legs.into_iter().zip(&mut sums) {
            let balance = balance(transaction.get(key(account)).await?);
            *sum = balance + delta;
            if !BOUNDS.contains(&*sum) {
                return Ok(Response::Refused { account, balance });
            }
        }
        for ((account, _), sum) in legs.into_iter().zip(sums) {
            transaction.put(key(account), sum.to_string());
        }
        transaction.put(receipt, "paid");
        Ok::<_, Error>(Response::Applied(sums))
    };
    Ok(keyspace.transaction(transfer).timeout(TIMEOUT).versioned().await?.0)
}

/// Checks that a transaction sees no part of a transfer without the other.
async fn audit(keyspace: &Keyspace) -> Result<()> {
    let read = |transaction: Transaction| async move {
        let entries = try_join_all((0..ACCOUNTS).map(|account| transaction.get(key(account)))).await?;
        Ok::<Vec<i64>, Error>(entries.into_iter().map(balance).collect())
    };
    match keyspace.transaction(read).timeout(TIMEOUT).versioned().await {
        Ok((balances, _)) => ensure!(balances.iter().sum::<i64>() == 0, "the balances {balances:?} do not add up to 0"),
        Err(error) => tolerate(error)?,
    }
    Ok(())
}

fn failure(error: Error) -> Result<Response> {
    let response = if error.outcome() == Outcome::NotApplied { Response::NotApplied } else { Response::Unknown };
    tolerate(error).map(|()| response)
}
