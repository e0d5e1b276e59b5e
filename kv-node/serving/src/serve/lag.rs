//! Bounded waits of a request for this node to catch up with a change: a newer catalog, or a shard's new range.
//!
//! Not here: routing the request again afterwards (serve).

use std::time::Duration;

use kv_node_catalog::ShardInfo;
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
}
