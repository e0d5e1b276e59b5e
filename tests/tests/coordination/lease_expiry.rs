//! When many leases end together, their keys are deleted promptly and in few log entries, even across a failover.

use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use kv_client::Client;
use kv_proto::ids::LeaseId;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{BatchWriteRequest, Expiry, PutOperation, WriteOperation};
use kv_tests::clients::{kvctl, raw};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose, limit};
use tokio::time::Instant;

/// Keys are deleted "within about a second" after their lease has ended.
const DELETED_WITHIN: Duration = Duration::from_secs(3);

const HOUR_MS: u64 = 3_600_000;

/// The number of operations in one request.
const BATCH: usize = 2000;

fn groups(ids: RangeInclusive<u64>) -> Vec<Vec<LeaseId>> {
    ids.map(LeaseId).collect::<Vec<_>>().chunks(BATCH).map(<[LeaseId]>::to_vec).collect()
}

async fn grant(cluster: &Cluster, leases: &[LeaseId]) -> Result<()> {
    let put = |lease: &LeaseId| {
        let expiry = Some(Expiry { when: Some(When::LeaseMs(HOUR_MS)) });
        let put = PutOperation { key: lease.key(), value: "gateway".into(), expiry, etcd: None };
        WriteOperation { operation: Some(Operation::Put(put)) }
    };
    let request =
        BatchWriteRequest { header: raw::header(), conditions: vec![], operations: leases.iter().map(put).collect() };
    wait::until("the leases to be written", HANG_TIMEOUT, || async {
        raw::kv(&cluster.node(1).address()).await?.batch_write(request.clone()).await?;
        Ok(())
    })
    .await
}

/// The committed log entries of all shards of the default keyspace.
async fn log_entries(cluster: &Cluster) -> Result<u64> {
    let shards = cluster.admin().await?.shards("default").await?;
    Ok(shards.iter().filter_map(|shard| shard.replicas.iter().map(|replica| replica.committed_index).max()).sum())
}

async fn count(client: &Client, prefix: &'static str) -> Result<usize> {
    Ok(client.scan().prefix(prefix).keys_only().stream().try_collect::<Vec<_>>().await?.len())
}

async fn await_deleted(client: &Client, prefix: &'static str, within: Duration) -> Result<()> {
    wait::until("the keys of ended leases to be deleted", within, || async {
        let left: Vec<_> = client.scan().prefix(prefix).keys_only().limit(1).stream().try_collect().await?;
        ensure!(left.is_empty(), "{left:?} is left");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_of_many_leases_are_deleted_in_few_log_entries_and_across_a_failover() -> Result<()> {
    let sessions: u64 = choose(2000, 100_000);
    let mut cluster = Cluster::start(Settings::default().shards(4)).await?;
    let client = cluster.client().await?;
    let survivor = LeaseId(sessions + 1);
    grant(&cluster, &[survivor]).await?;
    for leases in groups(1..=sessions) {
        grant(&cluster, &leases).await?;
        let batch = leases.iter().fold(client.batch(), |batch, lease| {
            batch.put_leased(format!("session/{lease}"), "x", *lease).put_leased(
                format!("shared/{lease}"),
                "x",
                survivor,
            )
        });
        batch.await?;
    }

    let before = log_entries(&cluster).await?;
    for leases in groups(1..=sessions) {
        leases.iter().fold(client.batch(), |batch, lease| batch.delete(lease.key())).await?;
    }
    let revoked = Instant::now();
    await_deleted(&client, "session/", limit(DELETED_WITHIN)).await?;
    let took = revoked.elapsed();
    let entries = log_entries(&cluster).await?.saturating_sub(before);
    println!("the keys of {sessions} leases were deleted in {took:?} and {entries} log entries");
    ensure!(entries < sessions / 10, "{entries} log entries for {sessions} leases");
    ensure!(count(&client, "shared/").await? as u64 == sessions, "keys of a live lease were deleted");

    // One lease has keys in every shard, and a leader dies while they are deleted.
    let mut admin = cluster.admin().await?;
    let shard = *admin.shard_ids("default").await?.first().context("a shard")?;
    let leader = usize::try_from(admin.leader(shard).await?)?;
    client.keyspace("default").revoke_lease(survivor).await?;
    cluster.node_mut(leader).kill().await?;
    await_deleted(&client, "shared/", HANG_TIMEOUT).await?;
    cluster.start_missing().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cleanup_that_cannot_read_its_leases_is_a_stall_until_it_can() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1)).await?;
    let create = ["keyspace", "create", "spread", "--replicas", "1", "--shards", "3"];
    kvctl::expect(&cluster.endpoints(), &create, 0).await?;
    let spread = cluster.client().await?.keyspace("spread");
    for number in 0..64 {
        let lease = spread.lease(Duration::from_secs(3600)).grant().await?;
        spread.put(number.to_string(), "v").lease(lease).await?;
    }
    cluster.node_mut(3).kill().await?;
    wait::until("doctor to report the stall", HANG_TIMEOUT, || async {
        let report = kvctl::kvctl(&cluster.endpoints()[..1], &["-o", "json", "doctor", "--quick"]).await?.stdout;
        ensure!(report.contains("cleanup of ended leases"), "{report}");
        Ok(())
    })
    .await?;
    cluster.restart(3).await?;
    wait::until("the stall to end", HANG_TIMEOUT, || async {
        ensure!(cluster.counter_total("kv_stalled_jobs").await? == 0);
        Ok(())
    })
    .await?;
    cluster.finish().await
}
