//! A role that is limited to a prefix cannot access other keys through TTLs, watches, exports, imports or backups.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use kv_client::TimeToLive;
use kv_tests::cluster::settings::Settings;
use kv_tier::HANG_TIMEOUT;
use tokio::time::timeout;

use super::site::{HOUR, SECRET, Site, User, content, expect_events, keys, refusal, report};

#[tokio::test(flavor = "multi_thread")]
async fn ttls_watches_exports_and_backups_stay_within_a_roles_prefix() -> Result<()> {
    let site = Site::start(Settings::default().secure().nodes(1)).await?;
    let user = site.user("app", "default", &["read,write:default:app/"]).await?;
    let batch = keys("app/").iter().fold(site.client.batch(), |batch, key| batch.put(key, "own"));
    keys("other/").iter().fold(batch, |batch, key| batch.put(key, SECRET)).await?;
    let foreign = site.client.batch_get(keys("other/")).await?;
    report([
        ttls_require_permission_on_the_key(&user).await.context("TTLs"),
        files_hold_only_the_prefix(&site, &user).await.context("export and import"),
        backups_are_complete_or_refused(&site).await.context("backups"),
    ])?;
    ensure!(site.client.batch_get(keys("other/")).await? == foreign, "a key outside the prefix has changed");
    watches_end_when_permission_is_revoked(&site, &user).await.context("watches")?;
    site.cluster.finish().await
}

async fn ttls_require_permission_on_the_key(user: &User) -> Result<()> {
    let keyspace = user.client.keyspace("default");
    ensure!(keyspace.expire("app/000", HOUR).await?);
    ensure!(matches!(keyspace.ttl("app/000").await?, Some(TimeToLive::Left(_))));
    ensure!(keyspace.persist("app/000").await?);
    for refused in [
        refusal(keyspace.expire("other/000", HOUR).await)?,
        refusal(keyspace.persist("other/000").await)?,
        refusal(keyspace.ttl("other/000").await)?,
    ] {
        ensure!(refused.contains("may not"), "{refused}");
    }
    Ok(())
}

async fn files_hold_only_the_prefix(site: &Site, user: &User) -> Result<()> {
    let file = site.path("app.jsonl");
    site.refuses(Some(user), &format!("export {file}"), "may not read").await?;
    ensure!(!Path::new(&file).exists(), "a refused export left a file");
    site.run_as(Some(user), &format!("export {file} --prefix app/")).await?;
    let exported = fs::read_to_string(&file)?;
    ensure!(exported.lines().count() == keys("").len() && !exported.contains(SECRET), "{exported}");

    site.run_as(Some(user), &format!("import {file} --prefix app/copy/")).await?;
    ensure!(content(&site.client.keyspace("default"), "app/copy/").await?.len() == keys("").len());
    fs::write(&file, exported.replace("app/", "other/"))?;
    site.refuses(Some(user), &format!("import {file}"), "may not write").await
}

async fn backups_are_complete_or_refused(site: &Site) -> Result<()> {
    let partial = site.user("partial", "default", &["observe", "read:default:app/"]).await?;
    let reader = site.user("reader", "default", &["observe", "read"]).await?;
    let target = site.path("backups");
    site.refuses(Some(&partial), &format!("backup create {target}"), "may not read").await?;
    let unobserving = site.user("unobserving", "default", &["read"]).await?;
    for part in ["may not observe the cluster", "a backup needs the permission to observe"] {
        site.refuses(Some(&unobserving), &format!("backup create {target}"), part).await?;
    }
    let listed = site.run(&format!("backup list {target}")).await?;
    ensure!(!listed.contains("done"), "a part of the keys counts as a backup: {listed}");

    let target = site.path("whole");
    site.run_as(Some(&reader), &format!("backup create {target}")).await?;
    site.refuses(Some(&reader), &format!("backup restore {target} --overwrite"), "may not write").await?;
    site.run(&format!("backup restore {target} --rename default=restored")).await?;
    let (restored, original) = (site.client.keyspace("restored"), site.client.keyspace("default"));
    ensure!(content(&restored, "").await? == content(&original, "").await?, "the backup is incomplete");

    // A restore into an existing keyspace needs no access to another one, and no permission to manage.
    site.run("keyspace create own").await?;
    let owner = site.user("owner", "own", &["observe", "read,write:own"]).await?;
    site.run_as(Some(&owner), &format!("backup restore {target} --only default --rename default=own")).await?;
    ensure!(content(&site.client.keyspace("own"), "").await? == content(&original, "").await?, "keys are missing");
    Ok(())
}

async fn watches_end_when_permission_is_revoked(site: &Site, user: &User) -> Result<()> {
    ensure!(refusal(user.client.watch().await)?.contains("may not read"));
    ensure!(refusal(user.client.watch().prefix("ap").await)?.contains("may not read"));
    let mut watch = user.client.watch().prefix("app/").await?;
    let (own, foreign) = (keys("app/"), keys("other/"));
    let put_all = || own.iter().chain(&foreign).fold(site.client.batch(), |batch, key| batch.put(key, "new"));
    put_all().await?;
    expect_events(&mut watch, &own, Some("new")).await?;

    site.run("role revoke app read:default:app/").await?;
    let refused = refusal(timeout(HANG_TIMEOUT, watch.try_next()).await.context("the watch outlives its permission")?)?;
    ensure!(refused.contains("may not read"), "{refused}");
    Ok(())
}
