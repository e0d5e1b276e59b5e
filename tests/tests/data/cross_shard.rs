//! The coordinator of multi-shard requests hides merges and splits from clients.
//!
//! Snapshots complete despite concurrent writers, and a snapshot that waits for an unavailable shard does not block
//! writes to the others.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::limits::TIMEOUT_MS_MAX;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{BatchWriteRequest, PutOperation, RequestHeader, Session, TakeSnapshotRequest, WriteOperation};
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::bad_disk::{BadDisk, Fault, Rule};
use kv_tests::{gate, wait};
use kv_tier::{HANG_TIMEOUT, choose};
use tonic::Code;

const KEYSPACE: &str = "ordered";

fn put(key: String) -> WriteOperation {
    WriteOperation { operation: Some(Operation::Put(PutOperation { key: key.into(), ..Default::default() })) }
}

/// Sends batches that name no shard until `done`. Only retryable errors are allowed.
async fn send(address: &str, id: u8, has_session: bool, pause: &Cell<Duration>, done: &Cell<bool>) -> Result<()> {
    let mut kv = raw::kv(address).await?;
    let (mut sequence, mut served) = (0, 0);
    while !done.get() || served == 0 {
        sequence += 1;
        let session = Session { client_id: vec![id; 16].into(), sequence, lowest_unfinished: sequence };
        let session = has_session.then_some(session);
        let header = raw::header().map(|header| RequestHeader { keyspace: KEYSPACE.into(), session, ..header });
        let operations = vec![put(format!("a{id}")), put(format!("z{id}"))];
        match kv.batch_write(BatchWriteRequest { header, conditions: Vec::new(), operations }).await {
            Ok(_) => served += 1,
            Err(status) => {
                let error = ServiceError::from_status(&status);
                let yielded = has_session && matches!(error, ServiceError::Yielded { .. });
                ensure!(yielded || status.code() == Code::Unavailable, "client {id} of {address}: {error:?}");
            }
        }
        tokio::time::sleep(pause.get()).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_name_no_shard_get_no_final_error_during_merges_and_splits() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(1)).await?;
    let mut admin = cluster.admin().await?;
    let kind = KeyspaceKind::Range.into();
    admin.create_keyspace(CreateKeyspaceRequest { name: KEYSPACE.into(), kind, ..Default::default() }).await?;
    let first = admin.shard_ids(KEYSPACE).await?[0];
    let endpoints = cluster.endpoints();
    let pause = Cell::new(gate::pace());
    let done = Cell::new(false);
    let clients = endpoints.iter().flat_map(|address| [(address, false), (address, true)]).zip(1..);
    let clients =
        try_join_all(clients.map(|((address, has_session), id)| send(address, id, has_session, &pause, &done)));
    let reshape = async {
        for _ in 0..choose(4, 30) {
            admin.split_and_wait(first, "m").await?;
            // A merge needs a gap between transactions, which a slow machine offers only under a lighter load.
            while let Err(error) = admin.merge_and_wait(first).await {
                let is_busy = error.to_string().contains("transactions over several shards");
                ensure!(is_busy && pause.get() < HANG_TIMEOUT, "{error:#}");
                pause.set((pause.get() * 4).max(Duration::from_millis(100)));
            }
        }
        done.set(true);
        anyhow::Ok(())
    };
    tokio::try_join!(clients, reshape)?;
    cluster.finish().await
}

/// Every sync takes 100 ms, so a transaction holds its locks for several times as long.
#[tokio::test(flavor = "multi_thread")]
async fn snapshots_complete_beside_multi_shard_writers_on_a_slow_disk() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(1).shards(4)).await?;
    let directory = tempfile::tempdir()?;
    let disk = BadDisk::new(directory.path())?;
    cluster.node_mut(1).stop().await?;
    cluster.node_mut(1).preload(Some(disk.library()));
    cluster.restart(1).await?;
    let client = cluster.client().await?;
    disk.arm(Rule { fault: Fault::Slow, part: "/log/", suffix: "", skip: 0, times: u32::MAX })?;
    let (done, commits) = (Cell::new(false), Cell::new(0));
    let write = async |writer: u32| {
        while !done.get() {
            let keys = (0..1 + writer % 4).map(|key| format!("{writer}/{key}"));
            keys.fold(client.batch(), |batch, key| batch.put(key, "x")).await?;
            commits.set(commits.get() + 1);
        }
        anyhow::Ok(())
    };
    let snapshots = async {
        for _ in 0..choose(3, 10) {
            let before = commits.get();
            wait::until("the writers to commit", HANG_TIMEOUT, || async {
                ensure!(commits.get() >= before + 32);
                Ok(())
            })
            .await?;
            client.snapshot().keep(Duration::from_secs(1)).timeout(HANG_TIMEOUT).await?;
        }
        done.set(true);
        anyhow::Ok(())
    };
    tokio::try_join!(try_join_all((0..16).map(write)), snapshots)?;
    ensure!(disk.hits()? > 0, "no sync was slow");
    disk.disarm()?;
    cluster.finish_storm().await
}

/// A batch that includes an unavailable shard keeps its locks in the other shards, and a snapshot waits for these
/// locks.
#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_an_outage_blocks_does_not_block_batches_of_available_shards() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1)).await?;
    let (client, mut admin) = (cluster.client().await?, cluster.admin().await?);
    let prefixes = ["a", "b", "c", "d", "e", "f"];
    let split_keys = prefixes[1..].iter().map(|prefix| (*prefix).into()).collect();
    let kind = KeyspaceKind::Range.into();
    let request = CreateKeyspaceRequest { name: KEYSPACE.into(), kind, replicas: 1, split_keys, ..Default::default() };
    admin.create_keyspace(request).await?;
    let mut placed = Vec::new();
    for (prefix, shard) in prefixes.into_iter().zip(admin.shard_ids(KEYSPACE).await?) {
        placed.push((prefix, usize::try_from(admin.leader(shard).await?)?));
    }
    let (lost, lost_node) = placed[0];
    placed.retain(|(_, node)| *node != lost_node);
    let [(first, node), (second, _), ..] = placed[..] else { bail!("too few shards are on other nodes: {placed:?}") };
    cluster.node_mut(lost_node).kill().await?;

    let mut kv = raw::kv(&cluster.node(node).address()).await?;
    let header = raw::header().map(|header| RequestHeader { keyspace: KEYSPACE.into(), ..header });
    let operations = vec![put(format!("{first}/locked")), put(format!("{lost}/locked"))];
    let batch = BatchWriteRequest { header: header.clone(), conditions: Vec::new(), operations };
    let error =
        ServiceError::from_status(&kv.batch_write(batch).await.err().context("an unavailable shard accepted a write")?);
    ensure!(error.outcome() == Outcome::Unknown, "{error:?}");

    let header = header.map(|header| RequestHeader { timeout_ms: TIMEOUT_MS_MAX, ..header });
    let writes = async {
        // Long enough for the snapshot to gain its highest priority.
        let (keyspace, start) = (client.keyspace(KEYSPACE), Instant::now());
        while start.elapsed() < Duration::from_secs(2) {
            keyspace.batch().put(first, "x").put(second, "x").await?;
            gate::throttle().await;
        }
        anyhow::Ok(())
    };
    tokio::select! {
        answer = kv.take_snapshot(TakeSnapshotRequest { header, keep_ms: 1, since: 0, pin: None }) => {
            bail!("the batches waited for the end of the snapshot: {answer:?}")
        }
        written = writes => written?,
    }
    cluster.discard().await
}
