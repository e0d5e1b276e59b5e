//! Tells a slow connection from a dead one: any received byte shows that the peer is alive.
//!
//! hyper closes a connection whose ping is not acknowledged in time, even while data arrives. On a slow link, the ping
//! or its acknowledgement waits behind megabytes of data. So hyper only sends the pings, with a timeout of
//! [`ping_timeout`], and the [`Watchdog`] closes the connection once it is silent.
//!
//! Invariants: reads and writes that are ready read no clock; a pause of this process is not blamed on the peer.
//!
//! Not here: sending pings (hyper).

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

/// Progress is reported once for this many received bytes.
const PROGRESS_BYTES: usize = 16 << 10;

/// How often the watchdog checks for received bytes during one ping interval.
const CHECKS: u32 = 4;

/// How long a ping may wait behind data: the largest flow-control window, 8 MiB, at 1 Mbit/s.
const PING_DELAY_MAX: Duration = Duration::from_secs(64);

/// The most bytes that are read on behalf of a blocked writer.
const READ_AHEAD_BYTES_MAX: usize = 16 << 10;

/// A stream that fails after a ping interval and a ping timeout without a received byte.
#[derive(Debug)]
pub struct Watchdog<S, F> {
    stream: S,
    interval: Duration,
    timeout: Duration,
    timer: Pin<Box<Sleep>>,
    /// Whether the timer runs for longer than one check, so that a received byte must restart it.
    is_long_wait: bool,
    has_received: bool,
    silent_checks: u32,
    on_progress: F,
    unreported_bytes: usize,
    read_ahead: BytesMut,
}

/// Returns the ping timeout to give hyper for a connection whose watchdog has this timeout.
#[must_use]
pub fn ping_timeout(timeout: Duration) -> Duration {
    timeout.saturating_add(PING_DELAY_MAX)
}

impl<S: AsyncRead + Unpin, F: FnMut()> Watchdog<S, F> {
    /// Watches a stream that is pinged after `interval`, also while idle. Calls `on_progress` while bulk data arrives.
    pub fn new(stream: S, interval: Duration, timeout: Duration, on_progress: F) -> Self {
        let timer = Box::pin(sleep(interval / CHECKS));
        let read_ahead = BytesMut::new();
        Self {
            stream,
            interval,
            timeout,
            timer,
            is_long_wait: false,
            has_received: false,
            silent_checks: 0,
            on_progress,
            unreported_bytes: 0,
            read_ahead,
        }
    }

    /// Allows this much more time for the peer's first byte.
    #[must_use]
    pub fn with_grace(mut self, grace: Duration) -> Self {
        self.timer.set(sleep(grace.saturating_add(self.interval / CHECKS)));
        self.is_long_wait = true;
        self
    }

    fn poll_stream(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let bytes = buffer.filled().len() - before;
        self.has_received |= bytes > 0;
        self.unreported_bytes += bytes;
        if self.unreported_bytes >= PROGRESS_BYTES {
            self.unreported_bytes = 0;
            (self.on_progress)();
        }
        Poll::Ready(Ok(()))
    }

    /// Ready once the peer has been silent for too long.
    fn poll_silence(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        loop {
            if !(self.is_long_wait && self.has_received) {
                ready!(self.timer.as_mut().poll(context));
            }
            self.silent_checks = if std::mem::take(&mut self.has_received) { 0 } else { self.silent_checks + 1 };
            if self.silent_checks > CHECKS {
                return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, "no response to a keepalive ping"));
            }
            let step = self.interval / CHECKS;
            self.is_long_wait = self.silent_checks == CHECKS;
            // The silence began up to one step before the first silent check.
            self.timer.set(sleep(if self.is_long_wait { self.timeout - step.min(self.timeout / 8) } else { step }));
        }
    }

    /// Keeps watching while a write is blocked. h2 stops reading when it cannot send a ping, so this reads for it.
    fn watch_write<T>(&mut self, context: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_ready() {
            return written;
        }
        if self.read_ahead.len() < READ_AHEAD_BYTES_MAX {
            let mut space = [0; 1024];
            let mut buffer = ReadBuf::new(&mut space);
            if self.poll_stream(context, &mut buffer)?.is_ready() && !buffer.filled().is_empty() {
                self.read_ahead.extend_from_slice(buffer.filled());
                // The socket will not wake the reader for these bytes.
                context.waker().wake_by_ref();
            }
        }
        self.poll_silence(context).map(Err)
    }
}

impl<S: AsyncRead + Unpin, F: FnMut() + Unpin> AsyncRead for Watchdog<S, F> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.read_ahead.has_remaining() {
            let bytes = self.read_ahead.len().min(buffer.remaining());
            buffer.put_slice(&self.read_ahead.split_to(bytes));
            return Poll::Ready(Ok(()));
        }
        match self.poll_stream(context, buffer) {
            Poll::Pending => self.poll_silence(context).map(Err),
            read @ Poll::Ready(_) => read,
        }
    }
}

/// The reader and the writer must be the same task, as in an HTTP/2 connection.
impl<S: AsyncRead + AsyncWrite + Unpin, F: FnMut() + Unpin> AsyncWrite for Watchdog<S, F> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.watch_write(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.watch_write(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        self.watch_write(context, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut self.stream).poll_shutdown(context);
        self.watch_write(context, closed)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
    use tokio::time::Instant;

    use super::*;

    const INTERVAL: Duration = Duration::from_millis(500);
    const TIMEOUT: Duration = Duration::from_secs(1);

    /// Sends a byte after each of these pauses, and returns the time of the last one.
    async fn trickle(peer: &mut DuplexStream, pauses_ms: [u64; 4]) -> Instant {
        for pause in pauses_ms {
            sleep(Duration::from_millis(pause)).await;
            peer.write_all(b"x").await.unwrap();
        }
        Instant::now()
    }

    fn assert_timely(error: &io::Error, last_byte: Instant) {
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        let silence = last_byte.elapsed();
        // Timers round up to milliseconds.
        assert!((1375..=1510).contains(&silence.as_millis()), "closed after {silence:?} of silence");
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_fails_only_after_an_interval_and_a_timeout_of_silence() {
        for pauses in [[1300, 1300, 1300, 600], [10, 1300, 700, 30], [4000, 100, 100, 100]] {
            let (stream, mut peer) = duplex(64);
            let mut watched = Watchdog::new(stream, INTERVAL, TIMEOUT, || ()).with_grace(Duration::from_secs(3));
            let mut received = Vec::new();
            let (read, last_byte) = tokio::join!(watched.read_to_end(&mut received), trickle(&mut peer, pauses));
            assert_timely(&read.unwrap_err(), last_byte);
            assert_eq!(received, b"xxxx");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_blocked_writer_hears_the_peer_and_keeps_the_bytes_for_the_reader() {
        let (stream, mut peer) = duplex(64);
        let mut watched = Watchdog::new(stream, INTERVAL, TIMEOUT, || ());
        let (written, last_byte) = tokio::join!(watched.write_all(&[0; 128]), trickle(&mut peer, [1000; 4]));
        assert_timely(&written.unwrap_err(), last_byte);
        let mut received = [0; 4];
        watched.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"xxxx");
    }
}
