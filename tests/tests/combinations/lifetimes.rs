//! TTLs, leases, Redis types, transactions and watches in combination. The last write to a key determines its lifetime,
//! no update is lost between Redis commands and transactions, and watches receive every commit and expiry.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join;
use kv_client::{Keyspace, Redis, Reply, TimeToLive, Transaction};
use kv_tests::cluster::settings::Settings;
use kv_tier::choose;

use super::site::{
    HOUR, Site, await_deleted, content, events, execute, expect_events, expect_list, keys, large_list, report,
};

const SHORTEST_TTL: Duration = Duration::from_millis(1);

#[tokio::test(flavor = "multi_thread")]
async fn ttls_leases_redis_transactions_and_watches_agree() -> Result<()> {
    let site = Site::start(Settings::default().nodes(1)).await?;
    let (plain, database) = (site.client.keyspace("default"), site.keyspace("redis0", "--shards 3").await?);
    let redis = site.client.redis(0);
    report([
        the_last_write_decides_the_lifetime(&plain).await.context("TTLs and leases"),
        transactions_respect_lifetimes(&plain).await.context("transactions with TTLs and leases"),
        watches_see_commits_and_expiries(&plain).await.context("watches with transactions, TTLs and leases"),
        redis_shares_ttls(&database, &redis).await.context("Redis and TTLs"),
        redis_writes_detach_from_leases(&database, &redis).await.context("Redis and leases"),
        redis_and_transactions_lose_no_update(&database, &redis).await.context("Redis and transactions"),
        watches_see_redis_commands(&database, &redis).await.context("Redis and watches"),
    ])?;
    site.cluster.finish().await
}

async fn the_last_write_decides_the_lifetime(keyspace: &Keyspace) -> Result<()> {
    let (ending, lasting) = (keyspace.lease(HOUR).grant().await?, keyspace.lease(HOUR).grant().await?);
    // The hash tag puts the keys in one shard, which deletes all keys of a lease together.
    for key in ["{last}/put", "{last}/expire", "{last}/persist", "{last}/moved", "{last}/witness"] {
        keyspace.put(key, "x").lease(ending).await?;
    }
    keyspace.put("{last}/put", "x").ttl(HOUR).await?;
    ensure!(keyspace.expire("{last}/expire", HOUR).await? && keyspace.persist("{last}/persist").await?);
    keyspace.put("{last}/moved", "x").lease(lasting).await?;
    keyspace.put("{last}/leased", "x").ttl(SHORTEST_TTL).await?;
    keyspace.put("{last}/leased", "x").lease(lasting).await?;

    keyspace.revoke_lease(ending).await?;
    await_deleted(keyspace, "{last}/witness").await?;
    let left = content(keyspace, "{last}/").await?;
    ensure!(left.len() == 5, "a former lease or TTL deleted a key: {left:?}");
    keyspace.revoke_lease(lasting).await?;
    await_deleted(keyspace, "{last}/moved").await?;
    await_deleted(keyspace, "{last}/leased").await
}

async fn transactions_respect_lifetimes(keyspace: &Keyspace) -> Result<()> {
    let (timed, leased) = (keys("txn/timed/"), keys("txn/leased/"));
    let lease = keyspace.lease(HOUR).grant().await?;
    let batch = timed.iter().fold(keyspace.batch(), |batch, key| batch.put_for(key, "x", HOUR));
    let batch = leased.iter().fold(batch, |batch, key| batch.put_leased(key, "x", lease));
    ensure!(batch.require_exists(lease.key()).await?.applied());
    for entry in keyspace.batch_get(&timed).in_full().await? {
        ensure!(entry.as_ref().is_some_and(|entry| entry.expires_ms != 0), "the TTL is lost: {entry:?}");
    }

    let overwrite = || timed.iter().chain(&leased).fold(keyspace.batch(), |batch, key| batch.put(key, "overwritten"));
    let version = keyspace.put("txn/brief", "x").ttl(SHORTEST_TTL).await?;
    await_deleted(keyspace, "txn/brief").await?;
    ensure!(!overwrite().require_version("txn/brief", version).await?.applied(), "an expired key met a condition");
    keyspace.revoke_lease(lease).await?;
    ensure!(!overwrite().require_exists(lease.key()).await?.applied(), "a revoked lease met a condition");
    await_deleted(keyspace, "txn/leased/").await?;
    ensure!(content(keyspace, "txn/timed/").await?.values().all(|value| value == "x"));
    Ok(())
}

async fn watches_see_commits_and_expiries(keyspace: &Keyspace) -> Result<()> {
    let all = keys("watched/");
    let mut watch = keyspace.watch().prefix("watched/").await?;
    let put_all = |value: &'static str| all.iter().fold(keyspace.batch(), |batch, key| batch.put(key, value));
    ensure!(!put_all("refused").require_exists("absent").await?.applied());
    put_all("committed").await?;
    let committed = events(&mut watch, all.len()).await?;
    let version = keyspace.get("watched/000").await?.context("the transaction is applied")?.version;
    ensure!(committed.iter().all(|event| event.version() == version), "{committed:?}");

    // Nothing reads these keys, so the events come from the leaders' own deletions.
    let mut deletions = keyspace.watch().prefix("watched/").only_deletes().await?;
    all.iter().fold(keyspace.batch(), |batch, key| batch.put_for(key, "x", SHORTEST_TTL)).await?;
    expect_events(&mut deletions, &all, None).await.context("expiry")?;

    let lease = keyspace.lease(HOUR).grant().await?;
    let mut of_lease = keyspace.watch().key(lease.key()).await?;
    all.iter().fold(keyspace.batch(), |batch, key| batch.put_leased(key, "x", lease)).await?;
    ensure!(keyspace.renew_lease(lease).await?.is_some() && keyspace.revoke_lease(lease).await?);
    expect_events(&mut deletions, &all, None).await.context("revocation")?;
    ensure!(events(&mut of_lease, 1).await?.iter().all(|event| event.value().is_none()), "a renewal produced an event");
    Ok(())
}

async fn redis_shares_ttls(database: &Keyspace, redis: &Redis) -> Result<()> {
    database.put("counter", "1").ttl(HOUR).await?;
    ensure!(execute(redis, "INCR counter").await? == Reply::Integer(2));
    ensure!(matches!(execute(redis, "TTL counter").await?, Reply::Integer(1..=3600)));

    let mut elements = large_list(redis, "timed").await?;
    ensure!(database.expire("timed", HOUR).await?);
    execute(redis, "RPUSH timed last").await?;
    elements.push(Reply::Bulk("last".into()));
    ensure!(matches!(database.ttl("timed").await?, Some(TimeToLive::Left(_))), "RPUSH removed the TTL");
    expect_list(redis, "timed", &elements).await?;

    ensure!(database.expire("timed", SHORTEST_TTL).await?);
    await_deleted(database, "timed").await?;
    ensure!(execute(redis, "RPUSH timed new").await? == Reply::Integer(1), "expired elements came back");
    ensure!(database.ttl("timed").await? == Some(TimeToLive::Forever));
    Ok(())
}

async fn redis_writes_detach_from_leases(database: &Keyspace, redis: &Redis) -> Result<()> {
    let lease = database.lease(HOUR).grant().await?;
    database.batch().put_leased("{session}/read", "1", lease).put_leased("{session}/written", "1", lease).await?;
    ensure!(execute(redis, "GET {session}/read").await? == Reply::Bulk("1".into()));
    ensure!(execute(redis, "TTL {session}/read").await? == Reply::Integer(-1));
    execute(redis, "INCR {session}/written").await?;
    database.revoke_lease(lease).await?;
    await_deleted(database, "{session}/read").await?;
    ensure!(execute(redis, "GET {session}/read").await? == Reply::Null);
    ensure!(execute(redis, "GET {session}/written").await? == Reply::Bulk("2".into()));
    Ok(())
}

/// Counters in several shards.
const COUNTERS: [&str; 4] = ["count/a", "count/b", "count/c", "count/d"];

async fn increment_all(transaction: Transaction) -> Result<(), kv_client::Error> {
    for key in COUNTERS {
        let count = transaction.get(key).await?.and_then(|entry| String::from_utf8_lossy(&entry.value).parse().ok());
        transaction.put(key, (count.unwrap_or(0_u64) + 1).to_string());
    }
    Ok(())
}

async fn redis_and_transactions_lose_no_update(database: &Keyspace, redis: &Redis) -> Result<()> {
    let rounds: u64 = choose(10, 100);
    let natively = async {
        for _ in 0..rounds {
            database.transaction(increment_all).await?;
        }
        anyhow::Ok(())
    };
    let by_redis = async {
        for _ in 0..rounds {
            let counts = redis.transaction(COUNTERS.map(|key| ["INCR", key])).await?;
            ensure!(
                counts.iter().all(|count| Some(count) == counts.first()),
                "a transaction was partly applied: {counts:?}"
            );
        }
        Ok(())
    };
    try_join(natively, by_redis).await?;
    let counts = content(database, "count/").await?;
    ensure!(counts.len() == 4 && counts.values().all(|count| *count == (2 * rounds).to_string()), "{counts:?}");
    Ok(())
}

async fn watches_see_redis_commands(database: &Keyspace, redis: &Redis) -> Result<()> {
    let mut watch = database.watch().prefix("seen/").await?;
    execute(redis, "SET seen/string text").await?;
    expect_events(&mut watch, &["seen/string".to_owned()], Some("text")).await?;
    large_list(redis, "seen/list").await?;
    // LSET changes one page and neither the length nor the structure of the list.
    execute(redis, &format!("LSET seen/list 200 {}", "x".repeat(100))).await?;
    execute(redis, "DEL seen/list").await?;
    let seen = events(&mut watch, 3).await?;
    let are_puts: Vec<bool> = seen.iter().map(|event| event.value().is_some()).collect();
    ensure!(are_puts == [true, true, false] && seen.iter().all(|event| event.key() == "seen/list"), "{seen:?}");
    Ok(())
}
