//! A listening socket, and the lifecycle of the tasks that serve it.
//!
//! Not here: the protocols, and the shutdown order of a node (kv-node-listeners).

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use kv_net::listen::TcpListener;
use kv_net::tls::acceptor::Acceptor;
use kv_node_base::log;
use kv_raft::tasks::SpawnBoxed as _;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::observe::metrics::EdgeMetrics;
use crate::observe::readiness::Readiness;

/// A listening socket with the state that is needed to serve it.
pub struct Port {
    /// The bound socket.
    pub listener: TcpListener,
    /// Counts the connections.
    pub metrics: Arc<EdgeMetrics>,
    /// The node's readiness, for health checks.
    pub readiness: Arc<Readiness>,
    /// Performs the handshake with clients that start TLS.
    pub tls: Arc<Acceptor>,
}

/// The tasks that serve a port, and their shutdown signals. Clones share them.
#[derive(Clone)]
pub struct Serving {
    tasks: TaskTracker,
    stop: CancellationToken,
    stop_accepting: CancellationToken,
}

impl Default for Serving {
    fn default() -> Self {
        let stop = CancellationToken::new();
        Self { tasks: TaskTracker::new(), stop_accepting: stop.child_token(), stop }
    }
}

impl Serving {
    /// The tasks, which [`Serving::close`] waits for. Each ends soon after [`Serving::stop`].
    #[must_use]
    pub fn tasks(&self) -> &TaskTracker {
        &self.tasks
    }

    /// Returns the token that is cancelled when open connections must close.
    #[must_use]
    pub fn stop(&self) -> &CancellationToken {
        &self.stop
    }

    /// Returns the token that is cancelled when the port must stop accepting connections.
    #[must_use]
    pub fn stop_accepting(&self) -> &CancellationToken {
        &self.stop_accepting
    }

    /// Spawns a server, called `name` in the log. After the stop signal, its connections have `grace_period` to close.
    pub fn run<E: Display>(
        &self,
        name: &'static str,
        grace_period: Duration,
        server: impl Future<Output = Result<(), E>> + Send + 'static,
    ) {
        let stop = self.stop.clone();
        self.tasks.spawn_boxed(async move {
            let grace_expired = async {
                stop.cancelled().await;
                tokio::time::sleep(grace_period).await;
            };
            tokio::select! {
                served = server => if let Err(error) = served {
                    log::error!(%error, "{name} ended");
                },
                () = grace_expired => log::info!("abandoning connections of {name} that did not close in time"),
            }
        });
    }

    /// Closes the port and signals its connections to close. The port is free when this returns.
    pub async fn close(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}
