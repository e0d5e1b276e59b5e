//! Opens outgoing gRPC connections, with optional TLS and keepalive pings.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::either::Either;
use tonic::transport::{Channel, Endpoint};

use crate::names;
use crate::tls::connector::Connector;
use crate::watchdog::{Watchdog, ping_timeout};

/// The TCP keepalive time, which lets the kernel detect a dead connection that is idle and sends no pings.
const TCP_KEEPALIVE: Duration = Duration::from_secs(10);

/// The largest flow-control window that HTTP/2 allows.
const WINDOW_BYTES_MAX: u32 = u32::MAX >> 1;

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
    /// A counter that grows while bulk data arrives. Needs pings that are also sent while idle.
    pub progress: Option<&'a Arc<AtomicU64>>,
    /// Whether each stream may hold its 2 MiB of unread data. Otherwise all share 5 MiB, which bounds the connection's
    /// memory, but lets three unread streams block the others.
    pub independent_streams: bool,
}

/// HTTP/2 keepalive settings, to detect dead connections.
#[derive(Clone, Copy, Debug)]
pub struct Pings {
    /// The interval between pings.
    pub every: Duration,
    /// The connection is closed if a ping gets no response within this time.
    pub timeout: Duration,
    /// Whether to ping while no request is in flight. If so, any received byte counts as the response to a ping.
    pub while_idle: bool,
}

/// A failure to connect. Holds only the root cause, which is the part that a user can act on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct DialError {
    text: String,
    /// The kind of the root cause, if that is an I/O error.
    kind: Option<io::ErrorKind>,
}

impl DialError {
    /// Whether the host has answered that nothing listens on the port.
    #[must_use]
    pub fn is_refused(&self) -> bool {
        self.kind == Some(io::ErrorKind::ConnectionRefused)
    }

    /// Whether the name server has answered that the host has no address.
    #[must_use]
    pub fn is_unknown_host(&self) -> bool {
        names::is_unknown_host(&self.text)
    }
}

/// Connects to HOST:PORT, or to a URL. The future is boxed, or every caller's crate would compile an HTTP/2 client.
///
/// # Errors
/// Fails if the address is invalid or the connection is not established in time.
pub fn dial<'a>(address: &'a str, settings: Settings<'a>) -> BoxFuture<'a, Result<Channel, DialError>> {
    Box::pin(async move {
        connect(&endpoint(address, settings)?, settings).await.map_err(|error| {
            let error = innermost(&error);
            let lookup = names::unanswered_lookup(address).filter(|_| error.kind == Some(io::ErrorKind::TimedOut));
            DialError { text: lookup.unwrap_or(error.text), kind: error.kind }
        })
    })
}

fn endpoint(address: &str, settings: Settings<'_>) -> Result<Endpoint, DialError> {
    let url = if address.contains("://") { address.to_owned() } else { format!("http://{address}") };
    let endpoint =
        Endpoint::from_shared(url).map_err(|_| DialError { text: "not an address".to_owned(), kind: None })?;
    let mut endpoint = endpoint.tcp_nodelay(true).tcp_keepalive(Some(TCP_KEEPALIVE));
    if let Some(within) = settings.within {
        endpoint = endpoint.connect_timeout(within);
    }
    if let Some(Pings { every, timeout, while_idle }) = settings.pings {
        let timeout = if while_idle { ping_timeout(timeout) } else { timeout };
        endpoint =
            endpoint.http2_keep_alive_interval(every).keep_alive_timeout(timeout).keep_alive_while_idle(while_idle);
    }
    if settings.independent_streams {
        endpoint = endpoint.initial_connection_window_size(WINDOW_BYTES_MAX);
    }
    if !settings.user_agent.is_empty() {
        endpoint = endpoint.user_agent(settings.user_agent).map_err(|error| innermost(&error))?;
    }
    Ok(endpoint)
}

/// The part of the [`Settings`] that a connector needs to put a [`Watchdog`] on its streams.
#[derive(Clone)]
struct Watch {
    pings: Option<Pings>,
    grace: Duration,
    progress: Arc<AtomicU64>,
}

impl Watch {
    fn new(settings: Settings<'_>) -> Self {
        // Without pings, an idle connection is silent.
        let pings = settings.pings.filter(|pings| pings.while_idle);
        Self {
            pings,
            grace: settings.within.unwrap_or_default(),
            progress: settings.progress.cloned().unwrap_or_default(),
        }
    }

    fn wrap<S>(self, stream: S) -> TokioIo<impl AsyncRead + AsyncWrite + Send + Unpin>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin,
    {
        let Self { pings, grace, progress } = self;
        let count = move || {
            progress.fetch_add(1, Ordering::Relaxed);
        };
        TokioIo::new(match pings {
            Some(pings) => Either::Left(Watchdog::new(stream, pings.every, pings.timeout, count).with_grace(grace)),
            None => Either::Right(stream),
        })
    }
}

#[cfg(not(feature = "sim"))]
async fn connect(endpoint: &Endpoint, settings: Settings<'_>) -> Result<Channel, tonic::transport::Error> {
    let Some(tls) = settings.tls.filter(|tls| tls.is_set()) else {
        return tcp::connect(endpoint, settings, None).await;
    };
    match tcp::connect(endpoint, settings, Some(tls)).await {
        Err(error) if tls.may_be_plain() && tcp::speaks_no_tls(&error) => tcp::connect(endpoint, settings, None).await,
        connected => connected,
    }
}

#[cfg(not(feature = "sim"))]
mod tcp {
    use std::error::Error;
    use std::io;
    use std::time::Duration;

    use futures::stream::FuturesUnordered;
    use futures::{FutureExt as _, StreamExt as _};
    use hyper_util::client::legacy::connect::HttpConnector;
    use hyper_util::client::legacy::connect::dns::Name;
    use tokio_util::either::Either;
    use tonic::transport::{Channel, Endpoint, Uri};
    use tower::ServiceExt as _;

    use super::{Settings, TCP_KEEPALIVE, Watch};
    use crate::names;
    use crate::tls::connector::{Connector, HandshakeError};

    /// The delay before each further attempt to open a socket, as in Happy Eyeballs (RFC 8305).
    const HEDGE_DELAY: Duration = Duration::from_millis(250);

    /// The further attempts that fit into the default connect timeout.
    const HEDGES_MAX: u32 = 3;

    /// Makes further attempts while the first gets no answer, and returns the first success, or the first attempt's
    /// error. A load balancer, such as a Kubernetes Service, picks a backend for each socket, and may pick a dead one.
    pub(super) async fn hedged<T, E, F: Future<Output = Result<T, E>>>(
        attempt: impl Fn() -> F,
        may_hedge: impl Fn() -> bool,
    ) -> Result<T, E> {
        let (attempt, may_hedge) = (&attempt, &may_hedge);
        let mut hedges = FuturesUnordered::new();
        for number in 1..=HEDGES_MAX {
            hedges.push(async move {
                tokio::time::sleep(HEDGE_DELAY * number).await;
                if may_hedge() { attempt().await.ok() } else { None }
            });
        }
        let first_success = async {
            while let Some(connected) = hedges.next().await {
                if connected.is_some() {
                    return connected;
                }
            }
            None
        };
        tokio::select! {
            biased;
            result = attempt() => result,
            Some(connected) = first_success => Ok(connected),
        }
    }

    pub(super) async fn connect(
        endpoint: &Endpoint,
        settings: Settings<'_>,
        tls: Option<&Connector>,
    ) -> Result<Channel, tonic::transport::Error> {
        if tls.is_none() && settings.pings.is_none() && settings.within.is_none() {
            return endpoint.connect().await;
        }
        // The connector sets the port.
        let resolver = tower::service_fn(|name: Name| names::look_up(name.as_str().to_owned(), 0).boxed());
        let mut sockets = HttpConnector::new_with_resolver(resolver);
        sockets.set_nodelay(true);
        sockets.set_keepalive(Some(TCP_KEEPALIVE));
        // Divides the time among the addresses of a name.
        sockets.set_connect_timeout(settings.within);
        let (tls, watch) = (tls.cloned(), Watch::new(settings));
        let connector = tower::service_fn(move |uri: Uri| {
            let (sockets, tls, watch) = (sockets.clone(), tls.clone(), watch.clone());
            async move {
                let host = uri.host().unwrap_or_default().to_owned();
                let address = uri.authority().map(ToString::to_string).unwrap_or_default();
                // Further attempts would only occupy the threads of a slow resolver.
                let is_resolved = move || names::unanswered_lookup(&address).is_none();
                let socket = hedged(move || sockets.clone().oneshot(uri.clone()), is_resolved).await;
                let socket = socket.map_err(io::Error::other)?.into_inner();
                let stream = match tls {
                    Some(tls) => Either::Left(Box::new(tls.connect(&host, socket).await?)),
                    None => Either::Right(socket),
                };
                Ok::<_, io::Error>(watch.wrap(stream))
            }
            // With the future's own type in tonic's connector, rustc 1.100 runs out of memory.
            .boxed()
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

#[cfg(feature = "sim")]
async fn connect(endpoint: &Endpoint, settings: Settings<'_>) -> Result<Channel, tonic::transport::Error> {
    let watch = Watch::new(settings);
    let connector = tower::service_fn(move |uri: tonic::transport::Uri| {
        let watch = watch.clone();
        futures::FutureExt::boxed(async move {
            let host = uri.host().ok_or(io::ErrorKind::InvalidInput)?.to_owned();
            let port = uri.port_u16().ok_or(io::ErrorKind::InvalidInput)?;
            let stream = crate::simulated::connect(host, port).await?;
            Ok::<_, io::Error>(watch.wrap(stream))
        })
    });
    endpoint.connect_with_connector(connector).await
}

/// Returns the root cause of an error, such as "connection refused".
fn innermost(error: &(dyn std::error::Error + 'static)) -> DialError {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let text = cause.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    let text = if text.starts_with("Connection") { text.to_lowercase() } else { text.to_owned() };
    DialError { text, kind: cause.downcast_ref::<io::Error>().map(io::Error::kind) }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_unanswered_attempt_to_connect_is_hedged_and_only_its_own_error_counts() {
        // Each attempt has a duration in milliseconds, and a result.
        let run = async |attempts: [(u64, Result<u8, u8>); 4], may_hedge: bool| {
            let (started, attempts) = (tokio::time::Instant::now(), std::cell::RefCell::new(attempts.into_iter()));
            let attempt = || {
                let (ms, result) = attempts.borrow_mut().next().unwrap();
                async move {
                    tokio::time::sleep(Duration::from_millis(ms)).await;
                    result
                }
            };
            (tcp::hedged(attempt, || may_hedge).await, started.elapsed().as_millis() / 10)
        };
        let third_succeeds = [(1000, Err(1)), (0, Err(2)), (10, Ok(3)), (0, Ok(4))];
        assert_eq!(run(third_succeeds, true).await, (Ok(3), 51));
        assert_eq!(run(third_succeeds, false).await, (Err(1), 100));
        assert_eq!(run([(1000, Err(1)), (0, Err(2)), (0, Err(3)), (1000, Ok(4))], true).await, (Err(1), 100));
        assert_eq!(run([(10, Err(1)), (0, Ok(2)), (0, Ok(3)), (0, Ok(4))], true).await, (Err(1), 1));
    }

    #[tokio::test]
    async fn a_refused_connection_and_an_invalid_address_have_readable_errors() {
        // Bound without listening: it refuses connections, and no other process gets its port.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let free = socket.local_addr().unwrap();
        let why = async |address: &str| dial(address, Settings::default()).await.unwrap_err().to_string();
        assert_eq!(why(&free.to_string()).await, "connection refused");
        assert!(dial(&free.to_string(), Settings::default()).await.unwrap_err().is_refused());
        assert_eq!(why("a host").await, "not an address");
    }
}
