//! A watch that is behind while its keys move to another shard, on other nodes, loses nothing.

use anyhow::{Context as _, Result, bail, ensure};
use futures::TryStreamExt as _;
use kv_client::{Client, Commit, WatchStream};
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind, MoveReplicaRequest};
use kv_tests::clients::admin::{Admin, with_change_timeout};
use kv_tests::cluster::Cluster;
use kv_tier::HANG_TIMEOUT;
use tokio::time::timeout;

const KEYSPACE: &str = "shop";
const PICTURES: usize = 48;
const PICTURE_BYTES: usize = 64 << 10;

/// Creates a range keyspace whose shards have one replica each.
async fn create(admin: &mut Admin, retention_seconds: u64, split_keys: &[&'static str]) -> Result<()> {
    let request = CreateKeyspaceRequest {
        name: KEYSPACE.to_owned(),
        kind: KeyspaceKind::Range.into(),
        replicas: 1,
        retention_seconds,
        shards: u32::try_from(split_keys.len())? + 1,
        split_keys: split_keys.iter().map(|key| (*key).into()).collect(),
        ..Default::default()
    };
    admin.create_keyspace(request).await
}

/// Moves the only replica of a shard to a node, unless it is there.
async fn place(admin: &mut Admin, shard_id: u64, to_node_id: u64) -> Result<()> {
    let from_node_id = admin.leader(shard_id).await?;
    if from_node_id == to_node_id {
        return Ok(());
    }
    let request = MoveReplicaRequest { shard_id, from_node_id, to_node_id, epoch: 0 };
    let action = admin.service().move_replica(with_change_timeout(request)).await?.into_inner().action;
    admin.await_action(action).await
}

async fn next(changes: &mut WatchStream) -> Result<Commit> {
    timeout(HANG_TIMEOUT, changes.try_next()).await??.context("the watch ended")
}

/// Starts a watch with previous values, leaves it unread until changes of the key `user` queue at its node, and lets
/// `move_key` take that key away.
async fn check_previous_values(client: &Client, move_key: impl Future<Output = Result<()>>) -> Result<()> {
    let shop = client.keyspace(KEYSPACE);
    shop.put("user", "0").await?;
    let mut changes = shop.watch().previous().await?;
    // These fill the stream's flow-control window and the node's outbox, but not the watch's queue.
    for number in 0..PICTURES {
        shop.put(format!("picture/{number}"), vec![0; PICTURE_BYTES]).await?;
        shop.put("user", (number + 1).to_string()).await?;
    }
    move_key.await?;
    let mut seen = 0;
    while seen < PICTURES {
        let commit = next(&mut changes).await?;
        if commit.events.iter().any(|event| event.key() == "user") {
            let previous = commit.previous.iter().flatten().map(|entry| &entry.value);
            ensure!(previous.eq([&seen.to_string()]), "after {seen}: {commit:?}");
            seen += 1;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_watcher_receives_previous_values_after_a_split_and_a_move() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let mut admin = cluster.admin().await?;
    create(&mut admin, 3600, &[]).await?;
    let parent = admin.first_shard(KEYSPACE).await?;
    let home = admin.leader(parent).await?;
    let split_and_move = async {
        admin.split_and_wait(parent, "u").await?;
        let child = *admin.shard_ids(KEYSPACE).await?.last().context("the keyspace has no shard")?;
        place(&mut admin, child, home % 3 + 1).await
    };
    check_previous_values(&cluster.client().await?, split_and_move).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_without_retention_resumes_after_a_merge_into_a_shard_on_another_node() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let mut admin = cluster.admin().await?;
    create(&mut admin, 0, &["m"]).await?;
    let [target, source] = admin.shard_ids(KEYSPACE).await?[..] else { bail!("expected two shards") };
    let source_node = admin.leader(source).await?;
    place(&mut admin, target, source_node % 3 + 1).await?;
    let shop = cluster.client().await?.keyspace(KEYSPACE);
    let position = shop.watch().await?.position();
    shop.put("user", "1").await?;
    shop.put("account", "1").await?;
    shop.delete("user").await?;
    admin.merge_and_wait(target).await?;
    shop.put("user", "2").await?;

    for endpoint in cluster.endpoints() {
        let client = Client::builder().endpoints([endpoint]).build_lazy()?;
        let mut changes = client.keyspace(KEYSPACE).watch().after(position.clone()).await?;
        let mut events = Vec::new();
        while events.len() < 4 {
            events.extend(next(&mut changes).await?.events);
        }
        let values = events.iter().filter(|event| event.key() == "user").map(|event| event.value().cloned());
        ensure!(values.eq([Some("1".into()), None, Some("2".into())]), "{events:?}");
    }
    cluster.finish().await
}
