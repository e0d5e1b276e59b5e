//! Compacts the replicas of tenants that have a space quota, so that deleted keys stop counting. A memory node
//! compacts all replicas, or garbage could keep it full forever.
//!
//! Followers compact too: the leader's replica is measured, and any of them may become the leader.
//!
//! Not here: which replicas are due (tenants, reclaim); measuring usage (tenants).

use std::sync::Arc;
use std::time::Duration;

use kv_proto::ids::ShardId;
use kv_raft::blocking::spawn_blocking;
use kv_raft::ticks;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::shared::NodeShared;
use super::tenants::measure;
use crate::security::tenants::reclaim::{Candidate, Schedule};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A pass starts no further compaction after this time.
const PASS_DURATION_MAX: Duration = Duration::from_secs(2);

/// Runs until cancelled. Closing the data engine aborts a compaction in progress and waits for it.
pub(super) async fn run(shared: Arc<NodeShared>, cancel: CancellationToken) {
    let passes = async {
        let mut schedule = Schedule::default();
        loop {
            ticks::sleep(POLL_INTERVAL).await;
            let due = schedule.due(&candidates(&shared), Instant::now());
            // A compaction writes its output before it deletes its input, so it needs free disk space. A memory node
            // reserves that space.
            if !due.is_empty() && (shared.config.is_in_memory() || !shared.is_read_only()) {
                compact(&shared, &mut schedule, due).await;
                measure(&shared).await;
            }
        }
    };
    let _: Option<()> = cancel.run_until_cancelled(passes).await;
}

fn candidates(shared: &NodeShared) -> Vec<Candidate> {
    let view = shared.view.load();
    let is_in_memory = shared.config.is_in_memory();
    if !is_in_memory && !view.policies().tenants().any(|tenant| tenant.bytes > 0) {
        return Vec::new();
    }
    let now = std::time::Instant::now();
    let is_at_quota = |shard: ShardId| {
        let policy = view.policies().of(view.shard(shard)?.keyspace().0)?;
        let tenant = policy.tenant.as_ref().filter(|tenant| tenant.bytes > 0)?;
        Some(shared.quotas.is_full(tenant, now))
    };
    let candidate = |shard: ShardId| {
        let is_full =
            if is_in_memory { shared.is_read_only() || is_at_quota(shard) == Some(true) } else { is_at_quota(shard)? };
        Some(Candidate { shard, churn: shared.host.context().data().churn(shard)?, is_full })
    };
    shared.host.replicas().into_iter().filter_map(|replica| candidate(replica.shard())).collect()
}

async fn compact(shared: &NodeShared, schedule: &mut Schedule, due: Vec<ShardId>) {
    let start = Instant::now();
    for shard in due {
        let data = shared.host.context().data().clone();
        match spawn_blocking(move || data.compact(shard)).await {
            Ok(Ok(churn)) => schedule.note_compacted(shard, churn, Instant::now()),
            // The replica was removed, or the engine failed, which the engine reports.
            Ok(Err(error)) => tracing::debug!(%shard, %error, "a replica was not compacted"),
            Err(error) => tracing::debug!(%shard, %error, "a compaction was cancelled"),
        }
        if start.elapsed() >= PASS_DURATION_MAX {
            break;
        }
    }
    schedule.note_pass(start, Instant::now());
}
