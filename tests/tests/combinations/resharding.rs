//! Splits and merges preserve TTLs, leases, Redis values, encryption, permissions and the snapshot of a running export.
//! Range deletions and watches do not block merges for longer than necessary.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::{Keyspace, Redis, Reply};
use kv_tests::cluster::settings::Settings;
use kv_tests::{gate, wait};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};

use super::site::{
    HOUR, SECRET, SNAPSHOT_PREVENTS_MERGE, Site, await_deleted, content, execute, expect_events, expect_list, keys,
    large_list, refusal,
};

/// Each shard has one replica, so requests, watches and merged keys cross nodes.
#[tokio::test(flavor = "multi_thread")]
async fn splits_and_merges_preserve_encrypted_ttls_leases_and_lists_of_a_limited_role() -> Result<()> {
    let site = Site::start(Settings::default().secure().shards(1)).await?;
    site.run("tenant create acme --sealed").await?;
    site.keyspace("redis1", "--tenant acme --shards 2 --replicas 1").await?;
    let user = site.user("app", "redis1", &["read,write:redis1:app/"]).await?;
    let (keyspace, redis) = (user.client.keyspace("redis1"), user.client.redis(1));

    let (timed, brief) = (keys("app/timed/"), keys("app/brief/"));
    let mut puts = keyspace.watch().prefix("app/timed/").await?;
    let mut expiries = keyspace.watch().prefix("app/brief/").only_deletes().await?;
    timed.iter().fold(keyspace.batch(), |batch, key| batch.put_for(key, SECRET, HOUR)).await?;
    expect_events(&mut puts, &timed, Some(SECRET)).await?;
    let times = expiry_times(&keyspace, &timed).await?;
    let mut leases = Vec::new();
    for prefix in ["app/split/", "app/merged/"] {
        let lease = keyspace.lease(HOUR).grant().await?;
        keys(prefix).iter().fold(keyspace.batch(), |batch, key| batch.put_leased(key, SECRET, lease)).await?;
        leases.push((lease, prefix));
    }
    let elements = large_list(&redis, "app/list").await?;
    // The keys expire one after the other: before, during and after the splits and merges.
    let ttls = (1..).map(|number| Duration::from_secs(8) * number / brief.len() as u32);
    brief.iter().zip(ttls).fold(keyspace.batch(), |batch, (key, ttl)| batch.put_for(key, SECRET, ttl)).await?;

    let is_done = AtomicBool::new(false);
    let reshard = async {
        for (step, (lease, prefix)) in leases.iter().enumerate() {
            if step == 0 {
                site.split_all("redis1").await?
            } else {
                site.merge_all("redis1").await?
            }
            ensure!(expiry_times(&keyspace, &timed).await? == times, "{prefix}: expiry times have changed");
            ensure!(keyspace.renew_lease(*lease).await? == Some(HOUR), "{prefix}: the lease has ended");
            let attached = content(&keyspace, prefix).await?;
            ensure!(attached.len() == timed.len() && attached.values().all(|value| value == SECRET), "{attached:?}");
            ensure!(keyspace.revoke_lease(*lease).await?);
            await_deleted(&keyspace, prefix).await?;
            ensure!(refusal(keyspace.get("other").await)?.contains("may not read"));
        }
        is_done.store(true, Ordering::Relaxed);
        anyhow::Ok(())
    };
    let ((), (), elements) =
        tokio::try_join!(reshard, expect_events(&mut expiries, &brief, None), push_until(&redis, elements, &is_done))?;
    expect_list(&redis, "app/list", &elements).await?;
    let rewritten = format!("{SECRET} again");
    timed.iter().fold(keyspace.batch(), |batch, key| batch.put(key, &rewritten)).await?;
    expect_events(&mut puts, &timed, Some(&rewritten)).await?;
    site.has_no_plaintext().await?;
    site.cluster.finish().await
}

async fn expiry_times(keyspace: &Keyspace, keys: &[String]) -> Result<Vec<u64>> {
    let entries = keyspace.batch_get(keys).in_full().await?.into_iter();
    entries.map(|entry| entry.map(|entry| entry.expires_ms).filter(|at| *at != 0).context("a TTL is lost")).collect()
}

/// Appends to the list until `is_done`. Returns all elements that it must have.
async fn push_until(redis: &Redis, mut elements: Vec<Reply>, is_done: &AtomicBool) -> Result<Vec<Reply>> {
    while !is_done.load(Ordering::Relaxed) {
        let element = format!("{SECRET}{}", elements.len());
        let length = execute(redis, &format!("RPUSH app/list {element}")).await?;
        elements.push(Reply::Bulk(element.into()));
        ensure!(length == Reply::Integer(elements.len().try_into()?), "{length:?} after {} pushes", elements.len());
        gate::throttle().await;
    }
    Ok(elements)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_is_one_snapshot_across_transactions_splits_and_merges() -> Result<()> {
    let site = Site::start(Settings::default().nodes(1).shards(4)).await?;
    let all = [keys("a/"), keys("b/"), keys("c/")].concat();
    let old = "old ".repeat(4000);
    for part in all.iter().fold(site.client.batch(), |batch, key| batch.put(key, &old)).spread().await? {
        part.result?;
    }

    // The first shard's keys fill the pipe, so the export waits with the last shards unread.
    let mut export = site.command(None, "export -")?.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let mut lines = BufReader::new(export.stdout.take().context("the standard output of kvctl")?).lines();
    let mut next = lines.next_line().await?;
    let overwrite = |value: &'static str| all.iter().fold(site.client.batch(), |batch, key| batch.put(key, value));
    site.split_all("default").await?;
    overwrite("after the splits").put("added", "x").await?;
    let mut admin = site.cluster.admin().await?;
    let shards = admin.shard_ids("default").await?;
    for first_half in shards.iter().step_by(2) {
        admin.merge_and_wait(*first_half).await?;
    }
    // Each of the original shards pinned the snapshot at a different timestamp.
    if let Err(refused) = admin.merge_and_wait(*shards.get(4).context("the third original shard")?).await {
        ensure!(refused.to_string().contains(SNAPSHOT_PREVENTS_MERGE), "{refused:#}");
    }
    overwrite("after the merges").delete("c/000").await?;
    ensure!(export.try_wait()?.is_none(), "the export ended before the shards changed");

    let mut exported = BTreeSet::new();
    while let Some(line) = next {
        let entry: Value = serde_json::from_str(&line)?;
        let key = entry.get("key").and_then(Value::as_str).context("a key")?;
        ensure!(entry.get("value").is_some_and(|value| *value == old), "{key} is newer than the snapshot");
        ensure!(exported.insert(key.to_owned()), "{key} is exported twice");
        next = lines.next_line().await?;
    }
    ensure!(export.wait().await?.success());
    ensure!(exported == BTreeSet::from_iter(all), "keys are missing: {exported:?}");
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_deletion_does_not_delay_merges() -> Result<()> {
    let site = Site::start(Settings::default().nodes(1).shards(2)).await?;
    keys("a/").iter().fold(site.client.batch(), |batch, key| batch.put(key, "1")).await?;
    site.run("del --prefix a/ --yes").await?;
    let mut admin = site.cluster.admin().await?;
    let first = *admin.shard_ids("default").await?.first().context("a shard")?;
    admin.merge_and_wait(first).await?;
    Ok(())
}

/// Only the long tier waits for pins to expire.
#[tokio::test(flavor = "multi_thread")]
async fn a_listing_watch_pins_its_snapshot_only_until_it_has_caught_up() -> Result<()> {
    const LONGER_THAN_A_PIN: Duration = Duration::from_secs(50);
    let site = Site::start(Settings::default().nodes(1).shards(4)).await?;
    let all = [keys("a/"), keys("b/"), keys("c/")].concat();
    let old = "old".repeat(5000);
    for part in all.iter().fold(site.client.batch(), |batch, key| batch.put(key, &old)).spread().await? {
        part.result?;
    }

    // The listing fills the pipe and waits.
    let mut watch = site.command(None, "watch --list")?.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let mut lines = BufReader::new(watch.stdout.take().context("the standard output of kvctl")?).lines();
    lines.next_line().await?;
    tokio::time::sleep(kv_tier::choose(Duration::ZERO, LONGER_THAN_A_PIN)).await;
    all.iter().fold(site.client.batch(), |batch, key| batch.put(key, "new")).await?;
    for number in 1..2 * all.len() {
        let line = lines.next_line().await?.context("the watch ended")?;
        ensure!(line.ends_with("new") == (number >= all.len()), "line {number} has the wrong value");
    }

    if kv_tier::is_long() {
        let first = *site.cluster.admin().await?.shard_ids("default").await?.first().context("a shard")?;
        let merge = || async { site.cluster.admin().await?.merge_and_wait(first).await };
        wait::until("a merge", 2 * LONGER_THAN_A_PIN, merge).await?;
    }
    ensure!(watch.try_wait()?.is_none(), "the watch ended");
    Ok(())
}
