//! The etcd ports: accepts connections within the node's limits, and serves HTTP/2 as the gRPC port does. HTTP/1.1 is
//! for health checks.
//!
//! Not here: authenticating and answering a request (`service`); the etcd API itself (kv-etcd).

mod service;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use kv_etcd::{Budget, Frontend, Settings};
use kv_net::listen::TcpListener;
use kv_raft::tasks::SpawnBoxed as _;
use tonic::codegen::Service as _;
use tonic::transport::server::Connected as _;

use self::service::EtcdService;
use super::Listener;
use super::grpc::Grpc;
use super::grpc::http2::Http2Server;
use super::unsent::UnsentResponses;
use crate::connections::port::{Port, Serving};
use crate::connections::{Connection, accept};
use crate::etcd::ServedKeyspace;
use crate::serve::Server;

/// How long connections may take to finish their requests at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest life of an HTTP/1.1 connection, which serves one request.
const HTTP1_TIMEOUT: Duration = Duration::from_secs(15);

/// Bounds the memory of an HTTP/1.1 request's headers.
const HTTP1_BUFFER_BYTES: usize = 16 << 10;

/// The running etcd ports, of which there may be none.
pub struct EtcdPorts {
    serving: Serving,
}

impl EtcdPorts {
    /// Serves each listener's keyspace.
    pub fn start(
        server: &Server,
        grpc: &Grpc,
        listeners: Vec<(String, TcpListener)>,
        port: impl Fn(TcpListener) -> Port,
    ) -> Self {
        let ports = listeners.into_iter().map(|(keyspace, listener)| (keyspace, port(listener))).collect();
        Self::serve(server, grpc, ports)
    }

    fn serve(server: &Server, grpc: &Grpc, ports: Vec<(String, Port)>) -> Self {
        let serving = Serving::default();
        if ports.is_empty() {
            return Self { serving };
        }
        let config = &server.shared().config;
        let budget = Budget::new(usize::try_from(config.etcd_budget()).unwrap_or(usize::MAX));
        let progress_interval = config.etcd_progress_interval;
        let watch_budget = budget.separate_quarter();
        let settings =
            Settings { budget: budget.clone(), watch_budget, progress_interval, stop: serving.stop().clone() };
        let unsent = UnsentResponses::default();
        serving.tasks().spawn_boxed(unsent.clone().run(move || budget.is_low(), serving.stop().clone()));
        let mut keyspaces = BTreeMap::new();
        for (name, port) in ports {
            let routes = keyspaces.entry(name.clone()).or_insert_with(|| {
                let keyspace = ServedKeyspace::new(server.clone(), name, &serving);
                let frontend = Frontend::new(Arc::<ServedKeyspace>::clone(&keyspace), settings.clone());
                EtcdService { keyspace, frontend, unsent: unsent.clone(), grpc: grpc.routes.clone() }.into_router()
            });
            serve_port(port, routes.clone(), server, grpc, &serving);
        }
        Self { serving }
    }
}

fn serve_port(port: Port, routes: axum::Router, server: &Server, grpc: &Grpc, serving: &Serving) {
    let config = &server.shared().config;
    let http2 = Http2Server::new(routes.clone().into(), config, grpc.message_budgets.clone());
    let tasks = serving.tasks().clone();
    let stop = serving.stop().clone();
    let divert_http1 = move |accepted: io::Result<Connection>| {
        let tasks = tasks.clone();
        let stop = stop.clone();
        let routes = routes.clone();
        async move {
            let mut connection = accepted.ok()?;
            if connection.is_http2().await {
                return Some(Ok(connection));
            }
            tasks.spawn_boxed(stop.run_until_cancelled_owned(serve_http1(connection, routes)));
            None
        }
    };
    let connections = accept(port, &grpc.limits, config.handshake_timeout, config, serving).filter_map(divert_http1);
    serving.run("an etcd listener", SHUTDOWN_TIMEOUT, http2.serve(connections.boxed()));
}

async fn serve_http1(connection: Connection, routes: axum::Router) {
    let peer = connection.connect_info();
    let service = service_fn(move |request: hyper::Request<Incoming>| {
        let mut request = request.map(|_| axum::body::Body::empty());
        request.extensions_mut().insert(peer.clone());
        routes.clone().call(request)
    });
    let mut builder = http1::Builder::new();
    builder.keep_alive(false).max_buf_size(HTTP1_BUFFER_BYTES).header_read_timeout(None);
    let served = builder.serve_connection(TokioIo::new(connection), service);
    if let Ok(Err(error)) = tokio::time::timeout(HTTP1_TIMEOUT, served).await {
        tracing::debug!(%error, "an HTTP/1.1 connection to an etcd port failed");
    }
}

#[tonic::async_trait]
impl Listener for EtcdPorts {
    /// Sends GOAWAY, so that clients make their next requests at other nodes.
    async fn stop_accepting(&self) {
        self.serving.stop_accepting().cancel();
    }

    /// Ends watch and lease streams with an error after which clients resume them.
    async fn drain(&self) {
        self.serving.close().await;
    }

    async fn close(&self) {}
}
