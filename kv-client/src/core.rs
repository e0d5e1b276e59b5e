//! What all handles of one client share: options, the connection pool, the cluster's id, the retry budget.
//!
//! Invariants: once the cluster's id is known, an answer of another cluster is an error.
//!
//! Not here: anything about one keyspace (keyspace).

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use kv_proto::errors::ServiceError;
use kv_proto::limits::TIMEOUT_MS_MAX;
use kv_proto::pb::v1 as pb;
use tokio::time::Instant;

use crate::budget::Budget;
use crate::connection::NodePool;
use crate::routes::Routes;
use crate::session::Lane;

/// Most time kept for an answer on its way: also between busy machines it takes less.
const WAY_BACK: Duration = Duration::from_millis(50);

/// Time limits of requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// Of a whole request, unless it says otherwise.
    pub(crate) request: Duration,
    /// Of one attempt: a node that neither answers nor breaks the connection costs this.
    pub(crate) attempt: Duration,
}

/// Shared by all handles.
pub(crate) struct Core {
    pub(crate) pool: NodePool,
    pub(crate) timeouts: Timeouts,
    pub(crate) budget: Budget,
    /// Of writes over several shards.
    pub(crate) lane: Arc<Lane>,
    endpoints: Vec<Arc<str>>,
    /// Position in `endpoints` of the one that answered last.
    answered: AtomicUsize,
    /// Of whichever keyspace: one that has no routes yet asks their nodes too.
    pub(crate) last_routes: ArcSwapOption<Routes>,
    cluster: OnceLock<Arc<str>>,
    /// The highest timestamp that a node told: what is written from then on gets a later one, in whatever shard.
    seen: AtomicU64,
}

impl Core {
    pub(crate) fn new(pool: NodePool, endpoints: Vec<Arc<str>>, timeouts: Timeouts, cluster: Option<Arc<str>>) -> Self {
        let cluster = cluster.map_or_else(OnceLock::new, OnceLock::from);
        let (budget, lane, answered) = (Budget::new(), Lane::new(), AtomicUsize::new(0));
        let last_routes = ArcSwapOption::empty();
        Self { pool, timeouts, budget, lane, endpoints, answered, last_routes, cluster, seen: AtomicU64::new(0) }
    }

    /// Whom to ask for what any node knows: live nodes first, beginning with the one that answered last.
    pub(crate) fn addresses(&self, routes: Option<&Routes>) -> Vec<Arc<str>> {
        let first = self.answered.load(Ordering::Relaxed);
        let endpoints = self.endpoints.iter().cycle().skip(first).take(self.endpoints.len());
        let mut addresses: Vec<Arc<str>> = vec![];
        for address in endpoints.chain(routes.into_iter().flat_map(Routes::addresses)) {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        addresses.sort_by_key(|address| !self.pool.get(address).is_available());
        addresses
    }

    /// Remembers who answered.
    pub(crate) fn answered(&self, address: &str) {
        if let Some(position) = self.endpoints.iter().position(|endpoint| **endpoint == *address) {
            self.answered.store(position, Ordering::Relaxed);
        }
    }

    /// Notes up to where an answer shows what was committed.
    pub(crate) fn note_seen(&self, timestamp: u64) {
        // Most answers are of shards that others have written to since.
        if timestamp > self.seen.load(Ordering::Relaxed) {
            self.seen.fetch_max(timestamp, Ordering::Relaxed);
        }
    }

    /// See [`Core::note_seen`].
    pub(crate) fn seen(&self) -> u64 {
        self.seen.load(Ordering::Relaxed)
    }

    pub(crate) fn endpoints(&self) -> &[Arc<str>] {
        &self.endpoints
    }

    /// The cluster's id, once a node has told it.
    pub(crate) fn cluster(&self) -> Option<&Arc<str>> {
        self.cluster.get()
    }

    /// The same as requests name it.
    pub(crate) fn cluster_name(&self) -> &str {
        self.cluster.get().map_or("", |cluster| cluster)
    }

    pub(crate) fn check_cluster(&self, theirs: &str) -> Result<(), ServiceError> {
        if theirs.is_empty() {
            return Ok(());
        }
        let ours = self.cluster.get_or_init(|| Arc::from(theirs));
        if **ours == *theirs {
            return Ok(());
        }
        // As that node would have answered: it is of one cluster, this client of another.
        Err(ServiceError::ClusterMismatch { ours: theirs.to_owned(), theirs: ours.to_string() })
    }
}

/// Header of a request to this cluster that waits until `deadline`. The node is told a little less, so that it says what it waited for
/// before this client gives it up.
pub(crate) fn header(cluster_id: String, deadline: Instant) -> pb::RequestHeader {
    let left = deadline.saturating_duration_since(Instant::now());
    let told = left.saturating_sub((left / 10).min(WAY_BACK)).as_millis();
    pb::RequestHeader {
        cluster_id,
        timeout_ms: u32::try_from(told).unwrap_or(u32::MAX).clamp(1, TIMEOUT_MS_MAX),
        wrong_node: pb::WrongNode::Redirect.into(),
        ..pb::RequestHeader::default()
    }
}
