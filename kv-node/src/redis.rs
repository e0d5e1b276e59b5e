//! The commands of Redis on their way through a node: a lane gathers jobs into a bundle, the bundle goes to its shard's leader, and there
//! a round evaluates bundles and commits them by one conditional batch.
//!
//! Invariants: rounds only spare conflicts: whoever evaluates, on whatever state, the log decides by the batch's conditions.
//!
//! Not here: connections (kv-redis; listen); what commands do (kv-values).

pub mod rights;
pub mod service;

mod door;
mod expired;
mod sweep;
mod lanes;
mod deliver;
mod rounds;
mod rows;
mod calls;
mod queues;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kv_client::latest::Lane as Numbers;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::ShardId;
use kv_raft::panics::{Scope, contain_future};
use kv_redis::Door;
use kv_redis::node::Lane;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::queues::Queues;
use crate::admission::Admission;
use crate::node::NodeShared;
use crate::panics::supervise;
use crate::serve::Server;
use crate::watch::Feeds;

/// For so long a job is tried. Many clients send nothing again by themselves, so it outlasts a few elections.
const PATIENCE: Duration = Duration::from_secs(10);

/// What a round has at least: with less it would only leave outcomes unknown.
const ROUND_MIN: Duration = Duration::from_secs(1);

/// Rounds that are evaluated at once, and as many jobs that go alone. Each has a thread of the pool, and may wait for a read that needs one.
const THREADS_MAX: usize = 32;

/// One for each node.
pub struct Redis {
    server: Server,
    /// Jobs of this node's clients that wait for their lane's next bundle.
    jobs: Queues<lanes::Waiting>,
    /// Bundles that wait for the next round of a shard that is led here.
    bundles: Queues<rounds::Waiting>,
    /// Apart from the node's own budget, which the batches of these jobs need.
    budget: Arc<Admission>,
    /// For the buffers of connections, so that clients that read nothing keep no job out.
    buffers: Arc<Admission>,
    threads_of_lanes: Arc<Semaphore>,
    threads_alone: Arc<Semaphore>,
    numbers: Arc<Numbers>,
    feeds: OnceLock<Arc<Feeds>>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Redis {
    /// With nothing to do yet.
    #[must_use]
    pub fn new(server: Server) -> Arc<Self> {
        let [budget, buffers] =
            [(); 2].map(|()| Arc::new(Admission::new(u32::MAX, server.shared().config.memory().requests)));
        let [threads_of_lanes, threads_alone] = [(); 2].map(|()| Arc::new(Semaphore::new(THREADS_MAX)));
        let (jobs, bundles, feeds, tasks, stop) = Default::default();
        let numbers = Numbers::new();
        Arc::new(Self {
            server,
            jobs,
            bundles,
            budget,
            buffers,
            threads_of_lanes,
            threads_alone,
            numbers,
            feeds,
            tasks,
            stop,
        })
    }

    /// Begins what goes on in the background, once the node serves watches.
    pub fn start(self: &Arc<Self>, feeds: Arc<Feeds>, door: Arc<Door>) {
        self.feeds.get_or_init(|| feeds);
        self.spawn(supervise("Redis sweep", Arc::clone(self), self.stop.clone(), |redis, _| redis.sweep()));
        let notify = move |redis: Arc<Self>, _| redis.tell_expired(Arc::clone(&door));
        self.spawn(supervise("Redis expiry notifications", Arc::clone(self), self.stop.clone(), notify));
    }

    /// Ends all work; what was not answered has an unknown outcome. When this returns, no evaluation thread uses the runtime.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.jobs.close();
        self.bundles.close();
    }

    /// What the node's services share.
    #[must_use]
    pub fn shared(&self) -> &Arc<NodeShared> {
        self.server.shared()
    }

    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(contain_future(Scope::Redis, work)));
    }

    /// Starts the task that empties a lane's queue. A panic drops the items that the task has taken, which leaves their outcome
    /// unknown. The task then starts again, because no other task is started while the queue exists.
    fn spawn_lane<F>(self: &Arc<Self>, lane: Lane, work: fn(Arc<Self>, Lane) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let redis = Arc::clone(self);
        self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(async move {
            while contain_future(Scope::Redis, work(Arc::clone(&redis), lane)).await.is_err() {
                tokio::task::yield_now().await;
            }
        }));
    }

    /// The failure of a job that has changed nothing; if its time ran out, with what is known here of the cause.
    fn unapplied(&self, lane: Lane, error: ServiceError) -> ServiceError {
        if error.outcome() == Outcome::NotApplied
            && !matches!(error, ServiceError::DeadlineExceeded { .. } | ServiceError::NoLeader { .. })
        {
            return error;
        }
        let cause = self.shared().explain(error, lane.shard.map(ShardId)).cause;
        crate::router::creating(if cause.is_empty() { "no leader has answered in time" } else { &cause })
    }

    /// As `notify-keyspace-events` has it now.
    fn notifications(&self) -> String {
        let view = self.shared().view.load();
        let set = view.catalog().settings.iter().find(|setting| setting.name == NOTIFICATIONS);
        set.map_or(&self.shared().config.redis_notifications, |setting| &setting.value).clone()
    }
}

/// The name of that setting here.
pub const NOTIFICATIONS: &str = "redis_notifications";

fn stopping() -> ServiceError {
    ServiceError::NotReady { why: "it is stopping".to_owned(), retry_after: Duration::ZERO }
}

/// The last error of several attempts, of which one may have been applied.
fn unknown(error: &ServiceError) -> ServiceError {
    ServiceError::DeadlineExceeded { stage: format!("propose ({error})"), outcome: Outcome::Unknown }
}
