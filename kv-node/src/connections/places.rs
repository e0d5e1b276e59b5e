//! Connection limits. Clients share `connections_max` permits. Other nodes have a separate pool, so that no number of
//! clients can partition the cluster.
//!
//! Only the first request shows whether a connection belongs to a node. A connection beyond the client limit is
//! therefore accepted briefly as an *overflow* connection, on which a client gets `OVERLOADED`. Overflow connections
//! are few, and a new one evicts the oldest. A node identifies itself as soon as it connects, so reconnecting clients
//! cannot crowd it out.
//!
//! Not here: sockets and handshakes (`connections`).

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use axum::extract::Request;
use axum::http::header::USER_AGENT;
use axum::middleware::Next;
use axum::response::Response;
use kv_net::tls::authority::Holder;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::errors;

/// Maximum number of overflow connections. It exceeds the number of nodes that connect at the same time.
const LATE_MAX: usize = 64;

/// Maximum number of evicted connections that are still open. A burst of new connections could outrun the tasks that
/// close them.
const CLOSING_MAX: usize = 8;

const ROOM_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Path prefix of the RPCs that only nodes call.
const NODES_ASK: &str = "/kv.raft.v1.";

/// The `User-Agent` by which a node identifies itself in RPCs that clients also call.
pub const NODE_AGENT: &str = concat!("kv-node/", env!("CARGO_PKG_VERSION"));
const NODE_AGENTS: &[u8] = b"kv-node/";

/// The connection permits of a node.
pub struct Places {
    clients: Arc<Semaphore>,
    nodes: Arc<Semaphore>,
    late: Mutex<VecDeque<Weak<Place>>>,
    /// File descriptors for overflow connections.
    late_files: Arc<Semaphore>,
}

/// The remote end of a connection.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The connection's permit.
    pub place: Arc<Place>,
    /// The remote address.
    pub address: SocketAddr,
    /// Whether the connection uses TLS.
    pub is_secured: bool,
    /// The identity in the peer's verified certificate.
    pub proven: Option<Holder>,
    /// Whether the peer needs a certificate to count as a node.
    pub is_asked: bool,
}

impl Peer {
    /// Returns whether the connection crosses the network in plaintext.
    #[must_use]
    pub fn is_overheard(peer: Option<&Self>) -> bool {
        peer.is_some_and(|peer| !peer.is_secured && !peer.address.ip().is_loopback())
    }

    /// Returns the peer's IP address for the audit log, or an empty string if it is unknown.
    #[must_use]
    pub fn origin(peer: Option<&Self>) -> String {
        peer.map(|peer| peer.address.ip().to_string()).unwrap_or_default()
    }
}

/// One connection's share of the limits, held for its lifetime.
#[derive(Debug)]
pub struct Place {
    held: Mutex<Held>,
    /// Whether the connection's requests are served. Its first request decides.
    is_served: OnceLock<bool>,
    nodes: Arc<Semaphore>,
    over: CancellationToken,
}

#[derive(Debug)]
enum Held {
    /// A permit from the client pool or the node pool.
    Own { _permit: OwnedSemaphorePermit },
    /// An overflow connection: the client pool was exhausted.
    Late { _file: Option<OwnedSemaphorePermit> },
}

impl Places {
    /// Creates a limiter with the given numbers of client and node connections.
    #[must_use]
    pub fn new(clients: u32, nodes: u32) -> Self {
        let places =
            |count| Arc::new(Semaphore::new(usize::try_from(count).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS)));
        let late_files = Arc::new(Semaphore::new(LATE_MAX + CLOSING_MAX));
        Self { clients: places(clients), nodes: places(nodes), late: Mutex::default(), late_files }
    }

    /// Waits until another connection can be accepted without using the file descriptors that the log and the tables need.
    pub async fn await_room(&self) {
        while self.clients.available_permits() == 0 && self.late_files.available_permits() == 0 {
            tokio::time::sleep(ROOM_POLL_INTERVAL).await;
        }
    }

    /// Returns a permit for a newly accepted connection, which is an overflow permit if the client pool is exhausted.
    #[must_use]
    pub fn take(&self) -> Arc<Place> {
        let held = match Arc::clone(&self.clients).try_acquire_owned() {
            Ok(_permit) => Held::Own { _permit },
            Err(_) => Held::Late { _file: Arc::clone(&self.late_files).try_acquire_owned().ok() },
        };
        let is_late = matches!(held, Held::Late { .. });
        let place = Place {
            held: Mutex::new(held),
            is_served: OnceLock::new(),
            nodes: Arc::clone(&self.nodes),
            over: CancellationToken::new(),
        };
        let place = Arc::new(place);
        if is_late {
            self.wait(&place);
        }
        place
    }

    fn wait(&self, place: &Arc<Place>) {
        let mut late = self.late.lock();
        late.retain(|other| other.upgrade().is_some_and(|other| other.is_late()));
        late.push_back(Arc::downgrade(place));
        if late.len() > LATE_MAX {
            late.pop_front().and_then(|longest| longest.upgrade()).iter().for_each(|longest| longest.end_if_late());
        }
    }
}

impl Place {
    /// Returns whether the connection exceeds the client limit and has not been identified as a node's.
    #[must_use]
    pub fn is_late(&self) -> bool {
        matches!(*self.held.lock(), Held::Late { .. })
    }

    /// Evicts the connection if it is still an overflow connection.
    pub fn end_if_late(&self) {
        let held = self.held.lock();
        if matches!(*held, Held::Late { .. }) {
            self.over.cancel();
        }
    }

    /// Returns the token that is cancelled on eviction.
    #[must_use]
    pub fn over(&self) -> &CancellationToken {
        &self.over
    }

    /// Returns whether the connection is served. On the first request, a node's connection moves to the node pool.
    fn serves(&self, is_of_node: impl FnOnce() -> bool) -> bool {
        *self.is_served.get_or_init(|| {
            let place = is_of_node().then(|| Arc::clone(&self.nodes).try_acquire_owned().ok()).flatten();
            let mut held = self.held.lock();
            if let Some(_permit) = place.filter(|_| !self.over.is_cancelled()) {
                *held = Held::Own { _permit };
            }
            matches!(*held, Held::Own { .. })
        })
    }
}

/// Middleware that rejects the requests of connections beyond the limit.
pub async fn admit(request: Request, next: Next) -> Response {
    let peer = request.extensions().get::<Peer>();
    let serves = peer.is_none_or(|peer| {
        peer.place.serves(|| if peer.is_asked { peer.proven == Some(Holder::Node) } else { is_of_node(&request) })
    });
    if serves { next.run(request).await } else { Status::from(errors::overloaded("connections_max")).into_http() }
}

fn is_of_node(request: &Request) -> bool {
    let agent = request.headers().get(USER_AGENT);
    request.uri().path().starts_with(NODES_ASK) || agent.is_some_and(|agent| agent.as_bytes().starts_with(NODE_AGENTS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_take_no_places_of_clients_and_clients_none_of_nodes() {
        let places = Places::new(1, 2);
        let node = places.take();
        assert!(node.serves(|| true));
        let client = places.take();
        assert!(!client.is_late() && client.serves(|| false), "the node gave the place back");
        let (surplus, late_node) = (places.take(), places.take());
        assert!(surplus.is_late() && !surplus.serves(|| false));
        assert!(!surplus.serves(|| true), "the first request tells");
        assert!(late_node.is_late() && late_node.serves(|| true) && !late_node.is_late());
        assert!(!places.take().serves(|| true), "nodes have so many places and no more");
        drop(client);
        assert!(places.take().serves(|| false));
    }

    #[test]
    fn clients_that_come_again_and_again_push_each_other_out_and_no_node_that_spoke() {
        let places = Places::new(0, 1);
        let node = places.take();
        assert!(node.serves(|| true));
        let clients: Vec<_> = (0..LATE_MAX * 2).map(|_| places.take()).collect();
        let over = |clients: &[Arc<Place>]| clients.iter().filter(|place| place.over().is_cancelled()).count();
        assert_eq!((over(&clients[..LATE_MAX]), over(&clients[LATE_MAX..])), (LATE_MAX, 0));
        assert!(!node.over().is_cancelled());
    }

    #[tokio::test]
    async fn there_is_no_room_until_a_connection_that_was_pushed_out_has_closed() {
        let places = Places::new(0, 1);
        let mut clients: Vec<_> = (0..LATE_MAX + CLOSING_MAX).map(|_| places.take()).collect();
        let mut room = std::pin::pin!(places.await_room());
        assert!(futures::poll!(&mut room).is_pending());
        assert!(clients.remove(0).over().is_cancelled());
        room.await;
    }

    #[test]
    fn a_node_is_known_by_what_it_asks_or_by_its_name() {
        let request = |path: &str, agent: &str| {
            Request::builder().uri(path).header(USER_AGENT, agent).body(axum::body::Body::empty()).unwrap()
        };
        assert!(is_of_node(&request("/kv.raft.v1.TransportService/Exchange", "tonic/0.14")));
        assert!(is_of_node(&request("/kv.v1.KvService/Pipeline", &format!("{NODE_AGENT} tonic/0.14"))));
        assert!(!is_of_node(&request("/kv.v1.KvService/Pipeline", "tonic/0.14")));
    }
}
