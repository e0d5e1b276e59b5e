//! Runs consistency checks of shards, as `kvctl shard check` does, and records each replica's checksum.
//!
//! Invariants: the history gets each replica's own checksum, not the cluster's verdict on them.
//!
//! Not here: comparing the checksums (kv-checkers, equal_replicas).

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_checkers::equal_replicas;
use kv_checkers::history::Replica;
use kv_proto::pb::admin::v1::{CheckShardRequest, CheckShardResponse, Shard, ShardListing};
use kv_workloads::recorder::Recorder;

use crate::clients::admin::Admin;
use crate::cluster::Cluster;
use crate::{gate, wait};

/// The time limit for all replicas of a shard to report. On a busy machine one may still be receiving a snapshot.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);

/// Checks one shard once.
pub async fn check(admin: &mut Admin, listing: &ShardListing, recorder: &Recorder) -> Result<CheckShardResponse> {
    let shard = listing.shard.as_ref().context("the listing has no shard")?;
    let request = CheckShardRequest { shard_id: shard.shard_id, index: 0 };
    let found = admin.service().check_shard(request).await?.into_inner();
    record(shard, &found, recorder);
    Ok(found)
}

/// Checks one shard, all of whose replicas must report. A node waits only seconds for them, so the gate repeats a check
/// that lacks a report, and records only the complete one.
pub async fn check_complete(admin: &Admin, listing: &ShardListing, recorder: &Recorder) -> Result<CheckShardResponse> {
    let shard = listing.shard.as_ref().context("the listing has no shard")?;
    let found = gate::eventually(&format!("all replicas of shard {} to report", shard.shard_id), || async {
        let request = CheckShardRequest { shard_id: shard.shard_id, index: 0 };
        let found = admin.clone().service().check_shard(request).await?.into_inner();
        ensure!(found.missing_replica_ids.is_empty(), "{found:?}");
        Ok(found)
    })
    .await?;
    record(shard, &found, recorder);
    Ok(found)
}

fn record(shard: &Shard, found: &CheckShardResponse, recorder: &Recorder) {
    for report in &found.digests {
        // A replica that was added after the listing is skipped, because its node is unknown.
        let Some(replica) = shard.replicas.iter().find(|of| of.replica_id == report.replica_id) else { continue };
        recorder.replica(Replica {
            at: recorder.now(),
            node: replica.node_id,
            shard: shard.shard_id,
            index: found.index,
            checksum: format!("{:016x}", report.digest),
        });
    }
}

/// Like [`record_all`], and fails if any recorded replicas differ.
pub async fn check_all(cluster: &Cluster, recorder: &Recorder) -> Result<()> {
    record_all(cluster, recorder).await?;
    let (_, violations) = recorder.with(|history| equal_replicas::check(history));
    ensure!(violations.is_empty(), "replicas differ: {violations:?}");
    Ok(())
}

/// Checks every shard until all its replicas have reported for the same index. Each attempt lists the shards again,
/// because a node may still list a shard that was just merged away.
pub async fn record_all(cluster: &Cluster, recorder: &Recorder) -> Result<()> {
    let mut checked = BTreeSet::new();
    loop {
        let next = || check_another(cluster, recorder, &checked);
        let Some(shard) = wait::until("all replicas of a shard to report", REPORT_TIMEOUT, next).await? else {
            return Ok(());
        };
        checked.insert(shard);
    }
}

/// Checks a shard that is not among `checked`, and returns its id. Returns `None` if no such shard exists.
async fn check_another(cluster: &Cluster, recorder: &Recorder, checked: &BTreeSet<u64>) -> Result<Option<u64>> {
    let mut admin = cluster.admin().await?;
    let shards = admin.shards("").await?;
    let ids: BTreeSet<u64> = shards.iter().filter_map(|listing| Some(listing.shard.as_ref()?.shard_id)).collect();
    let Some(shard) = ids.difference(checked).next().copied() else { return Ok(None) };
    let listing = admin.shard(shard).await?;
    let found = check(&mut admin, &listing, recorder).await.with_context(|| format!("shard {shard}"))?;
    ensure!(found.missing_replica_ids.is_empty(), "shard {shard}: {found:?}");
    Ok(Some(shard))
}
