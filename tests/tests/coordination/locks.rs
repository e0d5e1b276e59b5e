//! Locks are held in turn, and whoever lost one writes nothing that it guards.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use kv_client::{Client, Lock, LockRequest};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose, limit};
use tokio::task::JoinSet;

const WORKERS: u64 = 8;
const TURNS: u64 = 5;

/// For whoever died to be missed, and for others to see it hold the lock before that. A new leader ends no lease sooner.
const LEASE: Duration = Duration::from_secs(5);

/// Claims a lock that its holder must not lose: with the default TTL in the long tier, and one that outlasts any stall in the gate.
fn lasting(client: &Client, name: &str) -> LockRequest {
    client.lock(name).ttl(Duration::from_secs(choose(3600, 10)))
}

/// Reads a number, takes its time, and writes the next one under the lock; the token it had.
async fn count(client: &Client, lock: &Lock) -> Result<u64> {
    let before: u64 = match client.get("number").await? {
        Some(entry) => std::str::from_utf8(&entry.value)?.parse()?,
        None => 0,
    };
    tokio::time::sleep(Duration::from_millis(5)).await;
    let written = lock.guard(client.batch()).put("number", (before + 1).to_string()).await?;
    ensure!(written.applied(), "the lock is held");
    Ok(lock.token().0)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_is_held_by_one_at_a_time_also_while_its_leader_is_killed() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(2)).await?;
    let client = cluster.client().await?;
    let mut workers = JoinSet::new();
    for worker in 0..WORKERS {
        let client = client.clone();
        workers.spawn(async move {
            let mut tokens = Vec::new();
            for _ in 0..TURNS {
                let lock = lasting(&client, "number").owner(format!("worker {worker}")).await?;
                tokens.push(count(&client, &lock).await?);
                lock.release().await?;
            }
            Ok::<_, anyhow::Error>(tokens)
        });
    }
    wait::until("the first turn", HANG_TIMEOUT, || async { client.get("number").await?.context("nobody has counted") })
        .await?;
    cluster.node_mut(1).kill().await?;
    let mut tokens = Vec::new();
    while let Some(own) = workers.join_next().await {
        let own = own??;
        ensure!(own.is_sorted(), "later turns have higher tokens: {own:?}");
        tokens.extend(own);
    }
    let number = client.get("number").await?.context("it was written")?;
    ensure!(number.value == (WORKERS * TURNS).to_string(), "{:?}", number.value);
    ensure!(client.lock("number").claims().await?.is_empty());
    cluster.start_missing().await?;
    cluster.finish().await
}

/// The holder's process stands still: neither does it renew its claim nor know that it lost it.
#[test]
fn whoever_is_paused_beyond_its_lease_writes_nothing_that_the_lock_guards() -> Result<()> {
    let runtime = || tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let (others, paused) = (runtime()?, tokio::runtime::Builder::new_current_thread().enable_all().build()?);
    let cluster = others.block_on(Cluster::of_three())?;
    let endpoints = cluster.endpoints();
    let connect = || Client::builder().endpoints(endpoints.clone()).timeout(HANG_TIMEOUT).connect();
    let client = paused.block_on(connect())?;
    // On a slow machine a claim may end before its owner has seen that it holds the lock.
    let (asked, old) = paused.block_on(wait::until("the lock to be held", HANG_TIMEOUT, || async {
        let asked = Instant::now();
        Ok((asked, client.lock("job").ttl(LEASE).owner("old").await?))
    }))?;
    others.block_on(async {
        let client = connect().await?;
        let claims = client.lock("job").claims().await?;
        let is_refused = lasting(&client, "job").within(Duration::from_millis(200)).await?.is_none();
        // On a slow machine the lease may be over already.
        if kv_tier::is_long() || asked.elapsed() < LEASE {
            ensure!(claims.len() == 1 && claims.iter().all(|claim| claim.holds && claim.owner == "old"), "{claims:?}");
            ensure!(is_refused, "the other one holds it");
        }
        let new = lasting(&client, "job").await?;
        ensure!(new.token() > old.token());
        ensure!(new.guard(client.batch()).put("result", "new").await?.applied());
        Ok(())
    })?;
    paused.block_on(async {
        ensure!(!old.is_held());
        let late = old.guard(client.batch()).put("result", "old").put("elsewhere", "old").await?;
        ensure!(!late.applied(), "it comes too late");
        old.lost().await;
        let result = client.get("result").await?.context("it was written")?;
        ensure!(result.value == "new");
        Ok(())
    })?;
    others.block_on(cluster.finish())
}

#[tokio::test(flavor = "multi_thread")]
async fn some_share_a_lock_and_an_exclusive_one_waits_for_all() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let client = cluster.client().await?;
    let soon = Duration::from_millis(300);
    let first = lasting(&client, "a").shared().await?;
    let second = lasting(&client, "a").shared().within(soon).await?.context("it is shared")?;
    ensure!(lasting(&client, "a").within(soon).await?.is_none());
    drop(first);
    second.release().await?;
    let alone = lasting(&client, "a").await?;
    ensure!(lasting(&client, "a").shared().within(soon).await?.is_none());
    alone.release().await?;
    let places = [lasting(&client, "b").among(2).await?, lasting(&client, "b").among(2).await?];
    ensure!(lasting(&client, "b").among(2).within(soon).await?.is_none(), "two have a place");
    drop(places);
    ensure!(lasting(&client, "b").among(2).within(limit(Duration::from_secs(5))).await?.is_some());
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_cannot_be_run_leaves_no_lock_behind() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1)).await?;
    kv_tests::clients::kvctl::expect(&cluster.endpoints(), &["lock", "job", "--", "/no/such/program"], 6).await?;
    let claims = cluster.client().await?.lock("job").claims().await?;
    ensure!(claims.is_empty(), "{claims:?}");
    cluster.finish().await
}
