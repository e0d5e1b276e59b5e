//! `kvctl capacity` and its REST route report the measurements of real nodes, also while nodes are down.

use anyhow::{Context as _, Result, ensure};
use kv_tests::clients::kvctl::{expect, expect_without_secret};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use serde_json::Value;

/// Returns the first element of a list in the report whose `field` has this value.
fn find<'a>(report: &'a Value, list: &str, field: &str, value: &str) -> Result<&'a Value> {
    let mut elements = report.pointer(list).and_then(Value::as_array).into_iter().flatten();
    elements
        .find(|one| one.get(field).is_some_and(|found| found == value))
        .with_context(|| format!("no {value} in {list} of {report}"))
}

async fn await_text(endpoints: &[String], parts: &[&str]) -> Result<()> {
    wait::until("the report to change", HANG_TIMEOUT, || async {
        let text = expect(endpoints, &["capacity"], 0).await?.stdout;
        ensure!(parts.iter().all(|part| text.contains(part)), "{parts:?} are not all in {text}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn capacity_follows_load_zones_and_failures() -> Result<()> {
    let mut cluster =
        Cluster::start(Settings::default().shards(1).line("connections_max = 200").expect_crashes()).await?;
    let endpoints = [cluster.node(1).address()];
    let web = cluster.node(1).http_address();
    await_text(&endpoints, &["nearly idle", "No node has a zone", "one host (nodes 1, 2 and 3)"]).await?;

    let client = cluster.client().await?;
    let report = wait::until("the load to be measured", HANG_TIMEOUT, || async {
        futures::future::try_join_all((0..200).map(|key| client.put(format!("key-{key}"), "value").into_future()))
            .await?;
        let report: Value = serde_json::from_str(&http::get(&web, "/v1/capacity?times=2.5").await?.1)?;
        find(&report, "/sizing/resources", "resource", "cpu")?;
        find(&report, "/sizing/clients", "client", "redis")?;
        ensure!(report["node_lost"]["unavailable_shards"] == 0, "{report}");
        Ok(report)
    })
    .await?;
    client.close().await;
    for resource in ["disk", "cpu", "memory"] {
        let figure = find(&report, "/now/figures", "resource", resource)?;
        ensure!(figure["nodes"].as_array().map(Vec::len) == Some(3), "the nodes share this limit: {figure}");
        ensure!(figure["used"].as_f64() > Some(0.0), "{figure}");
    }
    let connections = find(&report, "/now/figures", "resource", "connections")?;
    ensure!(connections["limit"] == 200.0 && connections["used"].as_f64() >= Some(2.0), "{connections}");
    let grown = find(&report, "/grown/figures", "resource", "connections")?;
    ensure!(grown["used"].as_f64() == connections["used"].as_f64().map(|open| open * 2.5), "{report}");
    ensure!(http::get(&web, "/v1/capacity?times=0").await?.0 == 400);
    expect(&endpoints, &["capacity", "--times", "0"], 2).await?;

    for node in ["2", "3"] {
        expect(&endpoints, &["node", "set", node, "--zone", "east"], 0).await?;
    }
    await_text(&endpoints, &["No quorum without zone east for 2 of 2 shards, including the catalog"]).await?;
    cluster.node_mut(3).kill().await?;
    await_text(&endpoints, &["No report from node", "No quorum without node 1"]).await?;
    cluster.node_mut(2).kill().await?;
    await_text(&endpoints, &["No quorum for 2 of 2 shards"]).await?;
    let (status, page) = http::get(&web, "/console/capacity").await?;
    ensure!(status == 200 && page.contains("No quorum for 2 of 2 shards"), "{page}");
    cluster.discard().await
}

#[tokio::test]
async fn capacity_needs_only_the_observe_permission() -> Result<()> {
    let cluster = Cluster::start(Settings::default().secure().nodes(1).shards(1)).await?;
    let endpoints = cluster.endpoints();
    let directory = tempfile::tempdir()?;
    for (name, grant, code, expected) in
        [("app", "read:default", 1, "observe"), ("viewer", "observe", 0, "\"headroom\"")]
    {
        let key = directory.path().join(name).display().to_string();
        expect(&endpoints, &["role", "create", name, "--grant", grant], 0).await?;
        expect(&endpoints, &["user", "create", name, "--no-password", "--role", name], 0).await?;
        expect(&endpoints, &["key", "create", name, "--out", &key], 0).await?;
        let text =
            expect_without_secret(&endpoints, &[("KV_TOKEN_FILE", &key)], &["-o", "json", "capacity"], code).await?;
        ensure!(text.contains(expected), "{text}");
    }
    cluster.finish().await
}
