//! Binds TCP listeners, which are simulated under the feature `sim`.

use std::net::SocketAddr;

#[cfg(not(feature = "sim"))]
use tokio::net::TcpSocket;
#[cfg(not(feature = "sim"))]
pub use tokio::net::{TcpListener, TcpStream};
#[cfg(feature = "sim")]
pub use turmoil::net::{TcpListener, TcpStream};

/// A failure to listen on an address.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}: {}", why(source))]
pub struct BindError {
    address: SocketAddr,
    source: std::io::Error,
}

/// Describes a bind error. The usual cause is starting a node that is already running.
fn why(error: &std::io::Error) -> String {
    if error.kind() == std::io::ErrorKind::AddrInUse {
        return "address in use: another process is listening there; check whether this node is already running"
            .to_owned();
    }
    error.to_string()
}

/// Listens on `address`.
///
/// # Errors
/// Fails if the address is in use or the user lacks permission to bind it.
pub async fn bind(address: SocketAddr) -> Result<TcpListener, BindError> {
    #[cfg(feature = "sim")]
    let listener = TcpListener::bind(address).await;
    #[cfg(not(feature = "sim"))]
    let listener = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }
        .and_then(|socket| bind_with_backlog(socket, address));
    listener.map_err(|source| BindError { address, source })
}

/// Like [`bind`], with a socket on which the caller has set options.
///
/// # Errors
/// As for [`bind`].
#[cfg(not(feature = "sim"))]
pub fn bind_socket(socket: TcpSocket, address: SocketAddr) -> Result<TcpListener, BindError> {
    bind_with_backlog(socket, address).map_err(|source| BindError { address, source })
}

/// Returns a peer's address in its usual form. A dual-stack listener reports the IPv4 peer `127.0.0.1` as
/// `::ffff:127.0.0.1`, which would not count as a loopback address.
#[must_use]
pub fn canonical(mut peer: SocketAddr) -> SocketAddr {
    peer.set_ip(peer.ip().to_canonical());
    peer
}

#[cfg(not(feature = "sim"))]
fn bind_with_backlog(socket: TcpSocket, address: SocketAddr) -> std::io::Result<TcpListener> {
    /// A connection that finds the backlog full retries only after a second. Linux caps this at `net.core.somaxconn`.
    const BACKLOG: u32 = 65_535;

    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Duplicates a listener. Only one of the two handles should accept at a time.
///
/// # Errors
/// If the system has no file descriptor left.
#[cfg(not(feature = "sim"))]
pub fn share(listener: TcpListener, address: SocketAddr) -> Result<(TcpListener, TcpListener), BindError> {
    let shared = || {
        let one = listener.into_std()?;
        let other = one.try_clone()?;
        Ok((TcpListener::from_std(one)?, TcpListener::from_std(other)?))
    };
    shared().map_err(|source| BindError { address, source })
}
