//! Keeps this node's cached catalog (the cluster metadata) and its cache of shard leaders up to date.
//!
//! A node with a replica of shard 1, which stores the catalog, reads its own applied state. Other nodes long-poll a
//! member. All nodes also poll each other for the shards they lead.
//!
//! Invariants: nothing here waits for shard 1 to have a leader or wakes a hibernated shard.
//!
//! Not here: the cache file and version ordering (`catalog::current`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kv_node_base::log;
use kv_node_base::stalls;
use kv_node_catalog::current::CurrentCatalog;
use kv_node_catalog::{CatalogView, store};
use kv_proto::errors::ServiceError;
use kv_proto::ids::{NodeId, SYSTEM_SHARD};
use kv_proto::pb::admin::v1::{Node, NodeState};
use kv_proto::pb::raft::v1::{FetchCatalogRequest, FetchCatalogResponse, NodeAddress};
use kv_raft::ticks;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::shared::NodeShared;
use crate::observe::readiness::Check;
use crate::router::has_quorum;

/// Interval between polls of the local replica of shard 1. A poll takes microseconds.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a member may delay its response while it has no newer catalog.
const LONG_POLL: Duration = Duration::from_secs(5);

/// Interval between polls of all peers for the shards they lead. Redirects cover changes in between.
const GOSSIP_INTERVAL: Duration = Duration::from_secs(1);

/// Delay after a failed fetch.
const FETCH_BACKOFF: Duration = Duration::from_millis(200);

/// How long a restarted node waits for the catalog's voters, before it uses encryption keys by its cached catalog.
const VERIFICATION_TIMEOUT: Duration = Duration::from_secs(3);

/// Updates the catalog view until cancelled. `changed` signals changes made on this node.
pub async fn follow_catalog(shared: Arc<NodeShared>, changed: Arc<Notify>, cancel: CancellationToken) {
    let mut applied = None;
    let mut turn: usize = 0;
    let mut said = false;
    while !cancel.is_cancelled() {
        update_catalog_check(&shared, &mut said);
        let is_local = shared.host.replica(SYSTEM_SHARD).is_some();
        let next = if is_local {
            read_local(&shared, &mut applied).await;
            ticks::deadline(POLL_INTERVAL)
        } else {
            turn = turn.wrapping_add(1);
            let fetched = cancel.run_until_cancelled(fetch(&shared, turn)).await;
            // A long poll returns at once while this node cannot save the newer catalog.
            let is_current = fetched == Some(true) && !shared.current.is_stuck();
            tokio::time::Instant::now() + if is_current { Duration::ZERO } else { FETCH_BACKOFF }
        };
        tokio::select! {
            () = cancel.cancelled() => return,
            () = changed.notified() => {}
            () = tokio::time::sleep_until(next) => {}
        }
    }
}

/// Returns the `catalog` readiness check. Routing needs a catalog. A removed node still forwards requests, but must not
/// appear ready.
fn catalog_check(view: &CatalogView, node: NodeId) -> Check {
    if view.version() == 0 {
        return Check::Failed("it has not received the catalog yet".to_owned());
    }
    match view.node(node).map(Node::state) {
        Some(NodeState::Active | NodeState::Draining | NodeState::Drained) => Check::Passed,
        Some(NodeState::Removed) => Check::Failed("removed from the cluster: stop it".to_owned()),
        Some(NodeState::Lost) => {
            let why = "declared lost by the cluster, which readmits it if a shard needs it: keep its data directory until \
                       it is removed. To join as a new node, start it with another, empty data directory";
            Check::Failed(why.to_owned())
        }
        Some(NodeState::Unspecified) | None => Check::Warned("its copy of the catalog does not list it yet".to_owned()),
    }
}

/// Returns the `content` readiness check. A quarantined replica is only a warning, since the other replicas still
/// serve.
fn content(shared: &NodeShared) -> Check {
    let wrong = shared.host.context().polled().into_iter().filter(|replica| replica.is_quarantined());
    let wrong: Vec<String> = wrong.map(|replica| replica.shard().to_string()).collect();
    if wrong.is_empty() {
        return Check::Passed;
    }
    Check::Warned(format!("the replicas of shards {} differ from the majority: quarantined", wrong.join(", ")))
}

/// Updates the `catalog` readiness check, and logs once if the node is no longer a member.
fn update_catalog_check(shared: &NodeShared, said: &mut bool) {
    let check = catalog_check(&shared.view.load(), shared.node());
    if let Check::Failed(why) = &check
        && shared.view.load().version() > 0
        && !std::mem::replace(said, true)
    {
        log::warn!(node = %shared.node(), why, "this node is no longer a member");
    }
    *said &= check != Check::Passed;
    shared.readiness.set("catalog", check);
}

async fn read_local(shared: &Arc<NodeShared>, applied: &mut Option<u64>) {
    let Ok(view) = shared.host.context().data().view(SYSTEM_SHARD) else { return };
    let now = view.applied().map(|id| id.index);
    if now == *applied && shared.view.load().version() > 0 {
        return;
    }
    let loaded = kv_raft::blocking::spawn_blocking(move || store::load(&view)).await;
    if let Ok(read) = &loaded {
        stalls::record("catalog loading", read.as_ref().err());
    }
    match loaded {
        // Before the bootstrap, and in a learner that has nothing yet, there is no record of the cluster.
        Ok(Ok(records)) if records.cluster.is_none() => {}
        Ok(Ok(records)) => {
            shared.current.publish(records.into_catalog()).await;
            *applied = now;
        }
        Ok(Err(error)) => log::error!(%error, "the catalog cannot be read from shard 1"),
        Err(error) => log::debug!(%error, "the catalog was not read"),
    }
}

/// Long-polls the next member in round-robin order. Returns whether it responded.
async fn fetch(shared: &Arc<NodeShared>, turn: usize) -> bool {
    let members = others(shared);
    let Some(node) = members.get(turn % members.len().max(1)) else { return false };
    let wait_ms = u32::try_from(LONG_POLL.as_millis()).unwrap_or(u32::MAX);
    ask(shared, *node, wait_ms).await
}

/// Fetches the catalog from the other nodes, until those that have responded form a quorum of its voters with this one.
async fn verify_cached_catalog(shared: &Arc<NodeShared>) {
    let until_response = |node| async move {
        while !ask(shared, node, 0).await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        node
    };
    let mut asks: FuturesUnordered<_> = others(shared).into_iter().map(until_response).collect();
    let mut responded = BTreeSet::from([shared.node()]);
    let is_enough = |responded: &BTreeSet<NodeId>| {
        shared
            .view
            .load()
            .shard(SYSTEM_SHARD)
            .is_none_or(|catalog| has_quorum(catalog, |node| responded.contains(&node)))
    };
    while !is_enough(&responded) {
        let Some(node) = asks.next().await else { return };
        responded.insert(node);
    }
}

/// Verifies the cached catalog, and then updates the leader cache from local replicas and from all peers, until
/// cancelled.
pub async fn follow_leaders(shared: Arc<NodeShared>, cancel: CancellationToken) {
    if shared.current.is_unverified() {
        let verification = tokio::time::timeout(VERIFICATION_TIMEOUT, verify_cached_catalog(&shared));
        if let Some(Err(_)) = cancel.run_until_cancelled(verification).await {
            log::info!("no quorum of the catalog's voters responds: this node decrypts values by its cached catalog");
        }
        shared.current.set_verified();
    }
    while cancel.run_until_cancelled(ticks::sleep(GOSSIP_INTERVAL)).await.is_some() {
        cancel.run_until_cancelled(shared.current.save_published()).await;
        shared.host.note_leaders();
        shared.readiness.set("content", content(&shared));
        if shared.view.load().was_recovered() {
            // The recovered catalog may lack a split that an earlier view had.
            shared.host.publish_split_children(&shared.current);
        }
        let hidden_splits = shared.view.load().splits_without_action();
        let asks = others(&shared).into_iter().map(|node| {
            let shared = Arc::clone(&shared);
            async move { ask(&shared, node, 0).await.then_some(node) }
        });
        let Some(responded) = cancel.run_until_cancelled(futures::future::join_all(asks)).await else { return };
        if !hidden_splits.is_empty() && has_newest_catalog(&shared, &responded) {
            shared.current.add_lost_splits(&hidden_splits);
        }
    }
}

/// Returns whether the view has every split action that existed before these nodes were asked. The catalog's leader has
/// stored the action, and a shard's leader splits only once its own view has it.
fn has_newest_catalog(shared: &NodeShared, responded: &[Option<NodeId>]) -> bool {
    let has_responded = |node: NodeId| node == shared.node() || responded.contains(&Some(node));
    !shared.current.is_stuck()
        && shared.locator.known_leader(SYSTEM_SHARD).is_some_and(has_responded)
        && others(shared).into_iter().all(|node| has_responded(node) || shared.locator.is_down(node))
}

/// Fetches catalog updates and gossip from a node. Returns whether it responded.
async fn ask(shared: &Arc<NodeShared>, node: NodeId, wait_ms: u32) -> bool {
    let have_replicas_version = shared.leaders.version(node);
    let request = FetchCatalogRequest {
        cluster_id: shared.cluster_id().to_owned(),
        have_version: shared.view.load().version(),
        wait_ms,
        from_node_id: shared.node().0,
        takes_difference: true,
        followed_shards: shared.followed.lock().clone(),
        have_replicas_version,
        unreached_node_ids: unreached(shared),
        // `Peers` sets it.
        listen_address: String::new(),
    };
    let fetch = |request| async move {
        let response = shared.peers.fetch_catalog(node, request).await?;
        note(shared, node, have_replicas_version, &response);
        Ok::<_, ServiceError>(response)
    };
    match take_in(&shared.current, request, fetch).await {
        Ok(response) => {
            // Use second-hand addresses only for nodes that this node cannot reach.
            let transport = shared.host.context().transport();
            for NodeAddress { node_id, address } in response.moved {
                if !transport.alive(NodeId(node_id)) {
                    shared.current.found(NodeId(node_id), &address);
                }
            }
            let view = shared.view.load();
            for NodeAddress { node_id, address } in response.reached_at {
                if let (Some(name), Ok(address)) = (view.address(NodeId(node_id)), address.parse()) {
                    shared.peers.address_book().add_hint(name, address);
                }
            }
            true
        }
        Err(error) => {
            log::debug!(%node, %error, "catalog fetch failed");
            false
        }
    }
}

/// Records the gossip in a response: audit log position, tenant usage and shard leaders.
fn note(shared: &NodeShared, node: NodeId, have_replicas_version: u64, response: &FetchCatalogResponse) {
    for mark in response.audit.iter().chain(&response.audit_checkpoints) {
        shared.audit.saw(node.0, mark, &shared.view.load());
    }
    shared.quotas.learn(node.0, response.tenants.clone(), std::time::Instant::now());
    shared.quotas.callers.learn(node.0, &response.callers, std::time::Instant::now());
    shared.leaders.learn_report(node, have_replicas_version, response.replicas_version, &response.led);
}

/// Fetches and applies a catalog delta. Falls back to the full catalog if the delta does not apply.
async fn take_in<F, E>(
    current: &CurrentCatalog,
    request: FetchCatalogRequest,
    fetch: impl Fn(FetchCatalogRequest) -> F,
) -> Result<FetchCatalogResponse, E>
where
    F: Future<Output = Result<FetchCatalogResponse, E>>,
{
    let mut response = fetch(request.clone()).await?;
    if let Some(difference) = response.difference.take()
        && !current.advance(difference).await
    {
        response = fetch(FetchCatalogRequest { takes_difference: false, ..request }).await?;
    }
    if let Some(catalog) = response.catalog.take() {
        current.publish(catalog).await;
    }
    Ok(response)
}

/// Returns the members to which this node's link is down.
fn unreached(shared: &NodeShared) -> Vec<u64> {
    let peers = shared.host.context().transport().peers();
    peers.into_iter().filter(|peer| !peer.connected).map(|peer| peer.node.0).collect()
}

fn others(shared: &NodeShared) -> Vec<NodeId> {
    let view = shared.view.load();
    view.members().map(|node| NodeId(node.node_id)).filter(|node| *node != shared.node()).collect()
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::Catalog;

    use super::*;

    #[tokio::test]
    async fn the_full_catalog_is_fetched_if_the_difference_does_not_apply() {
        let dir = tempfile::tempdir().unwrap();
        let catalog = |version, ids: &[u64]| {
            let node = |id: &u64| Node { node_id: *id, ..Default::default() };
            let format = kv_node_catalog::records::FORMAT;
            Catalog { format, version, nodes: ids.iter().map(node).collect(), ..Default::default() }
        };
        let open = |name: &str| CurrentCatalog::open(dir.path().join(name), false).unwrap();
        let node = open("node");
        assert!(node.publish(catalog(1, &[1, 2])).await && node.publish(catalog(2, &[1, 2, 3])).await);
        for (known, times) in [([1, 2], 1), ([1, 7], 2)] {
            let (follower, asked) = (open(&times.to_string()), std::sync::atomic::AtomicU32::new(0));
            assert!(follower.publish(catalog(1, &known)).await);
            let request = FetchCatalogRequest { have_version: 1, takes_difference: true, ..Default::default() };
            let fetch = |request| {
                asked.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                std::future::ready(Ok::<_, ServiceError>(node.answer(&request)))
            };
            take_in(&follower, request, fetch).await.unwrap();
            assert_eq!(follower.load().catalog(), node.load().catalog());
            assert_eq!(asked.into_inner(), times);
        }
    }

    #[test]
    fn a_removed_node_is_not_ready_and_reports_the_remedy() {
        let view = |state: NodeState| {
            let node = Node { node_id: 4, state: state.into(), ..Default::default() };
            let format = kv_node_catalog::records::FORMAT;
            CatalogView::new(Catalog { format, version: 1, nodes: vec![node], ..Default::default() }).unwrap()
        };
        let check = |state| catalog_check(&view(state), NodeId(4));
        assert_eq!(check(NodeState::Removed), Check::Failed("removed from the cluster: stop it".to_owned()));
        assert!(matches!(check(NodeState::Lost), Check::Failed(why) if why.contains("empty data directory")));
        for state in [NodeState::Active, NodeState::Draining, NodeState::Drained] {
            assert_eq!(check(state), Check::Passed);
        }
        assert!(
            matches!(catalog_check(&view(NodeState::Active), NodeId(5)), Check::Warned(_)),
            "the view is older than it"
        );
        assert!(matches!(catalog_check(&CatalogView::default(), NodeId(4)), Check::Failed(_)));
    }
}
