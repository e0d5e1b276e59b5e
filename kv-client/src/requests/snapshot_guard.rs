//! Ties snapshots to a scope, so that they are also released when their work fails or is cancelled.

use std::sync::Arc;
use std::time::Duration;

use kv_proto::timestamp::Timestamp;

use super::release_snapshot::ReleaseSnapshot;
use super::snapshot::{Snapshot, TakeSnapshot, new_pin_id};
use crate::scope::Scope;

/// Bounds how long an unreachable cluster delays the end of a program. The snapshots then expire.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Takes snapshots under one pin id, and releases them in the background when it is dropped. A program waits for that
/// with [`Client::finish_releases`](crate::Client::finish_releases).
#[derive(Debug)]
#[must_use = "dropping the guard releases its snapshots"]
pub struct SnapshotGuard {
    scope: Arc<Scope>,
    pin_id: u64,
    purpose: &'static str,
    releases_on_drop: bool,
}

impl SnapshotGuard {
    pub(crate) fn new(scope: &Arc<Scope>, purpose: &'static str) -> Self {
        Self { scope: scope.clone(), pin_id: new_pin_id(), purpose, releases_on_drop: true }
    }

    /// Replaces the random pin id, in order to take over the snapshots of an earlier process.
    pub fn with_pin_id(mut self, pin_id: u64) -> Self {
        self.pin_id = pin_id;
        self
    }

    /// Takes a snapshot that this guard releases.
    pub fn snapshot(&self) -> TakeSnapshot {
        TakeSnapshot::new(&self.scope).with_pin(self.pin_id).purpose(self.purpose)
    }

    /// Returns the view at a timestamp. This guard releases its renewals.
    #[must_use]
    pub fn as_of(&self, at: Timestamp) -> Snapshot {
        Snapshot::with_pin(&self.scope, at, self.pin_id, self.purpose)
    }

    /// Leaves the snapshots to expire when the guard is dropped.
    pub fn detach(&mut self) {
        self.releases_on_drop = false;
    }

    /// Releases the snapshots now, even after [`SnapshotGuard::detach`]. If that fails, they expire.
    pub async fn release(mut self) {
        self.releases_on_drop = true;
        let _ = self.request().await;
        self.detach();
    }

    fn request(&self) -> ReleaseSnapshot {
        let timeout = self.scope.core.timeouts.request.min(RELEASE_TIMEOUT);
        ReleaseSnapshot::new(&self.scope, Some(self.pin_id)).timeout(timeout)
    }
}

impl Drop for SnapshotGuard {
    fn drop(&mut self) {
        if self.releases_on_drop && tokio::runtime::Handle::try_current().is_ok() {
            let release = self.request();
            self.scope.core.pool.spawn_release(async move { drop(release.await) });
        }
    }
}
