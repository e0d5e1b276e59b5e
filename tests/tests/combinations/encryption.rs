//! Encryption is transparent to transactions, watches, exports, imports and Redis values, also across key rotations. No
//! file of a node contains plaintext.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use kv_client::{BatchResult, Keyspace, Reply};
use kv_proto::limits::{BATCH_BYTES_MAX, VALUE_BYTES_MAX};
use kv_tests::cluster::settings::Settings;
use kv_tier::{HANG_TIMEOUT, choose};
use serde_json::json;
use tokio::time::timeout;

use super::site::{SECRET, Site, content, execute, expect_list, keys, large_list, refusal, report};

#[tokio::test(flavor = "multi_thread")]
async fn encryption_is_invisible_to_transactions_watches_exports_and_redis() -> Result<()> {
    let site = Site::start(Settings::default().secure().nodes(1).shards(1)).await?;
    site.run("tenant create acme --sealed").await?;
    let keyspace = site.keyspace("safe", "--tenant acme --shards 3 --retention 1h").await?;
    report([
        conditions_compare_plaintext(&site, &keyspace).await.context("transactions"),
        watches_deliver_plaintext(&site, &keyspace).await.context("watches"),
        exports_hold_plaintext(&site, &keyspace).await.context("export and import"),
        redis_values_survive_a_rotation(&site).await.context("Redis"),
        site.has_no_plaintext().await,
        bulk_writes_leave_room_for_encryption(&site).await.context("bulk writes"),
    ])?;

    site.run("tenant erase acme --confirm acme").await?;
    site.refuses(None, "-k safe export -", "erased").await?;
    let refused = refusal(execute(&site.client.redis(2), "LLEN list").await)?;
    ensure!(refused.contains("erased"), "{refused}");
    // No later check could read the erased keyspaces either.
    let report = kv_tests::clients::kvctl::kvctl(&site.cluster.endpoints(), &["doctor", "-o", "json"]).await?.stdout;
    let report: serde_json::Value = serde_json::from_str(&report)?;
    for finding in report["findings"].as_array().context("no findings")? {
        let text = finding["what"].as_str().unwrap_or_default();
        ensure!(
            !text.contains("erased") && (finding["problem"] != "restores-unchecked" || !text.contains("safe")),
            "{report}"
        );
    }
    site.cluster.finish().await
}

async fn conditions_compare_plaintext(site: &Site, keyspace: &Keyspace) -> Result<()> {
    let (all, new) = (keys("txn/"), format!("{SECRET} new"));
    all.iter().fold(keyspace.batch(), |batch, key| batch.put(key, SECRET)).await?;
    site.run("tenant rotate acme").await?;
    let replace = || all.iter().fold(keyspace.batch(), |batch, key| batch.require_value(key, SECRET).put(key, &new));
    ensure!(replace().await?.applied(), "conditions fail on values encrypted with the previous key");
    let again = replace().await?;
    ensure!(matches!(&again, BatchResult::Refused { current: Some(entry), .. } if entry.value == new), "{again:?}");

    let otherwise = all.iter().fold(keyspace.batch(), |batch, key| batch.put(key, SECRET));
    ensure!(!replace().otherwise(otherwise).await?.succeeded);
    let found = content(keyspace, "txn/").await?;
    ensure!(found.len() == all.len() && found.values().all(|value| value == SECRET), "{found:?}");
    Ok(())
}

async fn watches_deliver_plaintext(site: &Site, keyspace: &Keyspace) -> Result<()> {
    keyspace.put("watched", SECRET).await?;
    let mut watch = keyspace.watch().key("watched").previous().await?;
    site.run("tenant rotate acme").await?;
    keyspace.put("watched", "").await?;
    keyspace.delete("watched").await?;
    for expected in [(Some(SECRET), Some("")), (Some(""), None)] {
        let commit = timeout(HANG_TIMEOUT, watch.try_next()).await??.context("the watch has ended")?;
        let ([previous], [event]) = (commit.previous.as_slice(), commit.events.as_slice()) else {
            anyhow::bail!("expected exactly one event: {commit:?}");
        };
        let found = (previous.as_ref().map(|entry| &*entry.value), event.value().map(|value| &**value));
        ensure!(found == (expected.0.map(str::as_bytes), expected.1.map(str::as_bytes)), "{commit:?}");
    }
    Ok(())
}

async fn exports_hold_plaintext(site: &Site, keyspace: &Keyspace) -> Result<()> {
    let (copy, file) = (site.keyspace("copy", "--tenant acme --shards 2").await?, site.path("safe.jsonl"));
    keys("file/").iter().fold(keyspace.batch(), |batch, key| batch.put(key, SECRET)).put("file/empty", "").await?;
    site.run(&format!("-k safe export {file} --prefix file/")).await?;
    ensure!(fs::read_to_string(&file)?.contains(SECRET), "the export holds ciphertext");
    site.run(&format!("-k copy import {file}")).await?;
    ensure!(content(&copy, "").await? == content(keyspace, "file/").await?, "the copy differs");

    fs::write(&file, json!({ "key": "largest", "value": "x".repeat(VALUE_BYTES_MAX) }).to_string())?;
    site.refuses(None, &format!("-k copy import {file}"), "encrypted").await
}

async fn redis_values_survive_a_rotation(site: &Site) -> Result<()> {
    site.keyspace("redis2", "--tenant acme --shards 2").await?;
    let (redis, file) = (site.client.redis(2), site.path("redis2.jsonl"));
    let mut elements = large_list(&redis, "list").await?;
    site.run("tenant rotate acme").await?;
    execute(&redis, &format!("RPUSH list {SECRET}")).await?;
    elements.push(Reply::Bulk(SECRET.into()));
    expect_list(&redis, "list", &elements).await?;

    // Field names, scripts and the replies that are kept for retries are stored too.
    execute(&redis, &format!("HSET hash {SECRET} x")).await?;
    let script = format!("redis.call('SET',KEYS[1],'{SECRET}');return(redis.call('GET',KEYS[1]))");
    ensure!(execute(&redis, &format!("EVAL {script} 1 string")).await? == Reply::Bulk(SECRET.into()));

    execute(&redis, "RENAME list renamed").await?;
    site.run(&format!("-k redis2 export {file} --prefix renamed")).await?;
    site.run(&format!("-k redis2 import {file} --prefix copy:")).await?;
    expect_list(&redis, "copy:renamed", &elements).await
}

/// Encryption lengthens each value, and the limit of a request applies to the result.
async fn bulk_writes_leave_room_for_encryption(site: &Site) -> Result<()> {
    const BYTES: usize = 8192;
    let keyspace = site.keyspace("bulk", "--tenant acme --shards 1").await?;
    let count = choose(1, 10) * BATCH_BYTES_MAX / BYTES + 1;
    // Entries of exactly `BYTES` fill a request to its last byte.
    let batch = |count: usize| {
        (0..count).fold(keyspace.batch(), |batch, key| batch.put(format!("{key:08}"), vec![0; BYTES - 8]))
    };
    let refused = refusal(batch(BATCH_BYTES_MAX / BYTES).await)?;
    ensure!(refused.contains("at most"), "{refused}");
    for part in batch(count).spread().await? {
        part.result?;
    }
    Ok(())
}
