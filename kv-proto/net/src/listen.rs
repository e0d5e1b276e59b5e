//! Ports.

use std::net::SocketAddr;

#[cfg(not(kv_sim))]
pub use tokio::net::{TcpListener, TcpStream};
#[cfg(kv_sim)]
pub use turmoil::net::{TcpListener, TcpStream};

/// Why a port cannot be listened on.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}: {}", why(source))]
pub struct BindError {
    address: SocketAddr,
    source: std::io::Error,
}

/// The usual cause in words: it also meets whoever starts a node that runs.
fn why(error: &std::io::Error) -> String {
    if error.kind() == std::io::ErrorKind::AddrInUse {
        return "address in use: another process listens there, perhaps this node, started before".to_owned();
    }
    error.to_string()
}

/// Takes a port.
///
/// # Errors
/// If it is taken, or not for this user.
pub async fn bind(address: SocketAddr) -> Result<TcpListener, BindError> {
    TcpListener::bind(address).await.map_err(|source| BindError { address, source })
}

/// A second handle of a port; of both, only one accepts at a time.
///
/// # Errors
/// If the system has no file descriptor left.
#[cfg(not(kv_sim))]
pub fn share(listener: TcpListener, address: SocketAddr) -> Result<(TcpListener, TcpListener), BindError> {
    let shared = || {
        let one = listener.into_std()?;
        let other = one.try_clone()?;
        Ok((TcpListener::from_std(one)?, TcpListener::from_std(other)?))
    };
    shared().map_err(|source| BindError { address, source })
}
