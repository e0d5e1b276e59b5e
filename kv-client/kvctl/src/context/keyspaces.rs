//! Waits until the cluster has finished creating or deleting a keyspace.

use std::time::Duration;

use kv_proto::pb::admin::v1::{Keyspace, KeyspaceListing, KeyspaceState};

use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::progress::Progress;

/// Interval between polls while waiting for a keyspace to become ready or be erased.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Context {
    /// Waits until every shard of the keyspace has a leader.
    pub(crate) async fn await_ready(&self, mut listing: KeyspaceListing) -> Result<KeyspaceListing, Failure> {
        let id = listing.keyspace.as_ref().map_or(0, |keyspace| keyspace.keyspace_id);
        let progress = Progress::endless(&self.output);
        let deadline = tokio::time::Instant::now() + self.global.timeout.max(Duration::from_secs(30));
        while listing.keyspace.as_ref().is_some_and(|keyspace| keyspace.state() == KeyspaceState::Creating) {
            if tokio::time::Instant::now() > deadline {
                return Err(Failure::unavailable("the keyspace was created, but its shards are not ready yet")
                    .advise("kvctl keyspace list shows its state; kvctl doctor shows the cause"));
            }
            progress.set(0, "waiting for its shards to elect leaders");
            tokio::time::sleep(POLL_INTERVAL).await;
            let mut keyspaces = match self.keyspaces().await {
                Ok(keyspaces) => keyspaces.into_iter(),
                Err(failure) if failure.exit == Exit::Unavailable => continue,
                Err(failure) => return Err(failure),
            };
            let is_it = |other: &KeyspaceListing| other.keyspace.as_ref().is_some_and(|k| k.keyspace_id == id);
            listing = keyspaces.find(is_it).unwrap_or_default();
        }
        Ok(listing)
    }

    /// Waits until the controller has erased a deleted keyspace. Until then, creating a keyspace of the same name
    /// fails.
    pub(crate) async fn await_erased(&self, deleted: &Keyspace) {
        let is_same = |other: &Keyspace| other.name == deleted.name && other.keyspace_id == deleted.keyspace_id;
        let is_it = |listing: &KeyspaceListing| listing.keyspace.as_ref().is_some_and(is_same);
        let may_remain = |listed: Result<Vec<KeyspaceListing>, Failure>| {
            listed.map_or_else(|failure| failure.exit == Exit::Unavailable, |keyspaces| keyspaces.iter().any(is_it))
        };
        while may_remain(self.keyspaces().await) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
