//! Serves one Redis connection. A single task reads requests, starts each as soon as pipeline ordering allows, and
//! writes the replies in request order.
//!
//! Invariants:
//! - The pub/sub messages of a committed job are published even if its client has disconnected.
//! - After a command with an unknown outcome, no further reply is sent.
//!
//! Not here: parsing requests (`request`); the ordering rules (`pipeline`).

mod begin;
mod wire;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use kv_resp::Reply;
use kv_values::spec::Effect;
use tokio::time::interval;

pub use self::wire::Stream;
use self::wire::Wire;
use crate::client::{Port, Settings, UNREAD_BYTES_MAX};
use crate::commands::{Command, Run};
use crate::failure::{Failure, Result};
use crate::node::Pending;
use crate::order::{Order, Turn};
use crate::request::{Decoded, words_of};
use crate::session::Session;
use crate::transaction::Transaction;

/// If a client disconnects while a command has been in flight this long, it has given up and may retry. The command is
/// then withdrawn, unless its execution has started.
const ABANDONED: Duration = Duration::from_secs(2);

/// A client is disconnected if its output buffer is full and more than this many reply bytes wait behind it.
const UNSENT_BYTES_MAX: usize = 64 << 20;

struct Connection {
    session: Session,
    wire: Wire,
    /// A copy of the client's settings.
    settings: Settings,
    /// This node's ID. Set only on the cluster port.
    node: Option<u64>,
    /// A parsed request that must wait for earlier ones.
    next: Option<Decoded>,
    order: Order,
    owed: VecDeque<Owed>,
    transaction: Transaction,
    /// The number of WATCH commands in flight.
    watches: usize,
    /// No further request is started.
    is_over: bool,
    /// No further reply is sent.
    is_cut: bool,
}

/// A request that has started and whose reply has not been buffered yet.
struct Owed {
    work: Work,
    /// `None` if the request could not be parsed or names no known command.
    command: Option<&'static Command>,
    turn: Turn,
    bytes: usize,
    frame: Bytes,
    began: Instant,
    is_muted: bool,
}

impl Owed {
    fn is_abandoned(&self) -> bool {
        // A blocking command notices the disconnect itself.
        self.began.elapsed() > ABANDONED && self.command.is_some_and(|command| !command.spec.effect.blocks())
    }
}

enum Work {
    /// Rejected before execution.
    Refused(Failure),
    Done(Result<Reply>),
    Job(Pending),
    /// A WATCH command and its keys.
    Watch(Pending, Vec<Bytes>),
    Task(BoxFuture<'static, Result<Reply>>),
}

pub(crate) async fn serve(stream: Box<dyn Stream>, session: Session) {
    let gone = session.client.gone.clone();
    let (mut gone, mut connection) = (pin!(gone.cancelled().fuse()), Connection::new(stream, session));
    let mut looks = None;
    poll_fn(|context| {
        if gone.poll_unpin(context).is_ready() {
            connection.wire.stop_reading();
            looks = Some(interval(ABANDONED / 10));
        }
        while looks.as_mut().is_some_and(|looks| looks.poll_tick(context).is_ready()) {
            connection.is_cut |= connection.owed.front().is_some_and(Owed::is_abandoned);
        }
        connection.poll(context)
    })
    .await;
    connection.session.client.gone.cancel();
    connection.session.shared.leave(&connection.session.client);
    connection.wire.close().await;
    if connection.is_cut {
        // Dropping the receivers withdraws the jobs that have not started.
        return;
    }
    while !connection.owed.is_empty() {
        let _ = poll_fn(|context| connection.poll_first(context)).await;
        connection.owed.pop_front();
    }
}

fn evaluated(session: &Session, pending: &mut Pending, context: &mut Context<'_>) -> Poll<Result<Reply>> {
    let answer = ready!(Pin::new(pending).poll(context)).map_err(|_| Failure::Close)??;
    session.shared.publish(answer.publications);
    Poll::Ready(Ok(answer.reply))
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.session.shared.leave(&self.session.client);
    }
}

impl Connection {
    fn new(stream: Box<dyn Stream>, session: Session) -> Self {
        Self {
            node: (session.client.port == Port::Cluster).then(|| session.shared.node.facts().node),
            wire: Wire::new(stream, session.clone()),
            session,
            settings: Settings::default(),
            next: None,
            order: Order::default(),
            owed: VecDeque::new(),
            transaction: Transaction::default(),
            watches: 0,
            is_over: false,
            is_cut: false,
        }
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.session.client.waker.register(context.waker());
        loop {
            // Read first, so that a disconnect is noticed before a blocked command retries.
            let is_stalled = self.next.is_some() || self.order.is_shut() || self.wire.is_full();
            let mut has_moved = self.wire.read(context, is_stalled, self.transaction.bytes());
            while self.answer(context) | self.begin_all() {
                has_moved = true;
            }
            if self.wire.is_full() && self.unsent(context) > UNSENT_BYTES_MAX {
                self.is_cut = true;
                self.session.client.kill();
            }
            self.take_mail();
            has_moved |= self.wire.write(context);
            let is_done = self.is_cut || (self.is_over && self.owed.is_empty());
            if self.wire.is_broken() || self.session.client.is_killed() || (is_done && self.wire.is_written()) {
                return Poll::Ready(());
            }
            if !has_moved {
                return Poll::Pending;
            }
        }
    }

    fn take_mail(&mut self) {
        if let Some(mail) = self.session.client.take_mail().filter(|_| !self.is_cut) {
            if self.wire.unwritten() > UNREAD_BYTES_MAX || self.wire.is_full() {
                return self.session.client.kill();
            }
            self.wire.push(&mail);
        }
    }

    /// Buffers the replies of completed requests, in order. Returns whether there were any.
    fn answer(&mut self, context: &mut Context<'_>) -> bool {
        let mut has_moved = false;
        while !self.is_cut
            && !self.wire.is_full()
            && let Poll::Ready(result) = self.poll_first(context)
            && let Some(owed) = self.owed.pop_front()
        {
            self.finish(&owed, result);
            has_moved = true;
        }
        has_moved
    }

    /// Returns the size of the completed replies that wait for space in the output buffer.
    fn unsent(&mut self, context: &mut Context<'_>) -> usize {
        let mut bytes = 0;
        for owed in &mut self.owed {
            if let Work::Job(pending) = &mut owed.work
                && let Poll::Ready(result) = evaluated(&self.session, pending, context)
            {
                owed.work = Work::Done(result);
            }
            bytes += if let Work::Done(Ok(reply)) = &owed.work { reply.bytes() } else { 0 };
        }
        bytes
    }

    fn poll_first(&mut self, context: &mut Context<'_>) -> Poll<Result<Reply>> {
        match self.owed.front_mut().map(|owed| &mut owed.work) {
            None => Poll::Pending,
            Some(Work::Refused(failure)) => Poll::Ready(Err(failure.clone())),
            Some(Work::Done(result)) => Poll::Ready(std::mem::replace(result, Err(Failure::Silent))),
            Some(Work::Job(pending)) => evaluated(&self.session, pending, context),
            Some(Work::Watch(pending, keys)) => {
                let reply: Result<Reply> = ready!(evaluated(&self.session, pending, context));
                self.watches -= 1;
                Poll::Ready(self.transaction.watch(self.settings.database, keys, reply?))
            }
            Some(Work::Task(task)) => task.poll_unpin(context),
        }
    }

    fn finish(&mut self, owed: &Owed, result: Result<Reply>) {
        self.order.end(owed.turn, owed.bytes);
        if owed.turn == Turn::Alone {
            self.settings = self.session.client.settings();
        }
        self.take_mail();
        let reply = match result {
            Ok(reply) => Some(reply),
            Err(Failure::Error(text)) => Some(Reply::Error(text)),
            Err(Failure::Silent) => None,
            Err(Failure::Close) => {
                self.is_cut = true;
                None
            }
        };
        self.count(owed, reply.as_ref());
        if let Some(reply) = reply.filter(|_| !owed.is_muted) {
            self.wire.reply(&reply, self.settings.protocol);
        }
        if self.is_cut || self.settings.is_quitting {
            self.end();
        }
    }

    fn end(&mut self) {
        (self.is_over, self.next) = (true, None);
        self.wire.stop_reading();
    }

    fn count(&self, owed: &Owed, reply: Option<&Reply>) {
        let Session { shared, client } = &self.session;
        let error = if let Some(Reply::Error(text)) = reply { Some(text) } else { None };
        error.iter().for_each(|text| shared.counts.error(text));
        let Some((command, calls)) =
            owed.command.and_then(|command| Some((command, shared.counts.of(command.number)?)))
        else {
            return;
        };
        if matches!(owed.work, Work::Refused(_)) {
            return calls.rejected.add(client.id, 1);
        }
        error.iter().for_each(|_| calls.failed.add(client.id, 1));
        // Time spent blocked, or queued behind other commands with a ready reply, does not count as latency.
        let is_timed = !command.spec.effect.blocks() && !matches!(command.run, Run::Quick(_) | Run::Multi);
        let now = if is_timed { Instant::now() } else { owed.began };
        let took = now.duration_since(owed.began);
        calls.ran(client.id, took);
        // Commands that the frontend handles are not logged, because some carry passwords.
        let is_logged = command.spec.effect != Effect::None || matches!(command.run, Run::Exec | Run::Publish);
        if is_timed && is_logged && shared.counts.is_slow(&*shared.node, now, took) {
            shared.counts.note_slow(client, &words_of(&owed.frame), took);
        }
    }
}
