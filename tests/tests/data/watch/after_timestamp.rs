//! A watch that starts after a snapshot or version delivers exactly the later commits, or reports why it cannot.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kv_client::{BatchResult, Client, Keyspace};
use kv_proto::errors::Explained;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_proto::pb::v1::start_watch::Keys;
use kv_proto::pb::v1::watch_request::Request;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::{RequestHeader, StartWatch, WatchPosition, WatchRequest, WatchResponse};
use kv_proto::timestamp::Timestamp;
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tier::HANG_TIMEOUT;
use tokio::time::{sleep, timeout};
use tonic::Streaming;

/// Enough keys for every shard to hold some.
const KEYS: usize = 32;

/// As a value, stands for a deletion.
const DELETED: &str = "";

const HOUR: Duration = Duration::from_secs(3600);

struct Watch {
    start_position: Vec<WatchPosition>,
    responses: Streaming<WatchResponse>,
}

impl Watch {
    async fn start(cluster: &Cluster, node: usize, start: StartWatch) -> Result<Self> {
        let after_timestamp = start.after_timestamp;
        let request = WatchRequest { watch_id: 1, request: Some(Request::Start(start)) };
        let mut kv = raw::kv(&cluster.node(node).address()).await?;
        let mut responses = kv.watch(stream::iter([request]).chain(stream::pending())).await?.into_inner();
        let Response::Started(started) = next(&mut responses).await? else { bail!("the watch did not start") };
        ensure!(started.after_timestamp == after_timestamp, "{started:?}");
        Ok(Self { start_position: started.positions, responses })
    }

    /// Checks that the next changes give each of `keys` keys these values, in order.
    async fn expect(mut self, keys: usize, values: &[&str]) -> Result<()> {
        let mut seen: BTreeMap<Bytes, Vec<Bytes>> = BTreeMap::new();
        while seen.values().map(Vec::len).sum::<usize>() < keys * values.len() {
            let Response::Changes(batch) = next(&mut self.responses).await? else { bail!("the watch started twice") };
            for entry in batch.changes.into_iter().filter_map(|change| change.entry) {
                seen.entry(entry.key).or_default().push(entry.value);
            }
        }
        ensure!(seen.values().all(|seen| *seen == values), "{seen:?} instead of {values:?}");
        Ok(())
    }
}

async fn next(responses: &mut Streaming<WatchResponse>) -> Result<Response> {
    let response = timeout(HANG_TIMEOUT, responses.message()).await??.and_then(|message| message.response);
    if let Some(Response::Ended(failure)) = response {
        let Explained { error, cause, .. } = Explained::from_failure(failure);
        bail!("{}: {error}: {cause}", error.reason());
    }
    response.context("the stream ended")
}

fn after(timestamp: Timestamp) -> StartWatch {
    StartWatch { after_timestamp: timestamp.0, ..Default::default() }
}

async fn version(client: &Client, key: &'static str) -> Result<Timestamp> {
    Ok(client.get(key).await?.context("the key is missing")?.version)
}

/// Writes all keys in one cross-shard transaction, and returns its commit timestamp.
async fn write_all(keyspace: &Keyspace, value: &'static str) -> Result<Timestamp> {
    let keys = (0..KEYS).map(|key| format!("k{key}"));
    let batch = keys
        .fold(keyspace.batch(), |batch, key| if value == DELETED { batch.delete(key) } else { batch.put(key, value) });
    let BatchResult::Applied { version, .. } = batch.await? else { bail!("the batch was refused") };
    Ok(version)
}

/// Restarts every node, so that the earlier changes exist only on disk.
async fn empty_change_buffers(cluster: &mut Cluster) -> Result<()> {
    for node in 1..=cluster.nodes().count() {
        cluster.node_mut(node).stop().await?;
        cluster.restart(node).await?;
    }
    Ok(())
}

/// With four nodes and three replicas, some parts of the watches are forwarded.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_after_a_snapshot_or_transaction_has_no_gap_or_duplicate() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(4).shards(2)).await?;
    let client = cluster.client().await?;
    let keyspace = client.keyspace("default");
    write_all(&keyspace, "listed").await?;
    let snapshot = client.snapshot().keep(HOUR).await?.timestamp();
    // At least one shard applies a transaction at a position after its commit timestamp.
    let written = write_all(&keyspace, "1").await?;
    let deleted = write_all(&keyspace, DELETED).await?;
    write_all(&keyspace, "2").await?;
    Watch::start(&cluster, 1, after(written)).await?.expect(KEYS, &[DELETED, "2"]).await?;
    let mut admin = cluster.admin().await?;
    let shard = *admin.shard_ids("default").await?.first().context("no shards")?;
    admin.split_and_wait(shard, "").await?;
    empty_change_buffers(&mut cluster).await?;

    let cases: [(Timestamp, &[&str]); 3] =
        [(snapshot, &["1", DELETED, "2", "3"]), (written, &[DELETED, "2", "3"]), (deleted, &["2", "3"])];
    let mut watches = Vec::new();
    for (timestamp, values) in cases {
        let position = Watch::start(&cluster, 1, after(timestamp)).await?.start_position;
        for node in 2..=4 {
            for start in [after(timestamp), StartWatch { after: position.clone(), ..Default::default() }] {
                watches.push((Watch::start(&cluster, node, start).await?, values));
            }
        }
    }
    cluster.node_mut(1).kill().await?;
    write_all(&keyspace, "3").await?;
    for (watch, values) in watches {
        watch.expect(KEYS, values).await?;
    }
    cluster.restart(1).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_after_a_timestamp_has_no_gap_or_duplicate_across_a_merge() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    // Without retention, a pinned snapshot can block the merge.
    let header = unwritten_keyspace(&cluster, "merged", HOUR).await?.header;
    let after = |timestamp| StartWatch { header: header.clone(), ..after(timestamp) };
    let client = cluster.client().await?;
    let keyspace = client.keyspace("merged");
    write_all(&keyspace, "listed").await?;
    let snapshot = keyspace.snapshot().keep(HOUR).await?.timestamp();
    let written = write_all(&keyspace, "1").await?;
    let deleted = write_all(&keyspace, DELETED).await?;
    let running = Watch::start(&cluster, 1, after(written)).await?;
    let resumed = StartWatch { after: running.start_position.clone(), header: header.clone(), ..Default::default() };
    let mut admin = cluster.admin().await?;
    let shard = *admin.shard_ids("merged").await?.first().context("no shards")?;
    admin.merge_and_wait(shard).await?;
    write_all(&keyspace, "2").await?;
    running.expect(KEYS, &[DELETED, "2"]).await?;

    let cases: [(StartWatch, &[&str]); 4] = [
        (after(snapshot), &["1", DELETED, "2"]),
        (after(written), &[DELETED, "2"]),
        (resumed, &[DELETED, "2"]),
        (after(deleted), &["2"]),
    ];
    for (start, values) in &cases {
        Watch::start(&cluster, 1, start.clone()).await?.expect(KEYS, values).await?;
    }
    empty_change_buffers(&mut cluster).await?;
    for (start, values) in cases {
        Watch::start(&cluster, 2, start).await?.expect(KEYS, values).await?;
    }
    cluster.finish().await
}

/// Creates a keyspace with retention whose two shards meet at `k2`. Returns a request that resumes before any write.
async fn unwritten_keyspace(cluster: &Cluster, name: &str, retention: Duration) -> Result<StartWatch> {
    let request = CreateKeyspaceRequest {
        name: name.to_owned(),
        kind: KeyspaceKind::Range.into(),
        retention_seconds: retention.as_secs(),
        split_keys: vec!["k2".into()],
        shards: 2,
        ..Default::default()
    };
    cluster.admin().await?.create_keyspace(request).await?;
    let header = Some(RequestHeader { keyspace: name.to_owned(), ..Default::default() });
    let start = StartWatch { header, ..Default::default() };
    Ok(StartWatch { after: Watch::start(cluster, 1, start.clone()).await?.start_position, ..start })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_position_from_before_the_first_write_is_valid_unless_a_change_is_lost() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let short_retention = Duration::from_secs(1);
    let kept = unwritten_keyspace(&cluster, "kept", HOUR).await?;
    let lost = unwritten_keyspace(&cluster, "lost", short_retention).await?;
    let client = cluster.client().await?;
    client.keyspace("kept").put("a", "1").await?;
    client.keyspace("kept").put("z", "1").await?;
    // The right shard loses a change while the left shard is idle. The merged shard must not count as idle.
    client.keyspace("lost").put("z", "1").await?;
    sleep(short_retention * 2).await;
    client.keyspace("lost").put("z", "2").await?;
    client.keyspace("lost").put("a", "2").await?;
    let mut admin = cluster.admin().await?;
    let shard = *admin.shard_ids("lost").await?.first().context("no shards")?;
    admin.merge_and_wait(shard).await?;
    empty_change_buffers(&mut cluster).await?;

    Watch::start(&cluster, 2, kept).await?.expect(2, &["1"]).await?;
    let error = Watch::start(&cluster, 2, lost).await.err().context("the watch skipped a lost change")?;
    ensure!(error.to_string().contains("POSITION_COLLECTED"), "{error}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn without_history_a_watch_starts_only_if_it_has_missed_nothing() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(4)).await?;
    let client = cluster.client().await?;
    client.put("{a}stable", "1").await?;
    client.put("{a}busy", "1").await?;
    let old = version(&client, "{a}stable").await?;
    let newest = version(&client, "{a}busy").await?;
    empty_change_buffers(&mut cluster).await?;

    let of_key = |key: &'static str| StartWatch { keys: Some(Keys::Key(key.into())), ..after(old) };
    let stable = Watch::start(&cluster, 1, of_key("{a}stable")).await?;
    // The other shards have no commits, so their leaders must first reach the timestamp.
    let all = Watch::start(&cluster, 2, after(newest)).await?;
    let refused = [
        (of_key("{a}busy"), "POSITION_COLLECTED"),
        (after(old), "take a new snapshot"),
        (after(Timestamp::MAX), "SNAPSHOT_UNAVAILABLE"),
        (StartWatch { after: all.start_position.clone(), ..after(newest) }, "cannot be combined"),
    ];
    for (start, expected) in refused {
        let error = Watch::start(&cluster, 3, start).await.err().context(expected)?;
        ensure!(error.to_string().contains(expected), "{error} instead of {expected}");
    }
    client.put("{a}stable", "2").await?;
    write_all(&client.keyspace("default"), "2").await?;
    stable.expect(1, &["2"]).await?;
    all.expect(KEYS + 1, &["2"]).await?;
    cluster.finish().await
}
