//! A background job that keeps this node's addresses and build version up to date in the catalog (the cluster
//! metadata). It also stores the settings `zone` and `weight` there, once per start, so that it does not undo a later
//! `kvctl node set`.
//!
//! Not here: a new node's first join (`node::enter`), finding other nodes (`cluster::membership::members`).

use std::sync::Arc;
use std::time::Duration;

use kv_node_base::config::Config;
use kv_node_base::{log, version};
use kv_proto::ids::{NodeId, SYSTEM_SHARD};
use kv_proto::pb::admin::v1::Node;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::cluster::membership::{self, JoinError};
use crate::node::shared::NodeShared;

/// Minimum interval between two announcements.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// Announces this node's addresses and version whenever the catalog has others. They may have changed while the node
/// was stopped, or a process on a copy of the data directory may have announced its own before it was rejected.
pub(super) async fn run(shared: Arc<NodeShared>, cancel: CancellationToken) {
    let is_known = || {
        let view = shared.view.load();
        let config = &shared.config;
        view.node(shared.node()).is_some_and(|node| {
            node.address == config.advertise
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
            let Some(record) = announce_once(&shared, &cancel).await else { return };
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

/// Whether a node's record has the configured zone and weight.
fn has_placement(record: &Node, config: &Config) -> bool {
    (config.zone.is_empty() || record.zone == config.zone) && config.weight.is_none_or(|weight| weight == record.weight)
}

/// Sends one announcement. Returns this node's record if the cluster accepted it.
async fn announce_once(shared: &NodeShared, cancel: &CancellationToken) -> Option<Node> {
    let addresses: Vec<String> = {
        let view = shared.view.load();
        let own = [shared.config.advertise.clone()];
        let members = view.members().filter_map(|node| view.address(NodeId(node.node_id)));
        members.map(str::to_owned).chain(shared.config.join.iter().cloned()).chain(own).collect()
    };
    match membership::join(&shared.peers, &addresses, &shared.identity, &shared.config, &shared.keyring, cancel).await {
        Ok(answer) => {
            let nodes = answer.catalog.as_ref().map(|catalog| catalog.nodes.as_slice()).unwrap_or_default();
            let record = nodes.iter().find(|node| node.node_id == answer.node_id).cloned().unwrap_or_default();
            if let Some(catalog) = answer.catalog {
                shared.current.publish(catalog).await;
            }
            log::info!(address = shared.config.advertise, "announced this node's address to the cluster");
            Some(record)
        }
        Err(JoinError::Stopped) => None,
        Err(JoinError::Refused(error)) => {
            log::error!(%error, "the cluster refuses this node");
            None
        }
    }
}
