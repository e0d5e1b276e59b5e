//! The Watch service.
//!
//! While a keyspace has watches on a node, one `feed` reads all its events and queues them for the matching streams.
//! A watch that starts in the past, or whose stream's `queue` is full, is *behind*. It waits in the `backlog`, whose
//! watches share their reads of the journal, until it is near enough to join the feed. Its `stream` reads for it only
//! where a shared read fails or does not fit in memory.
//!
//! Invariants:
//! - a watch gets every matching event from its start on, once and in order, until it is canceled;
//! - a compaction ends no watch that has once been current, unless the retention has also released its next revision;
//! - a response holds whole revisions, unless the watch allows fragments;
//! - a progress notification follows all events up to its revision, and precedes all later ones.

mod stream;
mod state;
mod feed;
mod backlog;
mod queue;

mod large_revision;
mod events;
mod pacing;

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{Call, Reply};
use tonic::Code;

use self::feed::SharedFeed;
pub(crate) use self::pacing::CLOSING_TIME;
use self::stream::WatchStream;
use crate::error::Error;
use crate::framing::{Body, MessageReader};
use crate::leader::LeaderMonitor;
use crate::node::Caller;
use crate::shard::{RetryLimits, Shard};

/// The delay of a refusal that will last. Kubernetes opens a failed watch again at once, hundreds of times a second.
const REFUSAL_DELAY: Duration = Duration::from_secs(1);

/// Delays the error of a stream whose keyspace is deleted, being restored or a standby.
pub(crate) async fn pause_if_closed(error: Error) -> Error {
    if error.code() == Code::FailedPrecondition || matches!(error, Error::Closed(_)) {
        tokio::time::sleep(REFUSAL_DELAY).await;
    }
    error
}

/// The state that the watch streams of a keyspace share.
pub(crate) struct WatchService {
    feed: SharedFeed,
    leader: LeaderMonitor,
    progress_interval: Duration,
}

impl WatchService {
    pub(crate) fn new(progress_interval: Duration, leader: LeaderMonitor) -> Arc<Self> {
        Arc::new(Self { feed: SharedFeed::default(), leader, progress_interval })
    }

    /// Reads the revision at which a stream's requests are answered. It is the leader's, because the nearest replica
    /// may lag behind an acknowledged write. Without a leader, it is that replica's, as in etcd.
    async fn read_revision(&self, shard: &Shard) -> Result<Reply, Error> {
        let call: Call = Kind::Status(false).into();
        if self.leader.has_leader(shard).await {
            let limits = RetryLimits { deadline: None, requires_leader: true };
            let result = Shard { limits, ..shard.clone() }.follow_up(&call).await;
            if !matches!(result, Err(Error::NoLeader)) {
                return result;
            }
        }
        shard.follow_up(&Call { serializable: true, ..call }).await
    }

    /// Serves one stream. As in etcd, its watches continue after the client's last request.
    pub(crate) fn serve(self: &Arc<Self>, shard: Shard, caller: Arc<dyn Caller>, requests: MessageReader) -> Body {
        let stream = Box::new(WatchStream::new(Arc::clone(self), shard, caller, requests));
        let next = |mut stream: Box<WatchStream>| async move { Ok(Some((stream.next().await?, stream))) };
        futures::stream::try_unfold(stream, next).boxed()
    }
}
