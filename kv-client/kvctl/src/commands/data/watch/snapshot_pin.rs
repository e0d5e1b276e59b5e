//! The snapshot of `kvctl watch --list`. A killed command cannot release it, so its pin is short and is
//! renewed while the command needs it.

use std::convert::Infallible;
use std::time::Duration;

use kv_client::{Keyspace, Snapshot, SnapshotGuard, Timestamp, WatchPosition};
use tokio::time::{Instant, sleep_until};

const PIN_DURATION: Duration = Duration::from_secs(30);

/// Leaves time to repeat a failed renewal.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// A snapshot and the schedule of its renewals.
pub(super) struct SnapshotPin {
    snapshot: Snapshot,
    _guard: SnapshotGuard,
    renewed_at: Timestamp,
    next_renewal: Instant,
}

impl SnapshotPin {
    pub(super) async fn take(keyspace: Keyspace) -> kv_client::Result<Self> {
        let next_renewal = Instant::now() + RENEWAL_INTERVAL;
        let guard = keyspace.snapshot_guard("watch");
        let snapshot = guard.snapshot().keep(PIN_DURATION).await?;
        Ok(Self { renewed_at: snapshot.timestamp(), snapshot, _guard: guard, next_renewal })
    }

    pub(super) fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    pub(super) fn next_renewal(&self) -> Instant {
        self.next_renewal
    }

    /// Returns whether a watch at this position is still catching up.
    pub(super) fn is_needed_at(&self, position: &WatchPosition) -> bool {
        !position.has_reached(self.renewed_at)
    }

    /// Extends the pin. A failure is ignored: if the snapshot expires, its readers report that.
    pub(super) async fn renew(&mut self) {
        if let Ok(renewal) = self.snapshot.renew(PIN_DURATION).await {
            self.renewed_at = renewal.timestamp();
        }
        self.next_renewal = Instant::now() + RENEWAL_INTERVAL;
    }

    pub(super) async fn keep_renewing(&mut self) -> Infallible {
        loop {
            sleep_until(self.next_renewal).await;
            self.renew().await;
        }
    }
}
