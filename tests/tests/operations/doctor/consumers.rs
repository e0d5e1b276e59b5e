//! Doctor, the console and the metrics report consumer groups that do not keep up, without waking idle shards.

use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use kv_tests::clients::kvctl::{expect, kvctl};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::command_output::CommandOutput;
use kv_tests::open_metrics::Exposition;
use kv_tests::servers::node::binary;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use tokio::process::Command;

/// Needs quoting in a shell, in kvctl's arguments and in a metric's label.
const NAME: &str = "-bob's \"mails\"";

async fn await_doctor(cluster: &Cluster, text: &str, is_expected: bool) -> Result<String> {
    wait::until("doctor's report", HANG_TIMEOUT, || async {
        let report = kvctl(&cluster.endpoints(), &["doctor", "--quick"]).await?.stdout;
        ensure!(report.contains("found (") && report.contains(text) == is_expected, "{report}");
        Ok(report)
    })
    .await
}

/// Returns the values of a metric on all nodes.
async fn samples(cluster: &Cluster, name: &str) -> Result<Vec<f64>> {
    let mut values = Vec::new();
    for node in cluster.nodes() {
        let metrics = Exposition::parse(&http::get(&node.http_address(), "/metrics").await?.1)?;
        values.extend(metrics.samples(name).map(|sample| sample.value));
    }
    Ok(values)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_and_then_lost_group_is_reported_with_a_command_that_repairs_it() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(1).shards(1).secure()).await?;
    for line in ["tenant create acme --encrypted", "keyspace create shop --range --tenant acme"] {
        expect(&cluster.endpoints(), &line.split(' ').collect::<Vec<_>>(), 0).await?;
    }
    let shop = cluster.client().await?.keyspace("shop");
    shop.consumer(NAME).prefix("order/").parts(2).await?.leave().await;
    expect(&cluster.endpoints(), &["keyspace", "update", "shop", "--retention", "0s", "--yes"], 0).await?;
    for key in ["order/1", "consumer:{42}", "consumer:{42}:email", "consumer:{42}:part:0"] {
        shop.put(key, "1 Main Street").await?;
    }
    await_doctor(&cluster, "has no members, and a change has waited", true).await?;
    ensure!(samples(&cluster, "kv_consumer_members").await? == [0.0]);

    // Without retention, the changes are only in memory.
    cluster.node_mut(1).stop().await?;
    cluster.start_missing().await?;
    let report = await_doctor(&cluster, "has lost its position", true).await?;
    ensure!(samples(&cluster, "kv_consumer_lost").await? == [1.0]);
    let line = |part: &str| report.lines().find(|line| line.contains(part)).with_context(|| report.clone());
    let script = format!("{}\n{}", line("export KV_")?, line("consumer reset")?);
    let program = binary("kvctl")?;
    let mut shell = Command::new("/bin/sh");
    shell.arg("-c").arg(&script).env("PATH", program.parent().context("no directory")?).stdin(Stdio::null());
    let output = CommandOutput::of(&mut shell).await?;
    ensure!(output.code == Some(0), "{script}\n{}", output.stderr);
    await_doctor(&cluster, "mails", false).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn monitoring_a_group_and_probing_the_quorum_wake_no_shard() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(3).production_timeouts()).await?;
    let client = cluster.client().await?;
    client.consumer("mails").parts(2).await?.leave().await;
    client.put("order/1", "paid").await?;
    // The balancer and the end of the member's leases may still wake a shard, so one quiet round suffices.
    wait::until("a round of checks in which no shard wakes", 2 * HANG_TIMEOUT, || async {
        let wakes = samples(&cluster, "kv_wakes_total").await?;
        ensure!(!wakes.is_empty() && !samples(&cluster, "kv_shard_hibernated").await?.contains(&0.0));
        let before = samples(&cluster, "kv_consumer_lag_seconds").await?;
        wait::until("the lag to grow", HANG_TIMEOUT, || async {
            ensure!(http::get(&cluster.node(1).http_address(), "/readyz?quorum=true").await?.0 == 200);
            let lag = samples(&cluster, "kv_consumer_lag_seconds").await?;
            ensure!(lag.len() == 1 && lag > before, "{lag:?}");
            Ok(())
        })
        .await?;
        ensure!(samples(&cluster, "kv_wakes_total").await? == wakes);
        Ok(())
    })
    .await?;
    wait::until("the console to name the group", HANG_TIMEOUT, || async {
        let (_, page) = http::get(&cluster.node(2).http_address(), "/console/alerts").await?;
        ensure!(page.contains("consumer show mails"), "{page}");
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_is_not_monitored_is_noted() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let name = "n".repeat(256);
    cluster.client().await?.keyspace("default").consumer(name.as_str()).await?.leave().await;
    await_doctor(&cluster, "are not monitored", true).await?;
    expect(&cluster.endpoints(), &["consumer", "delete", &name], 0).await?;
    await_doctor(&cluster, "are not monitored", false).await?;
    cluster.finish().await
}
