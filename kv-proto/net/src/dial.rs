//! Opens outgoing gRPC connections, with optional TLS and keepalive pings.

use std::time::Duration;

use futures::future::BoxFuture;
use tonic::transport::{Channel, Endpoint};

use crate::tls::connector::Connector;

/// The TCP keepalive time, which lets the kernel detect a dead connection that is idle and sends no pings.
const TCP_KEEPALIVE: Duration = Duration::from_secs(10);

/// Options of an outgoing connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct Settings<'a> {
    /// The connect timeout. `None` uses the operating system's.
    pub within: Option<Duration>,
    /// HTTP/2 keepalive pings. `None` disables them.
    pub pings: Option<Pings>,
    /// Prepended to the transport's own user agent.
    pub user_agent: &'a str,
    /// The TLS connector. The connection is plaintext if this is `None` or not configured yet.
    pub tls: Option<&'a Connector>,
}

/// HTTP/2 keepalive settings, to detect dead connections.
#[derive(Clone, Copy, Debug)]
pub struct Pings {
    /// The interval between pings.
    pub every: Duration,
    /// The connection is closed if a ping is not acknowledged within this time.
    pub timeout: Duration,
    /// Whether to ping while no request is in flight.
    pub while_idle: bool,
}

/// A failure to connect. Holds only the root cause, which is the part that a user can act on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DialError(String);

/// Connects to HOST:PORT, or to a URL. The future is boxed, or every caller's crate would compile an HTTP/2 client.
///
/// # Errors
/// Fails if the address is invalid or the connection is not established in time.
pub fn dial<'a>(address: &'a str, settings: Settings<'a>) -> BoxFuture<'a, Result<Channel, DialError>> {
    Box::pin(
        async move { connect(&endpoint(address, settings)?, settings.tls).await.map_err(|error| innermost(&error)) },
    )
}

fn endpoint(address: &str, settings: Settings<'_>) -> Result<Endpoint, DialError> {
    let url = if address.contains("://") { address.to_owned() } else { format!("http://{address}") };
    let endpoint = Endpoint::from_shared(url).map_err(|_| DialError("not an address".to_owned()))?;
    let mut endpoint = endpoint.tcp_nodelay(true).tcp_keepalive(Some(TCP_KEEPALIVE));
    if let Some(within) = settings.within {
        endpoint = endpoint.connect_timeout(within);
    }
    if let Some(Pings { every, timeout, while_idle }) = settings.pings {
        endpoint =
            endpoint.http2_keep_alive_interval(every).keep_alive_timeout(timeout).keep_alive_while_idle(while_idle);
    }
    if !settings.user_agent.is_empty() {
        endpoint = endpoint.user_agent(settings.user_agent).map_err(|error| innermost(&error))?;
    }
    Ok(endpoint)
}

#[cfg(not(kv_sim))]
async fn connect(endpoint: &Endpoint, tls: Option<&Connector>) -> Result<Channel, tonic::transport::Error> {
    let Some(tls) = tls.filter(|tls| tls.is_set()) else { return endpoint.connect().await };
    match secured::connect(endpoint, tls).await {
        Err(error) if tls.may_be_plain() && secured::speaks_no_tls(&error) => endpoint.connect().await,
        connected => connected,
    }
}

#[cfg(not(kv_sim))]
mod secured {
    use std::error::Error;
    use std::io;

    use hyper_util::client::legacy::connect::HttpConnector;
    use hyper_util::rt::TokioIo;
    use tonic::transport::{Channel, Endpoint, Uri};
    use tower::ServiceExt as _;

    use super::TCP_KEEPALIVE;
    use crate::tls::connector::{Connector, HandshakeError};

    pub(super) async fn connect(endpoint: &Endpoint, tls: &Connector) -> Result<Channel, tonic::transport::Error> {
        let mut sockets = HttpConnector::new();
        let tls = tls.clone();
        sockets.set_nodelay(true);
        sockets.set_keepalive(Some(TCP_KEEPALIVE));
        let connector = tower::service_fn(move |uri: Uri| {
            let sockets = sockets.clone();
            let tls = tls.clone();
            async move {
                let host = uri.host().unwrap_or_default().to_owned();
                let stream = sockets.oneshot(uri).await.map_err(io::Error::other)?;
                tls.connect(&host, stream.into_inner()).await.map(TokioIo::new)
            }
        });
        endpoint.connect_with_connector(connector).await
    }

    /// Returns whether the connection failed only because the server does not support TLS.
    pub(super) fn speaks_no_tls(error: &tonic::transport::Error) -> bool {
        let causes = std::iter::successors(error.source(), |error: &&(dyn Error + 'static)| (**error).source());
        let mut handshakes = causes.filter_map(|error| error.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref());
        handshakes.any(|error| matches!(error, HandshakeError::NotTls))
    }
}

#[cfg(kv_sim)]
async fn connect(endpoint: &Endpoint, _: Option<&Connector>) -> Result<Channel, tonic::transport::Error> {
    let connector = tower::service_fn(|uri: tonic::transport::Uri| async move {
        let host = uri.host().ok_or(std::io::ErrorKind::InvalidInput)?.to_owned();
        let port = uri.port_u16().ok_or(std::io::ErrorKind::InvalidInput)?;
        let stream = turmoil::net::TcpStream::connect((host, port)).await?;
        Ok::<_, std::io::Error>(hyper_util::rt::TokioIo::new(stream))
    });
    endpoint.connect_with_connector(connector).await
}

/// Returns the root cause of an error, such as "connection refused".
fn innermost(error: &dyn std::error::Error) -> DialError {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let text = cause.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    DialError(if text.starts_with("Connection") { text.to_lowercase() } else { text.to_owned() })
}

#[cfg(all(test, not(kv_sim)))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn nobody_at_an_address_and_no_address_are_told_in_words_for_people() {
        // Bound without listening: it refuses connections, and no other process gets its port.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let free = socket.local_addr().unwrap();
        let why = async |address: &str| dial(address, Settings::default()).await.unwrap_err().to_string();
        assert_eq!(why(&free.to_string()).await, "connection refused");
        assert_eq!(why("a host").await, "not an address");
    }
}
