//! The negative control of the storms: the same workload and checkers must detect a faulty server.
//!
//! A proxy loses a write, serves a stale read or repeats a write, once in a thousand opportunities. The checkers must
//! detect the fault within a minute.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use kv_checkers::verdict;
use kv_tests::cluster::Cluster;
use kv_tests::faults::lying::{Liar, Lie};
use kv_tests::load::mixed::{self, MixedLoad};
use kv_tests::{runs, wait};
use kv_workloads::recorder::Recorder;
use serde_json::json;
use tokio::time::Instant;

/// Long enough to indicate a hang, even on a slow machine.
const INJECTION_TIMEOUT: Duration = Duration::from_secs(300);
/// From the start of the load until the verdict.
const DETECTION_TIME_MAX: Duration = Duration::from_secs(60);
/// The proxy injects one fault per this many opportunities.
const FAULT_PERIOD: usize = 1000;

/// Several faults are needed, because some are unobservable: a repeated deletion, or a lost write that is overwritten
/// at once.
const FAULTS_MIN: usize = 4;

/// Runs the workload through the faulty proxy, and returns the properties that the checkers find violated.
async fn found(lie: Lie) -> Result<Vec<&'static str>> {
    let cluster = Cluster::of_three().await?;
    mixed::prepare(cluster.admin().await?).await?;
    let client = cluster.client().await?;
    let liar = Liar::start(&cluster.node(1).address(), lie, FAULT_PERIOD).await?;
    let recorder = Arc::new(Recorder::new(0));
    let load = MixedLoad {
        client_groups: 3,
        pace: Duration::from_millis(1),
        seed: kv_tier::seed(),
        uses_kv_client: false,
        languages: Vec::new(),
    };
    let began = Instant::now();
    let load = load.start(&client, vec![liar.address().to_owned()], recorder).await?;
    wait::until("the proxy to inject enough faults", INJECTION_TIMEOUT, || async {
        ensure!(liar.lies() >= FAULTS_MIN, "it has injected {}", liar.lies());
        Ok(())
    })
    .await?;
    let verdict = verdict::judge(&load.stop(&client).await?);
    println!("{lie:?}: {verdict}");
    let detection_time = began.elapsed();
    let (found, found_ms) = (u64::from(!verdict.violations.is_empty()), detection_time.as_millis() as u64);
    runs::record(
        "negative-control",
        json!({"operations": verdict.figures.operations, "found": found, "found_ms": found_ms}),
    )?;
    ensure!(detection_time <= kv_tier::limit(DETECTION_TIME_MAX), "the verdict took {detection_time:?}");
    cluster.finish().await?;
    Ok(verdict.violations.iter().map(|violation| violation.property).collect())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: needs tens of thousands of requests"]
async fn one_lost_write_in_a_thousand_is_found() -> Result<()> {
    let found = found(Lie::Lost).await?;
    ensure!(found.contains(&"linearizability") || found.contains(&"nothing_lost"), "{found:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: needs tens of thousands of requests"]
async fn one_stale_read_in_a_thousand_is_found() -> Result<()> {
    let found = found(Lie::Stale).await?;
    ensure!(found.contains(&"linearizability") || found.contains(&"exactly_once"), "{found:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: needs tens of thousands of requests"]
async fn one_duplicated_write_in_a_thousand_is_found() -> Result<()> {
    let found = found(Lie::Again).await?;
    // A write that is repeated at once is detectable only by its two commit timestamps.
    let expected = ["linearizability", "exactly_once", "monotonic_commits"];
    ensure!(found.iter().any(|property| expected.contains(property)), "{found:?}");
    Ok(())
}
