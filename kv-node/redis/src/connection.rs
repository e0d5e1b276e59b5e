//! Serves one Redis connection. A single task reads requests, starts each as soon as pipeline ordering allows, and
//! writes the replies in request order.
//!
//! Between requests a connection is *parked*: it frees its buffers and queues, and rebuilds them when its task wakes.
//!
//! Invariants:
//! - The pub/sub messages of a committed job are published even if its client has disconnected.
//! - After a command with an unknown outcome, the writes that have already arrived do not start.
//! - A client stays blocked only while its connection reads, and would therefore notice a disconnect.
//!
//! Not here: parsing requests (`request`); the ordering rules (`pipeline`).

mod begin;
mod routing;
mod watch;
mod caching;
mod count;
mod ordering;
mod outcome;
mod timeout;
mod read_group;
mod admission;
mod repeat;
mod wire;
mod reservation;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use kv_memory::Excess;
use kv_resp::Reply;
use kv_values::limits::LARGE_REQUEST_BYTES;
use kv_values::round::{JobResponse, Lookups};
use tokio::time::{interval, sleep};

use self::caching::CachedKeys;
use self::count::Latency;
use self::ordering::Gate;
use self::read_group::ReadGroup;
use self::repeat::LARGE_REPLY_BYTES;
use self::timeout::{Burst, CheckTimer};
pub use self::wire::Stream;
use self::wire::{Backlog, Wire};
use crate::awaited::Push;
use crate::client::{Port, Settings};
use crate::commands::Command;
use crate::failure::{Failure, Result, error};
use crate::node::PendingJobs;
use crate::pipeline::{Dependency, Pipeline};
use crate::request::Decoded;
use crate::retries::RetryGuard;
use crate::session::Session;
use crate::transaction::Transaction;

/// If a client disconnects while a command has been in flight this long, it has given up and may retry. The command is
/// then withdrawn, unless its execution has started.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(2);

/// A client is disconnected if its output buffer is full and more than this many reply bytes wait behind it.
const UNSENT_BYTES_MAX: usize = 64 << 20;

/// A connection that was parked for less than this is busy, and then keeps its buffers for this long. Any other
/// connection is parked right after its reply, and needs no timer.
const PARK_DELAY: Duration = Duration::from_millis(250);

const BACKLOG_TOO_LARGE: Failure = error(
    "OOM the node has no memory for the commands that wait behind this blocking command: give it its own connection",
);

/// The part of a connection that remains while it is parked.
struct ParkedConnection {
    stream: Box<dyn Stream>,
    settings: Settings,
    node: Option<u64>,
    retries: RetryGuard,
}

/// Removes a client from the node's registries when its task ends, also by a panic.
struct Registration(Session);

impl Drop for Registration {
    fn drop(&mut self) {
        self.0.shared.leave(&self.0.client);
    }
}

struct Connection {
    session: Session,
    wire: Wire,
    /// A copy of the client's settings.
    settings: Settings,
    /// This node's ID. Set only on the cluster port.
    node: Option<u64>,
    /// A parsed request that must wait for earlier ones.
    next: Option<Decoded>,
    excess: Option<Excess>,
    gate: Gate,
    pipeline: Pipeline,
    in_flight: VecDeque<InFlightRequest>,
    read_group: Option<ReadGroup>,
    /// The latency of the last reply of the current pass, which the other replies of its read group share.
    latency: Option<Latency>,
    transaction: Transaction,
    retries: RetryGuard,
    burst: Burst,
    check_timer: CheckTimer,
    /// The number of WATCH commands in flight.
    watches: usize,
    /// The reads in flight run again one by one, for lack of memory.
    is_repeating: bool,
    /// No further request is started.
    is_closing: bool,
    /// No further reply is sent.
    is_dropping_replies: bool,
}

/// A request that has started and whose reply has not been buffered yet.
struct InFlightRequest {
    work: RequestState,
    /// `None` if the request could not be parsed or names no known command.
    command: Option<&'static Command>,
    dependency: Dependency,
    bytes: usize,
    frame: Bytes,
    began: Instant,
    is_muted: bool,
    /// The request has started, and may change data or publish.
    may_write: bool,
    /// Set only while a client of this node tracks keys.
    cached: Option<Box<CachedKeys>>,
    /// Set if the request may add elements to keys that clients block on.
    push: Option<Box<Push>>,
    /// The lookups of the job's latest evaluation, so that a repeated read counts once.
    lookups: Lookups,
}

enum RequestState {
    /// Rejected before execution.
    Refused(Failure),
    /// Waits for a rate limit, and then starts. No later request starts before it.
    Held(BoxFuture<'static, Result<RequestState>>),
    Done(Result<Reply>),
    Job(PendingJobs),
    /// A read whose result arrives through the job of an earlier request.
    Grouped,
    /// A WATCH command and its keys.
    Watch(BoxFuture<'static, Result<JobResponse>>, Vec<Bytes>),
    /// A read that runs again, for lack of memory.
    Repeat(BoxFuture<'static, Result<JobResponse>>),
    Task(BoxFuture<'static, Result<Reply>>),
}

/// Returns the connection's task. Every idle connection pays for the size of this future.
pub(crate) fn serve(stream: Box<dyn Stream>, session: Session) -> impl Future<Output = ()> + Send {
    let node = (session.client.port == Port::Cluster).then(|| session.shared.node.node_info().node);
    let mut parked =
        Some(ParkedConnection { stream, settings: Settings::default(), node, retries: RetryGuard::default() });
    let registration = Registration(session);
    async move {
        let Registration(session) = &registration;
        let mut is_busy = false;
        loop {
            let Some(active) = parked.take().map(|parked| Box::pin(run(parked, session, is_busy))) else { return };
            parked = active.await;
            let parked_at = Instant::now();
            // The socket and the client's pushes have already registered this task's waker.
            let mut gone = pin!(session.client.gone.cancelled());
            if parked.is_some() && futures::poll!(&mut gone).is_pending() {
                futures::pending!();
            }
            is_busy = parked_at.elapsed() < PARK_DELAY;
        }
    }
}

/// Serves requests until the connection can be parked again. Returns `None` once it has closed.
async fn run(parked: ParkedConnection, session: &Session, is_busy: bool) -> Option<ParkedConnection> {
    let mut gone = pin!(session.client.gone.cancelled().fuse());
    let mut connection = Connection::new(parked, session.clone());
    let mut park_timer = is_busy.then(|| Box::pin(sleep(PARK_DELAY)));
    let mut poll_timer = None;
    let is_open = poll_fn(|context| {
        if gone.poll_unpin(context).is_ready() {
            connection.wire.stop_reading();
            poll_timer = Some(interval(ABANDON_TIMEOUT / 10));
        }
        while poll_timer.as_mut().is_some_and(|poll_timer| poll_timer.poll_tick(context).is_ready()) {
            connection.is_dropping_replies |= connection.is_abandoned();
        }
        if connection.poll(context).is_ready() {
            return Poll::Ready(false);
        }
        let parks =
            connection.is_idle() && park_timer.as_mut().is_none_or(|timer| timer.poll_unpin(context).is_ready());
        if parks { Poll::Ready(true) } else { Poll::Pending }
    })
    .await;
    if is_open {
        let Connection { wire, settings, node, retries, .. } = connection;
        return Some(ParkedConnection { stream: wire.into_stream(), settings, node, retries });
    }
    connection.close().await;
    None
}

impl Connection {
    fn new(ParkedConnection { stream, settings, node, retries }: ParkedConnection, session: Session) -> Self {
        Self {
            node,
            wire: Wire::new(stream, session.clone()),
            session,
            settings,
            next: None,
            excess: None,
            gate: Gate::default(),
            pipeline: Pipeline::default(),
            in_flight: VecDeque::new(),
            read_group: None,
            latency: None,
            transaction: Transaction::default(),
            retries,
            burst: Burst::default(),
            check_timer: None,
            watches: 0,
            is_repeating: false,
            is_closing: false,
            is_dropping_replies: false,
        }
    }

    /// Returns whether parking would lose nothing.
    fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.next.is_none() && self.transaction.is_empty() && self.wire.is_idle()
    }

    /// Returns whether a client that has disconnected has given up on its first request.
    fn is_abandoned(&self) -> bool {
        let is_old = |first: &InFlightRequest| first.command.is_some() && first.began.elapsed() > ABANDON_TIMEOUT;
        // A blocked client notices the disconnect itself.
        self.in_flight.front().is_some_and(is_old) && !self.is_blocked()
    }

    async fn close(&mut self) {
        self.session.client.gone.cancel();
        self.session.shared.leave(&self.session.client);
        self.wire.close().await;
        if self.is_dropping_replies {
            // Dropping the receivers withdraws the jobs that have not started. The last goes first, so that no job runs
            // without the jobs before it.
            while self.in_flight.pop_back().is_some() {}
            return;
        }
        while !self.in_flight.is_empty() {
            if self.is_abandoned() {
                self.in_flight.truncate(1);
            }
            let _ = poll_fn(|context| self.poll_first(context)).await;
            self.in_flight.pop_front();
        }
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.session.client.waker.register(context.waker());
        self.wire.begin_poll();
        loop {
            // Read first, so that a disconnect is noticed before a blocked command retries.
            let backlog = self.backlog();
            let mut has_moved =
                self.gate.allows_input() && self.copying(self.wire.buffered(), |this| this.wire.read(context, backlog));
            self.gate.note_input(has_moved);
            while self.answer(context) | self.begin_all() | self.gate.poll(context) {
                has_moved = true;
            }
            has_moved |= self.watch_blocked_client(backlog) | self.poll_timeout(context);
            let unsent_bytes = if self.wire.is_full() { self.unsent(context) } else { 0 };
            if unsent_bytes > LARGE_REPLY_BYTES
                && (self.is_repeating || !self.repeat_reads())
                && unsent_bytes > UNSENT_BYTES_MAX
            {
                self.is_dropping_replies = true;
                self.session.client.kill();
            }
            self.take_pushes(false);
            let has_written = self.copying(self.wire.unwritten(), |this| this.wire.write(context));
            has_moved |= has_written;
            self.limit_excess(unsent_bytes + self.wire.uncharged_bytes(), has_written, context);
            let is_done = self.is_dropping_replies || (self.is_closing && self.in_flight.is_empty());
            if self.wire.is_broken() || self.session.client.is_killed() || (is_done && self.wire.is_written()) {
                return Poll::Ready(());
            }
            if !has_moved {
                return Poll::Pending;
            }
        }
    }

    /// Unblocks a client whose input can no longer be read. Returns whether the connection must be polled again.
    fn watch_blocked_client(&mut self, last_read: Backlog) -> bool {
        if !self.is_blocked() {
            return false;
        }
        if !last_read.is_blocked {
            return true;
        }
        let unblock = self.wire.is_backlog_full().then(|| self.session.client.state.lock().unblock.take()).flatten();
        unblock.is_some_and(|unblock| unblock.send(Some(BACKLOG_TOO_LARGE)).is_ok())
    }

    fn runs_blocking_command(&self) -> bool {
        self.in_flight.front().and_then(|first| first.command).is_some_and(|first| first.spec.effect.blocks())
    }

    fn is_blocked(&self) -> bool {
        self.runs_blocking_command() && self.session.client.state.lock().unblock.is_some()
    }

    fn limit_excess(&mut self, bytes: usize, has_written: bool, context: &mut Context<'_>) {
        if bytes <= 2 * LARGE_REPLY_BYTES {
            self.excess = None;
            return;
        }
        let excess = self.excess.get_or_insert_with(|| Excess::new(self.session.shared.node.memory()));
        if excess.poll_evicted(bytes, has_written, context) {
            tracing::warn!(bytes, "disconnected a Redis client with unread replies to free memory");
            self.session.client.kill();
        }
    }

    /// Returns whether no request of any kind can start yet.
    fn is_paused(&self) -> bool {
        self.pipeline.is_blocked()
            || self.wire.is_full()
            || self.wire.expects_reply()
            || self.is_repeating
            || self.gate.is_closed()
            || self.in_flight.back().is_some_and(|last| matches!(last.work, RequestState::Held(_)))
    }

    fn backlog(&self) -> Backlog {
        // A blocking command may wait forever, so it must not keep memory from other connections.
        let blocks = self.runs_blocking_command();
        let next_bytes = if let Some(Decoded::Request(request)) = &self.next { request.frame.len() } else { 0 };
        Backlog {
            queued_bytes: if blocks { 0 } else { self.transaction.bytes() },
            running_bytes: if blocks { 0 } else { self.pipeline.bytes() + next_bytes },
            is_stalled: self.next.is_some() || self.is_paused(),
            is_blocked: blocks && self.is_blocked(),
        }
    }

    /// Runs work that may copy this many bytes. A large copy on an async thread could delay heartbeats for long enough
    /// to cause an election.
    fn copying<T>(&mut self, bytes: usize, work: impl FnOnce(&mut Self) -> T) -> T {
        if bytes <= LARGE_REQUEST_BYTES {
            return work(self);
        }
        Arc::clone(&self.session.shared).run_blocking(|| work(self))
    }

    /// Moves pushes to the output buffer. Disconnects a client that is too far behind.
    fn take_pushes(&mut self, precedes_reply: bool) {
        if let Some(pushes) = self.session.client.take_pushes().filter(|_| !self.is_dropping_replies) {
            self.wire.queue_pushes(pushes);
        }
        self.wire.buffer_pushes(precedes_reply);
    }

    /// Buffers the replies of completed requests, in order. Returns whether there were any.
    fn answer(&mut self, context: &mut Context<'_>) -> bool {
        let mut has_moved = false;
        self.latency = None;
        while !self.is_dropping_replies
            && !self.wire.is_full()
            && self.wire.poll_reply_memory(context)
            && let Poll::Ready(result) = self.poll_first(context)
        {
            let Some(result) = self.unless_deferred(result) else { continue };
            let Some(in_flight) = self.in_flight.pop_front() else { break };
            self.is_repeating &= !self.in_flight.is_empty();
            let bytes = in_flight.frame.len() + result.as_ref().map_or(0, Reply::bytes);
            self.copying(bytes, move |this| this.finish(&in_flight, result));
            has_moved = true;
        }
        has_moved
    }

    /// Returns the size of the completed replies that wait for space in the output buffer.
    fn unsent(&mut self, context: &mut Context<'_>) -> usize {
        let mut bytes = 0;
        for index in 0..self.in_flight.len() {
            self.receive_results(index, context);
            if let Some(InFlightRequest { work: RequestState::Done(Ok(reply)), .. }) = self.in_flight.get(index) {
                bytes += reply.bytes();
            }
        }
        bytes
    }

    fn poll_first(&mut self, context: &mut Context<'_>) -> Poll<Result<Reply>> {
        self.receive_results(0, context);
        let Some(InFlightRequest { work, lookups, .. }) = self.in_flight.front_mut() else { return Poll::Pending };
        match work {
            RequestState::Refused(failure) => Poll::Ready(Err(failure.clone())),
            RequestState::Held(start) => {
                *work = ready!(start.poll_unpin(context)).unwrap_or_else(RequestState::Refused);
                self.watches += usize::from(matches!(work, RequestState::Watch(..)));
                self.poll_first(context)
            }
            RequestState::Done(result) => Poll::Ready(std::mem::replace(result, Err(Failure::Silent))),
            RequestState::Job(_) | RequestState::Grouped => Poll::Pending,
            RequestState::Watch(pending, keys) => {
                let received = ready!(pending.poll_unpin(context));
                self.watches -= 1;
                let answer = received?;
                *lookups = answer.lookups;
                self.session.shared.publish(answer.publications);
                Poll::Ready(self.transaction.watch(self.settings.database, keys, answer.reply))
            }
            RequestState::Repeat(read) => read.poll_unpin(context).map_ok(|answer| {
                *lookups = answer.lookups;
                answer.reply
            }),
            RequestState::Task(task) => task.poll_unpin(context),
        }
    }

    fn finish(&mut self, in_flight: &InFlightRequest, result: Result<Reply>) {
        self.pipeline.end(in_flight.dependency, in_flight.bytes);
        self.burst.is_stalled = false;
        if in_flight.dependency == Dependency::Alone {
            self.settings = self.session.client.settings();
        }
        if let Some(keys) = &in_flight.cached {
            self.report_writes(keys, &result);
        }
        self.take_pushes(true);
        let reply = self.reply_to(in_flight, result);
        self.count(in_flight, reply.as_ref());
        match reply.filter(|_| !in_flight.is_muted) {
            Some(reply) => self.wire.reply(&reply, self.settings.protocol),
            None => _ = self.wire.expect_reply(0),
        }
        if let Some(keys) = &in_flight.cached {
            self.report_reads(keys);
        }
        if self.is_dropping_replies || self.settings.is_quitting {
            self.end();
        }
    }

    fn end(&mut self) {
        (self.is_closing, self.next) = (true, None);
        self.wire.stop_reading();
    }
}
