//! A background job that makes the node's key files outlast a rotation of the cluster secret.
//!
//! Invariants: a secret that has left the secret file opens the key files until every other member has accepted a new
//! connection without it. Keys that are created meanwhile are not wrapped with it, because it may have leaked.
//!
//! Not here: which keys of tenants exist (`tenants`); rewriting files, which may take too long for a rotation to wait
//! (`reencryption`).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kv_keys::backup_key;
use kv_node_base::log;
use kv_node_base::stalls;
use kv_proto::ids::NodeId;
use kv_proto::words;
use kv_raft::ticks;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::shared::NodeShared;
use crate::cluster::peers::STATUS_TIMEOUT;
use crate::security::backup_keys;
use crate::security::keys::store::{KeyStore, KeyStoreError};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between fetches of the other nodes' backup keys. A new node lacks those of earlier secrets, and needs
/// them for old backups even if encryption is off now.
const FETCH_INTERVAL: Duration = Duration::from_secs(60);

/// The state between two passes.
struct Progress {
    next_fetch: Instant,
    /// The nodes for which a rotation waits, as last logged.
    unconfirmed: Vec<u64>,
}

/// Runs the job until cancelled.
pub(super) async fn run(shared: Arc<NodeShared>, cancel: CancellationToken) {
    // A node gets its first secret only when it starts.
    if shared.keyring.secrets().is_empty() {
        return cancel.cancelled().await;
    }
    let mut progress = Progress { next_fetch: Instant::now(), unconfirmed: Vec::new() };
    let passes = async {
        loop {
            ticks::sleep(POLL_INTERVAL).await;
            let passed = pass(&shared, &mut progress).await;
            stalls::record("key upkeep", passed.as_ref().err());
            if let Err(error) = passed {
                log::error!(%error, "cannot update the key files: do not retire a cluster secret now");
            }
        }
    };
    cancel.run_until_cancelled(passes).await;
}

async fn pass(shared: &Arc<NodeShared>, progress: &mut Progress) -> io::Result<()> {
    shared.blocking(|shared| follow_secret(shared).map_err(io::Error::other)).await?;
    if stores(shared).iter().any(|store| store.has_removed_secrets()) {
        let unconfirmed = finish_rotation(shared).await?;
        if unconfirmed != progress.unconfirmed && !unconfirmed.is_empty() {
            let nodes = words::nodes(&unconfirmed);
            log::info!("removed cluster secrets still open the key files, until the rotation is confirmed by {nodes}");
        }
        progress.unconfirmed = unconfirmed;
    }
    if Instant::now() >= progress.next_fetch {
        progress.next_fetch = Instant::now() + FETCH_INTERVAL;
        fetch_backup_keys(shared).await?;
    }
    Ok(())
}

fn stores(shared: &NodeShared) -> [&KeyStore; 2] {
    [shared.encryption.key_store(), &shared.key_store]
}

fn other_members(shared: &NodeShared) -> Vec<NodeId> {
    shared.view.load().members().map(|node| NodeId(node.node_id)).filter(|node| *node != shared.node()).collect()
}

/// Stops wrapping the keys with removed secrets if all other members work with the remaining ones. Returns the members
/// that do not.
async fn finish_rotation(shared: &Arc<NodeShared>) -> io::Result<Vec<u64>> {
    if shared.view.load().version() == 0 {
        return Ok(Vec::new());
    }
    let secrets = shared.keyring.secrets();
    // A new connection is needed, because an open one may have been authenticated with a removed secret.
    let connect = async |node| {
        let answer = shared.peers.probe(&shared.peers.address(node).ok()?, STATUS_TIMEOUT).await.ok()?;
        // Another node may have taken over the address.
        (answer.instance_id == shared.view.load().node(node)?.instance_id).then_some(())
    };
    let others = other_members(shared);
    let answers = join_all(others.iter().copied().map(connect)).await;
    let unconfirmed = others.iter().zip(answers).filter(|(_, answer)| answer.is_none());
    let unconfirmed: Vec<u64> = unconfirmed.map(|(node, _)| node.0).collect();
    if unconfirmed.is_empty() {
        let retire = move |shared: &NodeShared| {
            stores(shared).iter().try_for_each(|store| store.retire_secrets(&secrets)).map_err(io::Error::other)
        };
        shared.blocking(retire).await?;
        log::info!("all nodes have confirmed the rotation: removed cluster secrets no longer open the key files");
    }
    Ok(unconfirmed)
}

/// Stores the backup keys of all other nodes that respond.
pub async fn fetch_backup_keys(shared: &Arc<NodeShared>) -> io::Result<()> {
    let fetch = |node| shared.peers.fetch_tenant_keys(node, backup_key::OWNER);
    let fetched = join_all(other_members(shared).into_iter().map(fetch)).await;
    let keys: Vec<_> = fetched.into_iter().flatten().flat_map(|response| response.keys).collect();
    shared
        .blocking(move |shared| shared.key_store.keep(&keys, &shared.keyring.secrets()).map_err(io::Error::other))
        .await
}

fn follow_secret(shared: &NodeShared) -> Result<(), KeyStoreError> {
    let secrets = shared.keyring.secrets();
    stores(shared).iter().try_for_each(|store| store.follow(&secrets))?;
    if shared.encryption.is_enabled() {
        backup_keys::store_derived(&shared.key_store, &secrets)?;
    }
    Ok(())
}
