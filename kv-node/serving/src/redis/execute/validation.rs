//! Validates a read-only Redis round: checks that all its reads were current at one instant after its jobs arrived.
//!
//! A row that has the same version before and after an instant had it at that instant. A missing row has no version,
//! so its shard must have applied nothing in between. The first of these methods that can decide is used:
//!
//! 1. If the round read followers: compare the versions in this node's replicas, after one ReadIndex per shard.
//! 2. If it read only the leader's replica: confirm the leadership (ReadIndex), and that nothing was applied.
//! 3. Read each row again by a request, or commit the conditions through the log.
//!
//! Not here: rounds that write, which the conditions of their batch validate (`rounds`); repeating a read (`reads`).

use std::time::Duration;

use bytes::Bytes;
use futures::future::{self, try_join_all};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use kv_node_state::errors::deadline;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::limits::BATCH_OPERATIONS_MAX;
use kv_raft::data_engine::ReadKeys;
use kv_raft::replica::ReadMode;
use kv_values::round::ExecutionRound;
use kv_values::rows::{Batch, Fence, is_script};
use tokio::time::{timeout, timeout_at};

use super::rows::{LocalReplica, READ_TIMEOUT, READS_AT_ONCE};
use crate::contention::redis_rounds::RoundFailure;
use crate::redis::database::Database;

/// The replicas from which a round read its rows.
pub(super) struct RowSources {
    /// The leader's replica, if the round's queue has a shard.
    pub(super) local: Option<LocalReplica>,
    /// This node's replicas of other shards.
    pub(super) followers: Vec<LocalReplica>,
    /// Whether all rows came from `local`.
    pub(super) is_all_local: bool,
}

/// Returns whether the responses of a read-only round may be sent.
pub(super) async fn validate(
    database: &Database,
    round: &ExecutionRound,
    sources: RowSources,
) -> Result<bool, RoundFailure> {
    let RowSources { local, followers, is_all_local } = sources;
    // Only a request makes the log reach the time at which a key expired.
    if !round.saw_expired {
        if !followers.is_empty()
            && let Some(holds) =
                validate_on_replicas(database, &[&followers, local.as_slice()].concat(), &round.batch.conditions).await
        {
            return Ok(holds);
        }
        if let Some(local) = local.as_ref().filter(|_| is_all_local)
            && let Some(holds) = validate_on_leader(database, local).await?
        {
            return Ok(holds);
        }
    }
    validate_by_requests(database, &round.batch).await
}

/// Returns whether no absent key that a transaction watched has been written. A version that is unchanged after the
/// round was validated was unchanged at that instant too.
pub(super) async fn validate_absences(database: &Database, batch: &Batch) -> Result<bool, RoundFailure> {
    let is_unchanged = |fence: Fence| async move {
        let Fence::StillAbsent { key, version } = fence else { return Ok(true) };
        Ok(database.absence_version(&key).await? == Some(version))
    };
    let all =
        stream::iter(batch.fences.clone()).map(is_unchanged).buffer_unordered(READS_AT_ONCE).try_all(future::ready);
    all.await.map_err(|_: ServiceError| RoundFailure::Unread)
}

/// Returns whether this node still leads the shard, or `None` if it does but the shard may have changed since the view.
async fn validate_on_leader(database: &Database, local: &LocalReplica) -> Result<Option<bool>, RoundFailure> {
    let LocalReplica { replica, view } = local;
    let confirmed = timeout_at(database.until, replica.read(ReadMode::Linearizable)).await;
    let Ok(now) = confirmed.map_err(|_| RoundFailure::Failed(deadline("read", Outcome::NotApplied)))? else {
        return Ok(Some(false));
    };
    // The order of the checks matters: a transaction that has released its locks has been applied.
    Ok((replica.is_unlocked() && view.is_latest() && now.range() == view.range()).then_some(true))
}

/// Returns whether all conditions held at one instant, or `None` if the replicas cannot tell. Their views must have
/// been taken before the call.
async fn validate_on_replicas(
    database: &Database,
    replicas: &[LocalReplica],
    conditions: &[(Bytes, Option<u64>)],
) -> Option<bool> {
    // More rows would occupy the worker thread for too long.
    if conditions.len() > BATCH_OPERATIONS_MAX {
        return None;
    }
    let current = ReadMode::Stale { max_staleness: Some(Duration::ZERO) };
    let catch_ups: Vec<_> = replicas.iter().map(|local| local.replica.read(current)).collect();
    timeout(READ_TIMEOUT, try_join_all(catch_ups)).await.ok()?.ok()?;
    for (key, version) in conditions {
        let key = database.space.encode(key);
        let before = replicas.iter().find(|before| before.view.range().contains(&key))?;
        // Give up on a locked key. The view must be newer than that check, because a snapshot may release the lock.
        let view = before.replica.settled(ReadKeys::Keys(&[&key]), None).now_or_never()?.ok()?;
        if view.get_cached(&key).ok()??.map(|row| row.commit.0) != *version {
            return Some(false);
        }
        if version.is_none() && !before.view.is_latest() {
            return None;
        }
    }
    Some(true)
}

/// Returns whether all conditions of a batch without edits held at one instant, according to the shards' leaders.
async fn validate_by_requests(database: &Database, batch: &Batch) -> Result<bool, RoundFailure> {
    let conditions = &batch.conditions;
    // A version that is read twice existed in between. A key that is missing twice may have been created and deleted
    // (the ABA problem), so such conditions go through the log.
    let needs_log = if conditions.len() > BATCH_OPERATIONS_MAX {
        // That is also faster than a request for each key.
        database.can_stage()
    } else {
        // A script only has to exist at some time during the round, as when it is read from another shard.
        let simultaneous = conditions.iter().filter(|(key, version)| version.is_none() || !is_script(key));
        simultaneous.count() >= 2 && conditions.iter().any(|(_, version)| version.is_none())
    };
    if needs_log {
        match database.commit(batch.clone()).await {
            Ok(committed) => return Ok(committed.is_some()),
            Err(error) if error.outcome() == Outcome::Unknown => return Ok(false),
            // The batch was refused, so fall back to rereading.
            Err(_) => {}
        }
    }
    let again = |(key, version): (Bytes, Option<u64>)| async move {
        Ok(database.get(&key).await?.map(|row| row.version) == version)
    };
    let all = stream::iter(conditions.clone()).map(again).buffer_unordered(READS_AT_ONCE).try_all(future::ready);
    all.await.map_err(|_: ServiceError| RoundFailure::Unread)
}
