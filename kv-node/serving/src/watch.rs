//! Watches: streams committed changes of a key, prefix or range to clients, from any node.
//!
//! One feed per shard reads the changes once and fans them out to the matching watches. A slow watch is detached from
//! the feed and catches up at its own pace, so it delays no other client.
//!
//! A watch has one part per shard, each with its own position in that shard's commit order. A part resumes from its
//! position when its keys move to another shard, or the shard to another node.
//!
//! Invariants: a watch receives every change of a key exactly once and in order, or else an error; the changes of one
//! command are delivered together; the state of a watch and the changes that it holds are charged to the memory account.
//!
//! Not here: retaining changes (the change buffer in kv-raft).

pub mod stream;

mod delivery;
mod watcher;
mod part;
mod relay;
mod relay_inbox;
mod relay_memory;
mod credit;
mod feed;
mod outbox;
mod marker;

use std::collections::BTreeMap;
use std::sync::Arc;

use kv_node_state::node::NodeShared;
use kv_node_state::observe::metrics::EdgeMetrics;
use kv_node_state::router::NO_LEADER_RETRY;
use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::keys::Layout;
use kv_raft::panics::{Scope, contain_future};
use kv_raft::replica::Replica;
use kv_raft::tasks::SpawnBoxed as _;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::feed::Feed;
use self::outbox::{Messages, Outbox};
use self::relay_inbox::RelayInbox;
use crate::peer_streams::PeerStreams;

/// The change feeds of a node, one per watched shard.
pub struct Feeds {
    shared: Arc<NodeShared>,
    metrics: Arc<EdgeMetrics>,
    feeds: Mutex<BTreeMap<ShardId, Arc<Feed>>>,
    /// The streams on which other nodes serve the parts that have no local replica.
    relays: PeerStreams<RelayInbox>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Feeds {
    /// Creates an empty registry. Feeds run on `tasks`, and end soon after `stop` is cancelled.
    #[must_use]
    pub fn new(
        shared: Arc<NodeShared>,
        metrics: Arc<EdgeMetrics>,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let relays = PeerStreams::new(tasks.clone(), stop.clone());
        Arc::new(Self { shared, metrics, feeds: Mutex::default(), relays, tasks, stop })
    }

    /// Creates both ends of a watch stream for a connection, or for the node itself if `client` is 0.
    pub(crate) fn outbox(&self, client: u32) -> (Arc<Outbox>, Messages) {
        Outbox::new(client, self.shared.disk_reads.work().threads())
    }

    /// Returns the feed of a local replica, starting it if necessary.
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
        let feed = Arc::new(Feed::new(data, follower, layout));
        feeds.insert(shard, Arc::clone(&feed));
        self.shared.note_followed(feeds.keys().copied());
        let feeds = Arc::clone(self);
        let own = Arc::clone(&feed);
        let leader = replica.watch_leader();
        self.tasks.spawn_boxed(async move {
            // After a panic too, the watches continue from their positions with a new feed.
            tokio::select! {
                biased;
                _ = contain_future(Scope::Job, own.run(leader, &feeds.stop)) => {}
                // The replica receives no more changes, so its watches continue at another node.
                () = feeds.shared.locator.bypassed(shard) => {}
            }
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
