//! The leader drops a forwarded request whose client has left the relay.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use kv_proto::errors::Outcome;
use kv_proto::limits::TIMEOUT_MS_MAX;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{BatchWriteRequest, PutOperation, WriteOperation};
use kv_tests::clients::raw;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use tokio::task::JoinSet;

use super::fixture::{RelayCluster, get, header, put};

/// Each shard has one replica, so that the loss of one node makes only its own shards unavailable.
const KEYSPACE: &str = "unreplicated";
/// One key of each shard.
const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

const STAYING_CLIENTS: usize = 4;
const LEAVING_CLIENTS: usize = 32;

/// A key that stays locked until a killed node returns.
struct LockedKey {
    key: &'static str,
    leader: usize,
    killed_node: usize,
}

/// Locks a key with a batch whose other shard is unavailable, so that the batch can neither commit nor abort.
async fn lock_key(relayed: &mut RelayCluster) -> Result<LockedKey> {
    let mut admin = relayed.cluster.admin().await?;
    let mut placed = Vec::new();
    for (key, shard) in KEYS.into_iter().zip(admin.shard_ids(KEYSPACE).await?) {
        placed.push((key, usize::try_from(admin.leader(shard).await?)?));
    }
    let (lost_key, killed_node) = placed[0];
    let elsewhere = placed.iter().copied().find(|(_, node)| *node != killed_node);
    let (key, leader) = elsewhere.with_context(|| format!("all shards are on one node: {placed:?}"))?;
    relayed.cluster.node_mut(killed_node).kill().await?;

    let operations = [key, lost_key].map(|key| WriteOperation {
        operation: Some(Operation::Put(PutOperation { key: key.into(), ..Default::default() })),
    });
    let batch = BatchWriteRequest { header: header(KEYSPACE), conditions: Vec::new(), operations: operations.into() };
    let mut kv = raw::kv(&relayed.cluster.node(leader).address()).await?;
    let error = raw::refusal(kv.batch_write(batch).await)?;
    ensure!(error.outcome() == Outcome::Unknown, "{error:?}");
    Ok(LockedKey { key, leader, killed_node })
}

/// Sends puts with the longest timeout through the relay, each on its own connection.
async fn send_puts(
    relayed: &RelayCluster,
    key: &str,
    value: &'static str,
    count: usize,
) -> Result<JoinSet<Result<()>>> {
    let mut request = put(KEYSPACE, key, Bytes::from(value));
    request.header.get_or_insert_default().timeout_ms = TIMEOUT_MS_MAX;
    let mut clients = JoinSet::new();
    for _ in 0..count {
        let mut kv = relayed.connect().await?;
        let request = request.clone();
        clients.spawn(async move {
            kv.put(request).await?;
            anyhow::Ok(())
        });
    }
    Ok(clients)
}

async fn await_requests_in_flight(relayed: &RelayCluster, leader: usize, count: usize) -> Result<()> {
    wait::until(&format!("{count} requests to be in flight at the leader"), HANG_TIMEOUT, || async {
        let in_flight = relayed.metric(leader, "kv_requests_in_flight").await?;
        ensure!(in_flight == count, "{in_flight} are in flight");
        Ok(())
    })
    .await
}

/// The puts of the clients that stay have the earlier deadlines, so no timeout can be mistaken for a cancellation.
#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_write_that_waits_for_a_lock_is_dropped_when_its_client_leaves() -> Result<()> {
    let keyspace = CreateKeyspaceRequest {
        name: KEYSPACE.to_owned(),
        kind: KeyspaceKind::Range.into(),
        replicas: 1,
        split_keys: KEYS[1..].iter().map(|key| Bytes::from(*key)).collect(),
        ..Default::default()
    };
    let mut relayed = RelayCluster::start(Settings::default(), &[keyspace]).await?;
    let LockedKey { key, leader, killed_node } = lock_key(&mut relayed).await?;

    let mut staying = send_puts(&relayed, key, "stayed", STAYING_CLIENTS).await?;
    await_requests_in_flight(&relayed, leader, STAYING_CLIENTS).await?;
    let mut leaving = send_puts(&relayed, key, "left", LEAVING_CLIENTS).await?;
    await_requests_in_flight(&relayed, leader, STAYING_CLIENTS + LEAVING_CLIENTS).await?;
    leaving.shutdown().await;
    await_requests_in_flight(&relayed, leader, STAYING_CLIENTS).await?;
    let ended = staying.try_join_next();
    ensure!(ended.is_none(), "a put ended while its key was locked: {ended:?}");

    relayed.cluster.restart(killed_node).await?;
    while let Some(ended) = staying.join_next().await {
        ended?.context("the put of a client that stayed")?;
    }
    let entry = relayed.connect().await?.get(get(KEYSPACE, key)).await?.into_inner().entry;
    ensure!(entry.as_ref().is_some_and(|entry| entry.value == "stayed"), "{entry:?}");
    relayed.cluster.finish_storm().await
}
