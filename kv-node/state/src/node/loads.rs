//! Measures the load of this node's replicas every few seconds, and reports the busiest shards that it leads.
//!
//! Not here: attributing CPU time to replicas (kv-raft), the cluster-wide report (`services::admin`).

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_proto::ids::ShardId;
use kv_proto::pb::admin::v1::{KeyLoad, ShardLoad};
use kv_proto::pb::raft::v1::FetchLoadsRequest;
use kv_raft::replica::Replica;
use kv_raft::ticks;
use tokio_util::sync::CancellationToken;

use super::shared::NodeShared;
use super::status::cpu_time;
use crate::cluster::host::report::replica_load;

/// Measurement interval: well below the one-minute average, and well above the kernel's 10 ms resolution.
const MEASURE_INTERVAL: Duration = Duration::from_secs(5);

/// Measures until cancelled.
pub async fn follow_loads(shared: Arc<NodeShared>, cancel: CancellationToken) {
    let mut at = Instant::now();
    let mut taken = cpu_time();
    while cancel.run_until_cancelled(ticks::sleep(MEASURE_INTERVAL)).await.is_some() {
        let now = Instant::now();
        let taken_now = cpu_time();
        let processor = taken.zip(taken_now).map(|(before, now)| now.saturating_sub(before));
        shared.host.context().measure(now.saturating_duration_since(at), processor);
        (at, taken) = (now, taken_now);
    }
}

/// Orders shards by descending CPU use, then by id.
#[must_use]
pub fn by_load(left: &ShardLoad, right: &ShardLoad) -> Ordering {
    let cores = |shard: &ShardLoad| shard.load.as_ref().map_or(0.0, |load| load.cores);
    cores(right).total_cmp(&cores(left)).then(left.shard_id.cmp(&right.shard_id))
}

/// Returns the busiest shards that this node leads, with their encoded hot keys. Blocking: queries sizes from storage.
#[must_use]
pub fn led_here(shared: &NodeShared, asked: &FetchLoadsRequest) -> Vec<ShardLoad> {
    let view = shared.view.load();
    let is_asked_for = |replica: &Arc<Replica>| {
        let keyspace = view.shard(replica.shard()).map(|info| info.keyspace().0);
        replica.is_leader() && keyspace.is_some_and(|keyspace| asked.keyspace_id.is_none_or(|asked| asked == keyspace))
    };
    let load = |replica: &Arc<Replica>| ShardLoad {
        shard_id: replica.shard().0,
        leader_node_id: shared.node().0,
        load: replica.load().map(replica_load),
        ..ShardLoad::default()
    };
    let mut shards: Vec<ShardLoad> = shared.host.replicas().iter().filter(|r| is_asked_for(r)).map(load).collect();
    shards.sort_by(by_load);
    shards.truncate(usize::try_from(asked.limit).unwrap_or(usize::MAX));
    for shard in &mut shards {
        let Some(replica) = shared.host.replica(ShardId(shard.shard_id)) else { continue };
        shard.data_bytes = replica.status().data_bytes;
        shard.keys = replica.busiest_keys().into_iter().map(|(key, share)| KeyLoad { key, share }).collect();
    }
    shards
}
