//! Distributed locks: mutual exclusion across a failover, increasing fencing tokens, shared locks and semaphores.
//!
//! A holder that has lost its lock cannot make a write that the lock guards.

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

/// The TTL of a paused holder's lock: long enough for other clients to see it held before it expires. A new leader
/// expires no lease sooner than this.
const LEASE: Duration = Duration::from_secs(5);

/// Claims a lock that its holder must not lose: with the default TTL in the long tier, and one that outlasts any stall
/// in the gate.
fn lasting_lock(client: &Client, name: &str) -> LockRequest {
    client.lock(name).ttl(Duration::from_secs(choose(3600, 10)))
}

/// Increments a number with a read, a pause and a write that the lock guards. Returns the lock's fencing token.
async fn count(client: &Client, lock: &Lock) -> Result<u64> {
    let before: u64 = match client.get("number").await? {
        Some(entry) => std::str::from_utf8(&entry.value)?.parse()?,
        None => 0,
    };
    tokio::time::sleep(Duration::from_millis(5)).await;
    let written = lock.guard(client.batch()).put("number", (before + 1).to_string()).await?;
    ensure!(written.applied(), "the holder's guarded write was refused");
    Ok(lock.token().0)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_has_one_holder_at_a_time_across_a_leader_crash() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(2)).await?;
    let client = cluster.client().await?;
    let mut workers = JoinSet::new();
    for worker in 0..WORKERS {
        let client = client.clone();
        workers.spawn(async move {
            let mut tokens = Vec::new();
            for _ in 0..TURNS {
                let lock = lasting_lock(&client, "number").owner(format!("worker {worker}")).await?;
                tokens.push(count(&client, &lock).await?);
                lock.release().await?;
            }
            Ok::<_, anyhow::Error>(tokens)
        });
    }
    wait::until("the first increment", HANG_TIMEOUT, || async {
        client.get("number").await?.context("the number is missing")
    })
    .await?;
    cluster.node_mut(1).kill().await?;
    let mut tokens = Vec::new();
    while let Some(own) = workers.join_next().await {
        let own = own??;
        ensure!(own.is_sorted(), "the fencing tokens do not increase: {own:?}");
        tokens.extend(own);
    }
    let number = client.get("number").await?.context("the number is missing")?;
    ensure!(number.value == (WORKERS * TURNS).to_string(), "{:?}", number.value);
    ensure!(client.lock("number").claims().await?.is_empty());
    cluster.start_missing().await?;
    cluster.finish().await
}

/// The holder's runtime runs only inside `block_on`. In between, the holder neither renews its claim nor learns that it
/// has lost the lock.
#[test]
fn a_holder_paused_beyond_its_lease_cannot_make_guarded_writes() -> Result<()> {
    let runtime = || tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let (others, paused) = (runtime()?, tokio::runtime::Builder::new_current_thread().enable_all().build()?);
    let cluster = others.block_on(Cluster::of_three())?;
    let endpoints = cluster.endpoints();
    let connect = || Client::builder().endpoints(endpoints.clone()).timeout(HANG_TIMEOUT).connect();
    let client = paused.block_on(connect())?;
    // On a slow machine a claim may end before its owner has seen that it holds the lock.
    let (requested_at, old) = paused.block_on(wait::until("the lock to be held", HANG_TIMEOUT, || async {
        let requested_at = Instant::now();
        Ok((requested_at, client.lock("job").ttl(LEASE).owner("old").await?))
    }))?;
    others.block_on(async {
        let client = connect().await?;
        let claims = client.lock("job").claims().await?;
        let is_refused = lasting_lock(&client, "job").within(Duration::from_millis(200)).await?.is_none();
        // On a slow machine, the lease may already have expired.
        if kv_tier::is_long() || requested_at.elapsed() < LEASE {
            ensure!(claims.len() == 1 && claims.iter().all(|claim| claim.holds && claim.owner == "old"), "{claims:?}");
            ensure!(is_refused, "a second client acquired the held lock");
        }
        let new = lasting_lock(&client, "job").await?;
        ensure!(new.token() > old.token());
        ensure!(new.guard(client.batch()).put("result", "new").await?.applied());
        Ok(())
    })?;
    paused.block_on(async {
        ensure!(!old.is_held());
        let late = old.guard(client.batch()).put("result", "old").put("elsewhere", "old").await?;
        ensure!(!late.applied(), "the former holder's guarded write was applied");
        old.lost().await;
        let result = client.get("result").await?.context("the result is missing")?;
        ensure!(result.value == "new");
        Ok(())
    })?;
    others.block_on(cluster.finish())
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_locks_exclude_exclusive_holders_and_semaphores_limit_their_holders() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let client = cluster.client().await?;
    let soon = Duration::from_millis(300);
    let first = lasting_lock(&client, "a").shared().await?;
    let second =
        lasting_lock(&client, "a").shared().within(soon).await?.context("a second shared holder was refused")?;
    ensure!(lasting_lock(&client, "a").within(soon).await?.is_none());
    drop(first);
    second.release().await?;
    let alone = lasting_lock(&client, "a").await?;
    ensure!(lasting_lock(&client, "a").shared().within(soon).await?.is_none());
    alone.release().await?;
    let permits = [lasting_lock(&client, "b").among(2).await?, lasting_lock(&client, "b").among(2).await?];
    ensure!(lasting_lock(&client, "b").among(2).within(soon).await?.is_none(), "a third holder got one of two permits");
    drop(permits);
    ensure!(lasting_lock(&client, "b").among(2).within(limit(Duration::from_secs(5))).await?.is_some());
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
