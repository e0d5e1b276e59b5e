//! A watch that is behind while its keys move to another shard, on other nodes, loses nothing.

use anyhow::{Context as _, Result, bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_client::{Client, Commit, WatchStream};
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind, MoveReplicaRequest};
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_proto::pb::v1::watch_request::Request;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::{RequestHeader, StartWatch, WatchRequest};
use kv_tests::clients::admin::Admin;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use tokio::time::timeout;
use tonic::transport::Endpoint;

const KEYSPACE: &str = "shop";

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
    admin.move_and_wait(request).await
}

async fn next(changes: &mut WatchStream) -> Result<Commit> {
    timeout(HANG_TIMEOUT, changes.try_next()).await??.context("the watch ended")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_watcher_receives_previous_values_after_a_split_and_a_move() -> Result<()> {
    const PUTS: usize = 10;
    let lines = ["flush_interval = \"200ms\"", "log_entries_kept = 20", "log_bytes_kept = \"1KiB\""];
    let cluster = Cluster::start(lines.into_iter().fold(Settings::default(), Settings::line)).await?;
    let mut admin = cluster.admin().await?;
    create(&mut admin, 3600, &[]).await?;
    let parent = admin.first_shard(KEYSPACE).await?;
    let home = admin.leader(parent).await?;
    let address = cluster.endpoints().swap_remove(usize::try_from(home)? - 1);
    let shop = cluster.client().await?.keyspace(KEYSPACE);
    shop.put("user", "0").await?;

    let channel =
        Endpoint::try_from(format!("http://{address}"))?.initial_stream_window_size(1 << 10).connect().await?;
    let header = Some(RequestHeader { keyspace: KEYSPACE.to_owned(), ..Default::default() });
    let start = Request::Start(StartWatch { header, previous: true, ..Default::default() });
    let requests = stream::iter([WatchRequest { watch_id: 1, request: Some(start) }]).chain(stream::pending());
    let mut responses = KvServiceClient::new(channel).watch(requests).await?.into_inner();
    timeout(HANG_TIMEOUT, responses.message()).await??;
    // These fill the unread stream, so that the later changes wait in the watch's queue.
    for number in 0..30 {
        shop.put(format!("picture/{number}"), vec![0; 20_000]).await?;
    }
    for number in 1..=PUTS {
        shop.put("user", number.to_string()).await?;
    }
    admin.split_and_wait(parent, "u").await?;
    let child = *admin.shard_ids(KEYSPACE).await?.last().context("the keyspace has no shard")?;
    place(&mut admin, child, home % 3 + 1).await?;
    let parent_alone = || async {
        let replicas = Admin::to(&address).await?.node_status().await?.replicas;
        ensure!(replicas.iter().all(|replica| replica.shard_id != child), "it still has a replica");
        replicas.into_iter().find(|replica| replica.shard_id == parent).context("the parent has left")
    };
    let moved_at = wait::until("the new shard to leave the watch's node", HANG_TIMEOUT, parent_alone).await?;
    // The log is purged only after a flush, with which the node also deletes the rows that it has given up.
    wait::until("the node to flush", HANG_TIMEOUT, || async {
        shop.put("other", "").await?;
        ensure!(parent_alone().await?.purged_index > moved_at.applied_index, "its log is not purged");
        Ok(())
    })
    .await?;

    let mut previous = Vec::new();
    while previous.len() < PUTS {
        let message = timeout(HANG_TIMEOUT, responses.message()).await??.context("the stream ended")?;
        let Some(Response::Changes(batch)) = message.response else { bail!("unexpected {message:?}") };
        let of_user = batch.changes.into_iter().filter(|change| change.entry.iter().any(|entry| entry.key == "user"));
        previous.extend(of_user.map(|change| change.previous.map(|entry| entry.value)));
    }
    ensure!(previous.iter().cloned().eq((0..PUTS).map(|number| Some(number.to_string().into()))), "{previous:?}");
    drop(responses);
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
