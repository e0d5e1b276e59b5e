//! Adds the key-value API and its background jobs to the gRPC listener.
//!
//! Not here: connections, middleware, health checks and reflection (kv-node-listeners, `grpc`).

use std::ops::Deref;
use std::sync::Arc;

use futures::future::BoxFuture;
use kv_node_base::config::Config;
use kv_node_base::panics::supervise;
use kv_node_listeners::Listener;
use kv_node_listeners::grpc::{GrpcListener, Streams};
use kv_node_state::connections::port::{Port, Serving};
use kv_raft::tasks::SpawnBoxed as _;
use tonic::service::Routes;

use crate::serve::Server;
use crate::services::kv::{KvApi, KvRoutes};
use crate::watch::Feeds;

/// The running gRPC listener, with the key-value API.
pub struct Grpc {
    listener: GrpcListener,
    /// The change feeds that all watches share.
    pub feeds: Arc<Feeds>,
}

/// The services that the gRPC listener exposes.
pub struct Services {
    /// The request server behind the key-value API.
    pub server: Server,
    /// The other services of the node: admin, peers, Raft.
    pub others: Routes,
}

impl Grpc {
    /// Starts serving on `port`.
    pub fn start(port: Port, services: Services, config: &Config) -> BoxFuture<'_, Self> {
        let Services { server, others } = services;
        let shared = Arc::clone(server.shared());
        let streams = Streams::default();
        let api = KvApi::new(server.clone(), streams.tasks.clone(), streams.stop.clone());
        let feeds = Arc::clone(api.feeds());
        let routes = Box::new(move |serving: &Serving| {
            let tasks = serving.tasks();
            let stop = serving.stop();
            tasks.spawn_boxed(supervise(
                "transaction recovery",
                server.clone(),
                stop.clone(),
                Server::resolve_transactions,
            ));
            tasks.spawn_boxed(supervise("lease cleanup", server, stop.clone(), Server::end_leases));
            others.add_service(KvRoutes::from(api))
        });
        let starting = GrpcListener::start(port, shared, config, streams, routes);
        Box::pin(async move { Self { listener: starting.await, feeds } })
    }
}

impl Deref for Grpc {
    type Target = GrpcListener;

    fn deref(&self) -> &GrpcListener {
        &self.listener
    }
}

#[tonic::async_trait]
impl Listener for Grpc {
    async fn stop_accepting(&self) {
        self.listener.stop_accepting().await;
    }

    async fn drain(&self) {
        self.listener.drain().await;
    }

    async fn close(&self) {
        self.listener.close().await;
    }
}
