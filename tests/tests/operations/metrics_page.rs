//! Generates the table in docs/reference/metrics.md from a running node, and fails if the page is out of date.
//!
//! The values of the metrics are tested in `endpoints` and `metric_values`.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::http;
use kv_tests::open_metrics::Exposition;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/metrics.md");
const BEGIN: &str = "<!-- generated -->\n| Metric | Type | Labels | Meaning |\n|---|---|---|---|\n";
const END: &str = "<!-- /generated -->";

#[tokio::test(flavor = "multi_thread")]
async fn the_manual_lists_every_metric_of_a_node() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1)).await?;
    cluster.client().await?.put("key", "value").await?;
    let (_, text) = http::get(&cluster.node(1).http_address(), "/metrics").await?;
    let metrics = Exposition::parse(&text)?;

    let page = fs::read_to_string(PAGE)?;
    let (introduction, rest) = page.split_once(BEGIN).context("the page lacks the table's start")?;
    let (listed, conditional) = rest.split_once(END).context("the page lacks the table's end")?;
    // Metrics that exist only at times are described after the generated table.
    let rows: String =
        metrics.table_rows().filter(|(name, _)| !conditional.contains(name)).map(|(_, row)| row).collect();
    if std::env::var_os("WRITE_DOCS").is_some() {
        fs::write(PAGE, format!("{introduction}{BEGIN}{rows}{END}{conditional}"))?;
    } else {
        ensure!(listed == rows, "docs/reference/metrics.md is out of date; WRITE_DOCS=1 writes these rows:\n{rows}");
    }
    cluster.finish().await
}
