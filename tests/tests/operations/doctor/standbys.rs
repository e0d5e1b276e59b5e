//! A node measures the lag of its standby keyspaces for REST, the console, the webhook and the metrics.

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::admin::v1::{KeyspaceLink, LinkRole, UpdateKeyspaceRequest};
use kv_tests::clients::admin::with_change_timeout;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::open_metrics::Exposition;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;

/// Waits until the node exports a lag that satisfies `is_expected`, and its console does or does not report it.
async fn await_lag(standby: &Cluster, is_reported: bool, is_expected: impl Fn(f64) -> bool) -> Result<()> {
    let address = standby.node(1).http_address();
    wait::until("the standby's lag", HANG_TIMEOUT, || async {
        let metrics = Exposition::parse(&http::get(&address, "/metrics").await?.1)?;
        let lag = metrics.samples("kv_standby_lag_seconds").next().context("no lag is exported")?.value;
        let (_, page) = http::get(&address, "/console/alerts").await?;
        ensure!(is_expected(lag) && page.contains("standby-behind") == is_reported, "{lag} s: {page}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lag_of_a_standby_grows_once_its_replication_stops() -> Result<()> {
    let primary = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let standby = Cluster::start(Settings::default().nodes(1).shards(2)).await?;
    let from = primary.endpoints().join(",");
    let run = ["replicate", "run", "--from", &from, "--interval", "300ms", "--only", "default"];
    let replicator = kvctl::start(&standby.endpoints(), &run)?;
    await_lag(&standby, false, |lag| lag < 3.0).await?;
    kvctl::stop(replicator).await?;
    await_lag(&standby, false, |lag| lag >= 3.0).await?;

    // A standby without any data is reported at once.
    let (role, cluster_id) = (LinkRole::Follows.into(), "primary".to_owned());
    let link = KeyspaceLink { role, cluster_id, address: from.clone(), ..KeyspaceLink::default() };
    let request = UpdateKeyspaceRequest { name: "other".into(), link: Some(link), ..UpdateKeyspaceRequest::default() };
    kvctl::expect(&standby.endpoints(), &["keyspace", "create", "other"], 0).await?;
    standby.admin().await?.service().update_keyspace(with_change_timeout(request)).await?;
    await_lag(&standby, true, |_| true).await?;
    primary.finish().await?;
    standby.finish().await
}
