//! Watches: whoever asks is told of changes as they are committed, by any node.
//!
//! A feed reads what a shard changes once and gives it to the watches that it concerns. A watch that does not keep up reads by itself,
//! at its own pace, what it missed, and costs nobody anything meanwhile. Each part of a watch's keys has a place of its own in the order of
//! the shard that holds it; when the keys go to another shard, or the shard to another node, the part goes on there.
//!
//! Invariants: a watch is told each change of a key once and in order, or that this cannot be; what one command changed comes whole.
//!
//! Not here: what is known of changes (kv-raft, tail).

pub mod stream;

mod telling;
mod watching;
mod part;
mod feed;
mod index;
mod marker;

use std::collections::BTreeMap;
use std::sync::Arc;

use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::keys::Layout;
use kv_raft::panics::{Scope, contain_future};
use kv_raft::replica::Replica;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::feed::Feed;
use crate::node::NodeShared;
use crate::observe::metrics::EdgeMetrics;
use crate::router::NO_LEADER_RETRY;

/// The feeds of a node.
pub struct Feeds {
    shared: Arc<NodeShared>,
    metrics: Arc<EdgeMetrics>,
    feeds: Mutex<BTreeMap<ShardId, Arc<Feed>>>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Feeds {
    /// None yet; they run on `tasks` and end soon after `stop`.
    #[must_use]
    pub fn new(
        (shared, metrics): (Arc<NodeShared>, Arc<EdgeMetrics>),
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self { shared, metrics, feeds: Mutex::default(), tasks, stop })
    }

    /// The feed of a shard that has a replica here.
    async fn of(self: &Arc<Self>, replica: &Arc<Replica>, layout: Layout) -> Result<Arc<Feed>, ServiceError> {
        let shard = replica.shard();
        let known = |feeds: &BTreeMap<ShardId, Arc<Feed>>| feeds.get(&shard).filter(|feed| !feed.has_ended()).cloned();
        if let Some(feed) = known(&self.feeds.lock()) {
            return Ok(feed);
        }
        let data = self.shared.host.context().data().clone();
        let own = data.clone();
        let follower = kv_raft::blocking::spawn_blocking(move || own.follow(shard)).await;
        let follower =
            follower.ok().and_then(Result::ok).ok_or(ServiceError::NoLeader { shard, retry_after: NO_LEADER_RETRY })?;
        let mut feeds = self.feeds.lock();
        if let Some(feed) = known(&feeds) {
            return Ok(feed);
        }
        let feed = Arc::new(Feed::new((data, follower), layout));
        feeds.insert(shard, Arc::clone(&feed));
        self.shared.note_followed(feeds.keys().copied());
        let (feeds, own, leader) = (Arc::clone(self), Arc::clone(&feed), replica.watch_leader());
        self.tasks.spawn(async move {
            // After a panic too, the watches continue from their positions with a new feed.
            let _ = contain_future(Scope::Job, own.run(leader, &feeds.stop)).await;
            own.end();
            let mut all = feeds.feeds.lock();
            if all.get(&shard).is_some_and(|feed| Arc::ptr_eq(feed, &own)) {
                all.remove(&shard);
            }
            feeds.shared.note_followed(all.keys().copied());
        });
        Ok(feed)
    }
}
