//! Distinguishes a slow connection from a dead one: any received byte shows that the peer is alive.
//!
//! hyper closes a connection whose ping is not acknowledged in time, even while data arrives. On a slow link, the ping
//! or its acknowledgement waits behind megabytes of data. So hyper only sends the pings, with a timeout of
//! [`ping_timeout`], and the [`Watchdog`] closes the connection once it is silent.
//!
//! hyper postpones its ping while a slow reader works through buffered messages, although the socket is silent. The
//! watchdog therefore follows the frames, and starts its timeout only once the peer owes an acknowledgement.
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

/// The start of an HTTP/2 connection, which is not a frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

const FRAME_HEADER_BYTES: usize = 9;

/// The types of the frames that the peer must acknowledge, and the flag of an acknowledgement.
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const ACK: u8 = 1;

/// Follows the frames in one direction of an HTTP/2 connection.
#[derive(Debug, Default)]
struct Frames {
    /// The first `header_bytes` bytes of the next frame.
    header: [u8; FRAME_HEADER_BYTES],
    header_bytes: usize,
    /// The rest of the current frame.
    payload_left: usize,
}

impl Frames {
    /// Reads the next bytes. Returns whether they complete a header whose type and flags `is_wanted` accepts.
    fn feed(&mut self, mut bytes: &[u8], is_wanted: impl Fn(u8, u8) -> bool) -> bool {
        let mut is_found = false;
        loop {
            let (payload, rest) = bytes.split_at(bytes.len().min(self.payload_left));
            self.payload_left -= payload.len();
            let (piece, rest) = rest.split_at(rest.len().min(FRAME_HEADER_BYTES - self.header_bytes));
            for (slot, byte) in self.header.iter_mut().skip(self.header_bytes).zip(piece) {
                *slot = *byte;
            }
            self.header_bytes += piece.len();
            if self.header_bytes < FRAME_HEADER_BYTES {
                return is_found;
            }
            (self.header_bytes, bytes) = (0, rest);
            if PREFACE.starts_with(&self.header) {
                self.payload_left = PREFACE.len() - FRAME_HEADER_BYTES;
            } else {
                let [high, middle, low, kind, flags, ..] = self.header;
                self.payload_left = u32::from_be_bytes([0, high, middle, low]) as usize;
                is_found |= is_wanted(kind, flags);
            }
        }
    }
}

/// Whether the peer has a reason to send something.
#[derive(Debug)]
struct Expectation {
    sent: Frames,
    received: Frames,
    /// Whether a ping, or the handshake, awaits its acknowledgement.
    is_unacknowledged: bool,
    /// Whether the last write was blocked, so that a ping cannot leave.
    is_write_blocked: bool,
}

impl Expectation {
    fn new() -> Self {
        let (sent, received) = Default::default();
        Self { sent, received, is_unacknowledged: true, is_write_blocked: false }
    }

    fn note_sent(&mut self, bytes: &[u8]) {
        self.is_unacknowledged |= self.sent.feed(bytes, |kind, flags| kind == PING && flags & ACK == 0);
    }

    fn note_received(&mut self, bytes: &[u8]) {
        if self.received.feed(bytes, |kind, flags| matches!(kind, PING | SETTINGS) && flags & ACK != 0) {
            self.is_unacknowledged = false;
        }
    }

    fn is_pending(&self) -> bool {
        self.is_unacknowledged || self.is_write_blocked
    }
}

/// An HTTP/2 connection that fails after a ping interval and a ping timeout without a received byte.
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
    expectation: Expectation,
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
            expectation: Expectation::new(),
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
        self.expectation.note_received(buffer.filled().split_at(before).1);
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
            if std::mem::take(&mut self.has_received) {
                self.silent_checks = 0;
            } else if self.silent_checks + 1 != CHECKS || self.expectation.is_pending() {
                self.silent_checks += 1;
            }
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
        self.expectation.is_write_blocked = written.is_pending();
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
        if let Poll::Ready(Ok(count)) = written {
            self.expectation.note_sent(bytes.split_at(count).0);
        }
        self.watch_write(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        if let Poll::Ready(Ok(count)) = written {
            let mut left = count;
            for slice in slices {
                let (sent, _) = slice.split_at(slice.len().min(left));
                self.expectation.note_sent(sent);
                left -= sent.len();
            }
        }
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
    use tokio::time::{Instant, timeout};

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

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let header = [0, 0, u8::try_from(payload.len()).unwrap(), kind, flags, 0, 0, 0, 0];
        [header.as_slice(), payload].concat()
    }

    #[tokio::test(start_paused = true)]
    async fn silence_is_no_failure_until_a_ping_is_unacknowledged() {
        const DATA: u8 = 0;
        let (stream, mut peer) = duplex(256);
        let mut watched = Watchdog::new(stream, INTERVAL, TIMEOUT, || ());
        let (ping, pong) = (frame(PING, 0, &[0; 8]), frame(PING, ACK, &[0; 8]));
        let mut received = Vec::new();
        let start = [PREFACE.to_vec(), frame(DATA, 0, &ping), pong.clone()].concat();
        for (request, response) in [(start, frame(SETTINGS, ACK, &[])), (ping.clone(), pong)] {
            for piece in request.chunks(5) {
                watched.write_all(piece).await.unwrap();
            }
            peer.write_all(&response).await.unwrap();
            assert!(timeout(TIMEOUT * 10, watched.read_to_end(&mut received)).await.is_err());
        }
        assert_eq!(watched.write_vectored(&[io::IoSlice::new(&ping)]).await.unwrap(), ping.len());
        let pinged = Instant::now();
        let read = timeout(TIMEOUT * 10, watched.read_to_end(&mut received)).await.unwrap();
        assert_eq!(read.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!((875..=1010).contains(&pinged.elapsed().as_millis()), "closed after {:?}", pinged.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_blocked_writer_notices_incoming_bytes_and_keeps_them_for_the_reader() {
        let (stream, mut peer) = duplex(64);
        let mut watched = Watchdog::new(stream, INTERVAL, TIMEOUT, || ());
        let (written, last_byte) = tokio::join!(watched.write_all(&[0; 128]), trickle(&mut peer, [1000; 4]));
        assert_timely(&written.unwrap_err(), last_byte);
        let mut received = [0; 4];
        watched.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"xxxx");
    }
}
