//! Skewed wall clocks do not affect correctness.
//!
//! A node whose clock is far off refuses to lead, reports why, and expires no key early. With skew below the limit,
//! versions still respect causality: a write that follows a read has a higher version than the value read.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::TimeToLive;
use kv_proto::pb::admin::v1::TransferLeaderRequest;
use kv_tests::clients::admin::Admin;
use kv_tests::clients::kvctl::expect;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::clock::{self, ClockFault};
use kv_tests::http;
use kv_tests::load::Load;
use kv_tests::wait;
use kv_tier::choose;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const HOUR_MS: i64 = 3_600_000;

/// Waits until node 3 reports `may` as `may_lead`, and leads no shard if it may not. Returns the reason that it
/// reports.
async fn node_3_may_lead(cluster: &Cluster, may: bool) -> Result<String> {
    wait::until(
        &format!("node 3 to {} lead", if may { "be willing to" } else { "refuse to" }),
        WAIT_TIMEOUT,
        || async {
            let status = Admin::to(&cluster.node(3).address()).await?.node_status().await?;
            ensure!(status.may_lead == may, "its reason is {:?}", status.may_not_lead_reason);
            let leads: Vec<u64> = status.replicas.iter().filter(|r| r.role == "leader").map(|r| r.shard_id).collect();
            ensure!(may || leads.is_empty(), "node 3 leads {leads:?}");
            Ok(status.may_not_lead_reason)
        },
    )
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_large_clock_skew_refuses_to_lead_and_reports_why() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let settings = Settings::default().expect("clock");
    let mut cluster = Cluster::start(settings).await?;
    let load = Load { writers: choose(1, 12), ..Load::default() }.start(&cluster.client().await?);
    load.progress(100).await?;
    load.fault("clock-jump");
    for milliseconds in [HOUR_MS, -HOUR_MS] {
        cluster.node_mut(3).stop().await?;
        cluster.node_mut(3).preload(Some(clock::library(ClockFault::By(milliseconds), directory.path())?));
        cluster.node_mut(3).start().await?;
        wait::until("node 3 to compare its clock with both peers", WAIT_TIMEOUT, || async {
            let reason = node_3_may_lead(&cluster, false).await?;
            ensure!(reason.contains("clock differs from 2 of 2 nodes"), "{reason}");
            Ok(())
        })
        .await?;
        let (_, checks) = http::get(&cluster.node(3).http_address(), "/readyz?verbose").await?;
        ensure!(checks.contains("clock"), "/readyz does not report the clock: {checks}");
        load.progress(100).await?;

        let admin = Admin::to(&cluster.node(1).address()).await?;
        for listing in admin.clone().shards("default").await? {
            let shard = listing.shard.map(|shard| shard.shard_id).unwrap_or_default();
            wait::until("the leader to refuse a transfer to node 3", WAIT_TIMEOUT, || async {
                let request = TransferLeaderRequest { shard_id: shard, to_node_id: 3, epoch: 0 };
                let refusal = admin
                    .clone()
                    .service()
                    .transfer_leader(request)
                    .await
                    .err()
                    .context("the transfer was accepted")?;
                ensure!(refusal.message().contains("the clock of node 3 is far from the leader's"), "{refusal}");
                Ok(())
            })
            .await?;
        }
        node_3_may_lead(&cluster, false).await?;
        let endpoints = [cluster.node(1).address()];
        wait::until("doctor to name the clock of node 3", WAIT_TIMEOUT, || async {
            let found = expect(&endpoints, &["doctor"], 5).await?.stdout;
            ensure!(found.contains("the clock of node 3") && found.contains("timedatectl"), "{found}");
            Ok(())
        })
        .await?;
    }
    cluster.node_mut(3).stop().await?;
    cluster.node_mut(3).preload(None);
    cluster.restart(3).await?;
    node_3_may_lead(&cluster, true).await?;
    load.verify().await?;
    cluster.finish().await
}

/// Models a power cut, after which one machine boots with a wrong time and another is slow to boot.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_starts_with_its_clock_far_ahead_expires_no_key_early() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut cluster = Cluster::start(Settings::default().shards(1).expect("clock")).await?;
    // Node 1 misses the key, so that of nodes 1 and 3 only the one with the wrong clock could lead its shard.
    cluster.node_mut(1).stop().await?;
    cluster.client().await?.put("key", "value").ttl(Duration::from_secs(1800)).await?;
    cluster.kill_all().await?;
    cluster.node_mut(3).preload(Some(clock::library(ClockFault::By(HOUR_MS), directory.path())?));
    cluster.node_mut(1).start().await?;
    cluster.node_mut(3).start().await?;
    let reason = wait::until("node 3 to lead or to refuse", WAIT_TIMEOUT, || async {
        let status = Admin::to(&cluster.node(3).address()).await?.node_status().await?;
        let leads = status.replicas.iter().any(|replica| replica.shard_id == 2 && replica.role == "leader");
        ensure!(leads || !status.may_lead, "{status:?}");
        Ok(status.may_not_lead_reason)
    })
    .await?;
    cluster.restart(2).await?;
    let client = cluster.client().await?;
    ensure!(client.get("key").await?.is_some(), "the key expired early");
    let left = client.ttl("key").await?;
    ensure!(matches!(left, Some(TimeToLive::Left(left)) if left > Duration::from_secs(1500)), "{left:?}");
    ensure!(reason.contains("clock differs from the only reachable node"), "{reason}");
    cluster.finish().await
}

/// Less than `clock_offset_max`, but two clocks with opposite skews differ by more than that limit.
const SKEW_MS: i64 = 400;
const KEYS: usize = 12;
const ROUNDS: usize = 40;

#[tokio::test(flavor = "multi_thread")]
async fn versions_respect_causality_across_leaders_with_skewed_clocks() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut cluster = Cluster::start(Settings::default().expect("the only reachable node")).await?;
    for (node, milliseconds) in [(1, SKEW_MS), (3, -SKEW_MS)] {
        cluster.node_mut(node).stop().await?;
        cluster.node_mut(node).preload(Some(clock::library(ClockFault::By(milliseconds), directory.path())?));
        cluster.node_mut(node).start().await?;
    }
    cluster.ready().await?;
    let mut admin = cluster.admin().await?;
    let shards = admin.shard_ids("default").await?;
    wait::until("the two skewed nodes to lead a shard each", WAIT_TIMEOUT, || async {
        let mut admin = cluster.admin().await?;
        for (shard, node) in shards.iter().zip([1, 3]) {
            if admin.leader(*shard).await? != node {
                let request = TransferLeaderRequest { shard_id: *shard, to_node_id: node, epoch: 0 };
                admin.service().transfer_leader(request).await?;
            }
            ensure!(admin.leader(*shard).await? == node, "node {node} does not lead shard {shard} yet");
        }
        Ok(())
    })
    .await?;

    // The first client writes a key. The second reads it and writes another key. They share no state, so only the
    // responses can order their writes.
    let (first, second) = (cluster.client().await?, cluster.client().await?);
    for round in 0..ROUNDS {
        let (cause, effect) = (format!("cause {}", round % KEYS), format!("effect {}", (round * 5 + 1) % KEYS));
        let written = first.put(&cause, round.to_string()).await?;
        let seen = second.get(&cause).await?.map(|entry| entry.version);
        ensure!(seen == Some(written), "{seen:?} is not {written:?}");
        let follows = second.put(&effect, round.to_string()).await?;
        ensure!(
            follows > written,
            "round {round}: {effect} has {follows:?}, but {cause}, which was read earlier, has {written:?}"
        );
        // Reading that a key is absent also orders the next write after the deletion.
        let gone = first.delete(&cause).await?.version;
        ensure!(second.get(&cause).await?.is_none());
        let follows = second.put(&effect, "gone").await?;
        ensure!(follows > gone, "round {round}: {effect} has {follows:?}, but {cause} was deleted at {gone:?}");
    }
    cluster.finish().await
}
