//! Connections to others.

use std::time::Duration;

use tonic::transport::{Channel, Endpoint};

use crate::tls::connector::Connector;

/// What is idle and sends no pings is found dead by the system, after some of these.
const TCP_KEEPALIVE: Duration = Duration::from_secs(10);

/// How a connection is made and kept.
#[derive(Clone, Copy, Debug, Default)]
pub struct Settings<'a> {
    /// Longest time for making it; the system's own limit if there is none.
    pub within: Option<Duration>,
    /// Pings of HTTP/2; none without.
    pub pings: Option<Pings>,
    /// What the other end is told of the program, before what the transport says of itself.
    pub user_agent: &'a str,
    /// What secures the connection; in the clear without, and while it was told nothing.
    pub tls: Option<&'a Connector>,
}

/// Pings that find a dead connection.
#[derive(Clone, Copy, Debug)]
pub struct Pings {
    /// Between two.
    pub every: Duration,
    /// Without an answer for so long the connection is closed.
    pub timeout: Duration,
    /// Whether to ping also while nothing is asked.
    pub while_idle: bool,
}

/// Why there is no connection: the innermost cause, which is what a person can act upon.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DialError(String);

/// Connects to HOST:PORT, or to a URL.
///
/// # Errors
/// If nobody accepts there in time.
pub async fn dial(address: &str, settings: Settings<'_>) -> Result<Channel, DialError> {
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
    connect(&endpoint, settings.tls).await.map_err(|error| innermost(&error))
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
        let (mut sockets, tls) = (HttpConnector::new(), tls.clone());
        sockets.set_nodelay(true);
        sockets.set_keepalive(Some(TCP_KEEPALIVE));
        let connector = tower::service_fn(move |uri: Uri| {
            let (sockets, tls) = (sockets.clone(), tls.clone());
            async move {
                let host = uri.host().unwrap_or_default().to_owned();
                let stream = sockets.oneshot(uri).await.map_err(io::Error::other)?;
                tls.connect(&host, stream.into_inner()).await.map(TokioIo::new)
            }
        });
        endpoint.connect_with_connector(connector).await
    }

    /// Whether nothing but the lack of TLS at the other end kept us apart.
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

/// What the network says, without the layers around it: "connection refused".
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
