//! One running node: what its parts share, how they start, and the order in which they stop.
//!
//! Invariants: a node whose data folder belongs elsewhere does not start and touches nothing; the shutdown order
//! is written once, in [`stop`](crate::listen::stop) and, from the controller on, in [`Node::shutdown`].
//!
//! Not here: what is listened on and served (listen, services).

pub mod catch_up;
pub mod clock;
pub mod disk;
pub mod distances;
pub mod follow;
pub mod forecast;
pub mod loads;
pub mod spans;
pub mod start;
mod enter;
mod reclaim;
mod redundancy;
mod settings;
pub mod status;
pub mod tenants;
pub mod shared;

use std::future::Future;
use std::sync::Arc;

use kv_raft::failpoint;
use kv_raft::transport::Transport;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use shared::NodeShared;
pub use start::{StartError, StartParts};

use crate::identity::DataFolder;
use crate::security::audit::chain::Event;
use crate::time::now_ms;

/// A stop waits one part in so many of the time it may take for leaderships to be handed over.
const HAND_OVER_PART: u32 = 3;

/// A running node.
pub struct Node {
    shared: Arc<NodeShared>,
    transport: Transport,
    /// Held until the last file is closed.
    _folder: DataFolder,
    controller: Owned,
    background: Owned,
}

/// Tasks that end together.
#[derive(Default)]
struct Owned {
    tasks: TaskTracker,
    cancel: CancellationToken,
}

impl Owned {
    fn spawn<F: Future<Output = ()> + Send + 'static>(&self, run: impl FnOnce(CancellationToken) -> F) {
        self.tasks.spawn(run(self.cancel.clone()));
    }

    /// Spawns a job that is restarted if it panics.
    fn supervise<S, F>(&self, name: &'static str, state: S, job: fn(S, CancellationToken) -> F)
    where
        S: Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn(|cancel| crate::panics::supervise(name, state, cancel, job));
    }

    async fn stop(&self) {
        self.cancel.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

impl Node {
    /// What services take.
    #[must_use]
    pub fn shared(&self) -> &Arc<NodeShared> {
        &self.shared
    }

    /// For the gRPC server: its service, and to see who is connected.
    #[must_use]
    pub fn transport(&self) -> &Transport {
        &self.transport
    }

    /// Completes once storage or consensus of this node has failed, with the reason: the process must end at once.
    pub async fn failed(&self) -> String {
        self.shared.host.context().failed().await
    }

    /// Completes once the other nodes do not take this process for its node, with the reason. It takes part in nothing any more, and
    /// must start again, which waits until they do.
    pub async fn refused(&self) -> String {
        self.transport.outcast().await
    }

    /// Hands leadership over while replicas and network still run, so that nobody waits for an election; after the caller
    /// stopped accepting connections, before [`Node::shutdown`].
    pub(crate) async fn hand_over(&self) {
        tracing::info!("stopping: handing leadership over");
        failpoint!("stop.hand_over");
        self.shared.host.hand_over(self.shared.config.shutdown_timeout / HAND_OVER_PART).await;
    }

    /// Stops everything after the last request was answered: the controller, the replicas, the network; last the engines
    /// are flushed and closed.
    pub(crate) async fn shutdown(self) {
        let host = &self.shared.host;
        let context = host.context().clone();
        self.shared.audit.record_durably(Event::of_node(now_ms(), "Stop")).await;
        tracing::info!("stopping: controller and replicas");
        failpoint!("stop.controller");
        self.controller.stop().await;
        self.background.stop().await;
        host.stop().await;
        context.shutdown().await;
        failpoint!("stop.network");
        self.transport.shutdown().await;
        self.shared.pool.close().await;
        tracing::info!("stopping: engines");
        failpoint!("stop.flush");
        if let Err(error) = context.data().flush().await {
            tracing::warn!(%error, "the data was not flushed; the log still holds it");
        }
        context.data().close().await;
        failpoint!("stop.log");
        context.log().close().await;
        tracing::info!("stopped");
    }
}
