//! A node reports its resource usage and disk state to doctor and to the console's charts.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::admin::v1::{GetActivityRequest, ListNodesRequest};
use kv_proto::pb::v1::GetRequest;
use kv_tests::clients::bare::Http2Connection;
use kv_tests::clients::{kvctl, raw};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::open_metrics::Exposition;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;

#[tokio::test(flavor = "multi_thread")]
async fn the_status_has_the_sync_time_and_the_console_charts_resources() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let client = cluster.client().await?;
    let admin = client.admin().latest();
    wait::until("a sample of the resources", HANG_TIMEOUT, || async {
        client.put("key", "value").await?;
        let nodes = admin.get_activity(GetActivityRequest::default()).await?.nodes;
        let mut points = nodes.iter().flat_map(|node| &node.points);
        ensure!(points.any(|point| point.cpu_millicores > 0 && point.resident_bytes > 0 && point.disk_used_bytes > 0));
        Ok(())
    })
    .await?;
    let listing = admin.list_nodes(ListNodesRequest {}).await?.nodes.pop().context("a node")?;
    let storage = listing.status.and_then(|status| status.storage).context("the storage status")?;
    ensure!(storage.log_sync_us > 0 && !storage.is_stalled, "{storage:?}");
    let (_, page) = http::get(&cluster.node(1).http_address(), "/console/nodes").await?;
    let chart = page.split("<figure").find(|chart| chart.contains("Resident memory")).context("the chart of memory")?;
    ensure!(chart.contains("node 1") && chart.contains("h0"), "the chart has no line: {chart}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unread_response_appears_in_the_metric_and_the_chart_of_memory_by_class() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let node = cluster.node(1);
    cluster.client().await?.put("large", vec![b'v'; 1 << 20]).await?;
    let mut connection = Http2Connection::connect(&node.address(), 0).await?;
    let get = GetRequest { header: raw::header(), key: "large".into(), read: None };
    let unread = connection.call("kv.v1.KvService/Get", None, &get).await?;
    wait::until("the metric and the chart to show the response", HANG_TIMEOUT, || async {
        let metrics = Exposition::parse(&http::get(&node.http_address(), "/metrics").await?.1)?;
        let held = metrics.value("kv_memory_account_bytes", &[("class", "responses")])?;
        ensure!(f64::from(1 << 20) <= held && held < metrics.value("kv_memory_account_limit_bytes", &[])?, "{held}");
        let (_, page) = http::get(&node.http_address(), "/console/nodes").await?;
        let chart = page.split("<figure").find(|chart| chart.contains("Memory by class")).context("no chart")?;
        ensure!(chart.contains("MiB</b> <i>responses</i>"), "{chart}");
        ensure!(chart.contains("iB</b> <i>limit</i>"), "{chart}");
        Ok(())
    })
    .await?;
    drop((unread, connection));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_names_the_snapshots_and_retention_that_hold_space_on_a_full_disk() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1).expect("WARN").expect("ERROR*disk")).await?;
    let endpoints = cluster.endpoints();
    kvctl::expect(&endpoints, &["keyspace", "create", "shop", "--retention", "1h"], 0).await?;
    kvctl::expect(&endpoints, &["keyspace", "create", "plain"], 0).await?;
    cluster.client().await?.snapshot().keep(Duration::from_secs(3600)).timeout(HANG_TIMEOUT).await?;
    kvctl::expect(&endpoints, &["settings", "set", "disk_free_min=1000TiB"], 0).await?;
    wait::until("doctor to name both keyspaces", HANG_TIMEOUT, || async {
        let report = kvctl::expect(&endpoints, &["-o", "json", "doctor", "--quick"], 5).await?.stdout;
        ensure!(report.contains("keyspace default has a pinned snapshot"), "{report}");
        ensure!(
            report.contains("kvctl keyspace update shop --retention 0s") && !report.contains("keyspace plain"),
            "{report}"
        );
        Ok(())
    })
    .await?;
    cluster.finish().await
}
