//! Silent corruption of one replica, which file checksums cannot reveal, is detected by comparing the replicas. The
//! corrupt replica is quarantined and replaced, and clients read the correct values.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_checkers::equal_replicas;
use kv_proto::ids::SYSTEM_KEYSPACE;
use kv_proto::pb::admin::v1::{CheckShardResponse, ShardListing};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::cluster::{logs, replicas};
use kv_tests::{http, wait};
use kv_workloads::recorder::Recorder;

/// Detection is quick, but the replacement takes three membership changes, possibly on a loaded machine.
const REPLACED_WITHIN: Duration = Duration::from_secs(60);

/// The position of the keyspace ID in a stored key. The extent precedes it.
const KEYSPACE_ID_BYTES: std::ops::Range<usize> = 8..12;

/// Flips the last bit of one user value of a stopped node. The write goes through RocksDB, so its checksum is valid.
fn flip_a_bit(data_dir: &Path) -> Result<()> {
    let directory = data_dir.join("data");
    let families = rocksdb::DB::list_cf(&rocksdb::Options::default(), &directory)?;
    let database = rocksdb::DB::open_cf(&rocksdb::Options::default(), &directory, families)?;
    let latest = database.cf_handle("latest").context("no column family `latest`")?;
    let is_user_key =
        |key: &[u8]| key.get(KEYSPACE_ID_BYTES).is_some_and(|keyspace| *keyspace != SYSTEM_KEYSPACE.0.to_be_bytes());
    for row in database.iterator_cf(latest, rocksdb::IteratorMode::Start) {
        let (key, mut value) = row.map(|(key, value)| (key, value.to_vec()))?;
        if is_user_key(&key) {
            *value.last_mut().context("a value")? ^= 1;
            database.put_cf(latest, key, value)?;
            return Ok(database.flush_cf(latest)?);
        }
    }
    anyhow::bail!("no user key in {}", directory.display())
}

async fn check(cluster: &Cluster, listing: &ShardListing, recorder: &Recorder) -> Result<CheckShardResponse> {
    replicas::check_complete(&cluster.admin().await?, listing, recorder).await
}

fn replica_on(listing: &ShardListing, node: u64) -> Option<u64> {
    let replicas = &listing.shard.as_ref()?.replicas;
    replicas.iter().find(|replica| replica.node_id == node).map(|replica| replica.replica_id)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_with_a_flipped_bit_is_detected_and_replaced() -> Result<()> {
    // Periodic checks are off, so that the test observes each step.
    let settings =
        Settings::default().line("check_interval = \"0s\"").expect("quarantined").expect("quarantining replicas");
    let mut cluster = Cluster::start(settings).await?;
    let client = cluster.client().await?;
    let users = client.keyspace("default");
    let keys: u32 = kv_tier::choose(50, 200);
    for i in 0..keys {
        users.put(format!("key-{i}"), format!("value-{i}")).await?;
    }
    let recorder = Recorder::new(0);
    let before = cluster.admin().await?.shards("default").await?;
    for listing in &before {
        let found = check(&cluster, listing, &recorder).await?;
        assert_eq!((found.equal_replica_ids.len(), found.wrong_replica_ids.len()), (3, 0), "{found:?}");
    }

    let (compared, differing) = recorder.with(|history| equal_replicas::check(history));
    assert_eq!((compared, differing), (2 * before.len(), vec![]));

    // A graceful stop flushes all data to the tables.
    ensure!(cluster.node_mut(2).stop().await?.success());
    flip_a_bit(&cluster.node(2).data_dir())?;
    cluster.restart(2).await?;
    let (mut wrong, mut checked) = (None, 0);
    for listing in &before {
        let found = check(&cluster, listing, &recorder).await?;
        checked += 1;
        if let [replica] = found.wrong_replica_ids.as_slice() {
            assert_eq!(replica_on(listing, 2), Some(*replica), "{found:?}");
            ensure!(wrong.replace((listing.clone(), *replica)).is_none(), "two shards differ");
        }
    }
    let (_, differing) = recorder.with(|history| equal_replicas::check(history));
    assert!(matches!(differing.as_slice(), [one] if one.message.contains("node 2 has")), "{differing:?}");
    let (listing, old) = wrong.with_context(|| format!("no replica of {checked} shards was found wrong"))?;
    let shard = listing.shard.as_ref().map_or(0, |shard| shard.shard_id);

    wait::until("the corrupt replica to be replaced", REPLACED_WITHIN, || async {
        let shards = cluster.admin().await?.shards("default").await?;
        let now = shards.iter().find(|now| now.shard.as_ref().is_some_and(|now| now.shard_id == shard));
        let now = now.context("the shard")?;
        let new = replica_on(now, 2).context("no replica on node 2")?;
        ensure!(new > old, "replica {old} is still there");
        let status =
            now.replicas.iter().find(|status| status.replica_id == new).context("the new replica reports no status")?;
        ensure!(status.role == "follower" || status.role == "leader", "the new replica's role is {}", status.role);
        let found = replicas::check(&mut cluster.admin().await?, now, &recorder).await?;
        ensure!(found.equal_replica_ids.len() == 3, "{found:?}");
        Ok(())
    })
    .await?;
    ensure!(logs::contains(&cluster.node(2).log(), "quarantined")?, "node 2 did not log the quarantine");
    wait::until("node 2 to be healthy again", REPLACED_WITHIN, || async {
        let (_, report) = http::get(&cluster.node(2).http_address(), "/readyz?verbose").await?;
        ensure!(report.contains("content") && !report.contains("quarantined"), "{report}");
        Ok(())
    })
    .await?;
    for i in 0..keys {
        let found = users.get(format!("key-{i}")).await?.map(|entry| entry.value);
        assert_eq!(found.as_deref(), Some(format!("value-{i}").as_bytes()), "key-{i}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kvctl_waits_for_a_check_that_outlasts_one_request() -> Result<()> {
    let settings = Settings::default().shards(1).line("check_interval = \"0s\"");
    let cluster = Cluster::start(settings.line("check_bytes_per_second = \"256KiB\"")).await?;
    let users = cluster.client().await?.keyspace("default");
    // At this rate, each value takes a second.
    for key in 0..5 {
        users.put(format!("key-{key}"), vec![b'x'; 256 << 10]).await?;
    }
    let listings = cluster.admin().await?.shards("default").await?;
    let shard = listings[0].shard.as_ref().context("the shard")?.shard_id.to_string();
    let endpoints = cluster.endpoints();
    let waited = kvctl::expect(&endpoints, &["shard", "check", &shard, "--wait", "5m"], 0).await?;
    assert!(waited.stdout.contains("equal: ") && !waited.stdout.contains("not compared"), "{}", waited.stdout);
    let overdue = kvctl::expect(&endpoints, &["shard", "check", &shard, "--wait", "1s"], 5).await?;
    assert!(overdue.stdout.contains("not compared yet"), "{}", overdue.stdout);
    cluster.finish().await
}
