//! A port and what is served on it, until it is closed.
//!
//! Not here: which protocol that is (listen), and in which order a node stops.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use kv_net::listen::TcpListener;
use kv_net::tls::acceptor::Acceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::observe::metrics::EdgeMetrics;
use crate::observe::readiness::Readiness;

/// Where gRPC is served, and what is told of it.
pub struct Port {
    /// Accepts.
    pub listener: TcpListener,
    /// Counts the connections.
    pub metrics: Arc<EdgeMetrics>,
    /// Whether the node is ready, and why it is not.
    pub readiness: Arc<Readiness>,
    /// Secures connections that ask for it.
    pub tls: Arc<Acceptor>,
}

/// What runs behind a port.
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

    /// Cancelled once the connections are to end.
    #[must_use]
    pub fn stop(&self) -> &CancellationToken {
        &self.stop
    }

    /// Cancelled once no connection is taken any more.
    #[must_use]
    pub fn stop_accepting(&self) -> &CancellationToken {
        &self.stop_accepting
    }

    /// Runs a server, which `name` calls in the log. Told to stop, it is waited for so long until its connections have ended.
    pub fn run<E: Display>(
        &self,
        name: &'static str,
        patience: Duration,
        server: impl Future<Output = Result<(), E>> + Send + 'static,
    ) {
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            let over = async {
                stop.cancelled().await;
                tokio::time::sleep(patience).await;
            };
            tokio::select! {
                served = server => if let Err(error) = served {
                    tracing::error!(%error, "{name} ended");
                },
                () = over => tracing::info!("connections of {name} that did not end in time are left to themselves"),
            }
        });
    }

    /// Closes the port, which is free when this returns, and has the connections end.
    pub async fn close(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}
