//! A replicator reports why each keyspace is no longer replicated, and exits when none remains.
//!
//! Not here: the data that a standby has after a promotion or a switchover (`replicate`).

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::admin::v1::{KeyspaceLink, UpdateKeyspaceRequest};
use kv_tests::clients::admin::with_change_timeout;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use serde_json::Value;
use tokio::time::timeout;

/// Enough for the initial copies of empty keyspaces on two cores.
const COPY_TIMEOUT: Duration = Duration::from_secs(60);

/// Covers the copies, and the time in which the replicator notices the changes.
const RUN_TIMEOUT: Duration = Duration::from_secs(120);

/// Each keyspace, with the cause and a part of the remedy that the replicator must print for it.
const EXPECTED: [(&str, &str, &str); 4] = [
    ("promoted", "it was promoted, and accepts writes", "with this cluster as --from"),
    ("orphaned", "it was deleted on the primary", "kvctl replicate promote --only orphaned"),
    ("deleted", "it was deleted in this cluster", "restart `kvctl replicate run`"),
    ("unlinked", "its link to the primary was removed", "kvctl replicate status"),
];

/// Waits until all keyspaces are replicated, and then ends the replication of each in its own way.
async fn end_replication(primary: &Cluster, standby: &Cluster) -> Result<()> {
    let endpoints = standby.endpoints();
    wait::until("all keyspaces to follow", COPY_TIMEOUT, || async {
        let ran = kvctl::expect(&endpoints, &["-o", "json", "replicate", "status"], 0).await?;
        let status: Value = serde_json::from_str(&ran.stdout)?;
        let keyspaces = status.get("keyspaces").and_then(Value::as_array).context("keyspaces")?;
        let following = keyspaces.iter().filter(|keyspace| keyspace["state"] == "following").count();
        ensure!(following == EXPECTED.len(), "{status}");
        Ok(())
    })
    .await?;
    kvctl::expect(&endpoints, &["replicate", "promote", "--only", "promoted", "--yes"], 0).await?;
    kvctl::expect(&primary.endpoints(), &["keyspace", "delete", "orphaned", "--yes"], 0).await?;
    kvctl::expect(&endpoints, &["keyspace", "delete", "deleted", "--yes"], 0).await?;
    // A link without a role removes the keyspace's link.
    let link = Some(KeyspaceLink::default());
    let request = UpdateKeyspaceRequest { name: "unlinked".into(), link, ..UpdateKeyspaceRequest::default() };
    standby.admin().await?.service().update_keyspace(with_change_timeout(request)).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_replicator_names_the_cause_and_the_remedy_when_replication_ends() -> Result<()> {
    let primary = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let standby = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let names = EXPECTED.map(|(name, _, _)| name);
    for name in names {
        kvctl::expect(&primary.endpoints(), &["keyspace", "create", name], 0).await?;
    }
    let (from, only, endpoints) = (primary.endpoints().join(","), names.join(","), standby.endpoints());
    let run = ["replicate", "run", "--from", &from, "--interval", "300ms", "--only", &only];
    let both = futures::future::try_join(kvctl::expect(&endpoints, &run, 0), end_replication(&primary, &standby));
    let (ran, ()) = timeout(RUN_TIMEOUT, both).await.context("the replicator did not exit")??;
    for (name, cause, remedy) in EXPECTED {
        let start = format!("keyspace {name} is no longer replicated: {cause}");
        let is_reported = ran.stderr.lines().any(|line| line.starts_with(&start) && line.contains(remedy));
        ensure!(is_reported, "keyspace {name}: {ran:?}");
    }
    primary.finish().await?;
    standby.finish().await
}
