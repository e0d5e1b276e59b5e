//! Accepts TCP connections, performs the TLS handshake if the client starts one, and passes them to a protocol server.
//!
//! Invariants: a connection keeps its permit until it is dropped; a connection reaches the server only after it has
//! sent data; a connection closes when its peer's certificate ends, and carries no data in either direction afterwards.
//!
//! Not here: HTTP/2, its pings and its limits (kv-node-listeners); connection limits (`limits`).

mod certificate_check;
pub mod keepalive;
pub mod limits;
pub mod port;

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::OptionFuture;
use kv_net::listen::{TcpStream, canonical};
use kv_net::pacer::Pacer;
use kv_net::tls::TlsStream;
use kv_net::tls::acceptor::{Acceptor, PeerCertificate, is_tls};
use kv_net::tls::validity::Validity;
use kv_node_base::config::Config;
use kv_node_base::log;
use kv_node_base::open_files::OpenFiles;
use kv_raft::panics::{Scope, contain_future};
use kv_raft::tasks::SpawnBoxed as _;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::either::Either;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::transport::server::Connected;

use crate::connections::certificate_check::CertificateCheck;
use crate::connections::limits::{ConnectionLimiter, ConnectionPermit, Peer};
use crate::connections::port::{Port, Serving};
use crate::observe::metrics::EdgeMetrics;

/// Capacity of the queue of established connections that the server has not taken yet.
const ACCEPT_QUEUE_CAPACITY: usize = 64;

/// The number of connections that a port accepts per scheduler round. The others wait in the kernel's backlog.
const ACCEPTS_PER_ROUND: usize = 16;

/// Backoff after a failed accept. Without free file descriptors, a retry helps only after something closes.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// A plaintext or TLS stream.
pub type Stream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// An accepted connection that has sent its first bytes.
pub struct Connection {
    stream: Stream,
    peer: Peer,
    opened: ConnectionGuard,
    admitted: TlsCheck,
    certificate: Option<Box<CertificateCheck>>,
}

/// Closes a plaintext connection when the cluster begins to require TLS.
struct TlsCheck {
    tls: Arc<Acceptor>,
    is_secured: bool,
    /// The acceptor's version at the last check.
    version: u64,
    goes_on: bool,
}

impl TlsCheck {
    fn goes_on(&mut self) -> bool {
        let version = self.tls.version();
        if version != self.version {
            self.version = version;
            self.goes_on &= self.tls.still_allows(self.is_secured, None);
        }
        self.goes_on
    }
}

/// The resources that a connection holds for its lifetime.
struct ConnectionGuard {
    permit: Arc<ConnectionPermit>,
    /// Completes when an overflow connection is evicted. `None` for connections within the limit.
    evicted: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    /// Whether the peer has sent any data.
    began: bool,
    metrics: Arc<EdgeMetrics>,
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.metrics.connections.dec();
        if !self.began || self.permit.is_overflow() {
            self.metrics.connections_refused.inc();
        }
    }
}

/// Accepts connections until `serving` stops accepting. Also returns the connection limiter, which other protocols
/// share.
pub fn incoming(
    port: Port,
    config: &Config,
    serving: &Serving,
) -> (ReceiverStream<io::Result<Connection>>, Arc<ConnectionLimiter>) {
    let files = OpenFiles::of_process();
    let limits = Arc::new(ConnectionLimiter::new(config.connection_limit(), files.nodes, files.administrators));
    (accept(port, &limits, config.handshake_timeout, config, serving), limits)
}

/// Accepts connections under an existing limiter. A client must send its first bytes within `first_byte_timeout`.
pub fn accept(
    Port { listener, metrics, tls, .. }: Port,
    limits: &Arc<ConnectionLimiter>,
    first_byte_timeout: Duration,
    config: &Config,
    serving: &Serving,
) -> ReceiverStream<io::Result<Connection>> {
    let (begun, connections) = mpsc::channel(ACCEPT_QUEUE_CAPACITY);
    let limits = Arc::clone(limits);
    let handshake_timeout = config.handshake_timeout;
    #[cfg(not(feature = "sim"))]
    let keepalive = keepalive::Keepalive::new(config);
    let owner = serving.tasks().clone();
    let stop = serving.stop_accepting().clone();
    serving.tasks().spawn_boxed(async move {
        let mut has_warned = false;
        let pacer = Pacer::new(ACCEPTS_PER_ROUND);
        let next = || async {
            pacer.wait().await;
            limits.await_capacity().await;
            listener.accept().await
        };
        while let Some(accepted) = stop.run_until_cancelled(next()).await {
            let (stream, address) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        log::warn!(%error, "cannot accept a connection; retrying");
                    }
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            };
            has_warned = false;
            #[cfg(not(feature = "sim"))]
            keepalive.enable_tcp(&stream, metrics.connections.get().unsigned_abs());
            let permit = limits.take();
            let begun = begun.clone();
            let stop = stop.clone();
            let overflow = permit.is_overflow().then(|| Arc::downgrade(&permit));
            let opened = ConnectionGuard::new(permit, Arc::clone(&metrics));
            // A Redis client may stay in this task for hours. The futures are boxed because each async function that
            // wraps a future stores it twice.
            let handshake = Box::pin(opened.begin(stream, canonical(address), Arc::clone(&tls), first_byte_timeout));
            owner.spawn(stop.run_until_cancelled_owned(Box::pin(async move {
                let connection = contain_future(Scope::Request, handshake).await.ok().flatten().map(Box::new);
                // The server is gone only when the node stops.
                if let Some(connection) = connection
                    && let Ok(slot) = begun.reserve().await
                {
                    slot.send(Ok(*connection));
                }
                if let Some(permit) = overflow {
                    tokio::time::sleep(handshake_timeout).await;
                    permit.upgrade().iter().for_each(|permit| permit.evict_if_overflow());
                }
            })));
        }
    });
    ReceiverStream::new(connections)
}

impl ConnectionGuard {
    fn new(permit: Arc<ConnectionPermit>, metrics: Arc<EdgeMetrics>) -> Self {
        metrics.connections.inc();
        let evicted = permit.evicted().map(|evicted| Box::pin(evicted.clone().cancelled_owned()));
        Self { permit, evicted, began: false, metrics }
    }

    /// Waits for the peer's first bytes. Returns `None` on a timeout, an eviction or a failed TLS handshake.
    async fn begin(
        mut self,
        stream: TcpStream,
        address: SocketAddr,
        tls: Arc<Acceptor>,
        within: Duration,
    ) -> Option<Connection> {
        let version = tls.version();
        let (stream, certificate) = tokio::select! {
            biased;
            Some(()) = OptionFuture::from(self.evicted.as_mut()) => return None,
            begun = tokio::time::timeout(within, begins(stream, &tls)) => begun.ok()??,
        };
        self.began = true;
        let is_secured = matches!(stream, Either::Right(_));
        let (proven, validity) = certificate.map(|shown| (shown.identity.holder, shown.validity)).unzip();
        let certificate = validity.clone().map(|validity| Box::new(CertificateCheck::new(validity)));
        let peer = Peer {
            permit: Arc::clone(&self.permit),
            address,
            is_secured,
            proven,
            validity: validity.unwrap_or(Validity::UNLIMITED),
            is_asked: tls.is_tls_required(),
        };
        let admitted = TlsCheck { tls, is_secured, version, goes_on: true };
        Some(Connection { stream, peer, opened: self, admitted, certificate })
    }
}

/// Waits for the first byte and performs the TLS handshake if it starts one. Returns the stream and the peer's
/// certificate.
#[cfg_attr(not(feature = "sim"), expect(unused_mut, reason = "the simulated stream is borrowed mutably to peek"))]
pub async fn begins(mut stream: TcpStream, tls: &Acceptor) -> Option<(Stream, Option<PeerCertificate>)> {
    // Disable Nagle's algorithm, which delays small responses. A failure only costs latency.
    let _ = stream.set_nodelay(true);
    let mut first = [0];
    stream.peek(&mut first).await.ok().filter(|bytes| *bytes > 0)?;
    if !is_tls(first[0]) {
        return Some((Either::Left(stream), None));
    }
    // Boxed, so that a connection that waits for its first byte does not hold kilobytes of TLS state.
    match Box::pin(tls.handshake(stream)).await {
        Ok((secured, certificate)) => Some((Either::Right(Box::new(secured)), certificate)),
        Err(error) => {
            log::debug!(%error, "TLS handshake failed");
            None
        }
    }
}

#[cfg(not(feature = "sim"))]
fn has_received_close(stream: &TcpStream) -> bool {
    let ready = futures::FutureExt::now_or_never(stream.ready(tokio::io::Interest::READABLE));
    ready.is_some_and(|ready| ready.is_ok_and(tokio::io::Ready::is_read_closed))
}

/// A simulated stream reports a close only to its reader.
#[cfg(feature = "sim")]
fn has_received_close(_: &TcpStream) -> bool {
    false
}

/// Attaches the [`Peer`] to every request of the connection.
impl Connected for Connection {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

impl Connection {
    /// Returns whether the client speaks HTTP/2, by ALPN or by the start of its preface. The first bytes have arrived,
    /// so this does not wait.
    pub async fn is_http2(&mut self) -> bool {
        match &mut self.stream {
            Either::Left(plain) => {
                let mut start = *b"PRI";
                plain.peek(&mut start).await.is_ok() && start == *b"PRI"
            }
            Either::Right(secured) => secured.get_ref().1.alpn_protocol() == Some(b"h2"),
        }
    }

    /// Returns whether the peer has closed its side, even if unread input precedes the close.
    #[must_use]
    pub fn is_closed_by_peer(&self) -> bool {
        has_received_close(match &self.stream {
            Either::Left(plain) => plain,
            Either::Right(secured) => secured.get_ref().0.get_ref(),
        })
    }

    /// A connection that must end does not wait for a peer that has stopped reading.
    #[inline]
    fn abort_if_over<T>(&mut self, poll: Poll<io::Result<T>>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        if poll.is_pending() && (self.is_over(cx) || self.poll_certificate_ended(cx)) {
            Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()))
        } else {
            poll
        }
    }

    /// Returns whether the connection was evicted or is no longer trusted.
    fn is_over(&mut self, cx: &mut Context<'_>) -> bool {
        !self.admitted.goes_on()
            || self.has_certificate_ended()
            || self.opened.evicted.as_mut().is_some_and(|evicted| evicted.as_mut().poll(cx).is_ready())
    }

    #[inline]
    fn has_certificate_ended(&mut self) -> bool {
        self.certificate.as_mut().is_some_and(|certificate| certificate.has_ended())
    }

    /// Like [`Self::has_certificate_ended`], for a connection that waits and must be woken.
    fn poll_certificate_ended(&mut self, cx: &mut Context<'_>) -> bool {
        self.certificate.as_mut().is_some_and(|certificate| certificate.poll_ended(cx))
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.is_over(cx) {
            return Poll::Ready(Ok(()));
        }
        let poll = Pin::new(&mut self.stream).poll_read(cx, buf);
        if poll.is_pending() && self.poll_certificate_ended(cx) { Poll::Ready(Ok(())) } else { poll }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.has_certificate_ended() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let poll = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.abort_if_over(poll, cx)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_flush(cx);
        self.abort_if_over(poll, cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.abort_if_over(poll, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.has_certificate_ended() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let poll = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.abort_if_over(poll, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, StreamExt as _};
    use kv_net::listen::TcpListener;
    use prometheus_client::registry::Registry;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    async fn within<F: Future>(future: F) -> F::Output {
        tokio::time::timeout(kv_tier::HANG_TIMEOUT, future).await.expect("it ends in time")
    }

    /// Awaits a future on a paused clock, which jumps to the next timer whenever the runtime is idle.
    async fn fast_forward<F: Future>(future: F) -> F::Output {
        tokio::time::pause();
        let output = future.await;
        tokio::time::resume();
        output
    }

    #[tokio::test]
    async fn a_surplus_connection_ends_although_its_peer_does_not_read() {
        let config = Config { connections_max: 1, handshake_timeout: Duration::from_secs(3600), ..Config::default() };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let metrics = Arc::new(EdgeMetrics::new(&mut Registry::default(), &[]));
        let serving = Serving::default();
        let port = Port { listener, metrics, readiness: Arc::default(), tls: Arc::default() };
        let (mut connections, limits) = incoming(port, &config, &serving);
        let _only_permit = limits.take();
        let mut peer = TcpStream::connect(address).await.unwrap();
        peer.write_all(b"P").await.unwrap();
        let mut overflow = within(connections.next()).await.unwrap().unwrap();

        overflow.peer.permit.evict_if_overflow();
        let error = within(tokio::io::copy(&mut tokio::io::repeat(0), &mut overflow)).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
        drop(overflow);
        within(serving.close()).await;
    }

    #[tokio::test]
    async fn silent_and_surplus_connections_are_closed_and_others_served() {
        let config = Config { connections_max: 2, handshake_timeout: Duration::from_secs(3600), ..Config::default() };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let metrics = Arc::new(EdgeMetrics::new(&mut Registry::default(), &[]));
        let serving = Serving::default();
        let port = Port { listener, metrics: Arc::clone(&metrics), readiness: Arc::default(), tls: Arc::default() };
        let (mut connections, _) = incoming(port, &config, &serving);

        let mut speaks = TcpStream::connect(address).await.unwrap();
        speaks.write_all(b"P").await.unwrap();
        let served = within(connections.next()).await.unwrap().unwrap();
        let mut silent = TcpStream::connect(address).await.unwrap();
        assert_eq!(fast_forward(silent.read(&mut [0])).await.unwrap(), 0, "the silent one is closed");
        assert!(connections.next().now_or_never().is_none());

        let mut second = TcpStream::connect(address).await.unwrap();
        second.write_all(b"P").await.unwrap();
        let other = within(connections.next()).await.unwrap().unwrap();
        let mut surplus = TcpStream::connect(address).await.unwrap();
        surplus.write_all(b"P").await.unwrap();
        // It may be a node's, and has a moment to say so.
        let mut overflow = within(connections.next()).await.unwrap().unwrap();
        let mut has_warned = String::new();
        fast_forward(overflow.read_to_string(&mut has_warned)).await.unwrap();
        assert_eq!((has_warned.as_str(), metrics.connections.get(), metrics.connections_refused.get()), ("P", 3, 1));
        drop(overflow);
        assert_eq!(within(surplus.read(&mut [0])).await.unwrap(), 0, "the surplus one is closed");
        assert_eq!((metrics.connections.get(), metrics.connections_refused.get()), (2, 2));

        drop((served, other));
        assert_eq!(metrics.connections.get(), 0);
        within(serving.close()).await;
    }
}
