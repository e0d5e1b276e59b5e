//! Caches the shard routes of one keyspace. Routes are fetched on demand and corrected by hints in redirects.
//!
//! Invariants: at most one fetch per keyspace runs at a time, and concurrent callers share it. The same holds for a
//! lookup of the successors of a silent leader.
//!
//! Not here: the routing table (`routes`), and when to refresh it (`retry`, `execute`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use kv_proto::errors::{Explained, ServiceError};
use kv_proto::ids::NodeId;
use kv_proto::limits::MESSAGE_BYTES_MAX;
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;

use crate::connection::timeouts::next_setup_timeout;
use crate::connection::{CallFailure, ConnectionError};
use crate::core::{Core, header};
use crate::membership::reject_foreign_node;
use crate::root_cause::{FailureHistory, all_unreachable};
use crate::routes::{Merged, Routes, ShardRoute};

/// The timeout for one node to list routes, before the next node is tried. It grows after a slow, failed fetch.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout of one fetch over all nodes, in node timeouts. A caller with a later deadline starts another.
const NODE_TIMEOUTS_PER_FETCH: u32 = 3;

/// The pause between two lookups of the successors of a silent leader.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(40);

/// Later attempts never leave a silent leader early, so that a replica with a wrong view cannot starve a slow request.
const CHECKED_ATTEMPTS_MAX: u32 = 2;

type Fetch = Shared<BoxFuture<'static, Result<Arc<Routes>, CallFailure>>>;

/// The routes of one keyspace.
pub(crate) struct RouteCache {
    core: Arc<Core>,
    name: Arc<str>,
    routes: Arc<ArcSwapOption<Routes>>,
    fetch: Mutex<Option<Fetch>>,
    node_timeout: Arc<Mutex<Duration>>,
    is_looking_up: AtomicBool,
}

impl RouteCache {
    pub(crate) fn new(core: Arc<Core>, name: Arc<str>) -> Self {
        Self {
            core,
            name,
            routes: Arc::default(),
            fetch: Mutex::default(),
            node_timeout: Arc::new(Mutex::new(NODE_TIMEOUT)),
            is_looking_up: AtomicBool::new(false),
        }
    }

    /// Returns the cached routes.
    pub(crate) fn known(&self) -> Option<Arc<Routes>> {
        self.routes.load_full()
    }

    /// Returns the addresses for a request that any node can serve.
    pub(crate) fn addresses(&self) -> Vec<Arc<str>> {
        addresses(&self.core, self.known())
    }

    /// Returns the cached routes, or fetches them.
    pub(crate) async fn get(&self, deadline: Instant) -> Result<Arc<Routes>, CallFailure> {
        match self.known() {
            Some(routes) => Ok(routes),
            None => self.refresh(deadline).await,
        }
    }

    /// Fetches the routes, or joins a fetch in progress.
    pub(crate) async fn refresh(&self, deadline: Instant) -> Result<Arc<Routes>, CallFailure> {
        self.core.pool.load_first_token(deadline).await?;
        let fetch = self.join();
        // Boxed, so that this rare path does not enlarge the future of every request.
        match Box::pin(timeout_at(deadline, fetch)).await {
            Ok(result) => result,
            Err(_) => Err(all_unreachable(&self.core)),
        }
    }

    fn join(&self) -> Fetch {
        let mut current = self.fetch.lock();
        match &*current {
            Some(fetch) if fetch.peek().is_none() => fetch.clone(),
            Some(_) | None => {
                let next = Arc::clone(&self.node_timeout);
                let (started, timeout) = (Instant::now(), *next.lock());
                let adapt = move |fetched: &Result<_, _>| {
                    *next.lock() =
                        if fetched.is_ok() { NODE_TIMEOUT } else { next_setup_timeout(timeout, started.elapsed()) };
                };
                let fetch = fetch(self.core.clone(), self.name.clone(), self.routes.clone(), timeout);
                let fetch = fetch.inspect(adapt).boxed().shared();
                *current = Some(fetch.clone());
                fetch
            }
        }
    }

    /// Applies a node's route hint.
    pub(crate) fn merge(&self, hint: &pb::RouteHint) {
        // Two hints at once: the swap is tried again on the newer routes, and epochs decide.
        self.routes.rcu(|routes| match routes.as_ref().map(|routes| routes.merge(hint)) {
            Some(Merged::Changed(next)) => Some(Arc::new(next)),
            Some(Merged::InPlace) | None => routes.clone(),
        });
    }

    /// Returns the check that ends an attempt early if `asked` is the shard's leader, falls silent and is replaced.
    pub(crate) fn leader_check(
        self: &Arc<Self>,
        route: &ShardRoute,
        asked: NodeId,
        attempt: u32,
    ) -> Option<impl Fn() -> bool + Copy + Sync> {
        let has_successor = move || self.has_successor(route.range().start(), asked);
        (attempt <= CHECKED_ATTEMPTS_MAX && route.leader() == Some(asked)).then_some(has_successor)
    }

    /// Asks the node at `address` for the successors of `silent`. Its view of other leaders may be older than ours.
    async fn look_up(self: Arc<Self>, address: Arc<str>, silent: NodeId) {
        let answer = fetch_from(&self.core, &address, &self.name, Instant::now() + NODE_TIMEOUT).await;
        if let (Ok(answer), Some(routes)) = (answer, self.known()) {
            for listed in &answer.shards {
                if let Some(route) = routes.at(&listed.start)
                    && route.shard().0 == listed.shard_id
                    && route.leader().is_none_or(|leader| leader == silent)
                    && listed.leader_node_id != silent.0
                {
                    route.learn_leader(NodeId(listed.leader_node_id));
                }
            }
        }
        sleep(LOOKUP_INTERVAL).await;
        self.is_looking_up.store(false, Ordering::Relaxed);
    }

    /// Returns whether the shard at an encoded key is known to have another leader than `silent`. If not, asks another
    /// replica in the background.
    fn has_successor(self: &Arc<Self>, position: &[u8], silent: NodeId) -> bool {
        let Some(route) = self.known().and_then(|routes| routes.at(position).cloned()) else { return false };
        if route.leader().is_some_and(|leader| leader != silent) {
            return true;
        }
        let others = route.replicas().iter().filter(|replica| replica.node != silent);
        if let Some(other) = others.min_by_key(|_| rand::random::<u16>())
            && !self.is_looking_up.swap(true, Ordering::Relaxed)
        {
            self.core.pool.spawn(self.clone().look_up(other.address.clone(), silent));
        }
        false
    }
}

/// Returns the nodes to query. A keyspace without routes borrows the nodes of another keyspace.
fn addresses(core: &Core, known: Option<Arc<Routes>>) -> Vec<Arc<str>> {
    core.addresses(known.or_else(|| core.last_routes.load_full()).as_deref())
}

async fn fetch(
    core: Arc<Core>,
    name: Arc<str>,
    routes: Arc<ArcSwapOption<Routes>>,
    node_timeout: Duration,
) -> Result<Arc<Routes>, CallFailure> {
    let deadline = Instant::now() + node_timeout * NODE_TIMEOUTS_PER_FETCH;
    core.meet(deadline).await?;
    let known = routes.load_full();
    let addresses = addresses(&core, known.clone());
    let mut history = FailureHistory::default();
    let mut mismatches = Vec::new();
    for address in &addresses {
        if Instant::now() >= deadline {
            break;
        }
        let is_last = addresses.last() == Some(address);
        let until = if is_last { deadline } else { deadline.min(Instant::now() + node_timeout) };
        match fetch_from(&core, address, &name, until).await {
            Ok(answer) => {
                let fetched = Arc::new(Routes::from_pb(&answer, known.as_deref())?);
                core.answered(address);
                routes.store(Some(fetched.clone()));
                core.last_routes.store(Some(fetched.clone()));
                return Ok(fetched);
            }
            Err(error) => {
                let node = core.pool.get(address);
                mismatches.extend(
                    matches!(error.service(), Some(ServiceError::ClusterMismatch { .. })).then(|| error.clone()),
                );
                history.note(address, &reject_foreign_node(error, &node), node.last_error());
            }
        }
    }
    match mismatches.pop() {
        // Every node belongs to another cluster, so the client's cluster id is wrong.
        Some(error) if mismatches.len() + 1 == addresses.len() => Err(error),
        Some(_) | None => Err(history.root_cause(all_unreachable(&core))),
    }
}

async fn fetch_from(
    core: &Core,
    address: &str,
    keyspace: &str,
    deadline: Instant,
) -> Result<pb::ListRoutesResponse, CallFailure> {
    let node = core.pool.get(address);
    let channel = node.channel(deadline).await?;
    let mut client = KvServiceClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let header =
        pb::RequestHeader { keyspace: keyspace.to_owned(), ..header(core.cluster_name().to_owned(), deadline) };
    let message = pb::ListRoutesRequest { header: Some(header) };
    let asked = async {
        let mut authorizer = core.pool.authorizer(deadline);
        loop {
            let request = authorizer.request(&channel, message.clone()).await?;
            match client.list_routes(request).await {
                Ok(response) => return Ok::<_, Status>(response),
                Err(failure) => authorizer.recover(failure).await?,
            }
        }
    };
    let answer = match timeout_at(deadline, asked).await {
        Ok(Ok(answer)) => answer.into_inner(),
        Ok(Err(status)) => return Err(Explained::from_status(&status).into()),
        Err(_) => return Err(ConnectionError::TimedOut { address: node.address().clone(), sent: true }.into()),
    };
    core.check_cluster(&answer.cluster_id)?;
    Ok(answer)
}
