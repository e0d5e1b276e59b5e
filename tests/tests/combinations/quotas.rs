//! A tenant at its space quota can do everything except add data. A rate limit counts a Redis command once, and slows
//! restores and imports without failing them.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use futures::future::join_all;
use kv_client::latest::access::ListTenantsRequest;
use kv_client::{Keyspace, Reply};
use kv_proto::redis_rows::Sort;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose};

use super::site::{HOUR, Site, User, content, execute, expect_events, expect_list, keys, large_list, refusal, report};

/// Encrypted values do not compress, so this is also their size on disk.
const VALUE_BYTES: usize = 40_000;

/// Shorter than the retry delay that a tenant at its quota receives, so the client returns the error immediately.
const NO_RETRY: Duration = Duration::from_secs(8);

const FULL: &str = "space of tenant";

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_at_its_space_quota_can_do_everything_but_add_data() -> Result<()> {
    let settings = Settings::default().secure().nodes(1).shards(1).line("flush_interval = \"500ms\"");
    let site = Site::start(settings).await?;
    site.run("tenant create acme --sealed --bytes 1GiB").await?;
    site.keyspace("files", "--tenant acme --shards 2").await?;
    let database = site.keyspace("redis3", "--tenant acme --shards 1").await?;
    let user = site.user("app", "files", &["read,write:files:app/"]).await?;
    let (files, all) = (user.client.keyspace("files"), keys("app/"));
    let lease = files.lease(HOUR).grant().await?;
    let elements = large_list(&site.client.redis(3), "list").await?;
    for key in &all {
        files.put(key, vec![0; VALUE_BYTES]).await?;
    }
    let written = (all.len() * VALUE_BYTES) as u64;
    let is_counted_once = |used| (written * 2 / 3..written * 3 / 2).contains(&used);
    await_usage(&site, "the values to be counted", is_counted_once).await?;
    site.run(&format!("tenant update acme --bytes {}", written / 3)).await?;

    report([
        a_role_cannot_add_data(&site, &user).await.context("limited roles and transactions"),
        copies_can_be_made(&site).await.context("backups and exports"),
        redis_values_can_shrink(&site, &database, &elements).await.context("Redis"),
    ])?;
    ensure!(files.renew_lease(lease).await? == Some(HOUR), "a lease cannot be renewed");
    site.merge_all("files").await?;
    await_usage(&site, "merged shards to be counted once", is_counted_once).await?;
    site.split_all("files").await?;
    await_usage(&site, "split shards to be counted once", is_counted_once).await?;

    // The halves of a split share their files, which have to be compacted for both.
    let mut watch = files.watch().prefix("app/").await?;
    ensure!(all.iter().fold(files.batch(), |batch, key| batch.require_exists(key).delete(key)).await?.applied());
    expect_events(&mut watch, &all, None).await?;
    await_usage(&site, "the space to be freed", |used| used < written / 3).await?;
    files.put("app/new", "x").await?;
    site.cluster.finish().await
}

async fn await_usage(site: &Site, what: &str, is_expected: impl Fn(u64) -> bool) -> Result<()> {
    wait::until(what, HANG_TIMEOUT, || async {
        let tenants = site.client.admin().latest().list_tenants(ListTenantsRequest {}).await?.tenants;
        let used = tenants.first().context("a tenant")?.used_bytes;
        ensure!(is_expected(used), "{used} bytes are used");
        Ok(())
    })
    .await
}

async fn a_role_cannot_add_data(site: &Site, user: &User) -> Result<()> {
    let (files, all) = (user.client.keyspace("files"), keys("app/"));
    let delete_all = || all.iter().fold(files.batch().timeout(NO_RETRY), |batch, key| batch.delete(key));
    for refused in [
        refusal(files.put("app/new", "x").timeout(NO_RETRY).await)?,
        refusal(delete_all().put("app/new", "x").await)?,
        refusal(delete_all().require_exists("app/absent").otherwise(files.batch().put("app/new", "x")).await)?,
    ] {
        ensure!(refused.contains(FULL), "{refused}");
    }
    ensure!(content(&files, "app/").await?.keys().eq(&all), "a refused transaction changed keys");
    site.refuses(Some(user), "tenant update acme --bytes 1GiB", "may not").await
}

/// Uses the small keyspace, because a snapshot keeps the space of keys that are deleted later.
async fn copies_can_be_made(site: &Site) -> Result<()> {
    let (file, target) = (site.path("redis3.jsonl"), site.path("backups"));
    site.run(&format!("backup create {target} --only redis3")).await?;
    site.run(&format!("backup verify {target}")).await?;
    site.run(&format!("-k redis3 export {file}")).await?;
    ensure!(std::fs::read_to_string(&file)?.contains("\"list\""), "the export lacks the list");
    std::fs::write(&file, r#"{"key": "imported", "value": "x"}"#)?;
    site.refuses(None, &format!("--timeout {}s -k files import {file}", NO_RETRY.as_secs()), FULL).await
}

async fn redis_values_can_shrink(site: &Site, database: &Keyspace, elements: &[Reply]) -> Result<()> {
    let redis = site.client.redis(3);
    let refused = refusal(execute(&redis.clone().timeout(NO_RETRY), "RPUSH list more").await)?;
    ensure!(refused.contains(FULL), "{refused}");
    let (first, rest) = elements.split_first().context("an element")?;
    ensure!(execute(&redis, "LPOP list").await? == *first);
    expect_list(&redis, "list", rest).await?;

    let refused = refusal(execute(&redis, "EVAL redis.call('LPOP','list');redis.call('SET','a','1') 0").await)?;
    ensure!(refused.contains("OOM") && refused.contains("quota"), "{refused}");
    let (second, rest) = rest.split_first().context("an element")?;
    ensure!(execute(&redis, "EVAL_RO return(redis.call('LINDEX','list',0)) 0").await? == *second);
    ensure!(execute(&redis, "EVAL return(redis.call('LPOP','list')) 0").await? == *second);
    expect_list(&redis, "list", rest).await?;

    // The sweep deletes the garbage row together with the owner row.
    site.run(&format!("--timeout {}s -k redis3 del list", NO_RETRY.as_secs())).await?;
    let has_rows = async |sort: Sort| {
        anyhow::Ok(database.scan().prefix(sort.prefix()).keys_only().stream().try_next().await?.is_some())
    };
    ensure!(has_rows(Sort::Garbage).await? || !has_rows(Sort::Owner).await?, "the pages wait for the hourly sweep");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rate_limit_counts_a_redis_command_once_and_only_slows_a_restore() -> Result<()> {
    let site = Site::start(Settings::default().secure().nodes(1).shards(1)).await?;
    site.run("tenant create acme --sealed").await?;
    site.keyspace("redis4", "--tenant acme --shards 2").await?;
    let redis = site.client.redis(4);
    let elements = large_list(&redis, "list").await?;
    // Far fewer than the pages of the list, each of which the node reads by a request of its own.
    let rate = choose(3, 30);
    site.run(&format!("tenant update acme --ops {rate}")).await?;
    expect_list(&redis, "list", &elements).await?;

    let (file, target) = (site.path("redis4.jsonl"), site.path("backups"));
    site.run(&format!("backup create {target} --only redis4")).await?;
    site.run(&format!("-k redis4 export {file}")).await?;
    for command in [format!("backup restore {target} --only redis4"), format!("-k redis4 import {file}")] {
        execute(&redis, "DEL list").await?;
        site.run(&command).await?;
        expect_list(&redis, "list", &elements).await.context(command)?;
    }

    let with_short_timeout = redis.timeout(Duration::from_millis(250));
    wait::until("a burst of commands to reach the limit", HANG_TIMEOUT, || async {
        let burst = join_all((0..4 * rate).map(|_| execute(&with_short_timeout, "LLEN list"))).await;
        let errors: Vec<String> = burst.into_iter().filter_map(|result| refusal(result).ok()).collect();
        ensure!(errors.iter().any(|error| error.contains("operations/s")), "{errors:?}");
        Ok(())
    })
    .await?;
    site.cluster.finish().await
}
