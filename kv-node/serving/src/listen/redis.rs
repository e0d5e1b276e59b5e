//! Accepts connections on the Redis ports within the node's connection limits, and passes them to the Redis frontend.
//!
//! Not here: the protocol (kv-redis); authentication (`caller`); command execution (`crate::redis`).

mod caller;
mod socket;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use kv_net::listen::TcpListener;
use kv_node_base::log;
use kv_node_listeners::{Listener, is_kept_out};
use kv_node_state::connections::port::{Port, Serving};
use kv_node_state::connections::{Connection, accept};
use kv_node_state::security::access::caller::Caller;
use kv_raft::tasks::SpawnBoxed as _;
use kv_redis::{Frontend, Port as Clients};
use tokio::io::AsyncWriteExt as _;
use tonic::service::Routes;
use tonic::transport::server::Connected as _;

use self::caller::ConnectionCaller;
use self::socket::Socket;
use super::grpc::Grpc;
use crate::redis::{Redis, service};
use crate::serve::Server;

/// How long a new connection may stay idle. Redis clients open connections long before they use them.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// How long connections may take to finish their requests at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

const REMOTE_DENIED: &str = "-DENIED this cluster is insecure, so it accepts Redis connections only from localhost: run `kvctl security \
 enable`, or start its nodes with --open-to-the-network\r\n";
const TOO_MANY_CLIENTS: &str = "-ERR max number of clients reached\r\n";

/// The Redis frontend and its executor. Both exist even if no Redis port is configured.
pub struct RedisPorts {
    redis: Arc<Redis>,
    frontend: Arc<Frontend>,
    serving: Serving,
}

impl RedisPorts {
    /// Creates the frontend without listening yet.
    #[must_use]
    pub fn new(server: Server) -> Self {
        let redis = Redis::new(server);
        let serving = Serving::default();
        Self { frontend: redis.frontend(serving.tasks().clone(), serving.stop().clone()), redis, serving }
    }

    /// Adds the Redis gRPC services to `routes`.
    #[must_use]
    pub fn add_services(&self, routes: Routes) -> Routes {
        service::add(routes, &self.redis, &self.frontend)
    }

    /// Cancels all commands without answering them, when the node fails. Must complete before the runtime shuts down.
    pub async fn abort(&self) {
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, self.redis.stop()).await.is_err() {
            log::info!("timed out waiting for Redis commands to stop");
        }
    }

    /// Starts the background tasks and accepts connections on `ports`.
    pub fn start(
        &self,
        grpc: &Grpc,
        ports: Vec<(Clients, SocketAddr, TcpListener)>,
        port: impl Fn(TcpListener) -> Port,
    ) {
        self.serve(grpc, ports, &port);
    }

    /// Not generic, so that this crate compiles the connections' tasks, and not its unoptimised caller.
    fn serve(&self, grpc: &Grpc, ports: Vec<(Clients, SocketAddr, TcpListener)>, port: &dyn Fn(TcpListener) -> Port) {
        self.redis.start(Arc::clone(&grpc.feeds), Arc::clone(&self.frontend));
        if ports.iter().any(|(clients, ..)| *clients == Clients::Cluster) {
            self.frontend.track_slot_maps();
        }
        for (clients, address, listener) in ports {
            let mut connections =
                accept(port(listener), &grpc.limits, FIRST_REQUEST_TIMEOUT, &self.redis.shared().config, &self.serving);
            let redis = Arc::clone(&self.redis);
            let frontend = Arc::clone(&self.frontend);
            let routes = grpc.routes.clone();
            let tasks = self.serving.tasks().clone();
            self.serving.tasks().spawn_boxed(async move {
                while let Some(Ok(connection)) = connections.next().await {
                    let peer = connection.connect_info();
                    let shared = redis.shared();
                    let addresses = (peer.address, address);
                    if is_kept_out(peer.address.ip(), shared.view.load().access().is_required(), &shared.config) {
                        frontend.count_rejected_connection();
                        let reason = "an insecure cluster accepts Redis clients only from localhost".to_owned();
                        shared.audit_denial(&Caller::Anonymous, Some(peer.address.ip()), "redis", reason);
                        tasks.spawn_boxed(refuse(connection, REMOTE_DENIED));
                    } else if peer.permit.is_overflow() {
                        frontend.count_rejected_connection();
                        tasks.spawn_boxed(refuse(connection, TOO_MANY_CLIENTS));
                    } else {
                        let caller = Arc::new(ConnectionCaller::new(Arc::clone(&redis), routes.clone(), peer));
                        let socket = Box::new(Socket(connection));
                        tasks.spawn(Arc::clone(&frontend).serve(socket, (clients, addresses), caller));
                    }
                }
            });
        }
    }
}

async fn refuse(mut connection: Connection, why: &str) {
    let send_error = async {
        connection.write_all(why.as_bytes()).await?;
        connection.shutdown().await?;
        // Drain the input: closing with unread data would reset the connection before the client has read the error.
        tokio::io::copy(&mut connection, &mut tokio::io::sink()).await
    };
    let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT / 2, send_error).await;
}

#[tonic::async_trait]
impl Listener for RedisPorts {
    async fn stop_accepting(&self) {
        self.frontend.announce_shutdown().await;
        self.serving.stop_accepting().cancel();
    }

    async fn drain(&self) {
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, self.serving.close()).await.is_err() {
            log::info!("closing Redis connections that did not finish in time");
        }
        self.redis.stop().await;
    }

    async fn close(&self) {}
}
