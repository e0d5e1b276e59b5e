//! A background job that keeps this node's addresses and build version up to date in the catalog (the cluster
//! metadata).
//!
//! Not here: a new node's first join (`node::enter`), finding other nodes (`cluster::membership::members`).

use std::sync::Arc;
use std::time::Duration;

use kv_proto::ids::{NodeId, SYSTEM_SHARD};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::cluster::membership::{self, JoinError};
use crate::node::shared::NodeShared;
use crate::version::VERSION;

/// Minimum interval between two announcements.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// Announces this node's addresses and version whenever the catalog has others. They may have changed while the node
/// was stopped, or a process on a copy of the data directory may have announced its own before it was rejected.
pub(super) async fn run(shared: Arc<NodeShared>, cancel: CancellationToken) {
    let is_known = || {
        let view = shared.view.load();
        let config = &shared.config;
        view.node(shared.node()).is_some_and(|node| {
            node.address == config.advertise && node.http_address == config.http_advertise && node.version == VERSION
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
    loop {
        while is_known() {
            if !matches!(cancel.run_until_cancelled(version.changed()).await, Some(Ok(()))) {
                return;
            }
        }
        if !announce_once(&shared, &cancel).await
            || cancel.run_until_cancelled(sleep(ANNOUNCE_INTERVAL)).await.is_none()
        {
            return;
        }
    }
}

/// Sends one announcement. Returns whether the cluster accepted it.
async fn announce_once(shared: &NodeShared, cancel: &CancellationToken) -> bool {
    let addresses: Vec<String> = {
        let view = shared.view.load();
        let own = [shared.config.advertise.clone()];
        let members = view.members().filter_map(|node| view.address(NodeId(node.node_id)));
        members.map(str::to_owned).chain(shared.config.join.iter().cloned()).chain(own).collect()
    };
    match membership::join(&shared.peers, &addresses, &shared.identity, (&shared.config, &shared.keyring), cancel).await
    {
        Ok(answer) => {
            if let Some(catalog) = answer.catalog {
                shared.current.publish(catalog).await;
            }
            tracing::info!(address = shared.config.advertise, "announced this node's address to the cluster");
            true
        }
        Err(JoinError::Stopped) => false,
        Err(JoinError::Refused(error)) => {
            tracing::error!(%error, "the cluster refuses this node");
            false
        }
    }
}
