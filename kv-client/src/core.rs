//! State that all handles of one client share: timeouts, the connection pool, the cluster id and the retry budget.
//!
//! Invariants: once the cluster id is known, a response from another cluster is an error.
//!
//! Not here: the state of one keyspace (`scope`).

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use kv_proto::errors::ServiceError;
use kv_proto::limits::TIMEOUT_MS_MAX;
use kv_proto::pb::v1 as pb;
use tokio::time::Instant;

use crate::budget::Budget;
use crate::connection::{NodePool, WatchStreams};
use crate::routes::Routes;
use crate::session::WriteSequencer;

/// The largest part of a timeout that is reserved for the response to travel back, enough even for busy machines.
const RESPONSE_MARGIN: Duration = Duration::from_millis(50);

/// Time limits of requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// The default timeout of a request, including retries.
    pub(crate) request: Duration,
    /// The timeout of one attempt, which bounds the wait for a hung node.
    pub(crate) attempt: Duration,
}

/// The state that all handles of one client share.
pub(crate) struct Core {
    pub(crate) pool: NodePool,
    pub(crate) watch_streams: WatchStreams,
    pub(crate) timeouts: Timeouts,
    pub(crate) budget: Budget,
    /// Numbers cross-shard writes.
    pub(crate) sequencer: Arc<WriteSequencer>,
    endpoints: Vec<Arc<str>>,
    /// Position in `endpoints` of the one that answered last.
    answered: AtomicUsize,
    /// The latest routes of any keyspace. Their nodes serve as extra endpoints for a keyspace without routes.
    pub(crate) last_routes: ArcSwapOption<Routes>,
    cluster: OnceLock<Arc<str>>,
    /// The highest timestamp in any response. Later writes get higher timestamps in every shard, which preserves
    /// causality.
    seen: AtomicU64,
}

impl Core {
    pub(crate) fn new(pool: NodePool, endpoints: Vec<Arc<str>>, timeouts: Timeouts, cluster: Option<Arc<str>>) -> Self {
        let cluster = cluster.map_or_else(OnceLock::new, OnceLock::from);
        Self {
            pool,
            watch_streams: WatchStreams::default(),
            timeouts,
            budget: Budget::new(),
            sequencer: WriteSequencer::new(),
            endpoints,
            answered: AtomicUsize::new(0),
            last_routes: ArcSwapOption::empty(),
            cluster,
            seen: AtomicU64::new(0),
        }
    }

    /// Returns the addresses for a request that any node can serve: connected nodes first and unreachable ones last,
    /// starting with the last that responded.
    pub(crate) fn addresses(&self, routes: Option<&Routes>) -> Vec<Arc<str>> {
        let first = self.answered.load(Ordering::Relaxed);
        let endpoints = self.endpoints.iter().cycle().skip(first).take(self.endpoints.len());
        let mut addresses: Vec<Arc<str>> = vec![];
        for address in endpoints.chain(routes.into_iter().flat_map(Routes::addresses)) {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        addresses.sort_by_cached_key(|address| self.pool.get(address).reachability());
        addresses
    }

    /// Records the endpoint that responded.
    pub(crate) fn answered(&self, address: &str) {
        if let Some(position) = self.endpoints.iter().position(|endpoint| **endpoint == *address) {
            self.answered.store(position, Ordering::Relaxed);
        }
    }

    /// Records the timestamp of a response.
    pub(crate) fn note_seen(&self, timestamp: u64) {
        // Most responses do not raise the maximum, so avoid the atomic write.
        if timestamp > self.seen.load(Ordering::Relaxed) {
            self.seen.fetch_max(timestamp, Ordering::Relaxed);
        }
    }

    /// Returns the highest timestamp in any response.
    pub(crate) fn seen(&self) -> u64 {
        self.seen.load(Ordering::Relaxed)
    }

    pub(crate) fn endpoints(&self) -> &[Arc<str>] {
        &self.endpoints
    }

    /// Returns the cluster id, once it is known.
    pub(crate) fn cluster(&self) -> Option<&Arc<str>> {
        self.cluster.get()
    }

    /// Returns the cluster id for a request header; empty while unknown.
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
        // The fields are from the node's point of view.
        Err(ServiceError::ClusterMismatch { ours: theirs.to_owned(), theirs: ours.to_string() })
    }
}

/// Builds a request header. The node's timeout ends shortly before `deadline`, so that its error, which names the
/// cause, arrives in time.
pub(crate) fn header(cluster_id: String, deadline: Instant) -> pb::RequestHeader {
    let left = deadline.saturating_duration_since(Instant::now());
    let received = left.saturating_sub((left / 10).min(RESPONSE_MARGIN)).as_millis();
    pb::RequestHeader {
        cluster_id,
        timeout_ms: u32::try_from(received).unwrap_or(u32::MAX).clamp(1, TIMEOUT_MS_MAX),
        wrong_node: pb::WrongNode::Redirect.into(),
        maintenance: crate::maintenance::is_maintenance(),
        ..pb::RequestHeader::default()
    }
}
