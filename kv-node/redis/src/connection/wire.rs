//! Buffered socket I/O for a Redis connection. Both buffers are charged to the node's memory budget.

use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use kv_resp::{Protocol, Reply};
use kv_values::limits::LARGE_REQUEST_BYTES;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{Sleep, sleep, timeout};

use crate::request::{Decoded, Decoder};
use crate::session::Session;

/// Memory is reserved in steps of this size. A smaller buffer is not charged.
const STEP_BYTES: usize = 256 << 10;
/// How far to read ahead of a request that cannot start yet, in order to detect a disconnect.
const AHEAD_BYTES_MAX: usize = 64 << 10;
/// The output buffer limit. It is large because many libraries send a whole pipeline before reading any reply, and
/// would deadlock if the node stopped reading.
const UNWRITTEN_BYTES_MAX: usize = 256 << 20;
/// An output buffer that has grown beyond this size is freed once it is empty.
const KEPT_BYTES_MAX: usize = 64 << 10;
/// Reserved beyond a reply's estimated size, so that its last bytes do not double a large buffer.
const FRAMING_BYTES: usize = 64;
/// How long a closing connection waits for the client to read more output.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a connection with a full output buffer waits for the client to read.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A plaintext or TLS connection.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// A reservation in the node's memory budget.
#[derive(Default)]
struct MemoryReservation(Vec<Box<dyn Send + Sync>>);

impl MemoryReservation {
    /// Resizes the reservation. Returns whether the budget allowed it. `hold` reserves the step at a byte offset.
    fn fit(&mut self, bytes: usize, hold: impl Fn(usize) -> Option<Box<dyn Send + Sync>>) -> bool {
        let steps = bytes / STEP_BYTES;
        self.0.truncate(steps);
        self.0.extend((self.0.len()..steps).map_while(|step| hold(step * STEP_BYTES)));
        self.0.len() == steps
    }
}

pub(super) struct Wire {
    stream: Box<dyn Stream>,
    session: Session,
    input: Decoder,
    output: BytesMut,
    held: (MemoryReservation, MemoryReservation),
    /// Whether the budget refused more memory for input and for output, respectively.
    is_short: (bool, bool),
    is_reading: bool,
    is_flushed: bool,
    is_large: bool,
    is_broken: bool,
    linger: Option<Pin<Box<Sleep>>>,
}

impl Wire {
    pub(super) fn new(stream: Box<dyn Stream>, session: Session) -> Self {
        let (input, output, held, is_short, linger) = Default::default();
        let is_reading = true;
        let is_flushed = true;
        let is_large = false;
        let is_broken = false;
        Self { stream, session, input, output, held, is_short, is_reading, is_flushed, is_large, is_broken, linger }
    }

    /// Reads once, and returns whether that made progress. `queued` is the size of the earlier requests still in
    /// memory.
    pub(super) fn read(&mut self, context: &mut Context<'_>, is_stalled: bool, queued: usize) -> bool {
        let node = &self.session.shared.node;
        let hold =
            |offset| if offset < LARGE_REQUEST_BYTES { node.hold(STEP_BYTES) } else { node.hold_large(STEP_BYTES) };
        self.is_short.0 = !self.held.0.fit(self.input.bytes() + queued, hold);
        if self.is_short.0 && !is_stalled && self.input.bytes() > AHEAD_BYTES_MAX {
            self.input.refuse();
        }
        if !self.is_reading || (is_stalled && self.input.bytes() >= AHEAD_BYTES_MAX) {
            return false;
        }
        let Poll::Ready(read) = pin!(self.stream.read_buf(self.input.read_buffer())).poll(context) else {
            return false;
        };
        match read {
            Ok(bytes @ 1..) => self.session.shared.stats.bytes_in.add(self.session.client.id, bytes as u64),
            Ok(0) | Err(_) => {
                self.is_reading = false;
                self.session.client.gone.cancel();
            }
        }
        true
    }

    pub(super) fn request(&mut self) -> Option<Decoded> {
        self.input.next(&|| self.session.identity().is_ok())
    }

    pub(super) fn stop_reading(&mut self) {
        self.is_reading = false;
    }

    pub(super) fn is_reading(&self) -> bool {
        self.is_reading
    }

    /// Returns whether the buffered input and queued commands exceed the memory budget.
    pub(super) fn is_short(&self) -> bool {
        self.is_short.0
    }

    pub(super) fn reply(&mut self, reply: &Reply, protocol: Protocol) {
        self.output.reserve(reply.bytes() + FRAMING_BYTES);
        reply.encode(protocol, &mut self.output);
        self.count_output();
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.output.extend_from_slice(bytes);
        self.count_output();
    }

    fn count_output(&mut self) {
        self.is_large |= self.output.len() > KEPT_BYTES_MAX;
        self.is_short.1 = !self.held.1.fit(self.output.len(), |_| self.session.shared.node.hold(STEP_BYTES));
    }

    /// Returns the size of both buffers.
    pub(super) fn buffered(&self) -> usize {
        self.input.bytes() + self.output.len()
    }

    pub(super) fn unwritten(&self) -> usize {
        self.output.len()
    }

    /// Returns whether the client must read before more replies can be buffered.
    pub(super) fn is_full(&self) -> bool {
        self.is_short.1 || self.output.len() >= UNWRITTEN_BYTES_MAX
    }

    pub(super) fn is_written(&self) -> bool {
        self.output.is_empty() && self.is_flushed
    }

    /// Returns whether the connection only waits for the first byte of a request.
    pub(super) fn is_idle(&self) -> bool {
        self.is_reading && self.is_written() && self.input.is_empty()
    }

    pub(super) fn into_stream(self) -> Box<dyn Stream> {
        self.stream
    }

    pub(super) fn is_broken(&self) -> bool {
        self.is_broken
    }

    /// Writes once, and returns whether that made progress.
    pub(super) fn write(&mut self, context: &mut Context<'_>) -> bool {
        if self.is_written() {
            return false;
        }
        let stream = Pin::new(&mut self.stream);
        let done = if self.output.is_empty() {
            stream.poll_flush(context).map_ok(|()| self.is_flushed = true)
        } else {
            stream.poll_write(context, &self.output).map_ok(|bytes| self.wrote(bytes))
        };
        let has_moved = done.is_ready();
        match done {
            Poll::Ready(result) => self.is_broken |= result.is_err(),
            Poll::Pending if self.is_reading && !self.is_full() => {}
            Poll::Pending => {
                let stall_timeout = if self.is_reading { STALL_TIMEOUT } else { LINGER_TIMEOUT };
                let linger = self.linger.get_or_insert_with(|| Box::pin(sleep(stall_timeout)));
                self.is_broken |= linger.as_mut().poll(context).is_ready();
            }
        }
        has_moved
    }

    fn wrote(&mut self, bytes: usize) {
        self.output.advance(bytes);
        (self.is_flushed, self.linger) = (false, None);
        self.is_broken |= bytes == 0;
        if self.output.is_empty() && std::mem::take(&mut self.is_large) {
            self.output = BytesMut::new();
        }
        self.count_output();
        self.session.shared.stats.bytes_out.add(self.session.client.id, bytes as u64);
    }

    pub(super) async fn close(&mut self) {
        if !self.is_broken && self.is_written() {
            let _ = timeout(LINGER_TIMEOUT, self.stream.shutdown()).await;
        }
        (self.input, self.output, self.held) = Default::default();
        self.stream = Box::new(tokio::io::empty());
    }
}
