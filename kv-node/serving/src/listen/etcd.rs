//! The etcd ports: accepts connections within the node's limits, and serves HTTP/2 as the gRPC port does. HTTP/1.1 is
//! for the JSON gateway and health checks.
//!
//! Not here: authenticating and answering a request (`service`); the etcd API itself (kv-etcd).

mod service;
mod probes;
mod gateway;
mod auth;
mod stores;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use futures::StreamExt as _;
use kv_etcd::{Memory, Settings};
use kv_net::listen::TcpListener;
use kv_node_listeners::Listener;
use kv_node_listeners::grpc::http2::Http2Server;
use kv_node_listeners::http1::{self, SHUTDOWN_TIMEOUT};
use kv_node_state::connections::port::{Port, Serving};
use kv_node_state::connections::{Connection, accept};
use kv_raft::tasks::SpawnBoxed as _;

use self::service::EtcdService;
use self::stores::{Stores, follow_catalog};
use super::grpc::Grpc;
use crate::etcd::members::MemberDirectory;
use crate::serve::Server;

/// The running etcd ports, of which there may be none.
pub struct EtcdPorts {
    serving: Serving,
}

impl EtcdPorts {
    /// Serves each listener's keyspace. A listener without one serves the keyspace of each user.
    pub fn start(
        server: &Server,
        grpc: &Grpc,
        listeners: Vec<(Option<String>, TcpListener)>,
        port: impl Fn(TcpListener) -> Port,
    ) -> Self {
        let ports = listeners.into_iter().map(|(keyspace, listener)| (keyspace, port(listener))).collect();
        Self::serve(server, grpc, ports)
    }

    fn serve(server: &Server, grpc: &Grpc, ports: Vec<(Option<String>, Port)>) -> Self {
        let serving = Serving::default();
        if ports.is_empty() {
            return Self { serving };
        }
        let config = &server.shared().config;
        let account = server.shared().admission.memory().clone();
        // Such a response has the overdraft, so it may exceed the budget by this much.
        let whole_bytes_max = (config.memory_budget() / 2).min(i32::MAX as u64) as usize;
        let memory = Memory { account, whole_bytes_max };
        let settings =
            Settings { memory, progress_interval: config.etcd_progress_interval, stop: serving.stop().clone() };
        let members = MemberDirectory::new(server.clone());
        let mut keyspaces = BTreeMap::new();
        for (name, port) in ports {
            let stores = keyspaces.entry(name).or_insert_with_key(|name| {
                Stores::new(server.clone(), name.as_deref(), settings.clone(), Arc::clone(&members), serving.clone())
            });
            let service = EtcdService {
                server: server.clone(),
                stores: Arc::clone(stores),
                unsent: grpc.unsent.clone(),
                grpc: grpc.routes.clone(),
                stop: serving.stop().clone(),
            };
            serve_port(port, service.into_router(), server, grpc, &serving);
        }
        serving.tasks().spawn_boxed(serving.stop().clone().run_until_cancelled_owned(members.follow()));
        let following = follow_catalog(server.clone(), keyspaces.into_values().collect());
        serving.tasks().spawn_boxed(serving.stop().clone().run_until_cancelled_owned(following));
        Self { serving }
    }
}

fn serve_port(port: Port, routes: axum::Router, server: &Server, grpc: &Grpc, serving: &Serving) {
    let config = &server.shared().config;
    let memory = server.shared().admission.memory().clone();
    let http2 = Http2Server::new(routes.clone().into(), config, memory.clone());
    let tasks = serving.tasks().clone();
    let stop = serving.stop().clone();
    let closing = serving.stop_accepting().clone();
    let divert_http1 = move |accepted: io::Result<Connection>| {
        let tasks = tasks.clone();
        let stop = stop.clone();
        // A token of its own, because every poll locks the token.
        let closing = closing.child_token();
        let routes = routes.clone();
        let memory = memory.clone();
        async move {
            let mut connection = accepted.ok()?;
            if connection.is_http2().await {
                return Some(Ok(connection));
            }
            tasks.spawn_boxed(http1::serve(connection, routes, memory, closing, stop));
            None
        }
    };
    let connections = accept(port, &grpc.limits, config.handshake_timeout, config, serving).filter_map(divert_http1);
    serving.run("an etcd listener", SHUTDOWN_TIMEOUT, http2.serve(connections.boxed()));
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
