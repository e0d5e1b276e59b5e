//! Decides whether a store has a leader, for Status, the health checks and the metadata `hasleader`.
//!
//! The node usually knows from its peers' heartbeats. In an election or a partial partition it does not, and one task
//! per store then tries linearizable reads until the doubt ends.
//!
//! Invariants: a store whose leader is reachable gets no call and no task, so its shard may hibernate.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kv_proto::pb::etcd::shard::call::Kind;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::error::Error;
use crate::node::Leadership;
use crate::shard::{BACKOFF_MAX, LEADERLESS_ELECTIONS, RetryLimits, Shard};

/// How long a report waits for a leader that is in doubt.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The leader of one store, as all its calls and streams on a node see it.
#[derive(Clone, Default)]
pub(crate) struct LeaderMonitor {
    verdict: Arc<Mutex<Option<Verdict>>>,
}

/// Whether the task's last read has found a leader. It is closed when the task has ended.
type Verdict = watch::Receiver<Option<bool>>;

impl LeaderMonitor {
    /// Returns whether the store has a leader. Waits for the result of an election that has just begun.
    pub(crate) async fn has_leader(&self, shard: &Shard) -> bool {
        let leadership = shard.node.leadership();
        if leadership != Leadership::Doubtful {
            return leadership == Leadership::Present;
        }
        let mut verdict = self.subscribe(shard);
        verdict.wait_for(Option::is_some).await.is_ok_and(|found| *found == Some(true))
    }

    /// Like [`Self::has_leader`], but returns false after `time`.
    pub(crate) async fn has_leader_within(&self, shard: &Shard, time: Duration) -> bool {
        timeout(time, self.has_leader(shard)).await.unwrap_or(false)
    }

    /// Waits until a stream must end for lack of a leader. Resuming streams is costly, so they outlast a failover.
    pub(crate) async fn lost(self, shard: Shard) -> Error {
        let mut misses = 0;
        while misses < LEADERLESS_ELECTIONS {
            sleep(shard.node.election_timeout()).await;
            misses = if self.has_leader(&shard).await { 0 } else { misses + 1 };
        }
        Error::NoLeader
    }

    fn subscribe(&self, shard: &Shard) -> Verdict {
        let mut verdict = self.verdict.lock();
        verdict.take_if(|verdict| verdict.has_changed().is_err());
        let start = || {
            let (sender, receiver) = watch::channel(None);
            let limits = RetryLimits { deadline: None, requires_leader: true };
            shard.node.spawn(resolve_doubt(Shard { limits, client: 0, ..shard.clone() }, sender).boxed());
            receiver
        };
        verdict.get_or_insert_with(start).clone()
    }
}

async fn resolve_doubt(shard: Shard, verdict: watch::Sender<Option<bool>>) {
    loop {
        let result = shard.follow_up(&Kind::Status(false).into()).await;
        // The caller's own call reports any other error, such as that of a deleted keyspace.
        let has_leader = !matches!(result, Err(Error::NoLeader | Error::TimedOut));
        verdict.send_replace(Some(has_leader));
        sleep(if has_leader { shard.node.election_timeout() } else { BACKOFF_MAX }).await;
        if shard.node.leadership() != Leadership::Doubtful || shard.check_identity().is_err() {
            return;
        }
    }
}
