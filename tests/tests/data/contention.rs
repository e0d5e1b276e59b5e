//! Transactions that pass a key's lock from one to the next starve no other request for that key.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use kv_client::Consistency;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{BatchWriteRequest, Condition, DeleteOperation, RequestHeader, WriteOperation};
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tier::{HANG_TIMEOUT, choose};

const WRITERS: usize = 8;
const KEYS: [&str; 4] = ["hot/0", "hot/1", "hot/2", "hot/3"];
const RECENT: Consistency = Consistency::Stale { max: Duration::from_millis(1) };

/// A request waits for the transactions that were queued before it. The factor allows for its retries.
const OVERTAKING_MAX: usize = 25 * WRITERS;

/// Runs a request, and fails if too many transactions commit meanwhile.
async fn is_served<T, E>(commits: &AtomicUsize, request: impl IntoFuture<Output = Result<T, E>>) -> Result<()>
where
    anyhow::Error: From<E>,
{
    let before = commits.load(Ordering::Relaxed);
    request.await?;
    let overtaking = commits.load(Ordering::Relaxed) - before;
    ensure!(overtaking <= OVERTAKING_MAX, "{overtaking} transactions committed first");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_transactions_keep_locked_serves_other_requests() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(2)).await?;
    let client = cluster.client().await?;
    let other = cluster.client().await?;
    let routes = client.keyspace("default").routes().await?;
    let shards = KEYS.map(|key| routes.shard_of(key.as_bytes()).map(|route| route.shard()));
    ensure!(shards.iter().any(|shard| *shard != shards[0]), "the keys are in one shard");

    let commits = AtomicUsize::new(0);
    let is_done = AtomicBool::new(false);
    let write = async |_| {
        while !is_done.load(Ordering::Relaxed) {
            KEYS.into_iter().fold(client.batch(), |batch, key| batch.put(key, "0")).timeout(HANG_TIMEOUT).await?;
            commits.fetch_add(1, Ordering::Relaxed);
        }
        anyhow::Ok(())
    };
    let compete = async {
        for key in KEYS.into_iter().cycle().take(choose(8, 80)) {
            is_served(&commits, other.put(key, "1")).await.context("put")?;
            is_served(&commits, other.increment(key, 1)).await.context("increment")?;
            is_served(&commits, other.get(key)).await.context("get")?;
            is_served(&commits, other.batch_get(KEYS)).await.context("get of several keys")?;
            let on_any_replica = other.batch_get(KEYS).consistency(RECENT);
            is_served(&commits, on_any_replica).await.context("get with bounded staleness")?;
            is_served(&commits, other.snapshot()).await.context("snapshot")?;
        }
        is_done.store(true, Ordering::Relaxed);
        Ok(())
    };
    tokio::try_join!(try_join_all((0..WRITERS).map(&write)), compete)?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_in_which_transactions_keep_a_key_locked_serves_conditions() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let ordered = CreateKeyspaceRequest {
        name: "ordered".to_owned(),
        kind: KeyspaceKind::Range.into(),
        split_keys: vec!["m".into()],
        ..CreateKeyspaceRequest::default()
    };
    cluster.admin().await?.create_keyspace(ordered).await?;
    let keyspace = cluster.client().await?.keyspace("ordered");
    keyspace.batch().put("b", "0").put("y", "0").timeout(HANG_TIMEOUT).await?;
    let mut node = raw::kv(&cluster.node(1).address()).await?;

    let commits = AtomicUsize::new(0);
    let is_done = AtomicBool::new(false);
    let write = async |_| {
        while !is_done.load(Ordering::Relaxed) {
            keyspace.batch().delete("b").delete("y").timeout(HANG_TIMEOUT).await?;
            commits.fetch_add(1, Ordering::Relaxed);
        }
        anyhow::Ok(())
    };
    let compete = async {
        let delete = |key: &'static str| WriteOperation {
            operation: Some(Operation::Delete(DeleteOperation { key: key.into() })),
        };
        // The second batch is a transaction itself.
        for key in ["d", "x"].into_iter().cycle().take(choose(10, 100)) {
            let request = BatchWriteRequest {
                header: raw::header().map(|header| RequestHeader { keyspace: "ordered".to_owned(), ..header }),
                conditions: vec![Condition { key: "a".into(), expected: Some(Expected::NoOthersBefore("c".into())) }],
                operations: vec![delete(key)],
            };
            is_served(&commits, node.batch_write(request)).await.context(key)?;
        }
        is_done.store(true, Ordering::Relaxed);
        Ok(())
    };
    tokio::try_join!(try_join_all((0..WRITERS).map(&write)), compete)?;
    cluster.finish().await
}
