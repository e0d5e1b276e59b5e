//! A moment at which several keyspaces can be read, for as long as a backup takes.
//!
//! While it is kept writes pay for what they replace. So it is kept for minutes at a time, and prolonged until the backup is done. Clusters below
//! feature level 8 cannot prolong it: there it is kept for as long as copying should take, and whoever is slower fails.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use futures::future::join_all;
use kv_client::latest::admin::GetCatalogRequest;
use kv_client::{Client, Error, Timestamp};
use kv_proto::levels::SCHEDULES;
use kv_proto::limits::SNAPSHOT_MS_MAX;
use kv_proto::timestamp::now_ms;
use tokio::time::sleep;

use crate::error::{Doing as _, Result};
use crate::listing::{PLAN, file};
use crate::manifest::to_file;
use crate::plan::{Plan, Planned};
use crate::target::Target;

/// For so long at least, and as long as copying takes at this speed.
const KEPT_MS_MIN: u64 = 2 * 60 * 1000;
const BYTES_PER_SECOND: u64 = 20 << 20;

/// For so long at most where it can be prolonged: whoever goes on with a backup that was cut short has this long to begin.
const KEPT_MS_MAX: u64 = 10 * 60 * 1000;

/// Between two tries at least: each costs all shards an entry.
const PAUSE: Duration = Duration::from_secs(20);

/// It is prolonged so many times before it would end.
const TIMES: u32 = 3;

/// By so much data may be larger than on a node's disk, where it is packed.
const PACKED: u64 = 5;

/// For how long it is kept at a time.
fn keep_ms(bytes: u64, bytes_per_second: Option<u64>, can_prolong: bool) -> u64 {
    let speed = bytes_per_second.map_or(BYTES_PER_SECOND, |limit| limit.clamp(1, BYTES_PER_SECOND));
    let most = if can_prolong { KEPT_MS_MAX } else { SNAPSHOT_MS_MAX };
    (bytes.saturating_mul(PACKED * 1000) / speed).clamp(KEPT_MS_MIN, most)
}

async fn can_prolong(client: &Client) -> Result<bool> {
    let catalog = client.admin().latest().get_catalog(GetCatalogRequest {}).await;
    Ok(catalog.doing(|| "read the catalog".to_owned())?.catalog.is_some_and(|known| known.feature_level >= SCHEDULES))
}

/// Chooses one that all keyspaces can be read at, and until when.
pub(crate) async fn fix(
    client: &Client,
    keyspaces: &[Planned],
    bytes_per_second: Option<u64>,
) -> Result<(Timestamp, u64)> {
    let bytes = keyspaces.iter().map(|planned| planned.bytes).sum();
    let keep_ms = keep_ms(bytes, bytes_per_second, can_prolong(client).await?);
    let until_ms = now_ms() + keep_ms;
    let mut at = Timestamp(0);
    for planned in keyspaces {
        let snapshot = client.keyspace(&planned.name).snapshot().keep(Duration::from_millis(keep_ms)).await;
        // What is kept from a moment on can be read at every later one too.
        at = at.max(snapshot.doing(|| format!("take a snapshot of keyspace {}", planned.name))?.timestamp());
    }
    Ok((at, until_ms))
}

/// Keeps renewing a plan's snapshot, where that is possible. `target` is where the plan's file is updated, once it exists.
pub(crate) async fn keep(client: &Client, target: Option<&Target>, mut plan: Plan) -> Infallible {
    // Whoever asks for it knows the catalog, or says that it does not answer.
    if !can_prolong(client).await.unwrap_or(true) {
        return pending().await;
    }
    let keep = Duration::from_millis(KEPT_MS_MAX);
    loop {
        let left = Duration::from_millis(plan.until_ms.saturating_sub(now_ms()));
        sleep((left.min(keep) / TIMES).max(PAUSE)).await;
        let until_ms = now_ms() + KEPT_MS_MAX;
        let prolong = plan.keyspaces.iter().map(|planned| {
            let keyspace = client.keyspace(&planned.name);
            let at = keyspace.as_of(plan.at());
            async move { keyspace.snapshot().keep(keep).prolonging(&at).await }
        });
        // Where it was not now, there is time for another try; and reading says it if none helps.
        if join_all(prolong).await.iter().all(|kept| kept.is_ok() || is_gone(kept.as_ref().err())) {
            plan.until_ms = until_ms;
            // Only whoever goes on with the backup asks for it.
            if let Some(target) = target {
                let _ = target.write(&file(&plan.id, PLAN), to_file(&plan)).await;
            }
        }
    }
}

/// A keyspace that was deleted needs no moment.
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
