//! A running node: its shared state, background jobs, startup and graceful shutdown.
//!
//! Invariants: a node refuses to start on another node's data directory and leaves it unchanged. The shutdown order is
//! defined only in `kv_node_listeners::stop` and, from the controller on, in [`Node::shutdown`].
//!
//! Not here: listeners and request handlers (kv-node-listeners, kv-node-serving).

pub mod monitors;
pub mod audit_handover;
mod audit_events;
mod rejoin;
pub mod catch_up;
pub mod quorum;
pub mod responders;
pub mod secret_check;
pub mod clock;
pub mod disk_usage;
pub mod disk;
pub mod distances;
pub mod follow;
pub mod forecast;
mod full_disks;
pub mod history;
pub mod key_upkeep;
pub mod loads;
pub mod spans;
pub mod start;
mod enter;
mod restored;
mod fitness;
mod free_memory;
mod connection_memory;
mod peer_directory;
mod redundancy;
pub mod rewrites;
mod settings;
pub mod status;
mod resources;
pub mod tenants;
mod etcd_quotas;
pub mod shared;
pub mod administration;
pub mod backup_runs;

use std::future::Future;
use std::sync::Arc;

use futures::future::BoxFuture;
use kv_node_base::identity::DataDirectory;
use kv_node_base::log;
use kv_node_base::restarts;
use kv_node_base::time::now_ms;
use kv_raft::failpoint;
use kv_raft::tasks::SpawnBoxed as _;
use kv_raft::transport::Transport;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use shared::NodeShared;
pub use start::{StartError, StartParts};

use crate::security::audit::chain::Event;

/// Leader transfers at shutdown may take `shutdown_timeout` divided by this.
const LEADER_TRANSFER_DIVISOR: u32 = 3;

/// A running node.
pub struct Node {
    shared: Arc<NodeShared>,
    transport: Transport,
    /// Held until the last file is closed.
    directory: DataDirectory,
    controller: TaskGroup,
    background: TaskGroup,
}

/// Tasks that are cancelled and awaited together.
#[derive(Default)]
struct TaskGroup {
    tasks: TaskTracker,
    cancel: CancellationToken,
}

impl TaskGroup {
    fn spawn<F: Future<Output = ()> + Send + 'static>(&self, run: impl FnOnce(CancellationToken) -> F) {
        self.tasks.spawn_boxed(run(self.cancel.clone()));
    }

    /// Spawns a job that is restarted if it panics.
    fn supervise<S, F>(&self, name: &'static str, state: S, job: fn(S, CancellationToken) -> F)
    where
        S: Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn(|cancel| kv_node_base::panics::supervise(name, state, cancel, job));
    }

    async fn stop(&self) {
        self.cancel.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

impl Node {
    /// Returns the state that the services share.
    #[must_use]
    pub fn shared(&self) -> &Arc<NodeShared> {
        &self.shared
    }

    /// Returns the Raft transport, which provides its gRPC service and the connection state of peers.
    #[must_use]
    pub fn transport(&self) -> &Transport {
        &self.transport
    }

    /// Completes once storage or consensus of this node has failed, with the reason: the process must end at once.
    pub async fn failed(&self) -> String {
        self.shared.host.context().failed().await
    }

    /// Completes, with the reason, once peers reject this process's identity. The process is then excluded from the
    /// cluster and must restart; startup waits until the peers accept it.
    pub async fn refused(&self) -> String {
        self.transport.outcast().await
    }

    /// Transfers leadership while the replicas and network still run, so that clients need not wait for elections. Call
    /// after the listeners stop accepting connections and before [`Node::shutdown`].
    pub async fn hand_over(&self) {
        log::info!("stopping: transferring leadership");
        failpoint!("stop.hand_over");
        self.shared.host.hand_over(self.shared.config.shutdown_timeout / LEADER_TRANSFER_DIVISOR).await;
        self.shared.locator.close();
    }

    /// Stops the controller, the replicas and the network, then flushes and closes the engines. Call after the last
    /// request has completed.
    pub fn shutdown(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let host = &self.shared.host;
            let context = host.context().clone();
            self.shared.audit.flush().await;
            self.shared.audit.record_durably(Event::of_node(now_ms(), "Stop")).await;
            log::info!("stopping: controller and replicas");
            failpoint!("stop.controller");
            self.controller.stop().await;
            self.background.stop().await;
            host.stop().await;
            context.shutdown().await;
            failpoint!("stop.network");
            self.transport.shutdown().await;
            self.shared.peers.close().await;
            log::info!("stopping: engines");
            failpoint!("stop.flush");
            if let Err(error) = context.data().flush().await {
                log::warn!(%error, "the data was not flushed; the log still holds it");
            }
            context.data().close().await;
            failpoint!("stop.log");
            context.log().close().await;
            restarts::end(&self.shared.directory, &self.shared.unclean_restarts_ms);
            log::info!("stopped");
        })
    }
}
