//! Binds the node's ports, and prints their addresses for the user of a memory node.
//!
//! Invariants: after binding, the configuration names the ports that the system chose for port 0.
//!
//! Not here: serving the ports (`listen`).

use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use kv_net::listen::{TcpListener, bind};
use kv_redis::Port as Clients;

use super::RunError;
use crate::config::Config;
use crate::node::shared::NodeShared;

const READY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The listening sockets of a node.
pub(super) struct Ports {
    pub(super) grpc: TcpListener,
    pub(super) http: TcpListener,
    pub(super) redis: Vec<(Clients, SocketAddr, TcpListener)>,
}

impl Ports {
    /// Binds all configured ports, and replaces each port 0 in `config`.
    pub(super) async fn bind(config: &mut Config) -> Result<Self, RunError> {
        let grpc = bind_setting("listen", &mut config.listen).await?;
        let http = bind_setting("http-listen", &mut config.http_listen).await?;
        let mut redis = Vec::new();
        for (clients, flag, address) in [
            (Clients::Ordinary, "redis-listen", &mut config.redis_listen),
            (Clients::Cluster, "redis-cluster-listen", &mut config.redis_cluster_listen),
        ] {
            if let Some(address) = address {
                let listener = bind_setting(flag, address).await?;
                redis.push((clients, *address, listener));
            }
        }
        for (advertised, bound) in
            [(&mut config.advertise, config.listen), (&mut config.http_advertise, config.http_listen)]
        {
            if let Some(host) = advertised.strip_suffix(":0") {
                *advertised = format!("{host}:{}", bound.port());
            }
        }
        Ok(Self { grpc, http, redis })
    }
}

async fn bind_setting(flag: &'static str, address: &mut SocketAddr) -> Result<TcpListener, RunError> {
    let listener = bind(*address).await.map_err(|error| RunError::Port { flag, error })?;
    *address = listener.local_addr().unwrap_or(*address);
    Ok(listener)
}

/// Prints a memory node's addresses to standard output once the node is ready. Programs parse this text.
pub(super) async fn print_when_ready(shared: Arc<NodeShared>) {
    while !shared.readiness.is_ready() {
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }
    let config = &shared.config;
    let ports = [
        ("gRPC", Some(config.listen)),
        ("HTTP", Some(config.http_listen)),
        ("Redis", config.redis_listen),
        ("Redis Cluster", config.redis_cluster_listen),
    ];
    let lines: String =
        ports.into_iter().filter_map(|(name, address)| Some(format!("{name}: {}\n", address?))).collect();
    let room = ByteSize(config.memory_file_bytes().saturating_sub(config.disk_free_min));
    // The node serves even if standard output is closed.
    let _ = writeln!(
        std::io::stdout(),
        "{lines}Ready. Data is in memory only, up to {room}: nothing is kept when this node stops."
    );
}
