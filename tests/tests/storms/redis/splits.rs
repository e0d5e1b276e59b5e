//! Splits the Redis database during a storm.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use kv_proto::pb::admin::v1::SplitShardRequest;
use kv_tests::campaign::Campaign;
use kv_tests::clients::admin::Admin;
use kv_tests::cluster::Cluster;
use kv_tests::nemesis::schedule::Schedule;
use kv_tests::nemesis::storm;
use serde_json::json;
use tokio::time::{sleep, timeout};

const SPLIT_INTERVAL: Duration = Duration::from_secs(10);

/// Runs the schedule while the database splits. Returns the number of new shards.
pub(super) async fn weather(cluster: &mut Cluster, schedule: &Schedule, campaign: &mut Campaign) -> Result<usize> {
    let first_shards = database_shards(&mut cluster.admin().await?).await?;
    let splits = split_database(cluster.endpoints(), schedule.length);
    let (storm_result, all_shards) = tokio::join!(storm::inject_faults(cluster, schedule, campaign), splits);
    let new_shards = all_shards.difference(&first_shards).count();
    campaign.describe(json!({"splits": new_shards}));
    storm_result.map(|_| new_shards)
}

/// Requests splits of the database for the length of the storm, because the schedule's few splits mostly hit other
/// keyspaces. Returns the ids of all shards that it saw.
async fn split_database(endpoints: Vec<String>, length: Duration) -> BTreeSet<u64> {
    let deadline = Instant::now() + length;
    let mut shard_ids = BTreeSet::new();
    for (turn, endpoint) in endpoints.iter().cycle().enumerate().take_while(|_| Instant::now() < deadline) {
        let split = async {
            let mut admin = Admin::to(endpoint).await?;
            let current = database_shards(&mut admin).await?;
            shard_ids.extend(current.iter().copied());
            let shard_id = *current.iter().cycle().nth(turn).context("the database has no shards")?;
            admin.service().split_shard(SplitShardRequest { shard_id, ..Default::default() }).await?;
            anyhow::Ok(())
        };
        // A fault or another action may prevent this split.
        let _ = tokio::join!(timeout(SPLIT_INTERVAL, split), sleep(SPLIT_INTERVAL));
    }
    shard_ids
}

async fn database_shards(admin: &mut Admin) -> Result<BTreeSet<u64>> {
    Ok(admin.shards("redis0").await?.into_iter().filter_map(|listing| Some(listing.shard?.shard_id)).collect())
}
