//! Serves HTTP/1.1 on an etcd port, for the JSON gateway and for health checks.
//!
//! Invariants: a connection is closed if it is idle between requests, or does not read its response. While the memory
//! account is contended, it must also read fast enough. A request that
//! waits for an event or a lock has no time limit, and is dropped when its client disconnects.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use kv_memory::{Account, Class, StallTimer};
use kv_node_base::log;
use kv_node_state::connections::Connection;
use kv_raft::panics::{Scope, contain_future};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};
use tokio_util::sync::CancellationToken;
use tonic::codegen::Service as _;
use tonic::transport::server::Connected as _;

/// How long connections may take to finish their requests at shutdown.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a connection may wait for a request's headers. It exceeds the idle timeouts of common client pools.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a client may accept no data while a response is being sent.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// Bounds the memory of a request's headers, and the output that is queued before the next piece of a response.
const BUFFER_BYTES: usize = 16 << 10;

/// Serves one connection. After `closing` it takes no further request, and soon after `stop` it is dropped.
pub fn serve(
    connection: Connection,
    routes: axum::Router,
    memory: Account,
    closing: CancellationToken,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let peer = connection.connect_info();
        let client = peer.client();
        let mut builder = builder();
        builder.keep_alive(!peer.permit.is_overflow());
        let service = service_fn(move |mut request: hyper::Request<Incoming>| {
            request.extensions_mut().insert(peer.clone());
            routes.clone().call(request.map(axum::body::Body::new))
        });
        let running = async {
            let mut served =
                pin!(builder.serve_connection(TokioIo::new(MonitoredStream::new(connection, memory, client)), service));
            if let Some(ended) = closing.run_until_cancelled(served.as_mut()).await {
                return ended;
            }
            served.as_mut().graceful_shutdown();
            tokio::select! {
                biased;
                ended = served => ended,
                () = async { stop.cancelled().await; sleep(SHUTDOWN_TIMEOUT).await } => Ok(()),
            }
        };
        // Streamed responses run their handler's code in this task.
        if let Ok(Err(error)) = contain_future(Scope::Request, Box::pin(running)).await {
            log::debug!(%error, "an HTTP/1.1 connection to an etcd port failed");
        }
    })
}

fn builder() -> Builder {
    let mut builder = Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(BUFFER_BYTES);
    // Without vectored writes, hyper would copy responses into its own buffer, which no budget accounts for.
    builder.writev(true).title_case_headers(true);
    builder
}

/// A stream that fails when its client has stalled or disconnected.
struct MonitoredStream<S> {
    stream: S,
    stall_timer: Option<Pin<Box<Sleep>>>,
    memory: Account,
    client: u32,
    stall: StallTimer,
    /// What the client held by the overdraft when it last kept the node waiting.
    overdrawn_bytes: usize,
    /// The byte that a check for a disconnect has read.
    peeked: Option<u8>,
}

impl<S: AsyncRead + Unpin> MonitoredStream<S> {
    fn new(stream: S, memory: Account, client: u32) -> Self {
        Self {
            stream,
            stall_timer: None,
            memory,
            client,
            stall: StallTimer::default(),
            overdrawn_bytes: 0,
            peeked: None,
        }
    }

    fn fail_if_stalled<T>(&mut self, poll: Poll<io::Result<T>>, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        if poll.is_ready() {
            self.stall_timer = None;
            return poll;
        }
        self.overdrawn_bytes = self.memory.overdrawn_by(Class::Responses, self.client);
        if self.stall.poll_stalled(&self.memory, context) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let timer = self.stall_timer.get_or_insert_with(|| Box::pin(sleep(WRITE_TIMEOUT)));
        timer.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }

    /// hyper does not read while it holds bytes beyond the current request, even a stray line break, and would miss a
    /// disconnect. It does flush whenever it is polled.
    fn check_connected(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let mut byte = [0];
        let mut buffer = ReadBuf::new(&mut byte);
        if self.peeked.is_none() && Pin::new(&mut self.stream).poll_read(context, &mut buffer)?.is_ready() {
            self.peeked = Some(*buffer.filled().first().ok_or(io::ErrorKind::UnexpectedEof)?);
            context.waker().wake_by_ref();
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for MonitoredStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Some(byte) = self.peeked.take_if(|_| buf.remaining() > 0) else {
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        };
        buf.put_slice(&[byte]);
        // Otherwise a body would arrive byte by byte, because hyper flushes after every read.
        let _ = Pin::new(&mut self.stream).poll_read(cx, buf)?;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for MonitoredStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        if let Poll::Ready(Ok(bytes)) = poll {
            let held_bytes = self.overdrawn_bytes;
            self.stall.moved(bytes, held_bytes);
        }
        self.fail_if_stalled(poll, cx)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_flush(cx);
        ready!(self.fail_if_stalled(poll, cx))?;
        Poll::Ready(self.check_connected(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.fail_if_stalled(poll, cx)
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use tokio::io::AsyncWriteExt as _;
    use tokio::time::Instant;

    use super::*;

    const DISCONNECT_DELAY: Duration = Duration::from_secs(3600);

    /// Returns how long the server keeps a client that sends `text`, reads nothing, and disconnects much later.
    async fn lifetime(text: &str) -> Duration {
        let (mut client, server) = tokio::io::duplex(4096);
        client.write_all(text.as_bytes()).await.unwrap();
        let service = service_fn(|request: hyper::Request<Incoming>| {
            std::future::ready(hyper::Response::builder().body(match request.uri().path() {
                "/large" => Body::from(vec![0; 1 << 20]),
                "/watch" => Body::from_stream(futures::stream::pending::<io::Result<String>>()),
                _ => Body::empty(),
            }))
        });
        let served =
            builder().serve_connection(TokioIo::new(MonitoredStream::new(server, Account::new(0), 1)), service);
        let started = Instant::now();
        tokio::select! {
            _ = served => {}
            () = async { sleep(DISCONNECT_DELAY).await; drop(client); sleep(DISCONNECT_DELAY).await } => {}
        }
        started.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn idle_and_stalled_connections_are_closed() {
        assert_eq!(lifetime("POST / HT").await, IDLE_TIMEOUT);
        assert_eq!(lifetime("POST / HTTP/1.1\r\n\r\n").await, IDLE_TIMEOUT);
        assert_eq!(lifetime("POST /large HTTP/1.1\r\n\r\n").await, WRITE_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_stream_lasts_until_its_client_disconnects() {
        assert_eq!(lifetime("POST /watch HTTP/1.1\r\n\r\n").await, DISCONNECT_DELAY);
        assert_eq!(lifetime("POST /watch HTTP/1.1\r\n\r\n\r\n").await, DISCONNECT_DELAY);
    }
}
