//! Doctor reports nodes that were killed repeatedly, and no graceful restart.

use anyhow::{Result, ensure};
use kv_tests::cluster::Cluster;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;

use super::{doctor, kvctl};

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_nodes_that_were_killed_twice_and_no_graceful_restart() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let endpoints = cluster.endpoints();
    cluster.node_mut(1).stop().await?;
    cluster.restart(1).await?;
    let report = kvctl(&endpoints, &["-o", "json", "doctor", "--quick"]).await?.stdout;
    ensure!(!report.contains("unclean-restarts"), "{report}");

    for _ in 0..2 {
        cluster.kill_all().await?;
        cluster.start_all().await?;
    }
    wait::until("doctor to report the restarts", HANG_TIMEOUT, || async {
        let found = doctor(&endpoints, 5).await?;
        ensure!((1..=3).all(|node| found.contains_key(&format!("unclean-restarts node {node}"))), "{found:#?}");
        Ok(())
    })
    .await?;
    cluster.finish().await
}
