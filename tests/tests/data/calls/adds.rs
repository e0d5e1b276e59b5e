//! Batches with bounded adds are atomic, share log entries, and change nothing when they are refused.
//!
//! Not here: retries, expiry and stored plaintext (`counters`); roles, quotas and feature levels (`policies`).

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::{join_all, try_join_all};
use kv_client::{AddError, Batch, Keyspace, Outcome};
use kv_proto::limits::BATCH_ADDS_MAX;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{AddOperation, BatchWriteRequest, DeleteOperation, Expiry, TransactRequest, WriteOperation};
use kv_tests::clients::raw;

use super::counters::{KEYSPACES, settings};
use super::expect_refusal;
use crate::combinations::site::{Site, content, events, report};

/// An add without bounds.
pub(super) fn add(key: &'static str, delta: i64) -> WriteOperation {
    WriteOperation { operation: Some(Operation::Add(AddOperation { key: key.into(), delta, ..Default::default() })) }
}

#[tokio::test(flavor = "multi_thread")]
async fn bounded_adds_are_atomic_within_and_across_shards_with_and_without_encryption() -> Result<()> {
    let site = Site::start(settings()).await?;
    site.run("tenant create acme --sealed").await?;
    let mut results = Vec::new();
    for (tenant, options) in KEYSPACES {
        for (layout, splits) in [("whole", ""), ("divided", " --split h --split s")] {
            let name = format!("{tenant}-{layout}");
            let keyspace = site.keyspace(&name, &format!("--range{splits}{options}")).await?;
            let scenarios = [
                refusals_change_nothing(&keyspace).await.context("refusals"),
                concurrent_payments_spend_exactly_the_balance(&keyspace).await.context("payments"),
            ];
            results.push(report(scenarios).context(name));
        }
    }
    results.push(invalid_adds_are_rejected(&site).await);
    report(results)?;
    site.cluster.finish().await
}

/// In a divided keyspace, the receipt and the two accounts are in three shards.
fn transfer(keyspace: &Keyspace, id: usize, amount: i64) -> Batch {
    let receipt = format!("receipt/{id}");
    keyspace.batch().require_absent(&receipt).put(&receipt, "paid").add("a", -amount, 0..).add("z", amount, ..=1000)
}

async fn refusals_change_nothing(keyspace: &Keyspace) -> Result<()> {
    keyspace.batch().put("a", "1500").put("text", "ten").put("top", i64::MAX.to_string()).await?;
    ensure!(transfer(keyspace, 0, 1000).with_values().await?.values == [500, 1000]);
    let before = content(keyspace, "").await?;
    for (batch, operation, key, current) in [
        (transfer(keyspace, 1, 501), 1, "a", 500),
        (transfer(keyspace, 1, 500).delete("text"), 2, "z", 1000),
        (transfer(keyspace, 1, -1).add("a", -502, 0..), 3, "a", 501),
        (transfer(keyspace, 1, -1).add("missing", -1, 0..), 3, "missing", 0),
    ] {
        let result = batch.with_values().await;
        let Err(AddError::OutOfBounds(bound)) = &result else { bail!("{key}: {result:?}") };
        ensure!(bound.key == key && (bound.operation, bound.current) == (operation, current), "{bound:?}");
    }
    ensure!(!transfer(keyspace, 0, 1000).await?.applied(), "a duplicate must fail by its condition");
    for (key, cause) in [("text", "its value is not a decimal"), ("top", "the result would overflow")] {
        let result = transfer(keyspace, 1, -1).add(key, 1, ..).await;
        ensure!(result.as_ref().is_err_and(|error| error.outcome() == Outcome::NotApplied), "{result:?}");
        expect_refusal(result, &format!("cannot add to key {key:?}: {cause}"))?;
    }
    ensure!(content(keyspace, "").await? == before);
    let repeated = keyspace.batch().add("z", 1, ..).add("b", 2, ..).add("z", 3, ..).add("b", 4, ..).delete("b");
    ensure!(repeated.with_values().await?.values == [1001, 2, 1004, 6]);
    let drains = (0..5).map(|_| keyspace.batch().add("b", 1, ..=1).delete("b").with_values());
    ensure!(try_join_all(drains).await?.iter().all(|added| added.values == [1]));
    ensure!(keyspace.get("b").await?.is_none());
    Ok(())
}

async fn concurrent_payments_spend_exactly_the_balance(keyspace: &Keyspace) -> Result<()> {
    const BALANCE: i64 = 8;
    keyspace.batch().put("a", BALANCE.to_string()).delete("z").await?;
    let mut watch = keyspace.watch().key("z").await?;
    let mut paid = Vec::new();
    // Each payment is sent twice.
    let results = join_all((100..124).map(|number| transfer(keyspace, number / 2, 1).with_values())).await;
    for (number, result) in (100..).zip(results) {
        match result {
            Ok(added) => paid.extend(added.result.applied().then_some(added.values)),
            Err(AddError::OutOfBounds(bound)) => {
                let receipt = keyspace.get(format!("receipt/{}", number / 2)).await?;
                ensure!(bound.current == 0 && receipt.is_none(), "{bound:?} with {receipt:?}");
            }
            Err(AddError::Failed(error)) => return Err(error.into()),
        }
    }
    paid.sort();
    ensure!(paid == (0..BALANCE).map(|left| [left, BALANCE - left]).collect::<Vec<_>>(), "{paid:?}");
    ensure!(content(keyspace, "receipt/").await?.len() == 1 + paid.len());
    for (event, sum) in events(&mut watch, paid.len()).await?.iter().zip(1..=BALANCE) {
        ensure!(event.value().context("a put")?[..] == *sum.to_string().as_bytes(), "{event:?} instead of {sum}");
    }
    Ok(())
}

async fn invalid_adds_are_rejected(site: &Site) -> Result<()> {
    let mut node = raw::kv(&site.cluster.node(1).address()).await?;
    let with = |add| WriteOperation { operation: Some(Operation::Add(AddOperation { key: "n".into(), ..add })) };
    let delete = WriteOperation { operation: Some(Operation::Delete(DeleteOperation { key: "n".into() })) };
    let expiry = Some(Expiry { when: Some(When::LeaseMs(5000)) });
    for (operations, reason) in [
        (vec![add("m", 1), with(AddOperation { min: Some(1), max: Some(0), ..Default::default() })], "above max (0)"),
        (vec![with(AddOperation { expiry, ..Default::default() })], "operations[0].add.expiry.lease_ms"),
        (vec![add("lease:0000000000000001", 1)], "names a lease"),
        (vec![add("", 1)], "operations[0].add.key"),
        (vec![delete, add("n", 1)], "follows a put, delete or expire"),
        (vec![add("n", 1); BATCH_ADDS_MAX + 1], "65 adds; at most 64"),
    ] {
        let request = BatchWriteRequest { header: raw::header(), conditions: Vec::new(), operations };
        expect_refusal(node.batch_write(request).await, reason)?;
    }
    let request = TransactRequest { header: raw::header(), otherwise: vec![add("n", 1)], ..Default::default() };
    expect_refusal(node.transact(request).await, "otherwise[0].add")?;
    ensure!(content(&site.client.keyspace("default"), "").await?.is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn payments_share_log_entries_even_among_duplicates() -> Result<()> {
    const PAYMENTS: usize = 300;
    let site = Site::start(settings().nodes(1)).await?;
    let keyspace = site.keyspace("ledger", "--range").await?;
    keyspace.put("a", "1000").await?;
    let mut admin = site.cluster.admin().await?;
    let shard = admin.shard_ids("ledger").await?.pop().context("a shard")?;
    // New payments, then old ones alternating with new ones, then each new one twice.
    let loads: [fn(usize) -> usize; 3] = [|n| 2 * n, |n| n, |n| 2 * PAYMENTS + n / 2];
    for id in loads {
        let before = admin.shard(shard).await?.replicas.first().context("a replica")?.last_index;
        try_join_all((0..PAYMENTS).map(|number| transfer(&keyspace, id(number), 1).into_future())).await?;
        let entries = admin.shard(shard).await?.replicas.first().context("a replica")?.last_index - before;
        ensure!((1..=PAYMENTS as u64 / 5).contains(&entries), "{PAYMENTS} payments took {entries} entries");
    }
    ensure!(keyspace.get("z").await?.is_some_and(|entry| entry.value == (2 * PAYMENTS).to_string()));
    site.cluster.finish().await
}
