//! Connection limits. Clients share `connections_max` permits. Other nodes have a separate pool, so that no number of
//! clients can partition the cluster.
//!
//! Only the first request shows whether a connection belongs to a node. A connection beyond the client limit is
//! therefore accepted briefly as an *overflow* connection, on which a client gets `OVERLOADED`. Overflow connections
//! are few, and a new one evicts the oldest. A node identifies itself as soon as it connects, so reconnecting clients
//! cannot crowd it out.
//!
//! Administrators need no client permit either. An overflow connection serves health checks, logins and the
//! administrative calls. One that kvctl opened, or that has an operator's certificate, moves to a small *reserve* where
//! it serves all calls. The reserve cannot be used up, because a new member evicts the oldest. It grants no permission.
//!
//! Not here: sockets and handshakes (`connections`).

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use axum::extract::Request;
use axum::http::header::USER_AGENT;
use axum::middleware::Next;
use axum::response::Response;
use kv_net::tls::authority::Holder;
use kv_net::tls::validity::Validity;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::errors;

/// Maximum number of overflow connections. It exceeds the number of nodes that connect at the same time.
const OVERFLOW_MAX: usize = 64;

/// Maximum number of evicted connections that are still open. A burst of new connections could outrun the tasks that
/// close them.
const CLOSING_MAX: usize = 8;

const CAPACITY_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Path prefix of the RPCs that only nodes call.
const NODE_RPC_PREFIX: &str = "/kv.raft.v1.";

/// The `User-Agent` by which a node identifies itself in RPCs that clients also call.
pub const NODE_AGENT: &str = concat!("kv-node/", env!("CARGO_PKG_VERSION"));
const NODE_AGENTS: &[u8] = b"kv-node/";
const KVCTL_AGENTS: &[u8] = b"kvctl/";

/// Path prefixes of the RPCs that an overflow connection serves.
const ADMINISTRATIVE_RPC_PREFIXES: [&str; 3] = ["/kv.admin.v1.", "/kv.access.v1.", "/grpc.health.v1."];

/// The connection permits of a node.
pub struct ConnectionLimiter {
    clients: Arc<AtomicU32>,
    clients_max: AtomicU32,
    nodes: Arc<Semaphore>,
    reserve: Arc<Reserve>,
    /// The overflow connections, oldest first.
    overflow: Mutex<VecDeque<Weak<ConnectionPermit>>>,
    /// A permit for each open overflow connection, including evicted ones.
    overflow_files: Arc<Semaphore>,
}

/// The connections of administrators beyond the client limit.
#[derive(Debug)]
struct Reserve {
    capacity: usize,
    /// Oldest first.
    members: Mutex<VecDeque<Weak<ConnectionPermit>>>,
}

/// Counts as a client connection until dropped.
#[derive(Debug)]
struct ClientPermit(Arc<AtomicU32>);

impl Drop for ClientPermit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The remote end of a connection.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The connection's permit.
    pub permit: Arc<ConnectionPermit>,
    /// The remote address.
    pub address: SocketAddr,
    /// Whether the connection uses TLS.
    pub is_secured: bool,
    /// The identity in the peer's verified certificate.
    pub proven: Option<Holder>,
    /// When that certificate ends.
    pub validity: Validity,
    /// Whether the peer needs a certificate to count as a node.
    pub is_asked: bool,
}

impl Peer {
    /// Returns whether limits treat a request as another node's. Where no certificate is required, any client can claim
    /// that, so the result must grant no permission and nothing unbounded.
    #[must_use]
    pub fn counts_as_node<B>(&self, request: &Request<B>) -> bool {
        if self.is_asked { self.proven == Some(Holder::Node) } else { is_of_node(request) }
    }

    /// Returns a nonzero hash that identifies the connection in the memory account.
    #[must_use]
    #[inline]
    pub fn client(&self) -> u32 {
        let host = match self.address.ip() {
            std::net::IpAddr::V4(ip) => ip.to_bits(),
            std::net::IpAddr::V6(ip) => ip.to_bits() as u32,
        };
        (host.wrapping_mul(0x9e37_79b1) ^ u32::from(self.address.port())).max(1)
    }

    /// Returns whether the connection crosses the network in plaintext.
    #[must_use]
    pub fn is_remote_plaintext(peer: Option<&Self>) -> bool {
        peer.is_some_and(|peer| !peer.is_secured && !peer.address.ip().is_loopback())
    }

    /// Returns the peer's IP address.
    #[must_use]
    pub fn ip(peer: Option<&Self>) -> Option<std::net::IpAddr> {
        peer.map(|peer| peer.address.ip())
    }

    /// Returns the peer's IP address for the audit log, or an empty string if it is unknown.
    #[must_use]
    pub fn origin(peer: Option<&Self>) -> String {
        peer.map(|peer| peer.address.ip().to_string()).unwrap_or_default()
    }
}

/// One connection's share of the limits, held for its lifetime.
#[derive(Debug)]
pub struct ConnectionPermit {
    held: Mutex<PermitKind>,
    /// Whether the connection's requests are served. Its first request decides.
    is_served: OnceLock<bool>,
    nodes: Arc<Semaphore>,
    reserve: Arc<Reserve>,
    /// Set only if the connection began as an overflow connection.
    evicted: Option<CancellationToken>,
}

#[derive(Debug)]
enum PermitKind {
    Client {
        _permit: ClientPermit,
    },
    Node {
        _permit: OwnedSemaphorePermit,
    },
    /// A member of the reserve for administrators.
    Reserved,
    /// An overflow connection: the client pool was exhausted.
    Overflow {
        _file: Option<OwnedSemaphorePermit>,
    },
}

impl ConnectionLimiter {
    /// Creates a limiter with the given numbers of client, node and administrator connections.
    #[must_use]
    pub fn new(clients: u32, nodes: u32, administrators: u32) -> Self {
        Self {
            clients: Arc::default(),
            clients_max: AtomicU32::new(clients),
            nodes: Arc::new(Semaphore::new((nodes as usize).min(Semaphore::MAX_PERMITS))),
            reserve: Arc::new(Reserve { capacity: administrators as usize, members: Mutex::default() }),
            overflow: Mutex::default(),
            overflow_files: Arc::new(Semaphore::new(OVERFLOW_MAX + CLOSING_MAX)),
        }
    }

    /// Changes the client limit. Lowering it closes no connection.
    pub fn set_clients_max(&self, clients: u32) {
        self.clients_max.store(clients, Ordering::Relaxed);
    }

    /// Returns the number of connections that count toward the client limit.
    #[must_use]
    pub fn clients(&self) -> u32 {
        self.clients.load(Ordering::Relaxed)
    }

    /// Waits until another connection can be accepted without using the file descriptors that the log and the tables
    /// need.
    pub async fn await_capacity(&self) {
        while self.clients() >= self.clients_max.load(Ordering::Relaxed) && self.overflow_files.available_permits() == 0
        {
            tokio::time::sleep(CAPACITY_POLL_INTERVAL).await;
        }
    }

    /// Returns a permit for a newly accepted connection, which is an overflow permit if the client pool is exhausted.
    #[must_use]
    pub fn take(&self) -> Arc<ConnectionPermit> {
        let add = |open: u32| (open < self.clients_max.load(Ordering::Relaxed)).then(|| open + 1);
        let held = match self.clients.try_update(Ordering::Relaxed, Ordering::Relaxed, add) {
            Ok(_) => PermitKind::Client { _permit: ClientPermit(Arc::clone(&self.clients)) },
            Err(_) => PermitKind::Overflow { _file: Arc::clone(&self.overflow_files).try_acquire_owned().ok() },
        };
        let is_overflow = matches!(held, PermitKind::Overflow { .. });
        let permit = ConnectionPermit {
            held: Mutex::new(held),
            is_served: OnceLock::new(),
            nodes: Arc::clone(&self.nodes),
            reserve: Arc::clone(&self.reserve),
            evicted: is_overflow.then(CancellationToken::new),
        };
        let permit = Arc::new(permit);
        if is_overflow {
            self.wait(&permit);
        }
        permit
    }

    fn wait(&self, permit: &Arc<ConnectionPermit>) {
        let mut overflow = self.overflow.lock();
        overflow.retain(|other| other.upgrade().is_some_and(|other| other.is_overflow()));
        overflow.push_back(Arc::downgrade(permit));
        if overflow.len() > OVERFLOW_MAX {
            overflow
                .pop_front()
                .and_then(|longest| longest.upgrade())
                .iter()
                .for_each(|longest| longest.evict_if_overflow());
        }
    }
}

impl ConnectionPermit {
    /// Returns whether the connection exceeds the client limit and has not been identified as a node's or an
    /// administrator's.
    #[must_use]
    pub fn is_overflow(&self) -> bool {
        matches!(*self.held.lock(), PermitKind::Overflow { .. })
    }

    /// Evicts the connection if it is still an overflow connection.
    pub fn evict_if_overflow(&self) {
        let held = self.held.lock();
        if matches!(*held, PermitKind::Overflow { .. }) {
            self.evicted.iter().for_each(CancellationToken::cancel);
        }
    }

    /// Returns the token that is cancelled on eviction, unless the connection was within the limit from the start.
    #[must_use]
    pub fn evicted(&self) -> Option<&CancellationToken> {
        self.evicted.as_ref()
    }

    fn is_evicted(&self) -> bool {
        self.evicted().is_some_and(CancellationToken::is_cancelled)
    }

    /// Returns whether the connection is served. On the first request, a node's connection moves to the node pool.
    fn serves(&self, is_of_node: impl FnOnce() -> bool) -> bool {
        *self.is_served.get_or_init(|| {
            let permit = is_of_node().then(|| Arc::clone(&self.nodes).try_acquire_owned().ok()).flatten();
            let mut held = self.held.lock();
            if let Some(_permit) = permit.filter(|_| !self.is_evicted()) {
                *held = PermitKind::Node { _permit };
            }
            !matches!(*held, PermitKind::Overflow { .. })
        })
    }

    /// Moves an overflow connection to the reserve. Returns false if it was evicted.
    fn join_reserve(self: &Arc<Self>) -> bool {
        let mut members = self.reserve.members.lock();
        let mut held = self.held.lock();
        if matches!(*held, PermitKind::Overflow { .. }) && !self.is_evicted() {
            *held = PermitKind::Reserved;
            members.retain(|member| member.strong_count() > 0);
            members.push_back(Arc::downgrade(self));
            if members.len() > self.reserve.capacity
                && let Some(oldest) = members.pop_front().and_then(|oldest| oldest.upgrade())
            {
                oldest.evicted.iter().for_each(CancellationToken::cancel);
            }
        }
        !self.is_evicted()
    }
}

/// Rejects a request on a connection beyond the limit.
pub fn check(request: &Request) -> Result<(), Status> {
    let peer = request.extensions().get::<Peer>();
    let serves = peer.is_none_or(|peer| {
        peer.permit.serves(|| peer.counts_as_node(request))
            || (is_of_administrator(peer.proven.as_ref(), request) && peer.permit.join_reserve())
            || ADMINISTRATIVE_RPC_PREFIXES.iter().any(|prefix| request.uri().path().starts_with(prefix))
    });
    if serves { Ok(()) } else { Err(errors::overloaded("connections_max").into()) }
}

/// [`check`] as middleware.
pub(crate) async fn admit(request: Request, next: Next) -> Response {
    match check(&request) {
        Ok(()) => next.run(request).await,
        Err(status) => status.into_http(),
    }
}

fn is_of_node<B>(request: &Request<B>) -> bool {
    let agent = request.headers().get(USER_AGENT);
    request.uri().path().starts_with(NODE_RPC_PREFIX)
        || agent.is_some_and(|agent| agent.as_bytes().starts_with(NODE_AGENTS))
}

fn is_of_administrator(proven: Option<&Holder>, request: &Request) -> bool {
    let agent = request.headers().get(USER_AGENT);
    proven == Some(&Holder::Operator) || agent.is_some_and(|agent| agent.as_bytes().starts_with(KVCTL_AGENTS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_and_clients_have_separate_connection_limits() {
        let limits = ConnectionLimiter::new(1, 2, 0);
        let node = limits.take();
        assert!(node.serves(|| true));
        let client = limits.take();
        assert!(!client.is_overflow() && client.serves(|| false), "the node gave the place back");
        let (surplus, late_node) = (limits.take(), limits.take());
        assert!(surplus.is_overflow() && !surplus.serves(|| false));
        assert!(!surplus.serves(|| true), "the first request tells");
        assert!(late_node.is_overflow() && late_node.serves(|| true) && !late_node.is_overflow());
        assert!(!limits.take().serves(|| true), "nodes have so many places and no more");
        drop(client);
        assert!(limits.take().serves(|| false));
    }

    #[test]
    fn surplus_clients_evict_each_other_but_no_identified_node() {
        let limits = ConnectionLimiter::new(0, 1, 0);
        let node = limits.take();
        assert!(node.serves(|| true));
        let clients: Vec<_> = (0..OVERFLOW_MAX * 2).map(|_| limits.take()).collect();
        let evicted = |clients: &[Arc<ConnectionPermit>]| clients.iter().filter(|permit| permit.is_evicted()).count();
        assert_eq!((evicted(&clients[..OVERFLOW_MAX]), evicted(&clients[OVERFLOW_MAX..])), (OVERFLOW_MAX, 0));
        assert!(!node.is_evicted());
    }

    #[test]
    fn leaked_connections_cannot_use_up_the_reserve() {
        let limits = ConnectionLimiter::new(0, 0, 2);
        let members: Vec<_> = (0..3).map(|_| limits.take()).collect();
        assert!(members.iter().all(ConnectionPermit::join_reserve));
        let _clients: Vec<_> = (0..OVERFLOW_MAX * 2).map(|_| limits.take()).collect();
        assert_eq!(members.iter().map(|member| member.is_evicted()).collect::<Vec<_>>(), [true, false, false]);
        assert!(members[1].join_reserve() && !members[2].is_evicted(), "further requests take no further permit");
    }

    #[test]
    fn a_changed_limit_applies_to_new_connections() {
        let limits = ConnectionLimiter::new(1, 0, 0);
        let first = limits.take();
        limits.set_clients_max(2);
        let second = limits.take();
        limits.set_clients_max(1);
        assert!(!second.is_overflow() && limits.clients() == 2);
        drop(first);
        assert!(limits.take().is_overflow());
        drop(second);
        assert!(!limits.take().is_overflow());
    }

    #[tokio::test]
    async fn there_is_no_room_until_an_evicted_connection_has_closed() {
        let limits = ConnectionLimiter::new(0, 1, 0);
        let mut clients: Vec<_> = (0..OVERFLOW_MAX + CLOSING_MAX).map(|_| limits.take()).collect();
        let mut room = std::pin::pin!(limits.await_capacity());
        assert!(futures::poll!(&mut room).is_pending());
        assert!(clients.remove(0).is_evicted());
        room.await;
    }

    #[test]
    fn a_node_is_recognised_by_its_request_path_or_user_agent() {
        let request = |path: &str, agent: &str| {
            Request::builder().uri(path).header(USER_AGENT, agent).body(axum::body::Body::empty()).unwrap()
        };
        assert!(is_of_node(&request("/kv.raft.v1.TransportService/Exchange", "tonic/0.14")));
        assert!(is_of_node(&request("/kv.v1.KvService/Pipeline", &format!("{NODE_AGENT} tonic/0.14"))));
        assert!(!is_of_node(&request("/kv.v1.KvService/Pipeline", "tonic/0.14")));
    }
}
