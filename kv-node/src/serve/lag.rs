//! Bounded waits of a request for this node to catch up with a change: a newer catalog, a shard's new range, or the first
//! leader of a shard that was just split off.
//!
//! Not here: routing the request again afterwards (serve).

use std::sync::Arc;
use std::time::Duration;

use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_raft::replica::Replica;
use tokio::time::Instant;

use super::Server;
use crate::catalog::ShardInfo;

/// How long a caller that knows a newer catalog waits for this node to have it too: a few rounds of following. Answered at
/// once, it would only come back here.
const CATCH_UP: Duration = Duration::from_millis(500);

impl Server {
    /// Waits for a newer catalog; what the caller asked for is then looked up in whatever there is.
    pub(super) async fn catch_up(&self, known: u64, deadline: Instant) {
        let mut version = self.shared.current.watch();
        let until = deadline.min(Instant::now() + CATCH_UP);
        // What does not come in time is answered as a stale route, which says what this node knows.
        let _ = tokio::time::timeout_at(until, version.wait_for(|version| *version > known)).await;
    }

    /// Waits until this node's catalog shows that the range of a shard was changed, which its replica knows already. False if it does
    /// not in time.
    pub(super) async fn await_range(&self, shard: &ShardInfo, deadline: Instant) -> bool {
        let mut version = self.shared.current.watch();
        let is_shown = || self.shared.view.load().shard(shard.id()).is_none_or(|now| now.range != shard.range);
        let shown = async { while !is_shown() && version.changed().await.is_ok() {} };
        tokio::time::timeout_at(deadline.min(Instant::now() + CATCH_UP), shown).await.is_ok()
    }

    /// The replica of a shard that has no leader, if it was cut off another one just now.
    pub(super) fn newborn(&self, error: &ServiceError) -> Option<Arc<Replica>> {
        let shard = if let ServiceError::NoLeader { shard, .. } = error {
            *shard
        } else if let ServiceError::NotLeader { hint } = error {
            ShardId(hint.shard.as_ref().filter(|route| route.leader_node_id == 0)?.shard_id)
        } else {
            return None;
        };
        self.shared.host.replica(shard).filter(|replica| replica.is_newborn())
    }

    /// Waits until such a shard has a leader, and returns whether it has one.
    pub(super) async fn await_newborn(&self, error: &ServiceError, deadline: Instant) -> bool {
        let Some(replica) = self.newborn(error) else { return false };
        let mut leader = replica.watch_leader();
        let until = deadline.min(Instant::now() + self.shared.config.election_timeout_max);
        matches!(tokio::time::timeout_at(until, leader.wait_for(Option::is_some)).await, Ok(Ok(_)))
    }
}
