//! A background job that makes the storage keys and the backup keys outlast a rotation of the cluster secret.
//!
//! Not here: the keys of tenants (`tenants`); rewriting files, which may take too long for a rotation to wait
//! (`reencryption`).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kv_proto::ids::NodeId;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::shared::NodeShared;
use crate::security::backup_keys;
use crate::security::tenants::key_store::KeyStoreError;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between fetches of the other nodes' backup keys. A new node lacks those of earlier secrets, and needs
/// them for old backups even if encryption is off now.
const FETCH_INTERVAL: Duration = Duration::from_secs(60);

/// Runs the job until cancelled.
pub(super) async fn run(shared: Arc<NodeShared>, cancel: CancellationToken) {
    // A node gets its first secret only when it starts.
    if shared.keyring.secrets().is_empty() {
        return cancel.cancelled().await;
    }
    let mut next_fetch = Instant::now();
    let passes = async {
        loop {
            sleep(POLL_INTERVAL).await;
            if let Err(error) = pass(&shared, &mut next_fetch).await {
                tracing::error!(%error, "cannot update the key files: do not retire a cluster secret now");
            }
        }
    };
    cancel.run_until_cancelled(passes).await;
}

async fn pass(shared: &Arc<NodeShared>, next_fetch: &mut Instant) -> io::Result<()> {
    shared.blocking(|shared| follow_secret(shared).map_err(io::Error::other)).await?;
    if Instant::now() >= *next_fetch {
        *next_fetch = Instant::now() + FETCH_INTERVAL;
        fetch_backup_keys(shared).await?;
    }
    Ok(())
}

/// Stores the backup keys of all other nodes that respond.
pub async fn fetch_backup_keys(shared: &Arc<NodeShared>) -> io::Result<()> {
    let mut others: Vec<NodeId> = shared.view.load().members().map(|node| NodeId(node.node_id)).collect();
    others.retain(|node| *node != shared.node());
    let fetched =
        join_all(others.into_iter().map(|node| shared.peers.fetch_tenant_keys(node, backup_keys::OWNER))).await;
    let keys: Vec<_> = fetched.into_iter().flatten().flatten().collect();
    shared
        .blocking(move |shared| shared.key_store.keep(&keys, &shared.keyring.secrets()).map_err(io::Error::other))
        .await
}

fn follow_secret(shared: &NodeShared) -> Result<(), KeyStoreError> {
    shared.encryption.follow_secret()?;
    if shared.encryption.is_enabled() {
        backup_keys::store_derived(&shared.key_store, &shared.keyring.secrets())?;
    }
    Ok(())
}
