//! The coordinator of a transaction crashes at each step of the protocol. When the client retries on another node, the
//! transaction takes effect exactly once, in all shards.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::Client;
use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{BatchWriteRequest, Condition, PutOperation, RequestHeader, Session, WriteOperation};
use kv_tests::campaign::Campaign;
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::replicas;
use kv_tests::cluster::settings::Settings;
use kv_workloads::recorder::Recorder;

use super::table::{Trigger, chosen};

/// The node that coordinates the transactions, and that crashes.
const VICTIM: usize = 3;
const OTHER: usize = 1;
const COUNTERS: u64 = 6;
/// The victim passes a failpoint fewer than this many times before it crashes there.
const SPARED_MAX: u64 = 3;
/// Every step of the protocol.
const GATE_CRASHES: usize = 4;

fn counter(number: u64) -> String {
    format!("counter/{number}")
}

/// Reads all counters, which must be equal, and returns their value.
async fn count(client: &Client) -> Result<u64> {
    let found = client.batch_get((0..COUNTERS).map(counter)).await?;
    let found: Vec<_> = found.into_iter().flatten().map(|entry| entry.value).collect();
    let first = found.first().context("no counter exists")?;
    ensure!(found.len() == 6 && found.iter().all(|value| value == first), "{found:?}");
    Ok(std::str::from_utf8(first)?.parse()?)
}

/// A transaction that increments all counters if they still have the value `from`.
fn step(from: u64, sequence: u64) -> BatchWriteRequest {
    let session = Some(Session { client_id: vec![7; 16].into(), sequence, lowest_unfinished: sequence });
    let is =
        |number| Condition { key: counter(number).into(), expected: Some(Expected::Value(from.to_string().into())) };
    let put = |number| PutOperation {
        key: counter(number).into(),
        value: (from + 1).to_string().into(),
        expiry: None,
        etcd: None,
    };
    let operation = |number| WriteOperation { operation: Some(Operation::Put(put(number))) };
    BatchWriteRequest {
        header: Some(RequestHeader { timeout_ms: 10_000, session, ..RequestHeader::default() }),
        conditions: (0..COUNTERS).map(is).collect(),
        operations: (0..COUNTERS).map(operation).collect(),
    }
}

/// Sends the increment to a node until it commits. Returns false if the node crashed before it responded. The sequence
/// number of a transaction that yielded is not reused.
async fn increment(address: &str, from: u64, sequence: &mut u64) -> Result<bool> {
    loop {
        let Ok(mut node) = raw::kv(address).await else { return Ok(false) };
        let refused = match node.batch_write(step(from, *sequence)).await {
            Ok(response) => {
                ensure!(response.get_ref().succeeded, "{response:?}");
                return Ok(true);
            }
            Err(refused) => refused,
        };
        let error = ServiceError::from_status(&refused);
        if let ServiceError::Yielded { .. } = error {
            *sequence += 1;
        } else if matches!(error, ServiceError::Foreign { .. }) {
            return Ok(false);
        } else {
            // On a slow machine a request may reach its deadline. Its session makes it safe to send again.
            let is_late = matches!(error, ServiceError::DeadlineExceeded { .. }) && !kv_tier::is_long();
            ensure!(error.retry_after().is_some() || is_late, "{error}");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_whose_coordinator_dies_takes_effect_once() -> Result<()> {
    let settings = Settings::default().shards(4).expect_crashes();
    let (mut cluster, mut campaign) = (Cluster::start(settings).await?, Campaign::new("failpoints"));
    let client = cluster.client().await?;
    (0..COUNTERS).fold(client.batch(), |batch, number| batch.put(counter(number), "0")).await?;
    let mut sequence = 1;
    let spared_counts = kv_tier::choose(vec![kv_tier::seed() % SPARED_MAX], (0..SPARED_MAX).collect());
    for (name, _) in chosen(&[Trigger::Transact], GATE_CRASHES)? {
        for &spared in &spared_counts {
            cluster.node_mut(VICTIM).kill().await?;
            cluster.node_mut(VICTIM).set_failpoints(Some(format!("{name}={spared}*off->panic")));
            cluster.node_mut(VICTIM).start_to_crash()?;
            let (victim, other) = (cluster.node(VICTIM).address(), cluster.node(OTHER).address());
            let mut from = count(&client).await?;
            let ended = loop {
                if !increment(&victim, from, &mut sequence).await? {
                    // Retries with the same sequence number, however far the transaction got.
                    ensure!(
                        increment(&other, from, &mut sequence).await?,
                        "{name}, {spared}: the other node did not respond"
                    );
                }
                (from, sequence) = (from + 1, sequence + 1);
                let now = count(&client).await?;
                ensure!(now == from, "{name}, {spared}: {now} instead of {from}");
                if let Some(ended) = cluster.node_mut(VICTIM).end_within(Duration::from_millis(100)).await? {
                    break ended;
                }
            };
            ensure!(!ended.success() && cluster.node(VICTIM).failpoints_seen()?.contains(&name), "{name}: {ended}");
            cluster.node_mut(VICTIM).set_failpoints(None);
            cluster.node_mut(VICTIM).start().await?;
        }
        campaign.fault(format!("crash {name}"));
        replicas::check_all(&cluster, &Recorder::new(0)).await?;
    }
    campaign.finish()?;
    cluster.finish().await
}
