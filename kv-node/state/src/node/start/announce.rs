//! A background job that keeps this node's addresses and build version up to date in the catalog (the cluster
//! metadata). It also stores the settings `zone` and `weight` there, once per start, so that it does not undo a later
//! `kvctl node set`. A node that is marked lost keeps announcing itself, because a shard may need it after all.
//!
//! Not here: a new node's first join (`node::enter`), finding other nodes (`cluster::membership::members`).

use std::sync::Arc;
use std::time::Duration;

use kv_node_base::config::Config;
use kv_node_base::{log, version};
use kv_proto::errors::ServiceError;
use kv_proto::ids::{NodeId, SYSTEM_SHARD};
use kv_proto::pb::admin::v1::{Node, NodeState};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::cluster::membership::{self, JoinError};
use crate::node::shared::NodeShared;

/// Minimum interval between two announcements.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between the announcements of a lost node. Each makes the cluster ask all members for their status.
const LOST_ANNOUNCE_INTERVAL: Duration = Duration::from_secs(3);

/// Announces this node's addresses and version whenever the catalog has others. They may have changed while the node
/// was stopped, or a process on a copy of the data directory may have announced its own before it was rejected.
pub(super) async fn run(shared: Arc<NodeShared>, cancel: CancellationToken) {
    let is_known = || {
        let view = shared.view.load();
        let config = &shared.config;
        view.node(shared.node()).is_some_and(|node| {
            node.state() != NodeState::Lost
                && node.address == config.advertise
                && node.http_address == config.http_advertise
                && node.version == version::current()
        })
    };
    let mut version = shared.current.watch();
    // A node with no cached catalog and no replica of shard 1 can contact only its `join` addresses.
    let asks_seeds = || shared.host.replica(SYSTEM_SHARD).is_none() && !shared.config.join.is_empty();
    while shared.view.load().version() == 0 && !asks_seeds() {
        if cancel.run_until_cancelled(version.changed()).await.is_none() {
            return;
        }
    }
    // The cached catalog may be outdated, so only a response confirms the zone and weight.
    let mut is_placed = shared.config.zone.is_empty() && shared.config.weight.is_none();
    loop {
        if !is_placed || !is_known() {
            let record = match announce_once(&shared, &cancel).await {
                Ok(record) => record,
                Err(JoinError::Stopped) => return,
                Err(JoinError::Refused(error)) => {
                    if cancel.run_until_cancelled(await_retry(&shared, &error)).await.is_none() {
                        return;
                    }
                    continue;
                }
            };
            // An older leader or feature level ignores both settings. The upgrade changes the catalog, which ends the
            // wait below.
            is_placed |= has_placement(&record, &shared.config);
            if cancel.run_until_cancelled(sleep(ANNOUNCE_INTERVAL)).await.is_none() {
                return;
            }
        }
        if is_known() && !matches!(cancel.run_until_cancelled(version.changed()).await, Some(Ok(()))) {
            return;
        }
    }
}

/// Returns when a refused node should announce itself again, which only a lost node does.
async fn await_retry(shared: &NodeShared, refusal: &ServiceError) {
    let state = || shared.view.load().node(shared.node()).map(Node::state);
    let was_lost = state() == Some(NodeState::Lost);
    // An outdated catalog catches up meanwhile.
    sleep(LOST_ANNOUNCE_INTERVAL).await;
    if !was_lost && state() != Some(NodeState::Lost) {
        log::error!(error = %refusal, "the cluster refuses this node");
    }
    while state() != Some(NodeState::Lost) {
        sleep(LOST_ANNOUNCE_INTERVAL).await;
    }
}

/// Whether a node's record has the configured zone and weight.
fn has_placement(record: &Node, config: &Config) -> bool {
    (config.zone.is_empty() || record.zone == config.zone) && config.weight.is_none_or(|weight| weight == record.weight)
}

/// Sends one announcement. Returns this node's record if the cluster accepted it.
async fn announce_once(shared: &NodeShared, cancel: &CancellationToken) -> Result<Node, JoinError> {
    let addresses: Vec<String> = {
        let view = shared.view.load();
        let own = [shared.config.advertise.clone()];
        let members = view.members().filter_map(|node| view.address(NodeId(node.node_id)));
        members.map(str::to_owned).chain(shared.config.join.iter().cloned()).chain(own).collect()
    };
    let NodeShared { peers, identity, config, keyring, .. } = shared;
    let answer = membership::join(peers, &addresses, identity, config, keyring, |_| (), cancel).await?;
    let nodes = answer.catalog.as_ref().map(|catalog| catalog.nodes.as_slice()).unwrap_or_default();
    let record = nodes.iter().find(|node| node.node_id == answer.node_id).cloned().unwrap_or_default();
    if let Some(catalog) = answer.catalog {
        shared.current.publish(catalog).await;
    }
    log::info!(address = config.advertise, "announced this node's address to the cluster");
    Ok(record)
}
