//! Bounded waits of a request for this node to catch up with a change: a newer catalog, a shard's new range, or the
//! first leader of a shard that was just split off.
//!
//! Not here: routing the request again afterwards (serve).

use std::sync::Arc;
use std::time::Duration;

use kv_node_catalog::ShardInfo;
use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_raft::replica::Replica;
use tokio::time::Instant;

use super::Server;

/// How long a request waits for this node's catalog to catch up: a few refresh rounds. After an immediate error the
/// client would only retry here.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

impl Server {
    /// Waits briefly for a catalog newer than version `known`.
    pub(super) async fn catch_up(&self, known: u64, deadline: Instant) {
        let mut version = self.shared.current.watch();
        let until = deadline.min(Instant::now() + CATCH_UP_TIMEOUT);
        // After a timeout, routing returns a stale-route error with this node's view.
        let _ = tokio::time::timeout_at(until, version.wait_for(|version| *version > known)).await;
    }

    /// Waits until this node's catalog shows a range change that the replica has already applied. Returns false on a
    /// timeout.
    pub(super) async fn await_range(&self, shard: &ShardInfo, deadline: Instant) -> bool {
        let mut version = self.shared.current.watch();
        let is_shown = || self.shared.view.load().shard(shard.id()).is_none_or(|now| now.range != shard.range);
        let shown = async { while !is_shown() && version.changed().await.is_ok() {} };
        tokio::time::timeout_at(deadline.min(Instant::now() + CATCH_UP_TIMEOUT), shown).await.is_ok()
    }

    /// Returns the local replica if `error` reports that a new split child has no leader yet.
    pub(super) fn split_child(&self, error: &ServiceError) -> Option<Arc<Replica>> {
        let shard = if let ServiceError::NoLeader { shard, .. } = error {
            *shard
        } else if let ServiceError::NotLeader { hint } = error {
            ShardId(hint.shard.as_ref().filter(|route| route.leader_node_id == 0)?.shard_id)
        } else {
            return None;
        };
        self.shared.host.replica(shard).filter(|replica| replica.is_new_split_child())
    }

    /// If `error` concerns a new split child, waits for its first leader. Returns whether one was elected.
    pub(super) async fn await_split_child(&self, error: &ServiceError, deadline: Instant) -> bool {
        let Some(replica) = self.split_child(error) else { return false };
        let mut leader = replica.watch_leader();
        let until = deadline.min(Instant::now() + self.shared.config.election_timeout_max);
        matches!(tokio::time::timeout_at(until, leader.wait_for(Option::is_some)).await, Ok(Ok(_)))
    }
}
