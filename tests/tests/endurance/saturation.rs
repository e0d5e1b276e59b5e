//! Under full load, with logs purged as fast as they grow and paused replicas that keep needing snapshots, no node
//! panics, no write is lost, and the replicas stay equal.
//!
//! This guards against openraft#2116, in which a purge that raced with an apply killed the Raft core, at 16,000 writes
//! a second on two cores. To run it manually: `PROOF_SATURATION_SECONDS=600 scripts/proof disks`.
//!
//! Not here: that a panic ends the process at once (failpoints).

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use kv_client::Client;
use kv_client::admin::pb::CheckShardRequest;
use kv_tests::campaign::{Campaign, setting};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::logs;
use kv_tests::cluster::settings::Settings;
use kv_tests::{http, wait};
use tokio::time::{Instant, sleep};

/// The duration outside the long tier.
const SECONDS: u64 = 60;
const LONG_SECONDS: u64 = 600;
/// Concurrent writers: far more than the shards commit in one round.
const WRITERS: u64 = 256;
/// Each key is overwritten, so that the data stays small.
const KEYS_PER_WRITER: u64 = 16;
const VALUE_BYTES: usize = 512;
/// The time limit of a write while a leader is paused, including retries.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// Longer than the log is kept, so that a paused replica needs a snapshot.
const PAUSE_DURATION: Duration = Duration::from_millis(1_500);
/// How long all nodes run between two pauses.
const PAUSE_INTERVAL: Duration = Duration::from_secs(8);
const EQUAL_WITHIN: Duration = Duration::from_secs(120);

/// Writes until the deadline. Returns the writer and its number of rounds.
async fn write(client: &Client, writer: u64, until: Instant) -> Result<(u64, u64)> {
    let users = client.keyspace("default");
    let mut round = 0_u64;
    while Instant::now() < until {
        let key = format!("{writer}-{}", round % KEYS_PER_WRITER);
        // A retry writes the same value, so the outcome of a failed attempt does not matter.
        let put = || async { Ok(users.put(key.clone(), format!("{round:>VALUE_BYTES$}")).await?) };
        wait::until("a write", WRITE_TIMEOUT, put).await.with_context(|| format!("writer {writer}, round {round}"))?;
        round += 1;
    }
    Ok((writer, round))
}

/// Pauses the nodes in turn until the deadline.
async fn pause(cluster: &Cluster, until: Instant, pauses: &Cell<u64>) -> Result<()> {
    while Instant::now() + PAUSE_INTERVAL + PAUSE_DURATION < until {
        sleep(PAUSE_INTERVAL).await;
        let number = usize::try_from(pauses.get() % 3)? + 1;
        cluster.node(number).pause()?;
        sleep(PAUSE_DURATION).await;
        cluster.node(number).resume()?;
        pauses.set(pauses.get() + 1);
    }
    Ok(())
}

async fn await_equal_replicas(cluster: &Cluster, client: &Client) -> Result<()> {
    wait::until("all replicas to be equal", EQUAL_WITHIN, || async {
        for listing in cluster.admin().await?.shards("default").await? {
            let shard_id = listing.shard.as_ref().map_or(0, |shard| shard.shard_id);
            let found = client.admin().check_shard(CheckShardRequest { shard_id }).await?;
            ensure!(found.equal_replica_ids.len() == 3, "shard {shard_id}: {found:?}");
        }
        Ok(())
    })
    .await
}

/// Checks the last value of each key of a writer that wrote this many rounds. Returns the number of keys checked.
async fn verify(client: &Client, writer: u64, rounds: u64) -> Result<u64> {
    let mut compared = 0;
    for round in rounds.saturating_sub(KEYS_PER_WRITER)..rounds {
        let key = format!("{writer}-{}", round % KEYS_PER_WRITER);
        let found = client.keyspace("default").get(key.clone()).await?.map(|entry| entry.value);
        let is_right = found.as_deref() == Some(format!("{round:>VALUE_BYTES$}").as_bytes());
        ensure!(is_right, "{key} is {found:?}, not {round}");
        compared += 1;
    }
    Ok(compared)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: saturates the machine for minutes"]
async fn full_load_with_constant_purging_kills_no_replica_and_loses_nothing() -> Result<()> {
    let lines =
        ["flush_interval = \"100ms\"", "log_entries_kept = 20", "log_bytes_kept = \"1KiB\"", "check_interval = \"5s\""];
    let cluster = Cluster::start(lines.into_iter().fold(Settings::default().shards(2), Settings::line)).await?;
    let client = cluster.client().await?;
    let mut campaign = Campaign::new("saturation");
    let pids: Vec<_> = cluster.nodes().map(|node| node.pid()).collect();
    let (until, pauses) =
        (Instant::now() + Duration::from_secs(setting("SATURATION_SECONDS", SECONDS, LONG_SECONDS)), Cell::new(0));
    let writers = stream::iter(0..WRITERS).map(|writer| write(&client, writer, until));
    let written = writers.buffer_unordered(WRITERS as usize).try_collect::<Vec<(u64, u64)>>();
    let (written, ()) = tokio::try_join!(written, pause(&cluster, until, &pauses))?;

    for node in cluster.nodes() {
        let (status, _) = http::get(&node.http_address(), "/livez").await?;
        ensure!(status == 200, "node {} ended", node.number());
        ensure!(!logs::contains(&node.log(), "panicked")?, "node {} panicked", node.number());
    }
    ensure!(cluster.nodes().map(|node| node.pid()).collect::<Vec<_>>() == pids, "a node was restarted");
    let mut read_back = 0;
    for (writer, rounds) in &written {
        read_back += verify(&client, *writer, *rounds).await?;
    }
    await_equal_replicas(&cluster, &client).await?;
    let shards = cluster.admin().await?.shards("default").await?;
    let replicas = shards.iter().flat_map(|listing| &listing.replicas);
    let purged = replicas.map(|replica| replica.purged_index).max().unwrap_or(0);
    ensure!(purged > 0, "nothing was purged");

    (0..pauses.get()).for_each(|_| campaign.fault("pause"));
    campaign.read_back(written.iter().map(|(_, rounds)| rounds).sum(), read_back);
    cluster.finish_storm().await?;
    campaign.finish()
}
