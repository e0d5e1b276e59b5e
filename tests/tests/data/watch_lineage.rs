//! A watch position is refused after a restore, a promotion, a forced recovery or the recreation of its keyspace, so
//! the client knows that it must start again. Upgrades and temporary outages keep positions valid.
//!
//! Not here: the clients of other languages (`tests/clients/test_replaced_cluster.py`).

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_client::{Client, Error, Keyspace, WatchPosition, WatchStream};
use kv_proto::errors::ServiceError;
use kv_proto::levels::LINEAGE;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceLink, LinkRole, UpdateKeyspaceRequest};
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_proto::pb::v1::{RequestHeader, StartWatch, WatchRequest, WatchStarted, watch_request, watch_response};
use kv_tests::clients::admin::with_change_timeout;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::node::NodeProcess;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use prost::Message as _;
use tokio::task::JoinSet;
use tokio::time::timeout;

const COLLECTED: &str = "POSITION_COLLECTED";
const MISMATCH: &str = "CLUSTER_MISMATCH";

async fn single_node() -> Result<Cluster> {
    Cluster::start(Settings::default().nodes(1).shards(1)).await
}

/// Replaces a cluster of one node with an empty one at the same address.
async fn replace(cluster: &mut Cluster) -> Result<()> {
    cluster.node_mut(1).kill().await?;
    cluster.node(1).wipe()?;
    cluster.restart(1).await
}

async fn run(cluster: &Cluster, arguments: &[&str]) -> Result<String> {
    Ok(kvctl::expect(&cluster.endpoints(), &[&["--timeout", "60s"], arguments].concat(), 0).await?.stdout)
}

async fn create(cluster: &Cluster, name: &str) -> Result<()> {
    let request = CreateKeyspaceRequest { name: name.into(), shards: 1, retention_seconds: 3600, ..Default::default() };
    cluster.admin().await?.create_keyspace(request).await
}

fn reason(error: &Error) -> &str {
    error.service().map_or("", |error| error.reason())
}

async fn next_key(watch: &mut WatchStream) -> Result<String> {
    let commit = timeout(HANG_TIMEOUT, watch.try_next()).await??.context("the watch has ended")?;
    Ok(String::from_utf8(commit.events.first().context("the commit has no events")?.key().to_vec())?)
}

/// The position of a watch that has seen `key` written.
async fn position_after(keyspace: &Keyspace, key: &str) -> Result<WatchPosition> {
    let mut watch = keyspace.watch().await?;
    keyspace.put(key, "v").await?;
    while next_key(&mut watch).await? != key {}
    Ok(watch.position())
}

/// The position as a node of feature level 10 would have issued it.
fn unmarked(position: &WatchPosition) -> Result<WatchPosition> {
    let mut stored = WatchStarted::decode(position.to_bytes().as_slice())?;
    stored.positions.retain(|part| part.place != u64::MAX);
    WatchPosition::from_bytes(stored.encode_to_vec()).context("the position is invalid")
}

async fn assert_refused(keyspace: &Keyspace, position: &WatchPosition, cause: &str) -> Result<()> {
    let error = keyspace.watch().after(position.clone()).await.err().context("the position is accepted")?;
    ensure!(error.is_position_collected() && error.to_string().contains(cause), "{error}");
    Ok(())
}

/// Returns the error reason for a client that resumes a watch without first checking the node's cluster ID.
async fn plain_refusal(cluster: &Cluster, cluster_id: &str, position: &WatchPosition) -> Result<&'static str> {
    let header = Some(RequestHeader { cluster_id: cluster_id.into(), ..Default::default() });
    let after = WatchStarted::decode(position.to_bytes().as_slice())?.positions;
    start_refusal(cluster, StartWatch { header, after, ..Default::default() }).await
}

/// The reason with which the first node refuses a watch.
async fn start_refusal(cluster: &Cluster, start: StartWatch) -> Result<&'static str> {
    let start = watch_request::Request::Start(start);
    let requests = stream::iter([WatchRequest { watch_id: 1, request: Some(start) }]).chain(stream::pending());
    let mut service = KvServiceClient::connect(format!("http://{}", cluster.node(1).address())).await?;
    match service.watch(requests).await?.into_inner().message().await?.and_then(|first| first.response) {
        Some(watch_response::Response::Ended(failure)) => Ok(ServiceError::from_failure(failure).reason()),
        other => bail!("the watch is not refused: {other:?}"),
    }
}

async fn link(cluster: &Cluster, name: &str, role: LinkRole, source: &Client) -> Result<()> {
    let cluster_id = source.cluster_id().context("the client has no cluster ID")?.into();
    let link = Some(KeyspaceLink { role: role.into(), cluster_id, ..Default::default() });
    let request = UpdateKeyspaceRequest { name: name.into(), link, ..Default::default() };
    cluster.admin().await?.service().update_keyspace(with_change_timeout(request)).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_promoted_or_recreated_keyspace_refuses_foreign_positions() -> Result<()> {
    // Both clusters are older than every position, so a foreign position cannot be recognized by its age.
    let (old, new) = tokio::try_join!(single_node(), single_node())?;
    let (there, here) = (old.client().await?, new.client().await?);
    restored(&old, &new, &there, &here).await.context("restore")?;
    promoted(&old, &new, &there, &here).await.context("promotion")?;
    recreated(&new, &here).await.context("recreation")?;
    old.finish().await?;
    new.finish().await
}

async fn restored(old: &Cluster, new: &Cluster, there: &Client, here: &Client) -> Result<()> {
    let backups = tempfile::tempdir()?;
    let target = backups.path().to_str().context("the path is not UTF-8")?;
    let (source, copy) = (there.keyspace("default"), here.keyspace("default"));
    let own = position_after(&copy, "own").await?;
    there.consumer("mails").parts(1).await?.leave().await;
    run(old, &["backup", "create", target]).await?;
    let foreign = position_after(&source, "lost").await?;
    let printed = run(old, &["-o", "json", "watch", "--idle", "1ms"]).await?;
    let printed: serde_json::Value = serde_json::from_str(&printed)?;
    let printed =
        printed.get("position").and_then(|position| position.as_str()).context("kvctl printed no position")?;
    let old_id = there.cluster_id().context("the client has no cluster ID")?;
    ensure!(plain_refusal(new, old_id, &foreign).await? == MISMATCH);

    run(new, &["backup", "restore", target, "--overwrite"]).await?;
    assert_refused(&copy, &foreign, "another cluster").await?;
    assert_refused(&copy, &unmarked(&foreign)?, "older than").await?;
    ensure!(plain_refusal(new, old_id, &foreign).await? == COLLECTED);
    ensure!(plain_refusal(new, "unrelated", &foreign).await? == MISMATCH);
    let path = format!("/v1/keyspaces/default/watch?limit=0&from={printed}");
    let (status, body) = http::get(&new.node(1).http_address(), &path).await?;
    ensure!(status == 410 && body.contains("another cluster"), "{status}: {body}");
    // To a watcher of the target, a restore is ordinary writes.
    ensure!(next_key(&mut copy.watch().after(own).await?).await?.starts_with("consumer:"));

    // The backup holds the consumer's position.
    let state = here.consumer("mails").state().await?.context("the consumer was not restored")?;
    ensure!(state.parts.iter().all(|part| part.is_lost), "{state:?}");
    let member = here.consumer("mails").await?;
    let error = timeout(HANG_TIMEOUT, member.next()).await?.err().context("the consumer resumes")?;
    ensure!(error.is_position_collected(), "{error}");
    member.leave().await;
    ensure!(here.consumer("mails").reset().await?);
    here.put("order", "1").await?;
    let member = here.consumer("mails").await?;
    ensure!(timeout(HANG_TIMEOUT, member.next()).await??.events().iter().any(|event| event.key() == "order"));
    member.leave().await;
    Ok(())
}

async fn promoted(old: &Cluster, new: &Cluster, there: &Client, here: &Client) -> Result<()> {
    tokio::try_join!(create(old, "orders"), create(new, "orders"))?;
    let (source, standby) = (there.keyspace("orders"), here.keyspace("orders"));
    let own = position_after(&standby, "own").await?;
    let mut running = standby.watch().await?;
    link(new, "orders", LinkRole::Follows, there).await?;
    let foreign = position_after(&source, "lost").await?;
    assert_refused(&standby, &foreign, "another cluster").await?;
    link(new, "orders", LinkRole::TookOver, there).await?;
    standby.put("after", "v").await?;
    assert_refused(&standby, &foreign, "another cluster").await?;
    assert_refused(&standby, &unmarked(&foreign)?, "older than").await?;
    assert_refused(&source, &own, "another cluster").await?;
    ensure!(next_key(&mut running).await? == "after");
    ensure!(next_key(&mut standby.watch().after(own).await?).await? == "after");
    Ok(())
}

async fn recreated(cluster: &Cluster, client: &Client) -> Result<()> {
    let orders = client.keyspace("orders");
    let position = position_after(&orders, "gone").await?;
    let lease = orders.lease(Duration::from_secs(1)).await?;
    orders.consumer("mails").parts(1).await?.leave().await;
    let consumer: Vec<_> = orders.scan().prefix("consumer:").stream().try_collect().await?;
    run(cluster, &["keyspace", "delete", "orders", "--yes"]).await?;
    timeout(HANG_TIMEOUT, lease.lost()).await.context("the lease outlives its keyspace")?;
    wait::until("the name to be free", HANG_TIMEOUT, || create(cluster, "orders")).await?;
    let error = orders.watch().after(position).await.err().context("the position is accepted")?;
    ensure!(reason(&error) == "INVALID_REQUEST" && error.to_string().contains("a deleted one"), "{error}");

    // A restore would bring back these keys, with the deleted keyspace's position.
    let orders = cluster.client().await?.keyspace("orders");
    for entry in consumer {
        orders.put(entry.key, entry.value).await?;
    }
    let state = orders.consumer("mails").state().await?.context("the consumer is missing")?;
    ensure!(state.parts.iter().all(|part| part.is_lost), "{state:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn everything_that_waits_on_a_watch_fails_when_its_cluster_is_replaced() -> Result<()> {
    let mut cluster = single_node().await?;
    let client = cluster.client().await?;
    let _held = client.lock("job").ttl(HANG_TIMEOUT).await?;
    let mut waiters = JoinSet::new();
    waiters.spawn(client.lock("job").ttl(HANG_TIMEOUT).into_future());
    wait::until("the waiter to queue", HANG_TIMEOUT, || async {
        ensure!(client.lock("job").claims().await?.len() == 2);
        Ok(())
    })
    .await?;
    let member = client.consumer("mails").prefix("order/").parts(1).await?;
    client.put("order/1", "v").await?;
    timeout(HANG_TIMEOUT, member.next()).await??.acknowledge().await?;
    let mut watch = client.watch().key("a").await?;
    let mut cache = client.cached().prefix("settings/").await?;
    let lease = client.lease(Duration::from_secs(3)).await?;

    replace(&mut cluster).await?;
    let error = timeout(HANG_TIMEOUT, watch.try_next()).await.context("watch")?.err().context("the watch resumes")?;
    ensure!(reason(&error) == MISMATCH, "{error}");
    let error =
        timeout(HANG_TIMEOUT, member.next()).await.context("consumer")?.err().context("the consumer resumes")?;
    ensure!(reason(&error) == MISMATCH, "{error}");
    timeout(HANG_TIMEOUT, cache.changed()).await.context("cache")?;
    ensure!(cache.error().is_some_and(|error| reason(&error) == MISMATCH) && cache.behind().is_some());
    timeout(HANG_TIMEOUT, lease.lost()).await.context("lease")?;
    // The waiter may have been in a read, which must time out first.
    let waited = timeout(2 * HANG_TIMEOUT, waiters.join_next())
        .await
        .context("lock")?
        .context("the waiter task is missing")??;
    let error = waited.err().context("the waiter gets the lock")?;
    ensure!(reason(&error) == MISMATCH, "{error}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_survives_while_another_cluster_has_the_address_of_a_stopped_node() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1)).await?;
    let mut admin = cluster.admin().await?;
    // With one replica of each shard, every node forwards a part of the watch.
    let request = CreateKeyspaceRequest {
        name: "spread".into(),
        shards: 3,
        replicas: 1,
        retention_seconds: 3600,
        ..Default::default()
    };
    admin.create_keyspace(request).await?;
    let keyspace = cluster.client().await?.keyspace("spread");
    let mut watch = keyspace.watch().await?;
    let shards = admin.shards("spread").await?;
    let mut holders = shards.iter().flat_map(|shard| &shard.replicas).map(|replica| replica.node_id);
    let stopped = usize::try_from(holders.find(|node| *node != 1).context("the first node has all shards")?)?;
    cluster.node_mut(stopped).kill().await?;

    let directory = tempfile::tempdir()?;
    let mut lines = Settings::default().node_lines();
    lines.extend(["bootstrap = true".to_owned(), "default_shards = 1".to_owned()]);
    let mut foreign = NodeProcess::new(1, directory.path(), &lines)?;
    foreign.move_to(Some(cluster.node(stopped).ports()))?;
    foreign.configure(&lines)?;
    foreign.start().await?;
    let endpoints = [foreign.address()];
    wait::until("the other cluster to serve", HANG_TIMEOUT, || kvctl::expect(&endpoints, &["put", "a", "v"], 0))
        .await?;
    let header = Some(RequestHeader { keyspace: "spread".into(), ..Default::default() });
    let refusal = start_refusal(&cluster, StartWatch { header, ..Default::default() }).await?;
    ensure!(["NO_LEADER", "NOT_READY"].contains(&refusal), "{refusal}");

    foreign.kill().await?;
    cluster.restart(stopped).await?;
    keyspace.put("later", "v").await?;
    ensure!(next_key(&mut watch).await? == "later");
    cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn positions_from_before_an_upgrade_stay_valid_and_running_watches_get_a_marker() -> Result<()> {
    let mut cluster = single_node().await?;
    cluster.node_mut(1).set_known_level(Some(LINEAGE - 1));
    replace(&mut cluster).await?;
    cluster.node_mut(1).stop().await?;
    cluster.node_mut(1).set_known_level(None);
    cluster.restart(1).await?;
    let keyspace = cluster.client().await?.keyspace("default");
    let stored = position_after(&keyspace, "first").await?;
    ensure!(unmarked(&stored)? == stored, "nodes of the earlier build would refuse {stored:?}");
    let mut running = keyspace.watch().await?;

    run(&cluster, &["upgrade", "finish"]).await?;
    wait::until("new positions to be marked", HANG_TIMEOUT, || async {
        let position = keyspace.watch().await?.position();
        ensure!(unmarked(&position)? != position);
        Ok(())
    })
    .await?;
    keyspace.put("second", "v").await?;
    let mut resumed = keyspace.watch().after(stored).await?;
    for watch in [&mut running, &mut resumed] {
        ensure!(next_key(watch).await? == "second");
        ensure!(unmarked(&watch.position())? != watch.position());
        keyspace.watch().after(watch.position()).await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_recovery_invalidates_positions_that_saw_lost_changes() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1)).await?;
    cluster.voters(3).await?;
    let keyspace = cluster.client().await?.keyspace("default");
    let shards = cluster.admin().await?.shard_ids("default").await?;
    keyspace.put("kept", "v").await?;
    let mut survivor = kv_tests::clients::admin::Admin::to(&cluster.node(3).address()).await?;
    survivor.catch_up(3).await?;
    cluster.node_mut(3).stop().await?;
    let position = position_after(&keyspace, "lost").await?;
    cluster.kill_all().await?;
    let directory = cluster.node(3).data_dir();
    let directory = directory.to_str().context("the path is not UTF-8")?;
    for shard in shards.iter().chain(&[1]).map(u64::to_string) {
        let command = ["unsafe-recover-shard", "--shard", &shard, "--accept-data-loss", "--data-dir", directory];
        let ran = cluster.node(3).run(&command).await?;
        ensure!(ran.code == Some(0), "{ran:?}");
    }
    cluster.node_mut(3).start().await?;
    wait::until("the position to be refused", HANG_TIMEOUT, || async {
        keyspace.put("later", "v").await?;
        assert_refused(&keyspace, &position, "recovered by force").await
    })
    .await?;
    ensure!(keyspace.get("lost").await?.is_none());
    assert_refused(&keyspace, &unmarked(&position)?, "older than").await?;
    wait::until("a new position to be accepted", HANG_TIMEOUT, || async {
        keyspace.watch().after(position_after(&keyspace, "new").await?).await?;
        Ok(())
    })
    .await?;
    cluster.finish_storm().await
}
