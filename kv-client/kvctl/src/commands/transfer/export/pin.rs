//! Pins the snapshot of an export, and renews it while the export makes progress.
//!
//! Not here: the snapshot of `watch --list` (`watch::snapshot_pin`), which is renewed even while no output is read.

use std::time::Duration;

use kv_client::{Snapshot, Timestamp};
use kv_proto::limits::SNAPSHOT_MS_MAX;
use kv_proto::pb::admin::v1::ShardListing;
use tokio::time::Instant;

use crate::context::Context;
use crate::io::exit::{Explain as _, Failure};

/// The expected read rate, which determines how long the snapshot is pinned. Pinning it for longer would waste disk
/// space on overwritten versions. A slower export needs renewals, which require feature level 8.
const BYTES_PER_SECOND: u64 = 1 << 20;

/// The minimum time to pin the snapshot, because shard sizes exclude data that is only in memory.
const PIN_DURATION_MIN: Duration = Duration::from_secs(300);

const PIN_DURATION_MAX: Duration = Duration::from_millis(SNAPSHOT_MS_MAX);

/// A renewal is due after this fraction of the pin's duration, which leaves time to repeat a failed one.
const RENEWALS_PER_PIN: u32 = 3;

/// A pinned snapshot of the command's keyspace.
pub(super) struct Pin {
    snapshot: Snapshot,
    keep: Duration,
    renewed: Instant,
}

impl Pin {
    pub(super) async fn take(context: &Context) -> Result<Self, Failure> {
        // A user who may read keys may lack the permission to list shards.
        let shards = context.shards(&context.global.keyspace, 0).await.ok();
        let size = |shard: &ShardListing| shard.replicas.iter().map(|replica| replica.data_bytes).max();
        let seconds = shards.map(|shards| shards.iter().filter_map(size).sum::<u64>() / BYTES_PER_SECOND);
        let keep = seconds.map_or(PIN_DURATION_MAX, |seconds| {
            (PIN_DURATION_MIN + Duration::from_secs(seconds)).min(PIN_DURATION_MAX)
        });
        let renewed = Instant::now();
        let snapshot = context.here().snapshot().keep(keep).await.map_err(|error| error.read("take a snapshot"))?;
        Ok(Self { snapshot, keep, renewed })
    }

    pub(super) fn timestamp(&self) -> Timestamp {
        self.snapshot.timestamp()
    }

    /// Extends the pin if that is due. A failure is ignored: if the snapshot expires, the export's reads report it.
    pub(super) async fn renew_if_due(&mut self) {
        if self.renewed.elapsed() >= self.keep / RENEWALS_PER_PIN {
            self.renewed = Instant::now();
            let _ = self.snapshot.renew(self.keep).await;
        }
    }
}
