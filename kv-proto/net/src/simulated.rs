//! Lets the deterministic simulation (the feature `sim`) open all outgoing gRPC connections, so that it can reset them.
//!
//! Not here: the faults (tests/sim). Normal builds do not compile this module.

use std::io;
use std::sync::OnceLock;

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};

/// A simulated connection.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

/// The simulation's network.
pub trait Dialer: Send + Sync {
    /// Connects the current host to a port of another.
    fn connect(&self, host: String, port: u16) -> BoxFuture<'_, io::Result<Box<dyn Stream>>>;
}

static DIALER: OnceLock<Box<dyn Dialer>> = OnceLock::new();

/// Installs the network. Until then, no connection can be opened.
pub fn begin(dialer: Box<dyn Dialer>) {
    assert!(DIALER.set(dialer).is_ok(), "a process simulates once");
}

pub(crate) async fn connect(host: String, port: u16) -> io::Result<Box<dyn Stream>> {
    DIALER.get().ok_or(io::ErrorKind::NetworkDown)?.connect(host, port).await
}
