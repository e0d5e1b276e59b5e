//! The connection pool: one [`NodeConnection`] per address, opened when it is first needed.
//!
//! Invariants: at most one connection attempt per node at a time; every task belongs to the pool and ends with it.
//!
//! Not here: the stream itself (pipeline).

mod fresh;
mod tenant_streams;

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt as _;
use kv_net::dial::{Pings, Settings, dial};
use kv_proto::errors::ServiceError;
use kv_proto::pb::v1 as wire;
use kv_proto::words;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::transport::Channel;

pub use self::fresh::ConnectionId;
use self::tenant_streams::TenantStreams;
use super::authorizer::Authorizer;
use super::calls::{pipeline_call, pipeline_reply};
use super::circuit::{Admission, Circuit, WAIT_MIN};
use super::credentials::Credentials;
use super::error::{CREDENTIALS_WITHOUT_TLS, CallError, CallFailure, ConnectionError};
use super::options::ConnectionOptions;
use super::pipeline::{Link, Reader, describe};
use super::timeouts::next_setup_timeout;

/// A request waits longer than this for a connection only if no other node can take it.
pub(crate) const FAST_CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

/// The time within which a shard replaces a failed leader.
const FAILOVER_TIME: Duration = Duration::from_secs(2);

/// A connection attempt that fails within this time was refused. A later failure may be a timeout, such as a ping's.
const REFUSAL_TIME_MAX: Duration = Duration::from_secs(1);

/// Connections to nodes by address. Cheap to clone.
#[derive(Clone)]
pub struct NodePool(Arc<Pool>);

struct Pool {
    options: Arc<ConnectionOptions>,
    nodes: Mutex<HashMap<Arc<str>, NodeConnection>>,
    owner: Owner,
    /// The tasks of `owner` that delete abandoned lock claims and leases. Always closed, so that it can be awaited at
    /// any time.
    releases: TaskTracker,
}

/// Tracks and cancels the pool's tasks.
#[derive(Clone)]
struct Owner {
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.owner.stop.cancel();
    }
}

impl NodePool {
    /// An empty pool; nothing connects before it is used.
    #[must_use]
    pub fn new(options: ConnectionOptions) -> Self {
        let owner = Owner { tasks: TaskTracker::new(), stop: CancellationToken::new() };
        let releases = TaskTracker::new();
        releases.close();
        Self(Arc::new(Pool { options: Arc::new(options), nodes: Mutex::default(), owner, releases }))
    }

    /// The connection to `address`, given as `host:port`.
    #[must_use]
    pub fn get(&self, address: &str) -> NodeConnection {
        let mut nodes = self.0.nodes.lock();
        if let Some(node) = nodes.get(address) {
            return node.clone();
        }
        let address: Arc<str> = Arc::from(address);
        let node = NodeConnection::new(address.clone(), self.0.options.clone(), self.0.owner.clone());
        nodes.insert(address, node.clone());
        node
    }

    /// Returns whether each of these nodes refused the last attempt to connect.
    pub(crate) fn all_refuse(&self, addresses: &[Arc<str>]) -> bool {
        addresses.iter().all(|address| self.get(address).refuses())
    }

    /// Returns whether streams offer compression.
    pub(crate) fn compression(&self) -> bool {
        self.0.options.compression
    }

    pub(super) fn credentials(&self) -> &Credentials {
        &self.0.options.credentials
    }

    /// Authenticates one call that is not pipelined.
    pub(crate) fn authorizer(&self, deadline: Instant) -> Authorizer<'_> {
        Authorizer::new(&self.0.options.credentials, deadline)
    }

    /// Waits for the first token of a file or provider, so that a slow or failed load is not blamed on a node.
    pub(crate) async fn load_first_token(&self, deadline: Instant) -> Result<(), CallFailure> {
        // Boxed, because the future of every request contains this one.
        Ok(Box::pin(self.0.options.credentials.load_first_token(deadline)).await?)
    }

    /// Runs a background task, which is cancelled when the pool closes.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let stop = self.0.owner.stop.clone();
        self.0.owner.tasks.spawn(stop.run_until_cancelled_owned(work.boxed()));
    }

    /// Like [`Self::spawn`], for the deletion of a lock claim or lease that other clients may be waiting for.
    pub(crate) fn spawn_release(&self, release: impl Future<Output = ()> + Send + 'static) {
        self.spawn(self.0.releases.track_future(release));
    }

    /// Waits until no task of [`Self::spawn_release`] is running.
    pub(crate) async fn finish_releases(&self) {
        self.0.releases.wait().await;
    }

    /// Runs `work`, or returns `None` if the pool closes first.
    pub(crate) async fn unless_closed<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.0.owner.stop.run_until_cancelled(work).await
    }

    /// Fails calls in flight and waits for all tasks of the pool. The pool cannot be used afterwards.
    pub async fn close(&self) {
        self.0.owner.stop.cancel();
        self.0.owner.tasks.close();
        self.0.owner.tasks.wait().await;
    }
}

impl fmt::Debug for NodePool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodePool").field("nodes", &self.0.nodes.lock().len()).finish_non_exhaustive()
    }
}

/// The connection to one node. Cheap to clone.
#[derive(Clone)]
pub struct NodeConnection(Arc<Node>);

struct Node {
    address: Arc<str>,
    options: Arc<ConnectionOptions>,
    owner: Owner,
    state: Mutex<NodeState>,
    /// Grows while bulk data moves to or from the node.
    progress: Arc<AtomicU64>,
    tenant_streams: Mutex<TenantStreams>,
}

struct NodeState {
    circuit: Circuit,
    link: LinkState,
    /// The timeout of the next connection attempt.
    connect_timeout: Duration,
    /// When the node was last known to be reachable.
    reached: Option<Instant>,
    /// The last connection error.
    last_error: Option<String>,
    /// Whether the last attempt to connect was turned down, rather than running out of time or succeeding.
    refuses: bool,
    /// When the last attempt to connect failed, unless it succeeded.
    attempt_failed: Option<Instant>,
    /// The number of certificate renewals that are known to precede the connection.
    renewals: u64,
    /// The answer of another cluster's node, while that answer is the reason why the circuit is open.
    mismatch: Option<ServiceError>,
}

/// Whether this client can reach a node, from the most to the least likely.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reachability {
    /// The node is connected.
    Up,
    /// The node is not connected, but no connection attempt has failed or stalled.
    Untried,
    /// The node was reachable until recently, so its successor as leader is probably reachable too.
    Failed,
    /// The node was never reachable, or not recently. Other nodes may be able to reach it.
    Unreachable,
}

type Connected = Result<Arc<Link>, ConnectionError>;

enum LinkState {
    Down,
    Connecting(Connecting),
    Up(Arc<Link>),
}

#[derive(Clone)]
struct Connecting {
    since: Instant,
    connected: watch::Receiver<Option<Connected>>,
}

impl NodeConnection {
    fn new(address: Arc<str>, options: Arc<ConnectionOptions>, owner: Owner) -> Self {
        let state = NodeState {
            circuit: Circuit::new(),
            link: LinkState::Down,
            connect_timeout: options.connect_timeout,
            reached: None,
            last_error: None,
            refuses: false,
            attempt_failed: None,
            renewals: options.tls.renewals(),
            mismatch: None,
        };
        let (state, tenant_streams) = (Mutex::new(state), Mutex::default());
        Self(Arc::new(Node { address, options, owner, state, progress: Arc::default(), tenant_streams }))
    }

    /// Returns the address that was passed to [`NodePool::get`].
    #[must_use]
    pub fn address(&self) -> &Arc<str> {
        &self.0.address
    }

    /// Sends one request on the node's stream and waits for the response. Dropping the future cancels the call.
    ///
    /// The runtime that first called this node enforces `deadline`. `cluster` must be the same for all calls of a pool.
    /// `request` receives the cluster id for its header: `cluster`, or an empty string once the node has confirmed it
    /// on this stream.
    ///
    /// # Errors
    /// If the node returns an error or does not respond.
    pub async fn call(
        &self,
        cluster: &str,
        request: impl FnOnce(String) -> pipeline_call::Request,
        deadline: Instant,
    ) -> Result<pipeline_reply::Response, CallError> {
        Ok(self.call_latest(cluster, |cluster| request(cluster).into(), deadline).await?.into())
    }

    /// Like [`Self::call`], with the current message types; see [`crate::latest`].
    ///
    /// # Errors
    /// If the node returns an error or does not respond.
    pub async fn call_latest(
        &self,
        cluster: &str,
        request: impl FnOnce(String) -> wire::pipeline_call::Request,
        deadline: Instant,
    ) -> Result<wire::pipeline_reply::Response, CallFailure> {
        let link = self.link(deadline).await?;
        link.call(cluster, request, deadline.into(), None).await
    }

    /// A channel for calls that are not pipelined (admin, routes); it shares the connection.
    ///
    /// # Errors
    /// Why the node cannot be reached.
    pub async fn channel(&self, deadline: Instant) -> Result<Channel, ConnectionError> {
        Ok(self.link(deadline).await?.channel())
    }

    /// Returns whether the circuit breaker admits calls. Starts a probe if one is due, so that the client notices the
    /// recovery of a node that it no longer calls.
    #[must_use]
    pub fn is_available(&self) -> bool {
        self.reachability();
        !self.0.state.lock().circuit.is_open()
    }

    /// Returns the node's reachability, and starts a probe if one is due.
    pub(crate) fn reachability(&self) -> Reachability {
        let mut state = self.0.state.lock();
        let has_ended = state.note_end();
        if !state.circuit.is_open() {
            match &state.link {
                // A node that stops ends its streams in order, and may return at another IP address.
                LinkState::Up(_) if has_ended => return Reachability::Untried,
                LinkState::Up(_) => return Reachability::Up,
                LinkState::Connecting(connecting) if connecting.since.elapsed() >= FAST_CONNECT_TIMEOUT => {}
                LinkState::Down | LinkState::Connecting(_) => return Reachability::Untried,
            }
        } else if !self.0.owner.stop.is_cancelled() && state.circuit.admit(Instant::now()) == Admission::Probe {
            state.link = LinkState::Connecting(self.0.connect(None, state.connect_timeout));
        }
        let is_recent = state.reached.is_some_and(|reached| reached.elapsed() < FAILOVER_TIME);
        if is_recent { Reachability::Failed } else { Reachability::Unreachable }
    }

    /// Returns the last connection error, or `None` while the node is reachable.
    pub(crate) fn last_error(&self) -> Option<String> {
        self.0.state.lock().last_error.clone()
    }

    /// Whether the last attempt to connect was turned down.
    pub(crate) fn refuses(&self) -> bool {
        self.0.state.lock().refuses
    }

    /// Marks the node as unreachable, because a node of another cluster responds at its address.
    pub(crate) fn reject(&self, why: String, mismatch: ServiceError) {
        let mut state = self.0.state.lock();
        state.fail(Instant::now(), why);
        state.refuses = true;
        state.mismatch = Some(mismatch);
    }

    /// The `CLUSTER_MISMATCH` error, if the node is unavailable because it belongs to another cluster.
    pub(crate) fn mismatch(&self) -> Option<ServiceError> {
        self.0.state.lock().mismatch.clone()
    }

    /// The error for a watch, if the last attempt to connect failed because no trusted CA has signed the node's
    /// certificate.
    pub(crate) fn untrusted(&self) -> Option<ConnectionError> {
        ConnectionError::untrusted(self.0.address.clone(), &self.last_error()?)
    }

    /// Returns the number of calls in flight.
    #[must_use]
    pub fn pending(&self) -> usize {
        let first = if let LinkState::Up(link) = &self.0.state.lock().link { link.pending() } else { 0 };
        first + self.0.tenant_streams.lock().pending()
    }

    pub(crate) async fn link(&self, deadline: Instant) -> Connected {
        match self.0.acquire()? {
            Acquired::Up(link) => Ok(link),
            // Boxed, so that this rare path does not enlarge the future of every call.
            Acquired::Connecting(connecting) => Box::pin(self.connected(connecting, deadline)).await,
        }
    }

    async fn connected(&self, mut connecting: Connecting, deadline: Instant) -> Connected {
        let connected = timeout_at(deadline, connecting.connected.wait_for(Option::is_some)).await;
        match connected {
            Ok(Ok(result)) => result.clone().unwrap_or(Err(ConnectionError::Closed)),
            Ok(Err(_)) => Err(ConnectionError::Closed),
            Err(_) => Err(ConnectionError::TimedOut { address: self.0.address.clone(), sent: false }),
        }
    }
}

impl fmt::Debug for NodeConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeConnection").field("address", &self.0.address).finish_non_exhaustive()
    }
}

enum Acquired {
    Up(Arc<Link>),
    Connecting(Connecting),
}

impl NodeState {
    /// Returns whether the stream has ended, and opens the circuit if it has broken.
    fn note_end(&mut self) -> bool {
        let LinkState::Up(link) = &self.link else { return false };
        let Some(closed) = link.closed() else { return false };
        self.reached = Some(closed.at);
        if closed.failed {
            self.fail(closed.at, closed.why);
        }
        true
    }

    fn fail(&mut self, at: Instant, why: String) {
        self.circuit.failed(at, rand::random());
        self.link = LinkState::Down;
        self.last_error = Some(why);
        self.mismatch = None;
    }
}

impl Node {
    /// The open stream, or the attempt to open it; begins one where the circuit allows.
    fn acquire(self: &Arc<Self>) -> Result<Acquired, ConnectionError> {
        if self.owner.stop.is_cancelled() {
            return Err(ConnectionError::Closed);
        }
        let mut state = self.state.lock();
        let state = &mut *state;
        let mut channel = None;
        match &state.link {
            LinkState::Up(link) => match link.closed() {
                None if link.is_superseded() => channel = Some(link.channel()),
                None => return Ok(Acquired::Up(link.clone())),
                Some(_) => _ = state.note_end(),
            },
            LinkState::Connecting(_) if state.circuit.is_open() => return Err(self.open(WAIT_MIN)),
            LinkState::Connecting(connecting) => return Ok(Acquired::Connecting(connecting.clone())),
            LinkState::Down => {}
        }
        state.link = LinkState::Down;
        match state.circuit.admit(Instant::now()) {
            Admission::Go => {
                let connecting = self.connect(channel, state.connect_timeout);
                state.link = LinkState::Connecting(connecting.clone());
                Ok(Acquired::Connecting(connecting))
            }
            Admission::Probe => {
                state.link = LinkState::Connecting(self.connect(None, state.connect_timeout));
                Err(self.open(WAIT_MIN))
            }
            Admission::Refused { retry_after } => Err(self.open(retry_after)),
        }
    }

    fn open(&self, retry_after: Duration) -> ConnectionError {
        ConnectionError::CircuitOpen { address: self.address.clone(), retry_after }
    }

    /// Spawns the task that connects, notifies waiting callers, and reads responses until the stream ends. Given a
    /// `channel`, the task only opens a new stream.
    fn connect(self: &Arc<Self>, channel: Option<Channel>, limit: Duration) -> Connecting {
        let (sender, connected) = watch::channel(None);
        let address = self.address.clone();
        let options = self.options.clone();
        let progress = self.progress.clone();
        let node = Arc::downgrade(self);
        let stop = self.owner.stop.clone();
        self.owner.tasks.spawn(async move {
            let run = async {
                let began = Instant::now();
                let opened = match timeout(limit, open(&address, channel, &options, limit, progress)).await {
                    Ok(opened) => opened,
                    Err(_) => Err(explain_timeout(&address, limit)),
                };
                let (opened, reader) = match opened {
                    Ok((link, reader)) => (Ok(Arc::new(link)), Some(reader)),
                    Err(why) => (Err(why), None),
                };
                report(&node, &opened, began.elapsed());
                let connected = opened.map_err(|why| ConnectionError::Unreachable { address, why });
                // All callers may have stopped waiting.
                let _ = sender.send(Some(connected));
                drop(sender);
                if let Some(reader) = reader {
                    reader.run().await;
                }
            };
            tokio::select! {
                biased;
                _ = stop.run_until_cancelled(run) => {}
                never = options.credentials.keep_fresh() => match never {},
            }
        });
        Connecting { since: Instant::now(), connected }
    }
}

fn explain_timeout(address: &str, limit: Duration) -> String {
    kv_net::names::unanswered_lookup(address).unwrap_or_else(|| format!("no response within {}", words::limit(limit)))
}

fn report(node: &Weak<Node>, opened: &Result<Arc<Link>, String>, took: Duration) {
    let Some(node) = node.upgrade() else { return };
    let mut state = node.state.lock();
    state.attempt_failed = opened.is_err().then(Instant::now);
    state.refuses = opened.is_err() && took < REFUSAL_TIME_MAX.min(node.options.connect_timeout);
    match opened {
        Ok(link) => {
            state.circuit.succeeded();
            state.connect_timeout = node.options.connect_timeout;
            state.link = LinkState::Up(link.clone());
            (state.reached, state.last_error) = (Some(Instant::now()), None);
            state.mismatch = None;
        }
        Err(why) => {
            tracing::debug!(address = %node.address, why, "node is not reachable");
            state.connect_timeout = next_setup_timeout(state.connect_timeout, took);
            state.fail(Instant::now(), why.clone());
        }
    }
}

async fn open(
    address: &Arc<str>,
    channel: Option<Channel>,
    options: &ConnectionOptions,
    limit: Duration,
    progress: Arc<AtomicU64>,
) -> Result<(Link, Reader), String> {
    let channel = match channel {
        Some(channel) => channel,
        None => new_channel(address, options, limit, &progress).await?,
    };
    let opened = Link::open(address.clone(), channel, options, progress).await;
    opened.map_err(|status| if speaks_otherwise(&status) { NOT_GRPC.to_owned() } else { describe(&status) })
}

async fn new_channel(
    address: &Arc<str>,
    options: &ConnectionOptions,
    limit: Duration,
    progress: &Arc<AtomicU64>,
) -> Result<Channel, String> {
    let pings = Pings { every: options.keepalive_interval, timeout: options.keepalive_timeout, while_idle: true };
    let user_agent = options.user_agent.as_str();
    if options.credentials.is_set() && !options.tls.is_set() && !is_here(address) {
        return Err(CREDENTIALS_WITHOUT_TLS.to_owned());
    }
    let settings = Settings {
        within: Some(limit),
        pings: Some(pings),
        user_agent,
        tls: Some(&options.tls),
        progress: Some(progress),
        independent_streams: options.independent_streams,
    };
    dial(address, settings).await.map_err(|error| error.to_string())
}

/// Returns whether an address is a loopback address or `localhost`.
#[must_use]
pub fn is_here(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host.trim_matches(['[', ']']));
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// The error for a server that does not speak HTTP/2, most likely a node's HTTP port.
const NOT_GRPC: &str = "the server does not speak gRPC; use the node's gRPC port, not its HTTP port";

/// Returns whether the server sent an invalid HTTP/2 frame length, as a text protocol would.
fn speaks_otherwise(status: &Status) -> bool {
    let causes = std::iter::successors(std::error::Error::source(status), |error| error.source());
    let reasons = causes.filter_map(|error| error.downcast_ref::<h2::Error>()?.reason());
    reasons.into_iter().any(|reason| reason == h2::Reason::FRAME_SIZE_ERROR)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::pipeline::tests::ended;

    #[tokio::test]
    async fn a_node_that_has_ended_its_stream_is_not_connected_but_may_be_called() {
        let pool = NodePool::new(ConnectionOptions::default());
        let node = pool.get("nowhere:7001");
        node.0.state.lock().link = LinkState::Up(Arc::new(ended()));
        assert_eq!((node.reachability(), node.is_available()), (Reachability::Untried, true));
    }
}
