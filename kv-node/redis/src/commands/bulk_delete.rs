//! FLUSHALL, FLUSHDB, and DEL with more keys than fit one write batch. They delete in chunks and are not atomic: other
//! clients can see a partial result. After its first chunks, a flush lets the node delete most keys in bulk.
//!
//! Invariants: once a chunk has deleted a key, a failure is reported as `PARTIAL`, and never as a refusal.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::StreamExt as _;
use kv_proto::pb::redis::v1::Job;
use kv_proto::slot::Slot;
use kv_resp::Reply;
use kv_values::args::{Args, quoted};
use kv_values::db::allows;

use super::{commands, later};
use crate::client::has_all;
use crate::failure::{Failure, Result, UNANSWERED, error};
use crate::node::FlushStep;
use crate::session::{Session, job};
use crate::sizes::{number, page};

commands! { "server":
    "flushall" -1 User => later!(flush), "[ASYNC|SYNC]", "Deletes all keys of all databases.";
}

/// The most keys that DEL deletes atomically.
pub(super) const KEYS_MAX: usize = 2048;
/// Keys per chunk. A chunk fits one write batch even if all keys have the maximum length.
const PART_KEYS: usize = 256;

const NOT_ALL_KEYS: Failure = error("NOPERM this user has no permissions to write all keys of this database");

pub(super) async fn delete(session: &Session, args: Args<'_>) -> Result<Reply> {
    let database = session.client.settings().database;
    if let Some(permissions) = session.client.caller().permissions(database)?
        && let Some(key) = args.rest().iter().find(|key| !allows(&permissions.write, key))
    {
        return Err(format!("NOPERM this user has no permissions to access the '{}' key", quoted(key)).into());
    }
    let (keys, mut deleted) = (args.rest().to_vec(), 0);
    in_parts(session, database, keys, &mut deleted).await.map_err(|failure| after_deleting(deleted, failure))?;
    Ok(deleted.into())
}

pub(super) async fn flush(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    let _ = args.keyword("ASYNC") || args.keyword("SYNC");
    args.end()?;
    let is_all = args.name() == "flushall";
    let databases = if is_all { session.shared.node.databases() } else { vec![session.client.settings().database] };
    for &database in &databases {
        if session.client.caller().permissions(database)?.is_some_and(|permissions| !has_all(&permissions.write)) {
            return Err(NOT_ALL_KEYS);
        }
    }
    let mut deleted = 0;
    for database in databases {
        all_keys(session, database, &mut deleted).await.map_err(|failure| after_deleting(deleted, failure))?;
    }
    Ok(Reply::OK)
}

async fn all_keys(session: &Session, database: u32, deleted: &mut u64) -> Result<()> {
    let mut cursor = Bytes::from("0");
    let mut is_first_page = true;
    loop {
        begin_part(session)?;
        let scan = vec!["SCAN".into(), cursor, "COUNT".into(), KEYS_MAX.to_string().into()];
        let mut scan = session.admit(database, job(scan)).await?;
        // The keys are not returned to the client, so no read permission is needed.
        scan.rights = None;
        let (next, keys) = page(succeeded(session.evaluate(database, scan).await?.reply)?).ok_or(UNANSWERED)?;
        in_parts(session, database, keys, deleted).await?;
        cursor = next;
        if cursor == "0" {
            return Ok(());
        }
        if std::mem::take(&mut is_first_page) {
            in_bulk(session, database, deleted).await?;
        }
    }
}

/// Has the node delete keys without listing them. Each step is authorized and charged like one command.
async fn in_bulk(session: &Session, database: u32, deleted: &mut u64) -> Result<()> {
    let mut steps = session.shared.node.flush_steps(database, &admit_step(session, database).await?);
    while let Some(step) = steps.next().await {
        match step? {
            FlushStep::Named(keys) => in_parts(session, database, keys, deleted).await?,
            FlushStep::Deleted(keys) => *deleted += keys,
        }
        admit_step(session, database).await?;
    }
    Ok(())
}

async fn admit_step(session: &Session, database: u32) -> Result<Job> {
    begin_part(session)?;
    let admitted = session.admit(database, job(vec!["FLUSHDB".into()])).await?;
    // No round checks these permissions, which may have been revoked since the command began.
    if admitted.rights.as_ref().is_some_and(|rights| !has_all(&rights.write)) {
        Err(NOT_ALL_KEYS)
    } else {
        Ok(admitted)
    }
}

/// Deletes keys shard by shard. A chunk that spanned two shards would hold up all writes to the first while the second has
/// no leader.
async fn in_parts(session: &Session, database: u32, mut keys: Vec<Bytes>, deleted: &mut u64) -> Result<()> {
    keys.sort_by_cached_key(|key| Slot::of(key).get());
    let queue_id = |key: &Bytes| session.shared.queue_id(database, Some(key));
    let shards = keys.chunk_by(|left, right| queue_id(left) == queue_id(right));
    for part in shards.flat_map(|shard| shard.chunks(PART_KEYS)).collect::<Vec<_>>() {
        begin_part(session)?;
        let words = std::iter::once("DEL".into()).chain(part.iter().cloned()).collect();
        *deleted += number(Some(succeeded(session.ask(database, words).await?.reply)?)).unwrap_or(0);
    }
    Ok(())
}

/// Fails if the deletion must stop. Each part may wait for a rate limit, which therefore only slows the deletion.
fn begin_part(session: &Session) -> Result<()> {
    if session.shared.stop.is_cancelled() || session.client.is_killed() {
        return Err(error("LOADING the node is stopping"));
    }
    session.client.is_new_burst.store(true, Ordering::Relaxed);
    Ok(())
}

/// Returns the failure of a whole command, given that of one part and the number of keys that earlier parts deleted.
fn after_deleting(deleted: u64, failure: Failure) -> Failure {
    let (Failure::Error(cause) | Failure::MaybeApplied(cause)) = &failure else { return failure };
    if deleted == 0 {
        return failure;
    }
    let cause = cause.split_once(' ').map_or(&**cause, |(_code, cause)| cause);
    let text =
        format!("PARTIAL at least {deleted} keys were deleted, and the command must be repeated for the rest: {cause}");
    Failure::MaybeApplied(text.into())
}

pub(super) fn succeeded(reply: Reply) -> Result<Reply> {
    if let Reply::Error(text) = reply { Err(Failure::Error(text)) } else { Ok(reply) }
}
