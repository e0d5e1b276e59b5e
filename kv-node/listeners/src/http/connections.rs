//! Connection limits and timeouts of the HTTP port.
//!
//! A new connection takes a permit from a small pool for half a minute, which is enough for probes and scrapers. Its
//! first REST or console request moves it to the node's client pool, where it stays as long as it is in use.
//!
//! When the small pool is exhausted, its oldest connection is closed early. While the client pool is exhausted,
//! administrative requests are served from the small pool.
//!
//! Invariants: REST clients and idle connections cannot lock out probes; a connection that neither completes a request
//! nor reads a response is closed; so is one that stalls with an unsent response while the memory account is contended.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use futures::future::BoxFuture;
use kv_memory::{Account, StallTimer};
use kv_net::http::UnsentBytes;
use kv_net::listen::canonical;
use kv_net::tls::acceptor::Acceptor;
use kv_net::tls::validity::Validity;
use kv_node_state::connections::limits::{ConnectionLimiter, ConnectionPermit, Peer};
use kv_node_state::connections::{Stream, begins};
use kv_proto::limits::TIMEOUT_MS_MAX;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep};
use tokio_util::either::Either;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Idle timeout. It exceeds the longest request, and the idle timeouts of common HTTP client pools.
const IDLE_TIMEOUT: Duration = Duration::from_millis(2 * TIMEOUT_MS_MAX as u64);

/// A connection has this long for its request before a newer one may evict it.
const EVICTION_AGE: Duration = Duration::from_secs(1);

/// A listener that limits the number of new connections. Further ones wait in the kernel's accept queue.
pub(super) struct LimitedListener {
    listener: TcpListener,
    tls: Arc<Acceptor>,
    limits: Arc<Semaphore>,
    /// Lifetime of a connection that never moves to the client pool.
    life: Duration,
    /// The connections that may hold a permit of `limits` and the times of their arrival, oldest first.
    arrivals: VecDeque<(Instant, Weak<Mutex<State>>)>,
}

impl LimitedListener {
    pub(super) fn new(listener: TcpListener, tls: Arc<Acceptor>, connections_max: u32, life: Duration) -> Self {
        let limits = Arc::new(Semaphore::new(connections_max as usize));
        Self { listener, tls, limits, life, arrivals: VecDeque::new() }
    }

    /// Waits for a permit. Evicts the oldest holder if none becomes free.
    async fn permit(&mut self) -> Option<OwnedSemaphorePermit> {
        self.arrivals.retain(|(_, state)| state.upgrade().is_some_and(|state| state.lock().probe_permit.is_some()));
        if let Some((arrived, oldest)) = self.arrivals.front() {
            let freed = tokio::time::timeout_at(*arrived + EVICTION_AGE, Arc::clone(&self.limits).acquire_owned());
            if let Ok(permit) = freed.await {
                return permit.ok();
            }
            if let Some(oldest) = oldest.upgrade() {
                let oldest = oldest.lock();
                if oldest.probe_permit.is_some() {
                    oldest.evicted.cancel();
                }
            }
        }
        Arc::clone(&self.limits).acquire_owned().await.ok()
    }
}

/// A request's handle to its connection.
#[derive(Clone, Debug)]
pub(super) struct ConnectionHandle {
    pub(super) address: SocketAddr,
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    is_secured: bool,
    until: Instant,
    probe_permit: Option<OwnedSemaphorePermit>,
    permit: Option<Arc<ConnectionPermit>>,
    evicted: CancellationToken,
    /// Set by the first REST or console request.
    memory: Option<Account>,
    unsent: UnsentBytes,
}

impl ConnectionHandle {
    pub(super) fn is_secured(&self) -> bool {
        self.state.lock().is_secured
    }

    /// Returns the count of the connection's unsent responses, and applies the stall rule of `memory` to them.
    pub(super) fn unsent_bytes(&self, memory: &Account) -> UnsentBytes {
        let mut state = self.state.lock();
        state.memory.get_or_insert_with(|| memory.clone());
        state.unsent.clone()
    }

    /// Moves the connection to the client pool and returns its peer. If the pool is exhausted, the connection stays in
    /// the small pool, and the peer has an overflow permit.
    pub(super) fn client(&self, limits: &ConnectionLimiter) -> Peer {
        let mut state = self.state.lock();
        let permit = state.permit.clone().unwrap_or_else(|| limits.take());
        if !permit.is_overflow() {
            state.probe_permit = None;
            state.permit = Some(Arc::clone(&permit));
            state.until = Instant::now() + IDLE_TIMEOUT;
        }
        // Ignore client certificates, because a browser would present one on behalf of any web page.
        Peer {
            permit,
            address: self.address,
            is_secured: state.is_secured,
            proven: None,
            validity: Validity::UNLIMITED,
            is_asked: true,
        }
    }
}

impl Connected<IncomingStream<'_, LimitedListener>> for ConnectionHandle {
    fn connect_info(stream: IncomingStream<'_, LimitedListener>) -> Self {
        Self { address: *stream.remote_addr(), state: Arc::clone(&stream.io().state) }
    }
}

/// A connection that fails after its deadline and releases its permit when dropped.
pub(super) struct TimedConnection {
    stream: HandshakeState,
    state: Arc<Mutex<State>>,
    life: Pin<Box<Sleep>>,
    evicted: Pin<Box<WaitForCancellationFutureOwned>>,
    stall: StallTimer,
    /// The socket accepted nothing of the latest write.
    is_write_blocked: bool,
}

/// The state of a connection's handshake. It runs on the first read, so that it does not delay the accept loop.
enum HandshakeState {
    Handshaking(BoxFuture<'static, Option<Stream>>),
    Established(Stream),
    /// The client disconnected, or the TLS handshake failed.
    Ended,
}

impl axum::serve::Listener for LimitedListener {
    type Io = TimedConnection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TimedConnection, SocketAddr) {
        let probe_permit = self.permit().await;
        let (stream, address) = axum::serve::Listener::accept(&mut self.listener).await;
        let tls = Arc::clone(&self.tls);
        let until = Instant::now() + self.life;
        let stream =
            HandshakeState::Handshaking(Box::pin(async move { begins(stream, &tls).await.map(|(stream, _)| stream) }));
        let token = CancellationToken::new();
        let evicted = Box::pin(token.clone().cancelled_owned());
        let state = Arc::new(Mutex::new(State {
            is_secured: false,
            until,
            probe_permit,
            permit: None,
            evicted: token,
            memory: None,
            unsent: UnsentBytes::default(),
        }));
        self.arrivals.push_back((Instant::now(), Arc::downgrade(&state)));
        let life = Box::pin(tokio::time::sleep_until(until));
        let stall = StallTimer::default();
        (TimedConnection { stream, state, life, evicted, stall, is_write_blocked: false }, canonical(address))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

impl TimedConnection {
    fn check_life(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.evicted.as_mut().poll(cx).is_ready() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        while self.life.as_mut().poll(cx).is_ready() {
            let until = self.state.lock().until;
            if until <= self.life.deadline() {
                return Err(io::ErrorKind::TimedOut.into());
            }
            self.life.as_mut().reset(until);
        }
        Ok(())
    }

    /// Waits for the client, and fails if it has stalled. Reads call this too, because HTTP/2 flow control holds a
    /// response back without blocking a write.
    fn wait<T>(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        let state = self.state.lock();
        match state.memory.as_ref().filter(|_| self.is_write_blocked || state.unsent.get() > 0) {
            Some(memory) if self.stall.poll_stalled(memory, cx) => {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            Some(_) => {}
            None => self.stall = StallTimer::default(),
        }
        Poll::Pending
    }
}

impl AsyncRead for TimedConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check_life(cx)?;
        if let HandshakeState::Handshaking(begins) = &mut self.stream {
            // Treat a connection that sends nothing as closed.
            let begun = ready!(begins.as_mut().poll(cx));
            self.state.lock().is_secured = matches!(begun, Some(Either::Right(_)));
            self.stream = begun.map_or(HandshakeState::Ended, HandshakeState::Established);
        }
        let HandshakeState::Established(stream) = &mut self.stream else { return Poll::Ready(Ok(())) };
        let read = Pin::new(stream).poll_read(cx, buf);
        if read.is_pending() { self.wait(cx) } else { read }
    }
}

/// Nothing is written before the first request was read.
impl AsyncWrite for TimedConnection {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_life(cx)?;
        let HandshakeState::Established(stream) = &mut self.stream else {
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        };
        let written = Pin::new(stream).poll_write_vectored(cx, bufs)?;
        self.is_write_blocked = written.is_pending();
        let Poll::Ready(bytes) = written else { return self.wait(cx) };
        let Self { state, stall, .. } = &mut *self;
        let mut state = state.lock();
        stall.moved(bytes, state.unsent.get());
        if state.permit.is_some() {
            state.until = Instant::now() + IDLE_TIMEOUT;
        }
        Poll::Ready(Ok(bytes))
    }

    /// Without vectored writes, hyper would copy responses into its own buffer, which no budget accounts for.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let HandshakeState::Established(stream) = &mut self.stream else { return Poll::Ready(Ok(())) };
        Pin::new(stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let HandshakeState::Established(stream) = &mut self.stream else { return Poll::Ready(Ok(())) };
        Pin::new(stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use axum::serve::Listener as _;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn every_read_finds_the_end_of_a_connection_that_sent_nothing() {
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut listener = LimitedListener::new(socket, Arc::default(), 1, IDLE_TIMEOUT);
        drop(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
        let (mut connection, _) = listener.accept().await;
        for _ in 0..2 {
            assert_eq!(connection.read(&mut [0]).await.unwrap(), 0);
        }
    }
}
