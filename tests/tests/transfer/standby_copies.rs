//! Every backup and export of an inconsistent standby says so, as do later commands that use such a backup.

use anyhow::{Result, ensure};
use kv_proto::pb::admin::v1::{KeyspaceLink, LinkRole};
use kv_tests::cluster::settings::Settings;
use serde_json::Value;

use super::replicate_orders::{CATCHING_UP, Site, pair};

const WARNING: &str = "standby keyspace default was catching up";

async fn json(site: &Site, line: &str) -> Result<Value> {
    Ok(serde_json::from_str(&site.run(&format!("-o json {line}"), 0).await?.stdout)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_and_exports_of_an_inconsistent_standby_warn() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().display();
    let settings = Settings::default().line(format!("backup_folder = {:?}", directory.path()));
    let (primary, standby) = pair(settings.expect("a backup has copied an inconsistent standby")).await?;
    let consistent = json(&standby, &format!("backup create {path}/manual")).await?;
    ensure!(consistent["backup"]["keyspaces"][0]["standby"] == "following", "{consistent}");
    ensure!(consistent["backup"]["warnings"] == Value::Array(Vec::new()), "{consistent}");
    let earlier = standby.client.snapshot().await?.timestamp().0;
    let unpinned = standby.run("export - --no-snapshot", 0).await?;
    ensure!(unpinned.stderr.contains("only if its replication was stopped"), "{unpinned:?}");

    standby.amend_state(CATCHING_UP).await?;
    let exported = standby.run(&format!("--consistency snapshot:{earlier} export -"), 0).await?;
    ensure!(!exported.stderr.contains("warning"), "the state was not read at the snapshot: {exported:?}");
    standby.run(&format!("backup schedule create nightly {path}/scheduled"), 0).await?;
    let exports = ["jsonl", "csv", "tsv", "sqlite"].map(|format| format!("export {path}/keys.{format} --overwrite"));
    let backups = ["create", "list", "verify"].map(|command| format!("backup {command} {path}/manual"));
    for line in exports.into_iter().chain(backups).chain(["backup schedule run nightly".to_owned()]) {
        let text = standby.run(&line, 0).await?;
        ensure!(text.stderr.contains(WARNING) || text.stdout.contains(WARNING), "{line}: {text:?}");
        let document = json(&standby, &line).await?;
        ensure!(document.to_string().contains(WARNING), "{line}: {document}");
    }
    let restore = format!("backup restore {path}/manual --rename default=copy");
    let planned = json(&primary, &format!("{restore} --dry-run")).await?;
    ensure!(planned["warnings"].to_string().contains(WARNING), "{planned}");
    let restored = primary.run(&restore, 0).await?;
    ensure!(restored.stderr.contains(WARNING), "{restored:?}");
    primary.cluster.finish().await?;
    standby.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_or_export_of_a_standby_that_has_received_nothing_warns() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let site = Site::start(Settings::default()).await?;
    let ordinary = site.run("export -", 0).await?;
    ensure!(!ordinary.stderr.contains("warning"), "{ordinary:?}");
    let role = LinkRole::Follows.into();
    site.set_link(KeyspaceLink { role, cluster_id: "elsewhere".into(), ..KeyspaceLink::default() }).await?;
    for line in ["export -".to_owned(), format!("backup create {}", directory.path().display())] {
        let ran = site.run(&line, 0).await?;
        ensure!(ran.stderr.contains("had received nothing yet"), "{line}: {ran:?}");
    }
    site.cluster.finish().await
}
