//! Keys that expire are gone for every reader at their time, whoever leads then, and are removed soon after.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use kv_client::{Client, Consistency, TimeToLive};
use kv_proto::pb::admin::v1::TransferLeaderRequest;
use kv_tests::cluster::Cluster;
use kv_tests::recorder::Recorder;
use kv_tests::{replicas, wait};

const WITHIN: Duration = Duration::from_secs(30);
const BRIEF: Duration = Duration::from_secs(2);

/// Whether a key is there, as each kind of request sees it.
async fn seen(client: &Client, key: &str) -> Result<[bool; 4]> {
    let scanned = client.scan().prefix(key).stream().try_collect::<Vec<_>>().await?;
    let batch = client.batch_get([key]).await?;
    let got = client.get(key).await?.is_some();
    let expected = client.compare_and_set(key).expect_exists().set("still").ttl(Duration::from_secs(3600)).await?;
    Ok([!scanned.is_empty(), batch.iter().any(Option::is_some), got, expected.applied()])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_expired_is_there_for_no_request_and_does_not_come_back() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let client = cluster.client().await?;
    client.put("hour", "v").ttl(Duration::from_secs(3600)).await?;
    for key in ["brief", "kept", "changed"] {
        client.put(key, "v").ttl(BRIEF).await?;
    }
    client.put("forever", "v").await?;
    ensure!(client.persist("kept").await? && !client.persist("nowhere").await?);
    ensure!(client.expire("forever", BRIEF).await? && client.expire("changed", Duration::from_secs(3600)).await?);
    ensure!(client.ttl("kept").await? == Some(TimeToLive::Forever) && client.ttl("nowhere").await?.is_none());
    let left = client.ttl("hour").await?;
    ensure!(matches!(left, Some(TimeToLive::Left(left)) if left > Duration::from_secs(3500)), "{left:?}");

    tokio::time::sleep(BRIEF).await;
    for key in ["brief", "forever"] {
        let seen = seen(&client, key).await?;
        ensure!(seen == [false; 4], "{key} is there for a scan, a batch, a get, a condition: {seen:?}");
    }
    for key in ["hour", "kept", "changed"] {
        let seen = seen(&client, key).await?;
        ensure!(seen == [true; 4], "{key} is there for a scan, a batch, a get, a condition: {seen:?}");
    }

    // Whoever leads next, also after all began anew.
    let mut admin = cluster.admin().await?;
    let shards = admin.shards("default").await?;
    for shard in shards.iter().filter_map(|listing| listing.shard.as_ref()) {
        let leader = admin.leader(shard.shard_id).await?;
        let request = TransferLeaderRequest { shard_id: shard.shard_id, to_node_id: leader % 3 + 1, epoch: 0 };
        admin.service().transfer_leader(request).await?;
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

/// It hears of no time but its own.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_alone_shows_no_key_that_has_expired_either() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let client = cluster.client().await?;
    client.put("kept", "v").await?;
    client.put("brief", "v").ttl(BRIEF * 3).await?;
    let written = Instant::now();
    // On all replicas.
    replicas::check_all(&cluster, &Recorder::new(0)).await?;
    cluster.node_mut(1).kill().await?;
    cluster.node_mut(2).kill().await?;
    ensure!(written.elapsed() < BRIEF * 3, "the log may have come to its end");
    tokio::time::sleep(BRIEF * 3).await;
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

#[tokio::test(flavor = "multi_thread")]
async fn many_keys_that_expire_together_are_removed_on_all_replicas() -> Result<()> {
    const KEYS: u64 = 5_000;
    /// What one command removes. Nobody counts the one during which its leader is replaced.
    const AT_ONCE: u64 = 512;
    let cluster = Cluster::of_three().await?;
    let elections = cluster.counted("kv_elections_won_total").await?;
    let client = cluster.client().await?;
    let put = |number: u64| {
        let client = client.clone();
        async move { client.put(format!("brief-{number}"), "v").ttl(BRIEF).await }
    };
    for first in (0..KEYS).step_by(500) {
        futures::future::try_join_all((first..first + 500).map(put)).await?;
    }
    wait::until("all of them to be removed", WITHIN, || async {
        let removed = cluster.counted("kv_keys_expired_total").await?;
        let replaced = cluster.counted("kv_elections_won_total").await? - elections;
        ensure!(
            removed > 0 && removed + replaced * AT_ONCE >= KEYS,
            "{removed} are, and {replaced} leaders were replaced"
        );
        Ok(())
    })
    .await?;
    ensure!(client.scan().prefix("brief-").stream().try_collect::<Vec<_>>().await?.is_empty());
    replicas::check_all(&cluster, &Recorder::new(0)).await?;
    cluster.finish().await
}
