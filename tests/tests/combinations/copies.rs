//! Backups and exports omit leases and locks, restores and imports do not affect their holders, and watches receive the
//! writes of an import.

use anyhow::{Context as _, Result, ensure};
use kv_client::TimeToLive;
use kv_tests::cluster::settings::Settings;

use super::site::{HOUR, Site, content, expect_events, keys, report};

#[tokio::test(flavor = "multi_thread")]
async fn restores_and_imports_neither_recreate_leases_nor_release_locks() -> Result<()> {
    let site = Site::start(Settings::default().nodes(1).shards(1)).await?;
    report([
        backups_leave_out_attached_keys(&site).await.context("backups and leases"),
        exports_leave_out_leases(&site).await.context("exports and leases"),
        watches_see_imports(&site).await.context("imports and watches"),
    ])?;
    site.cluster.finish().await
}

async fn backups_leave_out_attached_keys(site: &Site) -> Result<()> {
    let keyspace = site.keyspace("sessions", "--shards 2 --retention 1h").await?;
    let target = site.path("backups");
    let lease = keyspace.lease(HOUR).grant().await?;
    let lock = keyspace.lock("report").ttl(HOUR).await?;
    keyspace.batch().put("key/attached later", "x").put_leased("key/detached later", "x", lease).await?;
    site.run(&format!("backup create {target} --only sessions")).await?;
    keyspace.batch().put_leased("key/attached later", "x", lease).put("key/detached later", "x").await?;
    site.run(&format!("backup create {target} --only sessions --incremental")).await?;

    site.run(&format!("backup restore {target} --only sessions --rename sessions=restored")).await?;
    let restored = content(&site.client.keyspace("restored"), "key/").await?;
    ensure!(restored.keys().eq(["key/detached later"]), "{restored:?}");

    site.run(&format!("backup restore {target} --only sessions --overwrite")).await?;
    ensure!(lock.guard(keyspace.batch()).put("guarded", "x").await?.applied(), "the restore released the lock");
    ensure!(keyspace.renew_lease(lease).await? == Some(HOUR));
    Ok(lock.release().await?)
}

async fn exports_leave_out_leases(site: &Site) -> Result<()> {
    let (keyspace, copy) = (site.keyspace("jobs", "--shards 2").await?, site.keyspace("copy", "--shards 1").await?);
    let file = site.path("jobs.jsonl");
    let lease = keyspace.lease(HOUR).grant().await?;
    let lock = keyspace.lock("report").ttl(HOUR).await?;
    keyspace.put("attached", "x").lease(lease).await?;
    site.run(&format!("-k jobs export {file}")).await?;

    site.run(&format!("-k copy import {file}")).await?;
    ensure!(copy.lock("report").claims().await?.is_empty(), "the imported lock is held by a client of the original");
    ensure!(copy.get(lease.key()).await?.is_none(), "a lease was imported");
    ensure!(copy.ttl("attached").await? == Some(TimeToLive::Forever));

    site.run(&format!("-k jobs import {file}")).await?;
    ensure!(lock.guard(keyspace.batch()).put("guarded", "x").await?.applied(), "the import released the lock");
    Ok(lock.release().await?)
}

async fn watches_see_imports(site: &Site) -> Result<()> {
    let (keyspace, all, file) = (site.keyspace("watched", "--shards 3").await?, keys("key/"), site.path("keys.csv"));
    let rows: String = all.iter().map(|key| format!("{key},imported\n")).collect();
    std::fs::write(&file, format!("key,value\n{rows}"))?;
    let mut watch = keyspace.watch().await?;
    site.run(&format!("-k watched import {file}")).await?;
    expect_events(&mut watch, &all, Some("imported")).await?;

    // None of these writes anything, so the next events are those of the batch, which has a key in each shard.
    site.run(&format!("-k watched import {file} --dry-run")).await?;
    site.run(&format!("-k watched import {file} --if-absent")).await?;
    site.run("-k watched export -").await?;
    all.iter().fold(keyspace.batch(), |batch, key| batch.put(key, "last")).await?;
    expect_events(&mut watch, &all, Some("last")).await
}
