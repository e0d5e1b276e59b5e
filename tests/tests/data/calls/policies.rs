//! Counters, range deletions, counts, reverse scans and watches from a version obey a keyspace's policies: prefix
//! roles, encryption, quotas, the restrictions of Redis and standby keyspaces, and the feature level.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use futures::future::join_all;
use kv_client::{Entry, Keyspace, Reply, Timestamp};
use kv_proto::levels::RANGE_CALLS;
use kv_tests::clients::kvctl;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;

use super::{expect_refusal, fill};
use crate::combinations::site::{
    SECRET, Site, await_deleted, content, execute, expect_events, expect_list, keys, large_list, report,
};

/// Shorter than the retry delay that a tenant over its quota receives, so that the client returns the refusal at once.
const NO_RETRY_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Clone, Copy, Debug)]
enum Call {
    Increment,
    Add,
    Delete,
    DryRun,
    Count,
    Reverse,
    WatchAfter(Timestamp),
}

impl Call {
    const WRITES: [Self; 3] = [Self::Increment, Self::Add, Self::Delete];

    fn all(version: Timestamp) -> [Self; 7] {
        [Self::Increment, Self::Add, Self::Delete, Self::DryRun, Self::Count, Self::Reverse, Self::WatchAfter(version)]
    }

    async fn send(self, keyspace: &Keyspace, prefix: &str, timeout: Duration) -> Result<()> {
        let scan = keyspace.scan().prefix(prefix).timeout(timeout);
        let delete = keyspace.delete_prefix(prefix).timeout(timeout);
        match self {
            Self::Increment => keyspace.increment(prefix, 1).timeout(timeout).await.map(drop)?,
            Self::Add => keyspace.batch().add(prefix, 1, ..).timeout(timeout).await.map(drop)?,
            Self::Delete => delete.await.map(drop)?,
            Self::DryRun => delete.dry_run().await.map(drop)?,
            Self::Count => scan.count().await.map(drop)?,
            Self::Reverse => scan.reverse().stream().try_next().await.map(drop)?,
            Self::WatchAfter(version) => keyspace.watch().prefix(prefix).after_version(version).await.map(drop)?,
        }
        Ok(())
    }
}

async fn refuses(calls: &[Call], keyspace: &Keyspace, prefix: &str, reason: &str) -> Result<()> {
    let mut results = Vec::new();
    for call in calls {
        let result = expect_refusal(call.send(keyspace, prefix, HANG_TIMEOUT).await, reason);
        results.push(result.with_context(|| format!("{call:?} of {prefix:?}")));
    }
    report(results)
}

async fn write_secrets(keyspace: &Keyspace) -> Result<()> {
    keys("app/").iter().fold(keyspace.batch(), |batch, key| batch.put(key, SECRET)).await?;
    Ok(())
}

/// Checks that a count, a reverse scan and a watch after `version` all show the keys of [`write_secrets`].
async fn reads_show_secrets(keyspace: &Keyspace, version: Timestamp) -> Result<()> {
    let all = keys("app/");
    ensure!(keyspace.scan().prefix("app/").count().await? == all.len() as u64);
    let found: Vec<Entry> = keyspace.scan().prefix("app/").reverse().page_size(7).stream().try_collect().await?;
    ensure!(found.iter().rev().map(|entry| &entry.key).eq(&all), "{found:?}");
    ensure!(found.iter().all(|entry| entry.value == SECRET), "{found:?}");
    expect_events(&mut keyspace.watch().prefix("app/").after_version(version).await?, &all, Some(SECRET)).await
}

/// Each shard has one replica, so the calls cross nodes.
#[tokio::test(flavor = "multi_thread")]
async fn counters_and_range_calls_stay_within_a_roles_prefix_in_an_encrypted_keyspace() -> Result<()> {
    let site = Site::start(Settings::default().secure().shards(1)).await?;
    site.run("tenant create acme --sealed").await?;
    let options = "--tenant acme --range --split app/008 --split app/016 --replicas 1 --retention 1h";
    let operator = site.keyspace("safe", options).await?;
    let owner = site.user("owner", "safe", &["read,write:safe:app/"]).await?.client.keyspace("safe");
    let reader = site.user("reader", "safe", &["read:safe:app/"]).await?.client.keyspace("safe");
    let writer = site.user("writer", "safe", &["write:safe:app/"]).await?.client.keyspace("safe");
    operator.put("app", "1").await?;
    let version = operator.put("app0", "1").await?;
    write_secrets(&operator).await?;
    site.run("tenant rotate acme").await?;
    report([
        refuses(&Call::all(version), &owner, "app", "may not").await.context("a wider prefix"),
        refuses(&Call::all(version), &writer, "app/", "may not read").await.context("a write-only role"),
        refuses(&Call::WRITES, &reader, "app/", "may not write").await.context("a read-only role"),
        expect_refusal(owner.delete_all().await, "may not"),
        expect_refusal(owner.delete_range("app/", "app1").await, "may not"),
        expect_refusal(owner.delete_range("app/", "").await, "may not"),
        reads_show_secrets(&reader, version).await,
    ])?;
    ensure!(owner.increment("app/counter", 5).await?.value == 5);
    ensure!(owner.batch().add("app/counter", -5, 0..).with_values().await?.values == [0]);
    let result = owner.delete_prefix("app/").await?;
    ensure!(result.atomic && result.deleted == keys("").len() as u64 + 1, "{result:?}");
    let left = content(&operator, "").await?;
    ensure!(left.len() == 2 && left.values().all(|value| value == "1"), "{left:?}");
    site.has_no_plaintext().await?;
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_space_quota_stops_only_increments_and_rate_limits_also_count_range_calls() -> Result<()> {
    let site = Site::start(Settings::default().secure().nodes(1).shards(1).line("flush_interval = \"500ms\"")).await?;
    site.run("tenant create acme --bytes 1GiB").await?;
    let keyspace = site.keyspace("files", "--tenant acme --range --split app/010 --retention 1h").await?;
    let version = keyspace.put("first", "v").await?;
    write_secrets(&keyspace).await?;
    fill(&keyspace, "many/", 500).await?;
    site.run("tenant update acme --bytes 1").await?;
    wait::until("an increment to meet the quota", HANG_TIMEOUT, || async {
        expect_refusal(Call::Increment.send(&keyspace, "counter", NO_RETRY_TIMEOUT).await, "space of tenant")
    })
    .await?;
    expect_refusal(Call::Add.send(&keyspace, "counter", NO_RETRY_TIMEOUT).await, "space of tenant")?;
    reads_show_secrets(&keyspace, version).await?;
    ensure!(keyspace.delete_prefix("app/").await?.deleted == keys("").len() as u64);

    site.run("tenant update acme --bytes 1GiB --ops 3").await?;
    ensure!(keyspace.delete_prefix("many/").await?.deleted == 500);
    for call in [Call::Increment, Call::Add, Call::Delete, Call::DryRun, Call::Count, Call::Reverse] {
        wait::until(&format!("a burst of {call:?} to meet the limit"), HANG_TIMEOUT, || async {
            let burst = join_all((0..12).map(|_| call.send(&keyspace, "app/", Duration::from_millis(250)))).await;
            ensure!(burst.into_iter().any(|result| expect_refusal(result, "operations/s").is_ok()));
            Ok(())
        })
        .await?;
    }
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redis_keyspace_refuses_counters_and_range_deletions_and_counts_whole_values() -> Result<()> {
    let site = Site::start(Settings::default().nodes(1).shards(1)).await?;
    let keyspace = site.keyspace("redis1", "--shards 2 --retention 1h").await?;
    let redis = site.client.redis(1);
    let elements = large_list(&redis, "list").await?;
    let version = keyspace.snapshot().await?.timestamp();
    execute(&redis, "SET number 1").await?;
    report([
        refuses(&Call::WRITES, &keyspace, "list", "Redis").await,
        refuses(&Call::WRITES, &keyspace, "number", "Redis").await,
        expect_refusal(keyspace.delete_all().await, "Redis"),
        refuses(&[Call::Reverse], &keyspace, "list", "reverse").await,
    ])?;
    expect_list(&redis, "list", &elements).await?;
    ensure!(execute(&redis, "GET number").await? == Reply::Bulk("1".into()));

    let counted = site.run("-k redis1 scan --count").await?;
    ensure!(counted.trim() == "2", "{counted}");
    let mut watch = keyspace.watch().prefix("n").after_version(version).await?;
    expect_events(&mut watch, &["number".to_owned()], Some("1")).await?;
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_follows_counters_and_range_deletions_and_serves_only_the_reads() -> Result<()> {
    let settings = || Settings::default().nodes(1).shards(1);
    let (source, target) = tokio::try_join!(Site::start(settings()), Site::start(settings()))?;
    let options = "--range --split app/010 --retention 1h";
    let (primary, standby) = tokio::try_join!(source.keyspace("orders", options), target.keyspace("orders", options))?;
    let line = format!("replicate run --from {} --only orders --interval 300ms", source.cluster.endpoints().join(","));
    let replicating = target.command(None, &line)?.stdout(Stdio::null()).spawn()?;
    let replicate_increment = async || {
        let value = primary.increment("counter", 1).await?.value.to_string();
        let copy = || async {
            standby.get("counter").await?.filter(|entry| entry.value == value).context("the standby is behind")
        };
        wait::until("the standby to have the counter", HANG_TIMEOUT, copy).await
    };
    let version = replicate_increment().await?.version;
    write_secrets(&primary).await?;
    replicate_increment().await?;
    refuses(&Call::WRITES, &standby, "app/", "is a standby of").await?;
    reads_show_secrets(&standby, version).await?;
    primary.delete_prefix("app/").await?;
    await_deleted(&standby, "app/").await?;

    ensure!(kvctl::stop(replicating).await?.success());
    target.run("replicate promote --yes").await?;
    ensure!(standby.increment("counter", 1).await?.value == 3);
    source.cluster.finish().await?;
    target.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn counters_and_range_calls_are_refused_until_the_upgrade_is_finished() -> Result<()> {
    let mut site = Site::start(Settings::default().nodes(1).shards(1)).await?;
    site.cluster.kill_all().await?;
    site.cluster.node(1).wipe()?;
    site.cluster.node_mut(1).set_known_level(Some(RANGE_CALLS - 1));
    site.cluster.restart(1).await?;
    site.cluster.node_mut(1).stop().await?;
    site.cluster.node_mut(1).set_known_level(None);
    site.cluster.restart(1).await?;
    site.client = site.cluster.client().await?;
    let keyspace = site.keyspace("sorted", "--range --retention 1h").await?;
    let version = keyspace.put("counter", "41").await?;
    write_secrets(&keyspace).await?;
    refuses(&Call::all(version), &keyspace, "app/", "kvctl upgrade finish").await?;

    site.run("upgrade finish").await?;
    let increment = || async { Ok(keyspace.increment("counter", 1).await?.value) };
    ensure!(wait::until("the new feature level", HANG_TIMEOUT, increment).await? == 42);
    reads_show_secrets(&keyspace, version).await?;
    ensure!(keyspace.delete_prefix("app/").await?.deleted == keys("").len() as u64);
    site.cluster.finish().await
}
