//! Leader election. An election is the exclusive lock of the same name, and the leader's value is the lock's owner.
//!
//! Not here: the queue of candidates, renewal and fencing (`lock`).

use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_proto::timestamp::Timestamp;
use tokio::time::sleep;

use crate::error::{Error, Result};
use crate::lock::{Lock, LockRequest, RETRY_BACKOFF};
use crate::requests::{Watch, WatchStream};
use crate::scope::Scope;

/// A leader election, in which candidates lead in arrival order. `kvctl elect` and the other clients can take part.
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// let leadership = client.election("scheduler").campaign("10.0.0.7:80").await?;
/// leadership.guard(client.batch()).put("schedule", "hourly").await?;
/// leadership.release().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "an election does nothing before one of its methods is called"]
pub struct Election {
    scope: Arc<Scope>,
    lock: LockRequest,
}

/// The leader of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The value with which the leader campaigned.
    pub value: String,
    /// The fencing token. Later leaders have higher tokens.
    pub token: Timestamp,
}

impl Election {
    pub(crate) fn new(scope: &Arc<Scope>, name: impl Into<String>) -> Self {
        Self { scope: scope.clone(), lock: LockRequest::new(scope, name) }
    }

    /// Sets how long this candidate stays the leader while it is unresponsive. Default 10 s, at least 1 s.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { scope: self.scope, lock: self.lock.ttl(ttl) }
    }

    /// Waits to be elected. Releasing or dropping the lock resigns, and dropping the future withdraws the candidacy.
    ///
    /// # Errors
    /// If a request to the cluster fails.
    pub async fn campaign(&self, value: impl Into<String>) -> Result<Lock> {
        self.lock.clone().owner(value).await
    }

    /// Returns the current leader, if there is one.
    ///
    /// # Errors
    /// If the request to the cluster fails.
    pub async fn leader(&self) -> Result<Option<Leader>> {
        let holder = self.lock.claims().await?.into_iter().find(|claim| claim.holds);
        Ok(holder.map(|claim| Leader { value: claim.owner, token: claim.token }))
    }

    /// Streams the current leader and then each change, with `None` for no leader. The stream outlasts outages, and
    /// skips a leader that has already resigned when it is polled.
    pub fn observe(&self) -> BoxStream<'static, Result<Option<Leader>>> {
        let observer = Observer { election: self.clone(), changes: None, reported: None };
        let leaders = stream::try_unfold(observer, |mut observer| async move {
            let leader = observer.next_leader().await?;
            Ok::<_, Error>(Some((leader, observer)))
        });
        leaders.boxed()
    }
}

/// The state behind [`Election::observe`].
struct Observer {
    election: Election,
    changes: Option<WatchStream>,
    /// The stream's last item.
    reported: Option<Option<Leader>>,
}

impl Observer {
    async fn next_leader(&mut self) -> Result<Option<Leader>> {
        loop {
            match self.read_after_change().await {
                Ok(leader) if self.reported.as_ref() == Some(&leader) => {}
                Ok(leader) => return Ok(self.reported.insert(leader).clone()),
                Err(error) if error.is_transient() || error.is_position_collected() => {
                    self.changes = None;
                    sleep(RETRY_BACKOFF).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads the leader after the next change of the claims, or after starting to watch them.
    async fn read_after_change(&mut self) -> Result<Option<Leader>> {
        if let Some(changes) = &mut self.changes {
            changes.try_next().await?;
        } else {
            let watch = Watch::new(&self.election.scope).prefix(self.election.lock.prefix()).keys_only();
            self.changes = Some(watch.await?);
        }
        self.election.leader().await
    }
}
