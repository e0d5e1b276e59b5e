//! The ports for clients of Redis: connections within the node's limits, handed to the door.
//!
//! Not here: the protocol (kv-redis); who a connection is (caller); what becomes of its commands (redis).

mod caller;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use kv_net::listen::TcpListener;
use kv_redis::{Door, Port as Clients};
use tokio::io::AsyncWriteExt as _;
use tonic::service::Routes;
use tonic::transport::server::Connected as _;

use self::caller::Connected;
use super::Listener;
use super::grpc::Grpc;
use super::http::is_kept_out;
use crate::connections::port::{Port, Serving};
use crate::connections::{Connection, accept};
use crate::redis::{Redis, service};
use crate::serve::Server;

/// Clients open connections long before they use them.
const SILENCE: Duration = Duration::from_secs(24 * 3600);

/// How long connections may take to answer what they have once the node stops.
const END: Duration = Duration::from_secs(2);

const KEPT_OUT: &str = "-DENIED this cluster is open, and serves Redis to its own machine alone: close it, or start its nodes with --open-to-the-network\r\n";
const FULL: &str = "-ERR max number of clients reached\r\n";

/// The door with what stands behind it, whether it has ports or not.
pub struct RedisPorts {
    redis: Arc<Redis>,
    door: Arc<Door>,
    serving: Serving,
}

impl RedisPorts {
    /// Without ports yet.
    #[must_use]
    pub fn new(server: Server) -> Self {
        let (redis, serving) = (Redis::new(server), Serving::default());
        Self { door: redis.door(serving.tasks().clone(), serving.stop().clone()), redis, serving }
    }

    /// With its gRPC services.
    #[must_use]
    pub fn add_services(&self, routes: Routes) -> Routes {
        service::add(routes, &self.redis, &self.door)
    }

    /// Cancels all commands without answering them, when the node fails. Must complete before the runtime shuts down.
    pub async fn abort(&self) {
        if tokio::time::timeout(END, self.redis.stop()).await.is_err() {
            tracing::info!("Redis commands did not end in time");
        }
    }

    /// Begins to serve.
    pub fn start(
        &self,
        grpc: &Grpc,
        ports: Vec<(Clients, SocketAddr, TcpListener)>,
        port: impl Fn(TcpListener) -> Port,
    ) {
        self.redis.start(Arc::clone(&grpc.feeds), Arc::clone(&self.door));
        for (clients, address, listener) in ports {
            let mut connections =
                accept(port(listener), &grpc.places, (SILENCE, &self.redis.shared().config), &self.serving);
            let (redis, door, routes) = (Arc::clone(&self.redis), Arc::clone(&self.door), grpc.routes.clone());
            let tasks = self.serving.tasks().clone();
            self.serving.tasks().spawn(async move {
                while let Some(Ok(connection)) = connections.next().await {
                    let peer = connection.connect_info();
                    let (shared, addresses) = (redis.shared(), (peer.address, address));
                    if is_kept_out(peer.address.ip(), shared.view.load().access().is_required(), &shared.config) {
                        tasks.spawn(refuse(connection, KEPT_OUT));
                    } else if peer.place.is_late() {
                        tasks.spawn(refuse(connection, FULL));
                    } else {
                        connection.keep_alive(&shared.config);
                        let caller = Arc::new(Connected::new(Arc::clone(&redis), routes.clone(), peer));
                        tasks.spawn(Arc::clone(&door).serve(Box::new(connection), (clients, addresses), caller));
                    }
                }
            });
        }
    }
}

async fn refuse(mut connection: Connection, why: &str) {
    let told = async {
        connection.write_all(why.as_bytes()).await?;
        connection.shutdown().await?;
        // Closed with its request unread, the connection would be reset before the client has read why.
        tokio::io::copy(&mut connection, &mut tokio::io::sink()).await
    };
    let _ = tokio::time::timeout(END / 2, told).await;
}

#[tonic::async_trait]
impl Listener for RedisPorts {
    async fn stop_accepting(&self) {
        self.serving.stop_accepting().cancel();
    }

    async fn drain(&self) {
        if tokio::time::timeout(END, self.serving.close()).await.is_err() {
            tracing::info!("connections of Redis clients that did not end in time are cut");
        }
        self.redis.stop().await;
    }

    async fn close(&self) {}
}
