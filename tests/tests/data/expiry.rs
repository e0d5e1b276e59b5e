//! TTLs: an expired key is invisible to every kind of read, under any leader and on an isolated replica. It never
//! reappears, and all replicas soon remove it from disk.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use kv_client::{Client, Consistency, TimeToLive};
use kv_proto::pb::admin::v1::TransferLeaderRequest;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::replicas;
use kv_tests::cluster::settings::Settings;
use kv_tests::gate::eventually;
use kv_tests::wait;
use kv_tier::{choose, limit};
use kv_workloads::recorder::Recorder;

/// From the last write until keys with a TTL of [`SHORT_TTL`] are removed, in the long tier.
const REMOVED_WITHIN: Duration = Duration::from_secs(30);
const SHORT_TTL: Duration = Duration::from_secs(2);

/// Returns whether a scan, a batch get, a get and a condition each find the key.
async fn seen(client: &Client, key: &str) -> Result<[bool; 4]> {
    let scanned = client.scan().prefix(key).stream().try_collect::<Vec<_>>().await?;
    let batch = client.batch_get([key]).await?;
    let got = client.get(key).await?.is_some();
    let expected = client.compare_and_set(key).expect_exists().set("still").ttl(Duration::from_secs(3600)).await?;
    Ok([!scanned.is_empty(), batch.iter().any(Option::is_some), got, expected.applied()])
}

/// Writes the keys `kept` and `changed` with a short TTL, then removes the TTL of the first and extends that of the
/// second. Returns the TTL that they were written with: in the gate it is doubled if the machine was too slow for it.
async fn write_and_extend_ttls(client: &Client) -> Result<Duration> {
    let mut ttl = SHORT_TTL;
    loop {
        let began = Instant::now();
        for key in ["kept", "changed"] {
            client.put(key, "v").ttl(ttl).await?;
        }
        if client.persist("kept").await? && client.expire("changed", Duration::from_secs(3600)).await? {
            return Ok(ttl);
        }
        let elapsed = began.elapsed();
        ensure!(!kv_tier::is_long() && elapsed >= ttl, "a key with a TTL of {ttl:?} is gone after {elapsed:?}");
        ttl *= 2;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_key_is_invisible_to_all_requests_and_never_reappears() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let client = cluster.client().await?;
    client.put("hour", "v").ttl(Duration::from_secs(3600)).await?;
    client.put("brief", "v").ttl(SHORT_TTL).await?;
    let longest_ttl = write_and_extend_ttls(&client).await?;
    client.put("forever", "v").await?;
    ensure!(client.expire("forever", SHORT_TTL).await? && !client.persist("nowhere").await?);
    ensure!(client.ttl("kept").await? == Some(TimeToLive::Forever) && client.ttl("nowhere").await?.is_none());
    let left = client.ttl("hour").await?;
    ensure!(matches!(left, Some(TimeToLive::Left(left)) if left > Duration::from_secs(3500)), "{left:?}");

    tokio::time::sleep(longest_ttl).await;
    for key in ["brief", "forever"] {
        let seen = seen(&client, key).await?;
        ensure!(seen == [false; 4], "whether a scan, a batch, a get and a condition find {key}: {seen:?}");
    }
    for key in ["hour", "kept", "changed"] {
        let seen = seen(&client, key).await?;
        ensure!(seen == [true; 4], "whether a scan, a batch, a get and a condition find {key}: {seen:?}");
    }

    // The keys stay expired under a new leader, and after a restart of all nodes.
    let mut admin = cluster.admin().await?;
    let shards = admin.shards("default").await?;
    for shard in shards.iter().filter_map(|listing| listing.shard.as_ref()) {
        let leader = admin.leader(shard.shard_id).await?;
        eventually("the leader transfer", || async {
            let request = TransferLeaderRequest { shard_id: shard.shard_id, to_node_id: leader % 3 + 1, epoch: 0 };
            Ok(admin.clone().service().transfer_leader(request).await?)
        })
        .await?;
    }
    ensure!(client.get("brief").await?.is_none() && client.get("forever").await?.is_none());
    cluster.kill_all().await?;
    cluster.start_all().await?;
    let client = cluster.client().await?;
    ensure!(client.get("brief").await?.is_none() && client.get("forever").await?.is_none());
    ensure!(client.get("kept").await?.is_some() && client.get("hour").await?.is_some());
    replicas::check_all(&cluster, &Recorder::new(0)).await?;
    cluster.finish().await
}

/// The remaining node receives no timestamps from a leader, so it must use its own clock.
#[tokio::test(flavor = "multi_thread")]
async fn an_isolated_node_serves_no_expired_key() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let client = cluster.client().await?;
    client.put("kept", "v").await?;
    client.put("brief", "v").ttl(SHORT_TTL * 3).await?;
    let written = Instant::now();
    // Waits until all replicas have the keys.
    replicas::check_all(&cluster, &Recorder::new(0)).await?;
    cluster.node_mut(1).kill().await?;
    cluster.node_mut(2).kill().await?;
    // If the log has passed the key's expiry, the checks below still hold but do not test the node's own clock.
    ensure!(!kv_tier::is_long() || written.elapsed() < SHORT_TTL * 3, "the log may have passed the key's expiry");
    tokio::time::sleep((SHORT_TTL * 3).saturating_sub(written.elapsed())).await;
    let stale = Consistency::Stale { max: Duration::ZERO };
    ensure!(client.get("kept").consistency(stale).await?.is_some());
    ensure!(client.get("brief").consistency(stale).await?.is_none());
    let batch = client.batch_get(["brief", "kept"]).consistency(stale).await?;
    ensure!(batch.iter().map(Option::is_some).eq([false, true]), "{batch:?}");
    let scanned = client.scan().consistency(stale).stream().try_collect::<Vec<_>>().await?;
    ensure!(scanned.len() == 1, "{scanned:?}");
    cluster.start_all().await?;
    cluster.finish().await
}

/// Counts the keys in a node's flushed tables that contain each of `parts`, whether they have expired or not.
fn stored_keys(data_dir: &Path, parts: [&str; 2]) -> Result<[u64; 2]> {
    let options = rocksdb::Options::default();
    let database = rocksdb::DB::open_cf_for_read_only(&options, data_dir.join("data"), ["latest"], false)?;
    let latest = database.cf_handle("latest").context("no column family `latest`")?;
    let mut counts = [0; 2];
    for row in database.iterator_cf(latest, rocksdb::IteratorMode::Start) {
        let (key, _) = row?;
        let key = String::from_utf8_lossy(&key);
        for (count, part) in counts.iter_mut().zip(parts) {
            *count += u64::from(key.contains(part));
        }
    }
    Ok(counts)
}

#[tokio::test(flavor = "multi_thread")]
async fn many_keys_that_expire_together_are_removed_on_all_replicas() -> Result<()> {
    /// The keys that one command removes. The metric misses a command during which the leader is replaced.
    const AT_ONCE: u64 = 512;
    /// Enough permanent keys for every shard to hold one.
    const MARKERS: u64 = 32;
    let keys: u64 = choose(2_000, 5_000);
    let writes_at_once: u64 = choose(100, 500);
    let cluster = Cluster::start(Settings::default().line("flush_interval = \"500ms\"")).await?;
    let elections = cluster.counter_total("kv_elections_won_total").await?;
    let client = cluster.client().await?;
    let put = |number: u64| {
        let client = client.clone();
        async move { client.put(format!("brief-{number}"), "v").ttl(SHORT_TTL).await }
    };
    for first in (0..keys).step_by(usize::try_from(writes_at_once)?) {
        futures::future::try_join_all((first..first + writes_at_once).map(put)).await?;
    }
    // Tables that hold all markers have also received all the earlier writes.
    for number in 0..MARKERS {
        client.put(format!("marker-{number}"), "v").await?;
    }
    wait::until("all expired keys to be removed", limit(REMOVED_WITHIN), || async {
        let removed = cluster.counter_total("kv_keys_expired_total").await?;
        let replaced = cluster.counter_total("kv_elections_won_total").await? - elections;
        ensure!(
            removed > 0 && removed + replaced * AT_ONCE >= keys,
            "{removed} keys are removed, and {replaced} leaders were replaced"
        );
        // A node flushes only if its log has grown since the last flush.
        client.put("flush", "v").await?;
        for node in cluster.nodes() {
            let [expired, markers] = stored_keys(&node.data_dir(), ["brief-", "marker-"])?;
            let number = node.number();
            ensure!(markers == MARKERS, "node {number} stores {markers} of {MARKERS} markers");
            ensure!(expired == 0, "node {number} still stores {expired} expired keys");
        }
        Ok(())
    })
    .await?;
    ensure!(client.scan().prefix("brief-").stream().try_collect::<Vec<_>>().await?.is_empty());
    replicas::check_all(&cluster, &Recorder::new(0)).await?;
    cluster.finish().await
}
