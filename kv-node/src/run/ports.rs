//! Binds the node's ports, and prints their addresses for the user of a memory node.
//!
//! Invariants:
//! - after binding, the configuration names the addresses in use, such as the port that the system chose for port 0;
//! - `[::]` means all addresses: IPv6 and IPv4, or IPv4 alone on a host without IPv6.
//!
//! Not here: serving the ports (`listen`).

use std::io::{self, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use kv_net::listen::{BindError, TcpListener, bind, bind_socket};
use kv_node_base::config::Config;
use kv_node_base::config::etcd_address::EtcdAddress;
use kv_node_state::node::shared::NodeShared;
use kv_redis::Port as Clients;
use socket2::SockRef;
use tokio::net::TcpSocket;

use super::RunError;

const READY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The listening sockets of a node.
pub(super) struct Ports {
    pub(super) grpc: TcpListener,
    pub(super) http: TcpListener,
    pub(super) redis: Vec<(Clients, SocketAddr, TcpListener)>,
    /// Each with the name of its keyspace, unless the user chooses it.
    pub(super) etcd: Vec<(Option<String>, TcpListener)>,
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
        let mut etcd = Vec::new();
        for EtcdAddress { address, keyspace } in &mut config.etcd_listen {
            etcd.push((keyspace.clone(), bind_setting("etcd-listen", address).await?));
        }
        for (advertised, bound) in
            [(&mut config.advertise, config.listen), (&mut config.http_advertise, config.http_listen)]
        {
            if let Some(host) = advertised.strip_suffix(":0") {
                *advertised = format!("{host}:{}", bound.port());
            }
        }
        Ok(Self { grpc, http, redis, etcd })
    }
}

async fn bind_setting(flag: &'static str, address: &mut SocketAddr) -> Result<TcpListener, RunError> {
    let listener = listen(*address).await.map_err(|error| RunError::Port { flag, error })?;
    *address = listener.local_addr().unwrap_or(*address);
    Ok(listener)
}

/// Listens on the address of a setting.
pub(super) async fn listen(address: SocketAddr) -> Result<TcpListener, BindError> {
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        listen_on_all(address.port(), TcpSocket::new_v6()).await
    } else {
        bind(address).await
    }
}

/// Listens on all addresses with the IPv6 socket, or on all IPv4 addresses if the host could not create one.
async fn listen_on_all(port: u16, ipv6: io::Result<TcpSocket>) -> Result<TcpListener, BindError> {
    // The option's default depends on the host's `net.ipv6.bindv6only`.
    match ipv6.and_then(|socket| SockRef::from(&socket).set_only_v6(false).map(|()| socket)) {
        Ok(socket) => bind_socket(socket, (Ipv6Addr::UNSPECIFIED, port).into()),
        Err(error) => {
            tracing::info!(port, %error, "IPv6 is not available: listening on IPv4 only");
            bind((Ipv4Addr::UNSPECIFIED, port).into()).await
        }
    }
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
    let mut lines: String =
        ports.into_iter().filter_map(|(name, address)| Some(format!("{name}: {}\n", address?))).collect();
    for EtcdAddress { address, keyspace } in &config.etcd_listen {
        let name = keyspace.as_ref().map(|keyspace| format!(" {keyspace}")).unwrap_or_default();
        lines += &format!("etcd{name}: {address}\n");
    }
    let room = ByteSize(config.memory_file_bytes().saturating_sub(config.disk_free_min));
    // The node serves even if standard output is closed.
    let _ = writeln!(
        std::io::stdout(),
        "{lines}Ready. Data is in memory only, up to {room}: nothing is kept when this node stops."
    );
}

#[cfg(test)]
mod tests {
    use kv_net::listen::{TcpStream, canonical};
    use rustix::io::Errno;

    use super::*;

    async fn assert_accepts_ipv4(ipv6: io::Result<TcpSocket>) {
        let listener = listen_on_all(0, ipv6).await.unwrap();
        let client = TcpStream::connect((Ipv4Addr::LOCALHOST, listener.local_addr().unwrap().port())).await.unwrap();
        let (_, peer) = listener.accept().await.unwrap();
        assert_eq!(canonical(peer), client.local_addr().unwrap());
    }

    #[tokio::test]
    async fn all_addresses_include_ipv4_where_sockets_default_to_ipv6_only() {
        let ipv6_only = TcpSocket::new_v6().inspect(|socket| SockRef::from(socket).set_only_v6(true).unwrap());
        assert_accepts_ipv4(ipv6_only).await;
    }

    #[tokio::test]
    async fn a_host_without_ipv6_listens_on_ipv4() {
        assert_accepts_ipv4(Err(Errno::AFNOSUPPORT.into())).await;
    }
}
