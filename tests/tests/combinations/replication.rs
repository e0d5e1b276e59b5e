//! Replication between secure clusters with limited roles, encryption, leases, splits, merges and quotas.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::Keyspace;
use kv_tests::clients::kvctl;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;

use super::site::{HOUR, SECRET, Site, User, content, keys, report};

/// The delay before each poll that starts a process.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The keyspace `orders` of both clusters. The standby's is encrypted and has a space quota.
struct Pair {
    source: Site,
    target: Site,
    primary: Keyspace,
    standby: Keyspace,
}

impl Pair {
    async fn start() -> Result<Self> {
        let settings = || Settings::default().secure().nodes(1).shards(1).line("flush_interval = \"500ms\"");
        let (source, target) = tokio::try_join!(Site::start(settings()), Site::start(settings()))?;
        target.run("tenant create vault --sealed --bytes 1GiB").await?;
        // One shard, because the initial copy pins a snapshot for a minute, during which only the halves of a split can
        // be merged.
        let primary = source.keyspace("orders", "--shards 1").await?;
        let standby = target.keyspace("orders", "--tenant vault --shards 1 --audit writes").await?;
        Ok(Self { source, target, primary, standby })
    }

    /// The command that replicates a keyspace as a user of the source.
    fn replicate(&self, reader: &User, keyspace: &str) -> Result<String> {
        let (from, authority) = (self.source.cluster.endpoints().join(","), self.source.authority()?);
        let identity = format!("--from-tls-ca {authority} --from-token {}", reader.key_file);
        Ok(format!("replicate run --from {from} {identity} --only {keyspace} --interval 300ms"))
    }

    /// Overwrites all orders in one transaction.
    async fn write(&self, step: &str) -> Result<()> {
        let value = format!("{SECRET} {step}");
        keys("order/").iter().fold(self.primary.batch(), |batch, key| batch.put(key, &value)).await?;
        Ok(())
    }

    async fn await_equal(&self) -> Result<()> {
        let expected = content(&self.primary, "order/").await?;
        wait::until("the standby to have the orders", HANG_TIMEOUT, || async {
            ensure!(content(&self.standby, "order/").await? == expected, "the keyspaces differ");
            Ok(())
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_encrypted_standby_replicates_with_limited_roles_through_resharding_and_a_full_quota() -> Result<()> {
    let pair = Pair::start().await?;
    let Pair { source, target, primary, standby } = &pair;
    let reader = source.user("reader", "orders", &["observe", "read:orders"]).await?;
    let writer = target.user("writer", "orders", &["observe", "manage", "read,write:orders"]).await?;
    pair.write("first").await?;
    let (lease, early) = (primary.lease(HOUR).grant().await?, primary.lock("early").ttl(HOUR).await?);
    primary.batch().put_leased("session/early", "x", lease).put("session/late", "x").await?;
    unreadable_and_encrypted_sources_are_refused(&pair, &reader, &writer).await?;

    let mut command = target.command(Some(&writer), &pair.replicate(&reader, "orders")?)?;
    let replicating = command.stdout(Stdio::null()).spawn()?;
    pair.await_equal().await?;
    let late = primary.lock("late").ttl(HOUR).await?;
    primary.put("session/late", "x").lease(lease).await?;
    report([
        both_sides_split_and_merge(&pair).await.context("splits and merges"),
        the_standby_refuses_imports_and_restores(&pair).await.context("import and restore"),
        a_full_standby_waits(&pair).await.context("quotas"),
        target.has_no_plaintext().await,
    ])?;
    ensure!(kvctl::stop(replicating).await?.success());

    target.run("replicate promote --yes").await?;
    ensure!(standby.leases().await?.is_empty(), "a lease was replicated");
    ensure!(content(standby, "session/").await?.is_empty(), "a key of a lease outlives the promotion");
    for name in ["early", "late"] {
        ensure!(standby.lock(name).claims().await?.is_empty(), "lock {name} is held after the promotion");
    }
    tokio::try_join!(early.release(), late.release())?;
    pair.source.cluster.finish().await?;
    pair.target.cluster.finish().await
}

async fn unreadable_and_encrypted_sources_are_refused(pair: &Pair, reader: &User, writer: &User) -> Result<()> {
    let partial = pair.source.user("partial", "orders", &["observe", "read:orders:order/"]).await?;
    pair.target.refuses(Some(writer), &pair.replicate(&partial, "orders")?, "may not read").await?;
    ensure!(content(&pair.standby, "order/").await?.is_empty(), "a part of the keyspace was replicated");
    pair.source.run("tenant create acme --sealed").await?;
    pair.source.keyspace("secrets", "--tenant acme --shards 1").await?;
    pair.target.refuses(Some(writer), &pair.replicate(reader, "secrets")?, "encrypted").await
}

async fn both_sides_split_and_merge(pair: &Pair) -> Result<()> {
    for site in [&pair.source, &pair.target] {
        pair.write("before the splits").await?;
        site.split_all("orders").await?;
        pair.write("before the merges").await?;
        pair.await_equal().await.context("after the splits")?;
        pair.primary.delete("order/000").await?;
        site.merge_all("orders").await?;
        pair.primary.put("order/001", "after the merges").await?;
        pair.await_equal().await.context("after the merges")?;
    }
    Ok(())
}

async fn the_standby_refuses_imports_and_restores(pair: &Pair) -> Result<()> {
    let (file, backups) = (pair.source.path("orders.jsonl"), pair.source.path("backups"));
    pair.source.run(&format!("-k orders export {file} --prefix order/")).await?;
    pair.source.run(&format!("backup create {backups} --only orders")).await?;
    pair.write("after the backup").await?;
    pair.await_equal().await?;
    pair.target.refuses(None, &format!("-k orders import {file}"), "is a standby of").await?;
    pair.target
        .refuses(None, &format!("backup restore {backups} --only orders --overwrite"), "is a standby of")
        .await?;

    // On the source, a restore and an import are ordinary writes.
    pair.source.run(&format!("backup restore {backups} --only orders --overwrite")).await?;
    pair.await_equal().await.context("after the restore")?;
    pair.write("after the restore").await?;
    pair.await_equal().await?;
    pair.source.run(&format!("-k orders import {file}")).await?;
    pair.await_equal().await.context("after the import")
}

async fn a_full_standby_waits(pair: &Pair) -> Result<()> {
    pair.target.run("tenant update vault --bytes 1").await?;
    wait::until("the standby to refuse a replicated write", HANG_TIMEOUT, || async {
        pair.write("while the standby fills").await?;
        tokio::time::sleep(POLL_INTERVAL).await;
        ensure!(
            pair.target.run("-o json audit query writer").await?.contains("space of tenant"),
            "the audit log has no quota error"
        );
        Ok(())
    })
    .await?;
    pair.write("while the standby is full").await?;
    pair.target.run("tenant update vault --bytes 1GiB").await?;
    pair.await_equal().await
}
