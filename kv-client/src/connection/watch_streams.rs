//! Multiplexes a client's watches over one `Watch` stream per node, because a connection has only 1,024 streams.
//!
//! Invariants:
//! - a stream ends with its last [`Subscription`];
//! - a stream carries one token, and takes new watches only while that token is current;
//! - a watch holds nothing that another waits for, because its caller may stop polling it at any point.
//!
//! Not here: the buffers of the watches (`watch_inboxes`); choosing a node and resuming (`requests::watch`).

use std::future::poll_fn;
use std::sync::{Arc, OnceLock, Weak};

use futures::stream;
use kv_proto::errors::Explained;
use kv_proto::pb::v1 as pb;
use parking_lot::Mutex;
use tokio::task::{coop, yield_now};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

use super::compression::stream_client;
use super::credentials::Credentials;
use super::error::{CallFailure, ConnectionError};
use super::pipeline::Link;
use super::pool::NodePool;
use super::token::Token;
use super::watch_inboxes::{Inboxes, Received};

/// The number of watches that a node accepts on a stream. Further watches open another stream.
const WATCHES_PER_STREAM_MAX: usize = 16_384;

/// The streams that new watches may join.
#[derive(Default)]
pub(crate) struct WatchStreams(Mutex<Vec<Weak<StreamHandle>>>);

/// The node at which a watch starts.
pub(crate) struct WatchTarget<'a> {
    pub(crate) pool: &'a NodePool,
    pub(crate) address: &'a Arc<str>,
    pub(crate) link: &'a Arc<Link>,
    /// Whether other watches may use the same stream.
    pub(crate) is_shared: bool,
}

/// Keeps a stream open.
struct StreamHandle {
    state: Arc<StreamState>,
    link: Weak<Link>,
    _stop: DropGuard,
}

/// The state that a stream's task shares with its watches.
#[derive(Default)]
struct StreamState {
    inboxes: Mutex<Inboxes>,
    /// Set when the stream opens, unless the client has no credentials.
    token: OnceLock<Arc<Token>>,
}

impl WatchStreams {
    /// Starts a watch. If that needs a new stream, `checked` first verifies the node, once for all watches of the stream.
    pub(crate) fn subscribe(
        &self,
        WatchTarget { pool, address, link, is_shared }: WatchTarget<'_>,
        start: pb::StartWatch,
        checked: impl Future<Output = Result<Channel, CallFailure>> + Send + 'static,
    ) -> Subscription {
        let credentials = pool.credentials();
        let mut streams = self.0.lock();
        streams.retain(|stream| stream.strong_count() > 0);
        let is_usable = |stream: &Arc<StreamHandle>| {
            let is_current = || stream.state.token.get().is_none_or(|token| credentials.is_current(token));
            is_shared && stream.link.as_ptr() == Arc::as_ptr(link) && is_current()
        };
        for stream in streams.iter().filter_map(Weak::upgrade).filter(is_usable) {
            let mut inboxes = stream.state.inboxes.lock();
            if inboxes.admits(WATCHES_PER_STREAM_MAX) {
                return Subscription { id: inboxes.start(start), stream: Arc::clone(&stream) };
            }
        }
        let state = Arc::<StreamState>::default();
        let id = state.inboxes.lock().start(start);
        let task = StreamTask {
            state: Arc::clone(&state),
            address: Arc::clone(address),
            credentials: credentials.clone(),
            compression: pool.compression(),
        };
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        pool.spawn(async move { _ = stopped.run_until_cancelled(task.run(checked)).await });
        let stream = Arc::new(StreamHandle { state, link: Arc::downgrade(link), _stop: stop.drop_guard() });
        if is_shared {
            streams.push(Arc::downgrade(&stream));
        }
        Subscription { stream, id }
    }
}

/// One watch on a stream. Dropping it stops the watch.
pub(crate) struct Subscription {
    stream: Arc<StreamHandle>,
    id: u64,
}

impl Subscription {
    /// Waits for the next response. A message with changes ends with a complete commit. Cancel safe.
    pub(crate) async fn receive(&self) -> Received {
        poll_fn(|context| self.stream.state.inboxes.lock().poll_response(self.id, context.waker())).await
    }

    /// Returns the token with which the stream was opened.
    pub(crate) fn token(&self) -> Option<Arc<Token>> {
        self.stream.state.token.get().cloned()
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.stream.state.inboxes.lock().remove(self.id);
    }
}

/// Opens a stream and reads it. Dropping the task ends the stream's watches.
struct StreamTask {
    state: Arc<StreamState>,
    address: Arc<str>,
    credentials: Credentials,
    compression: bool,
}

impl StreamTask {
    async fn run(self, checked: impl Future<Output = Result<Channel, CallFailure>>) {
        let ended = async {
            let responses = self.open(checked.await?).await.map_err(|status| self.failure(&status, false))?;
            self.read(responses).await
        };
        let failure = ended.await.err();
        self.state.inboxes.lock().close(failure.as_ref());
    }

    async fn open(&self, channel: Channel) -> Result<Streaming<pb::WatchResponse>, Status> {
        let state = Arc::clone(&self.state);
        let requests = stream::poll_fn(move |context| state.inboxes.lock().poll_request(context.waker()));
        let mut request = Request::new(requests);
        if let Some(token) = self.credentials.current_token(&channel).await? {
            self.state.token.get_or_init(|| token).add_to(&mut request);
        }
        Ok(stream_client(channel, self.compression).watch(request).await?.into_inner())
    }

    async fn read(&self, mut responses: Streaming<pb::WatchResponse>) -> Result<(), CallFailure> {
        let inboxes = &self.state.inboxes;
        let mut has_served = false;
        while let Some(message) = responses.message().await.map_err(|status| self.failure(&status, has_served))? {
            has_served = true;
            let id = message.watch_id;
            if inboxes.lock().is_full(id) {
                // The watch's reader may only be waiting for this thread.
                yield_now().await;
                poll_fn(|context| inboxes.lock().poll_room(id, context.waker())).await;
            }
            inboxes.lock().deliver(message);
            coop::consume_budget().await;
        }
        Ok(())
    }

    /// The error of a stream that has served watches says nothing about a new watch, which may thus try again.
    fn failure(&self, status: &Status, has_served: bool) -> CallFailure {
        let received = Explained::from_status(status);
        if has_served || received.error.is_broken_connection() {
            ConnectionError::Lost { address: Arc::clone(&self.address), why: received.to_string(), sent: true }.into()
        } else {
            CallFailure::Service(received)
        }
    }
}

impl Drop for StreamTask {
    fn drop(&mut self) {
        self.state.inboxes.lock().close(None);
    }
}
