//! Pins one snapshot across several keyspaces for as long as a backup takes.
//!
//! While a snapshot is pinned, writes must preserve the versions that they replace. It is therefore pinned for minutes
//! at a time and renewed until the backup is finished. Clusters below feature level 8 cannot renew it: there it is
//! pinned once for the estimated duration of the copy, and a slower backup fails.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use kv_client::latest::admin::GetCatalogRequest;
use kv_client::{Client, Error, Timestamp};
use kv_proto::levels::SCHEDULES;
use kv_proto::limits::SNAPSHOT_MS_MAX;
use kv_proto::timestamp::now_ms;
use tokio::time::sleep;

use crate::error::{ErrorContext as _, Result};
use crate::listing::{PLAN, file};
use crate::manifest::to_file;
use crate::plan::{Plan, PlannedKeyspace};
use crate::target::Target;

/// The shortest pin. Larger backups get the time that copying takes at [`BYTES_PER_SECOND`].
const PIN_MS_MIN: u64 = 2 * 60 * 1000;
const BYTES_PER_SECOND: u64 = 20 << 20;

/// The longest pin where renewal is possible. An interrupted backup must be resumed within this time.
const PIN_MS_MAX: u64 = 10 * 60 * 1000;

/// Each renewal costs every shard a log entry.
const RENEWAL_INTERVAL_MIN: Duration = Duration::from_secs(20);

/// A renewal is attempted after a third of the remaining time, which leaves time for retries.
const RENEWALS_PER_PIN: u32 = 3;

/// The assumed ratio of the data's size to its compressed size on a node's disk.
const COMPRESSION_RATIO: u64 = 5;

/// Returns how long to pin the snapshot at first.
fn keep_ms(bytes: u64, bytes_per_second: Option<u64>, can_prolong: bool) -> u64 {
    let speed = bytes_per_second.map_or(BYTES_PER_SECOND, |limit| limit.clamp(1, BYTES_PER_SECOND));
    let most = if can_prolong { PIN_MS_MAX } else { SNAPSHOT_MS_MAX };
    (bytes.saturating_mul(COMPRESSION_RATIO * 1000) / speed).clamp(PIN_MS_MIN, most)
}

async fn can_prolong(client: &Client) -> Result<bool> {
    let catalog = client.admin().latest().get_catalog(GetCatalogRequest {}).await;
    Ok(catalog.doing(|| "read the catalog".to_owned())?.catalog.is_some_and(|known| known.feature_level >= SCHEDULES))
}

/// Pins a timestamp at which all keyspaces can be read. Returns it and its expiry in milliseconds since the Unix epoch.
pub(crate) async fn pin_snapshot(
    client: &Client,
    keyspaces: &[PlannedKeyspace],
    bytes_per_second: Option<u64>,
) -> Result<(Timestamp, u64)> {
    let bytes = keyspaces.iter().map(|planned| planned.bytes).fold(0, u64::saturating_add);
    let keep_ms = keep_ms(bytes, bytes_per_second, can_prolong(client).await?);
    let until_ms = now_ms() + keep_ms;
    // In sequence, the first pin could expire before the last one is taken on slow disks.
    let pins = keyspaces.iter().map(|planned| pin_keyspace(client, &planned.name, Duration::from_millis(keep_ms)));
    let pins: Vec<_> = pins.collect();
    // A keyspace that is pinned at one timestamp can also be read at every later one.
    let at = try_join_all(pins).await?.into_iter().max().unwrap_or_default();
    Ok((at, until_ms))
}

async fn pin_keyspace(client: &Client, name: &str, keep: Duration) -> Result<Timestamp> {
    let snapshot = client.keyspace(name).snapshot().keep(keep).await;
    Ok(snapshot.doing(|| format!("take a snapshot of keyspace {name}"))?.timestamp())
}

/// Keeps renewing a plan's snapshot, where that is possible. `target` is where the plan's file is updated, once it
/// exists.
pub(crate) async fn keep_pinned(client: &Client, target: Option<&Target>, mut plan: Plan) -> Infallible {
    // If the catalog cannot be read, try renewing anyway.
    if !can_prolong(client).await.unwrap_or(true) {
        return pending().await;
    }
    let keep = Duration::from_millis(PIN_MS_MAX);
    loop {
        let left = Duration::from_millis(plan.until_ms.saturating_sub(now_ms()));
        sleep((left.min(keep) / RENEWALS_PER_PIN).max(RENEWAL_INTERVAL_MIN)).await;
        let until_ms = now_ms() + PIN_MS_MAX;
        let prolong = plan
            .keyspaces
            .iter()
            .map(|planned| client.keyspace(&planned.name).as_of(plan.at()).renew(keep).into_future());
        // A failed renewal is retried. If the snapshot expires nevertheless, the copy's reads report it.
        if join_all(prolong).await.iter().all(|kept| kept.is_ok() || is_gone(kept.as_ref().err())) {
            plan.until_ms = until_ms;
            // Only a resumed backup reads the stored expiry, so a failed write is ignored.
            if let Some(target) = target {
                let _ = target.write(&file(&plan.id, PLAN), to_file(&plan)).await;
            }
        }
    }
}

/// Returns whether the keyspace was deleted, and so needs no snapshot.
fn is_gone(error: Option<&Error>) -> bool {
    error.and_then(Error::service).is_some_and(|error| error.reason() == "KEYSPACE_NOT_FOUND")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_is_kept_for_as_long_as_copying_takes_or_prolonged() {
        let minutes = |bytes, limit, can_prolong| keep_ms(bytes, limit, can_prolong) / 60_000;
        assert_eq!((minutes(0, None, true), minutes(0, None, false)), (2, 2));
        assert_eq!((minutes(1 << 30, None, true), minutes(4 << 30, None, false)), (4, 17));
        assert_eq!((minutes(1 << 40, None, true), minutes(1 << 40, None, false)), (10, 60));
        assert_eq!(minutes(1 << 20, Some(10_000), false), 8);
    }
}
