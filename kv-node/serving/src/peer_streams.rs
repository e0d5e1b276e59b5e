//! Multiplexes many exchanges with another node over one long-lived gRPC stream: relayed watches, or batches of Redis
//! commands (docs/adr/0133).
//!
//! An [`Exchange`] has an id on its stream, and an [`Inbox`] into which the stream's task sorts the responses.
//!
//! Invariants:
//! - the stream is always read, so an exchange whose owner is slow delays no other;
//! - dropping an exchange withdraws its unsent requests, or else cancels it at the other node;
//! - a stream ends when its connection has been replaced and its last exchange is dropped.
//!
//! Not here: forwarded key-value requests, which use the client library's streams (`serve::forward`).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _};
use kv_client::connection::ConnectionId;
use kv_node_state::cluster::peers::Peers;
use kv_proto::errors::ServiceError;
use kv_raft::panics::{Scope, contain_future};
use kv_raft::tasks::SpawnBoxed as _;
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

/// The responses of one exchange that its owner has not taken, and the protocol of their stream.
pub(crate) trait Inbox: Send + 'static {
    type Request: Send + 'static;
    type Response: Send + 'static;
    /// What the owner of the exchange receives.
    type Item;

    /// Calls the streaming method.
    fn call(
        channel: Channel,
        requests: Requests<Self::Request>,
    ) -> BoxFuture<'static, Result<Streaming<Self::Response>, Status>>;

    /// Returns the id of a response's exchange.
    fn id(response: &Self::Response) -> u64;

    /// Returns the request that ends an exchange at the other node.
    fn cancellation(id: u64) -> Self::Request;

    /// Stores a response. `is_awaited` if the owner is waiting for it.
    fn push(&mut self, response: Self::Response, is_awaited: bool) -> Arrival;

    /// Removes the next complete item.
    fn pop(&mut self) -> Option<Self::Item>;
}

/// The requests of a stream. With a bare trait object, rustc cannot prove that a call's future is `Send`.
pub(crate) struct Requests<R>(BoxStream<'static, R>);

impl<R> Stream for Requests<R> {
    type Item = R;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<R>> {
        self.0.poll_next_unpin(context)
    }
}

/// What a response means for its exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Arrival {
    /// More responses follow.
    Continues,
    /// The other node has ended the exchange.
    Last,
    /// The inbox has no room, so the exchange is cancelled.
    Overflow,
}

/// Why an exchange gets no further responses.
#[derive(Clone, Debug)]
pub(crate) struct Interrupted {
    /// The error with which the other node has refused the whole stream, without reading any request.
    pub(crate) refusal: Option<ServiceError>,
    /// Whether the exchange's first request may have reached the other node.
    pub(crate) was_sent: bool,
}

/// A node's streams of one protocol, by the address of their peer.
pub(crate) struct PeerStreams<I: Inbox> {
    streams: Mutex<BTreeMap<String, OpenStream<I>>>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

/// A stream, and the connection that carries it.
type OpenStream<I> = (ConnectionId, Arc<StreamHandle<I>>);

/// Keeps a stream open.
struct StreamHandle<I: Inbox> {
    state: Arc<Mutex<State<I>>>,
    _stop: DropGuard,
}

struct State<I: Inbox> {
    slots: BTreeMap<u64, Slot<I>>,
    last_id: u64,
    /// The unsent requests by exchange. Each has few, because it waits for responses.
    outgoing: BTreeMap<u64, VecDeque<I::Request>>,
    /// The exchange whose request was sent last.
    last_sent: u64,
    writer: Option<Waker>,
    is_closed: bool,
    refusal: Option<ServiceError>,
}

struct Slot<I> {
    inbox: I,
    phase: Phase,
    owner: Option<Waker>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Unsent,
    Running,
    Ended,
}

/// One call or watch on a stream.
pub(crate) struct Exchange<I: Inbox> {
    stream: Arc<StreamHandle<I>>,
    id: u64,
}

impl<I: Inbox> PeerStreams<I> {
    /// The streams run on `tasks` until `stop`.
    pub(crate) fn new(tasks: TaskTracker, stop: CancellationToken) -> Self {
        Self { streams: Mutex::default(), tasks, stop }
    }

    /// Starts an exchange with the request that `first` builds for its id. Connects if necessary.
    pub(crate) async fn open(
        &self,
        peers: &Peers,
        address: &str,
        connect_timeout: Duration,
        inbox: I,
        first: impl FnOnce(u64) -> I::Request,
    ) -> Result<Exchange<I>, ServiceError> {
        let (channel, connection) = peers.stream_channel(address, connect_timeout).await?;
        Ok(Exchange::start(self.stream(address, channel, connection), inbox, first))
    }

    fn stream(&self, address: &str, channel: Channel, connection: ConnectionId) -> Arc<StreamHandle<I>> {
        let mut streams = self.streams.lock();
        let is_open = |stream: &StreamHandle<I>| !stream.state.lock().is_closed;
        if let Some((_, stream)) = streams.get(address).filter(|(id, stream)| *id == connection && is_open(stream)) {
            return Arc::clone(stream);
        }
        streams.retain(|_, (_, stream)| is_open(stream));
        let state = Arc::new(Mutex::new(State::new()));
        let stop = self.stop.child_token();
        let stream = Arc::new(StreamHandle { state: Arc::clone(&state), _stop: stop.clone().drop_guard() });
        streams.insert(address.to_owned(), (connection, Arc::clone(&stream)));
        self.tasks.spawn_boxed(async move {
            let ended = stop.run_until_cancelled(contain_future(Scope::Job, run(channel, &state))).await;
            state.lock().close(ended.and_then(Result::ok).flatten());
        });
        stream
    }
}

/// Runs a stream until it ends. Returns the error with which the other node has refused it, if any.
async fn run<I: Inbox>(channel: Channel, state: &Arc<Mutex<State<I>>>) -> Option<ServiceError> {
    let outgoing = Arc::clone(state);
    let requests = combined(stream::poll_fn(move |context| outgoing.lock().poll_request(context)));
    let mut responses = match I::call(channel, Requests(requests.boxed())).await {
        Ok(responses) => responses,
        // A broken connection shows up as many different gRPC statuses.
        Err(status) => {
            return Some(ServiceError::from_status(&status))
                .filter(|error| !matches!(error, ServiceError::Foreign { .. }));
        }
    };
    while let Ok(Some(response)) = responses.message().await {
        state.lock().deliver(response);
        tokio::task::consume_budget().await;
    }
    None
}

/// Lets the other runnable tasks add their messages before the first one is taken, so that all share a system call.
pub(crate) fn combined<S: Stream + Unpin>(mut messages: S) -> impl Stream<Item = S::Item> {
    let mut was_empty = false;
    stream::poll_fn(move |context| {
        if std::mem::take(&mut was_empty) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let message = messages.poll_next_unpin(context);
        was_empty = message.is_pending();
        message
    })
}

impl<I: Inbox> State<I> {
    fn new() -> Self {
        Self {
            slots: BTreeMap::new(),
            last_id: 0,
            outgoing: BTreeMap::new(),
            last_sent: 0,
            writer: None,
            is_closed: false,
            refusal: None,
        }
    }

    fn send(&mut self, id: u64, request: I::Request) {
        if !self.is_closed {
            self.outgoing.entry(id).or_default().push_back(request);
            self.writer.take().into_iter().for_each(Waker::wake);
        }
    }

    fn poll_request(&mut self, context: &Context<'_>) -> Poll<Option<I::Request>> {
        if self.is_closed {
            return Poll::Ready(None);
        }
        // In rotation, or the credit of busy watches could keep newer exchanges from starting.
        let next = self.outgoing.range(self.last_sent + 1..).next().or_else(|| self.outgoing.first_key_value());
        let Some(Entry::Occupied(mut first)) = next.map(|(id, _)| *id).map(|id| self.outgoing.entry(id)) else {
            self.writer = Some(context.waker().clone());
            return Poll::Pending;
        };
        self.last_sent = *first.key();
        if let Some(slot) = self.slots.get_mut(first.key()).filter(|slot| slot.phase == Phase::Unsent) {
            slot.phase = Phase::Running;
        }
        let request = first.get_mut().pop_front();
        if first.get().is_empty() {
            first.remove();
        }
        Poll::Ready(request)
    }

    fn deliver(&mut self, response: I::Response) {
        let id = I::id(&response);
        // The responses to a cancelled exchange may still be on their way.
        let Some(slot) = self.slots.get_mut(&id).filter(|slot| slot.phase == Phase::Running) else { return };
        let arrival = slot.inbox.push(response, slot.owner.is_some());
        slot.owner.take().into_iter().for_each(Waker::wake);
        if arrival != Arrival::Continues {
            slot.phase = Phase::Ended;
        }
        if arrival == Arrival::Overflow {
            self.send(id, I::cancellation(id));
        }
    }

    fn close(&mut self, refusal: Option<ServiceError>) {
        self.is_closed = true;
        self.refusal = refusal;
        self.outgoing.clear();
        let owners = self.slots.values_mut().filter_map(|slot| slot.owner.take());
        owners.chain(self.writer.take()).for_each(Waker::wake);
    }
}

impl<I: Inbox> Exchange<I> {
    fn start(stream: Arc<StreamHandle<I>>, inbox: I, first: impl FnOnce(u64) -> I::Request) -> Self {
        let mut state = stream.state.lock();
        state.last_id += 1;
        let id = state.last_id;
        state.slots.insert(id, Slot { inbox, phase: Phase::Unsent, owner: None });
        state.send(id, first(id));
        drop(state);
        Self { stream, id }
    }

    /// Sends the request that `request` builds for this exchange's id, unless the exchange has ended.
    pub(crate) fn send(&self, request: impl FnOnce(u64) -> I::Request) {
        let mut state = self.stream.state.lock();
        if state.slots.get(&self.id).is_some_and(|slot| slot.phase != Phase::Ended) {
            state.send(self.id, request(self.id));
        }
    }

    /// Waits for the next item. Cancel safe.
    pub(crate) fn next(&mut self) -> impl Future<Output = Result<I::Item, Interrupted>> {
        poll_fn(|context| {
            let State { slots, is_closed, refusal, .. } = &mut *self.stream.state.lock();
            let interrupted = |was_sent| Poll::Ready(Err(Interrupted { refusal: refusal.clone(), was_sent }));
            let Some(slot) = slots.get_mut(&self.id) else { return interrupted(true) };
            if let Some(item) = slot.inbox.pop() {
                return Poll::Ready(Ok(item));
            }
            if *is_closed || slot.phase == Phase::Ended {
                return interrupted(slot.phase != Phase::Unsent);
            }
            slot.owner = Some(context.waker().clone());
            Poll::Pending
        })
    }
}

impl<I: Inbox> Drop for Exchange<I> {
    fn drop(&mut self) {
        let mut state = self.stream.state.lock();
        match state.slots.remove(&self.id).map(|slot| slot.phase) {
            Some(Phase::Unsent) => _ = state.outgoing.remove(&self.id),
            Some(Phase::Running) => state.send(self.id, I::cancellation(self.id)),
            Some(Phase::Ended) | None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// Holds one word. The word "last" ends its exchange.
    #[derive(Default)]
    struct Word(Option<&'static str>);

    impl Inbox for Word {
        type Request = (u64, &'static str);
        type Response = (u64, &'static str);
        type Item = &'static str;

        fn call(
            _: Channel,
            _: Requests<Self::Request>,
        ) -> BoxFuture<'static, Result<Streaming<Self::Response>, Status>> {
            Box::pin(std::future::pending())
        }

        fn id(response: &Self::Response) -> u64 {
            response.0
        }

        fn cancellation(id: u64) -> Self::Request {
            (id, "cancel")
        }

        fn push(&mut self, (_, word): Self::Response, _: bool) -> Arrival {
            if self.0.is_some() {
                return Arrival::Overflow;
            }
            self.0 = Some(word);
            if word == "last" { Arrival::Last } else { Arrival::Continues }
        }

        fn pop(&mut self) -> Option<&'static str> {
            self.0.take()
        }
    }

    type Handle = Arc<StreamHandle<Word>>;

    fn stream() -> Handle {
        Arc::new(StreamHandle {
            state: Arc::new(Mutex::new(State::new())),
            _stop: CancellationToken::new().drop_guard(),
        })
    }

    fn start(stream: &Handle) -> Exchange<Word> {
        Exchange::start(Arc::clone(stream), Word::default(), |id| (id, "start"))
    }

    fn sent(stream: &Handle) -> Vec<(u64, &'static str)> {
        std::iter::from_fn(|| poll_fn(|context| stream.state.lock().poll_request(context)).now_or_never()?).collect()
    }

    fn next(exchange: &mut Exchange<Word>) -> Option<Result<&'static str, bool>> {
        Some(exchange.next().now_or_never()?.map_err(|interrupted| interrupted.was_sent))
    }

    #[test]
    fn only_a_running_exchange_is_cancelled_at_the_other_node() {
        let stream = stream();
        let [unsent, running, ended] = [(); 3].map(|()| start(&stream));
        drop(unsent);
        assert_eq!(sent(&stream), [(2, "start"), (3, "start")]);
        stream.state.lock().deliver((3, "last"));
        drop((running, ended));
        stream.state.lock().deliver((2, "late"));
        assert_eq!(sent(&stream), [(2, "cancel")]);
        assert!(stream.state.lock().slots.is_empty());
    }

    #[test]
    fn a_full_inbox_cancels_only_its_own_exchange_and_keeps_its_messages() {
        let stream = stream();
        let [mut slow, mut other] = [(); 2].map(|()| start(&stream));
        sent(&stream);
        for response in [(1, "first"), (1, "second"), (1, "third"), (2, "own")] {
            stream.state.lock().deliver(response);
        }
        slow.send(|id| (id, "credit"));
        assert_eq!(sent(&stream), [(1, "cancel")]);
        assert_eq!([next(&mut slow), next(&mut slow)], [Some(Ok("first")), Some(Err(true))]);
        assert_eq!([next(&mut other), next(&mut other)], [Some(Ok("own")), None]);
    }

    #[test]
    fn the_end_of_a_stream_reports_whether_each_exchange_was_sent() {
        let stream = stream();
        let mut running = start(&stream);
        sent(&stream);
        let mut unsent = start(&stream);
        stream.state.lock().close(None);
        let mut late = start(&stream);
        assert_eq!(sent(&stream), []);
        assert_eq!([&mut running, &mut unsent, &mut late].map(next), [true, false, false].map(|sent| Some(Err(sent))));
    }
}
