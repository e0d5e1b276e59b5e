//! Buffered socket I/O for a Redis connection. Both buffers are charged to the node's memory account: a request from
//! its announcement until its reply, and replies until the client has read them.

use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use kv_memory::Class;
use kv_resp::{Protocol, Reply};
use kv_values::limits::LARGE_REQUEST_BYTES;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, Empty};
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::ABANDON_TIMEOUT;
use super::reservation::{Reservation, STEP_BYTES};
use crate::client::UNREAD_BYTES_MAX;
use crate::pushes::Pushes;
use crate::request::{Decoded, Decoder};
use crate::session::Session;

/// A connection with more input is charged as a large request. A deep pipeline of small commands has less.
const LARGE_INPUT_BYTES: usize = 2 * LARGE_REQUEST_BYTES;
/// How far to read ahead of a request that cannot start yet, in order to detect a disconnect. Behind a blocked command
/// the limit is the memory account, because a close can wait behind input that the socket has no room for.
const AHEAD_BYTES_MAX: usize = 64 << 10;
/// A connection that does not read checks its socket for a close this often per [`ABANDON_TIMEOUT`].
const CLOSE_CHECKS: u32 = 8;
/// The output buffer limit. It is large because many libraries send a whole pipeline before reading any reply, and
/// would deadlock if the node stopped reading.
const UNWRITTEN_BYTES_MAX: usize = 256 << 20;
/// The output buffer limit of a client without valid credentials, which must take nothing from the node's account.
const UNAUTHENTICATED_BYTES_MAX: usize = STEP_BYTES;
/// A subscriber may have this much unread output even while the node has no memory for replies.
const UNREAD_BYTES_MIN: usize = 256 << 10;
/// An output buffer that has grown beyond this size is freed once it is empty.
const KEPT_BYTES_MAX: usize = 64 << 10;
/// Reserved beyond a reply's estimated size, so that its last bytes do not double a large buffer.
const FRAMING_BYTES: usize = 64;
/// How long a closing connection waits for the client to read more output.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a connection with a full output buffer waits for the client to read.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A plaintext or TLS connection.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {
    /// Returns whether the peer is known to have closed its side, even if unread input precedes the close.
    fn is_closed_by_peer(&self) -> bool {
        false
    }
}

impl Stream for DuplexStream {}

impl Stream for Empty {}

/// The requests of a connection that have left the input buffer and are still in memory.
#[derive(Clone, Copy)]
pub(super) struct Backlog {
    /// The size of the open transaction.
    pub(super) queued_bytes: usize,
    /// The size of the requests that complete without further input.
    pub(super) running_bytes: usize,
    /// No further request can start yet.
    pub(super) is_stalled: bool,
    /// The running command waits for a key to change.
    pub(super) is_blocked: bool,
}

pub(super) struct Wire {
    stream: Box<dyn Stream>,
    session: Session,
    input: Decoder,
    output: BytesMut,
    input_memory: Reservation,
    /// Replaces `input_memory` from a large request until little input is left.
    large_input_memory: Option<Reservation>,
    /// The input has an overdraft, and reading pauses until the running requests have completed.
    is_repaying: bool,
    /// The input and the open transaction exceed the node's limit.
    is_oversized: bool,
    /// The client is blocked, and its input must not take more memory, or keep it any longer.
    is_backlog_full: bool,
    output_memory: Reservation,
    /// The largest size of `output` since it was last empty. Writing a part of it frees nothing.
    output_bytes_peak: usize,
    /// The size of a reply that is not in `output` yet, but needs memory.
    expected_reply_bytes: usize,
    /// The pushes that are not in `output` yet.
    pushes: Pushes,
    /// The client had no valid credentials when `output` last grew beyond [`UNAUTHENTICATED_BYTES_MAX`].
    is_unauthenticated: bool,
    is_reading: bool,
    /// The socket had no input during the current poll of the task, and will wake the task when it has.
    awaits_input: bool,
    is_flushed: bool,
    is_broken: bool,
    linger: Option<Pin<Box<Sleep>>>,
    /// Runs while input is left in the socket.
    close_check: Option<Pin<Box<Sleep>>>,
    /// How often `close_check` has fired since the last read or reply.
    idle_checks: u32,
}

impl Wire {
    pub(super) fn new(stream: Box<dyn Stream>, session: Session) -> Self {
        Self {
            stream,
            session,
            input: Decoder::default(),
            output: BytesMut::new(),
            input_memory: Reservation::new(Class::RedisRequests),
            large_input_memory: None,
            is_repaying: false,
            is_oversized: false,
            is_backlog_full: false,
            output_memory: Reservation::new(Class::Responses),
            output_bytes_peak: 0,
            expected_reply_bytes: 0,
            pushes: Pushes::default(),
            is_unauthenticated: false,
            is_reading: true,
            awaits_input: false,
            is_flushed: true,
            is_broken: false,
            linger: None,
            close_check: None,
            idle_checks: 0,
        }
    }

    /// Must be called at the start of each poll of the connection's task.
    pub(super) fn begin_poll(&mut self) {
        self.awaits_input = false;
    }

    /// Reads once if the memory account allows it, and returns whether that made progress.
    pub(super) fn read(&mut self, context: &mut Context<'_>, backlog: Backlog) -> bool {
        let Backlog { queued_bytes, running_bytes, is_stalled, is_blocked } = backlog;
        let request_bytes_max = self.session.shared.node.request_bytes_max();
        self.is_oversized = self.input.bytes() + queued_bytes > request_bytes_max;
        if !is_stalled && self.input.announced_bytes() + queued_bytes > request_bytes_max {
            self.input.refuse();
        }
        let input_bytes = if is_stalled { self.input.bytes() } else { self.input.announced_bytes() };
        let bytes = input_bytes + queued_bytes + running_bytes;
        if bytes > LARGE_INPUT_BYTES {
            self.large_input_memory.get_or_insert(Reservation::new(Class::RedisLarge));
        } else if bytes <= STEP_BYTES {
            self.large_input_memory = None;
        }
        if self.large_input_memory.as_mut().is_some_and(|large| large.poll_fit(&self.session, bytes, context)) {
            self.input_memory.release();
        }
        let memory = self.large_input_memory.as_mut().unwrap_or(&mut self.input_memory);
        if self.is_repaying && running_bytes + queued_bytes == 0 {
            // Otherwise an endless pipeline would keep the overdraft.
            memory.release_overdraft();
        }
        let fits = memory.poll_fit(&self.session, bytes, context);
        self.is_repaying = memory.has_overdraft() && running_bytes > 0;
        let ahead_bytes_max = if is_blocked { request_bytes_max / 2 } else { AHEAD_BYTES_MAX };
        let is_paused = !fits || self.is_repaying || (is_stalled && self.input.bytes() >= ahead_bytes_max);
        self.is_backlog_full = is_blocked && (is_paused || memory.has_overdraft());
        if is_paused || self.is_backlog_full || !self.is_reading {
            self.check_for_close(context);
            return false;
        }
        let read_bytes_max = (input_bytes - self.input.bytes()).max(STEP_BYTES);
        let read = if self.awaits_input {
            Poll::Pending
        } else {
            pin!(self.stream.read_buf(&mut self.input.read_buffer().limit(read_bytes_max))).poll(context)
        };
        let Poll::Ready(read) = read else {
            self.awaits_input = true;
            self.is_broken |= running_bytes == 0 && !is_stalled && memory.poll_stalled(context);
            self.is_backlog_full = is_blocked && memory.poll_stalled(context);
            return false;
        };
        match read {
            Ok(bytes @ 1..) => {
                memory.note_moved(bytes);
                self.idle_checks = 0;
                self.session.shared.stats.input.count(self.session.client.id, bytes);
            }
            Ok(0) | Err(_) => {
                self.is_reading = false;
                self.session.client.gone.cancel();
            }
        }
        true
    }

    /// Notices a close behind unread input, once the connection has made no progress for [`ABANDON_TIMEOUT`]. Until then
    /// the client may only have closed its sending side, after a long pipeline.
    fn check_for_close(&mut self, context: &mut Context<'_>) {
        // A client with unread replies resets the connection when it closes.
        if !self.is_reading || self.is_full() {
            return;
        }
        let timer = self.close_check.get_or_insert_with(|| Box::pin(sleep(ABANDON_TIMEOUT / CLOSE_CHECKS)));
        while timer.as_mut().poll(context).is_ready() {
            timer.as_mut().reset(Instant::now() + ABANDON_TIMEOUT / CLOSE_CHECKS);
            self.idle_checks = self.idle_checks.saturating_add(1);
            if self.idle_checks > CLOSE_CHECKS && self.stream.is_closed_by_peer() {
                self.session.client.gone.cancel();
            }
        }
    }

    pub(super) fn is_backlog_full(&self) -> bool {
        self.is_backlog_full
    }

    /// Returns whether all requests that have arrived were taken.
    pub(super) fn is_drained(&self) -> bool {
        self.awaits_input && self.input.is_empty()
    }

    /// Returns whether a part of a further request has arrived.
    pub(super) fn has_input(&self) -> bool {
        !self.input.is_empty()
    }

    /// Returns the words of the requests in the next `bytes` of the input, without taking them.
    pub(super) fn peek(&self, bytes: usize) -> impl Iterator<Item = Vec<Bytes>> + use<> {
        self.input.peek(bytes)
    }

    pub(super) fn may_hold_transaction(&self) -> bool {
        self.input.may_hold_transaction()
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

    /// Returns whether the buffered input and queued commands exceed the node's limit for one connection.
    pub(super) fn is_oversized(&self) -> bool {
        self.is_oversized
    }

    /// Reserves memory for the next reply. If that fails, [`Self::poll_reply_memory`] waits for it. A size of 0 ends the
    /// reservation.
    pub(super) fn expect_reply(&mut self, bytes: usize) -> bool {
        self.expected_reply_bytes = bytes;
        self.idle_checks = 0;
        self.count_output()
    }

    /// Returns whether the expected reply, if any, has its memory.
    pub(super) fn poll_reply_memory(&mut self, context: &mut Context<'_>) -> bool {
        let bytes = self.output_bytes_peak + self.pushes.bytes() + self.expected_reply_bytes;
        self.expected_reply_bytes == 0 || self.output_memory.poll_fit(&self.session, bytes, context)
    }

    pub(super) fn reply(&mut self, reply: &Reply, protocol: Protocol) {
        let was_small = self.output.len() <= UNAUTHENTICATED_BYTES_MAX;
        self.output.reserve(reply.bytes() + FRAMING_BYTES);
        reply.encode(protocol, &mut self.output);
        if was_small && self.output.len() > UNAUTHENTICATED_BYTES_MAX {
            self.is_unauthenticated = self.session.identity().is_err();
        }
        self.expect_reply(0);
    }

    /// Queues pushes for the output buffer, or disconnects a client that is too far behind.
    pub(super) fn queue_pushes(&mut self, pushes: Pushes) {
        if self.output.len() + self.pushes.bytes() > UNREAD_BYTES_MAX
            || (self.is_full() && self.output.len() + self.pushes.overdue_bytes() > UNREAD_BYTES_MIN)
        {
            return self.session.client.kill();
        }
        self.pushes.append(pushes);
    }

    /// Buffers the queued pushes: all if a reply follows, and otherwise only the next piece of a large one.
    #[inline]
    pub(super) fn buffer_pushes(&mut self, precedes_reply: bool) {
        if self.pushes.bytes() > 0 {
            self.pushes.move_to(&mut self.output, if precedes_reply { usize::MAX } else { KEPT_BYTES_MAX });
            self.count_output();
        }
    }

    pub(super) fn expects_reply(&self) -> bool {
        self.expected_reply_bytes > 0
    }

    /// Updates the output's reservation, and returns whether the account allowed that.
    fn count_output(&mut self) -> bool {
        self.output_bytes_peak = self.output_bytes_peak.max(self.output.len());
        let held_bytes = self.output_bytes_peak + self.pushes.bytes();
        let fits = self.output_memory.try_fit(&self.session, held_bytes + self.expected_reply_bytes);
        if !fits {
            self.output_memory.note_excess(held_bytes);
        }
        fits
    }

    /// Returns the size of the output buffer if the account has no room for it, and otherwise 0.
    pub(super) fn uncharged_bytes(&self) -> usize {
        if self.output_memory.has_excess() { self.output_bytes_peak } else { 0 }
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
        !self.output_memory.may_grow(self.output_bytes_peak + self.pushes.bytes())
            || self.output.len() >= UNWRITTEN_BYTES_MAX
            || (self.is_unauthenticated && self.output.len() > UNAUTHENTICATED_BYTES_MAX)
    }

    pub(super) fn is_written(&self) -> bool {
        self.output.is_empty() && self.is_flushed && self.pushes.bytes() == 0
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

    /// Writes once, flushes if that emptied the buffer, and returns whether it made progress.
    pub(super) fn write(&mut self, context: &mut Context<'_>) -> bool {
        let has_moved = self.write_or_flush(context);
        if has_moved && self.output.is_empty() {
            self.write_or_flush(context);
        }
        has_moved
    }

    fn write_or_flush(&mut self, context: &mut Context<'_>) -> bool {
        if self.output.is_empty() && self.is_flushed {
            return false;
        }
        let stream = Pin::new(&mut self.stream);
        let done = if self.output.is_empty() {
            stream.poll_flush(context).map_ok(|()| self.is_flushed = true)
        } else {
            stream.poll_write(context, &self.output).map_ok(|bytes| self.wrote(bytes))
        };
        let has_moved = done.is_ready();
        let mut is_stalled = !has_moved && self.output_memory.poll_stalled(context);
        match done {
            Poll::Ready(result) => self.is_broken |= result.is_err(),
            Poll::Pending if self.is_reading && !self.is_full() => {}
            Poll::Pending => {
                let stall_timeout = if self.is_reading { STALL_TIMEOUT } else { LINGER_TIMEOUT };
                let linger = self.linger.get_or_insert_with(|| Box::pin(sleep(stall_timeout)));
                is_stalled |= linger.as_mut().poll(context).is_ready();
            }
        }
        self.is_broken |= is_stalled;
        // An error reply would wait behind the unread ones, so only the log can name the cause.
        if is_stalled && self.is_reading && !self.is_unauthenticated {
            tracing::warn!(
                client = %self.session.client.address,
                bytes = self.output.len(),
                "disconnected a Redis client whose unread replies do not fit in memory: read replies sooner, send \
                 shorter pipelines, or raise memory_budget or request_bytes_max"
            );
        }
        has_moved
    }

    fn wrote(&mut self, bytes: usize) {
        self.output.advance(bytes);
        (self.is_flushed, self.linger) = (false, None);
        self.is_broken |= bytes == 0;
        if self.output.is_empty() && std::mem::take(&mut self.output_bytes_peak) > KEPT_BYTES_MAX {
            self.output = BytesMut::new();
        }
        self.output_memory.note_moved(bytes);
        self.count_output();
        self.session.shared.stats.output.count(self.session.client.id, bytes);
    }

    pub(super) async fn close(&mut self) {
        if !self.is_broken && self.is_written() {
            let _ = timeout(LINGER_TIMEOUT, self.stream.shutdown()).await;
        }
        (self.input, self.output, self.pushes, self.large_input_memory) = Default::default();
        self.input_memory.release();
        self.output_memory.release();
        self.stream = Box::new(tokio::io::empty());
    }
}
