//! Deletes most keys of a large Redis database with few log entries, for FLUSHDB (docs/adr/0138).
//!
//! The keys of large values come first. The frontend deletes them with DEL, which writes their garbage rows. Each
//! further step has one shard delete the heads from a listed one on. The shard does not report where it stopped, so the
//! next step starts at the first head that is older than that deletion.
//!
//! Invariants: a step commits at most one write, whose attempts share a session; the steps only move forward, so writers
//! cannot prolong a flush. Keys may remain, and the frontend then deletes those by name.
//!
//! Not here: FLUSHDB in a transaction or script (kv-values, `db::scan`).

use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use kv_proto::errors::ServiceError;
use kv_proto::keys::prefix_end;
use kv_proto::levels::REDIS_FLUSH;
use kv_proto::limits::KEY_BYTES_MAX;
use kv_proto::pb::redis::v1::Job;
use kv_proto::redis_rows::{HEADS_END, Sort, head_key};
use kv_proto::slot::Slot;
use kv_redis::node::FlushStep;
use kv_values::rows::{Position, keyspace};
use tokio::time::Instant;

use super::database::{Database, check_admitted};
use super::{COMMAND_TIMEOUT, Redis, notifications};

/// The most large values per step, and how many of their owner rows are read at once.
const OWNERS_PER_STEP: usize = 256;
const READS_AT_ONCE: usize = 16;

/// The most heads that a step lists to find its first.
const LISTED_HEADS_MAX: usize = 64;

/// The next step of a flush. A position of `None` is the start of the database.
enum Phase {
    LargeValues {
        from: Option<Position>,
    },
    Heads {
        from: Option<Position>,
        /// The timestamp of the previous deletion. Later heads may lie in the range that it has cleared.
        last_commit: u64,
    },
    Done,
}

impl Redis {
    /// Returns the steps of a flush that was admitted as `job`. They end as soon as keys must be deleted by name.
    pub(super) fn flush_steps(
        self: Arc<Self>,
        database: u32,
        job: Job,
    ) -> BoxStream<'static, Result<FlushStep, ServiceError>> {
        // Auditing, notifications or a retention may be turned on between two steps.
        let next = move |phase| step(self.open_for_flush(database, &job), phase);
        stream::try_unfold(Phase::LargeValues { from: None }, next).boxed()
    }

    /// Opens a database if its keys may be deleted without their names. A deletion by name reports any error.
    fn open_for_flush(&self, database: u32, job: &Job) -> Option<Database> {
        let shared = self.shared();
        let space = self.writable_space(keyspace(database))?;
        let view = shared.view.load();
        check_admitted(&view, space.identity(), slice::from_ref(job)).ok()?;
        let events = notifications(shared);
        let needs_names = (events.contains(['g', 'A']) && events.contains(['K', 'E']))
            || view.policies().of(space.id.0).is_some_and(|policy| policy.audits(true));
        // With a retention, one entry could copy too many values into the history.
        if needs_names || space.keeps_history || shared.host.context().level() < REDIS_FLUSH {
            return None;
        }
        let database = self.databases.open_space(keyspace(database), space, Instant::now() + COMMAND_TIMEOUT).ok()?;
        Some(Database { uses_disk_reserve: true, ..database })
    }
}

async fn step(database: Option<Database>, phase: Phase) -> Result<Option<(FlushStep, Phase)>, ServiceError> {
    let Some(database) = database else { return Ok(None) };
    match phase {
        Phase::LargeValues { from } => list_large_values(&database, from.as_ref()).await.map(Some),
        Phase::Heads { from, last_commit } => delete_heads(&database, from.as_ref(), last_commit).await.map(Some),
        Phase::Done => Ok(None),
    }
}

async fn list_large_values(database: &Database, from: Option<&Position>) -> Result<(FlushStep, Phase), ServiceError> {
    let prefix = Sort::Owner.prefix();
    let among = (prefix.clone(), prefix_end(&prefix).unwrap_or_default());
    let (owners, next, _) = database.scan(&among, from, OWNERS_PER_STEP).await?;
    let read = |owner: Bytes| async move { database.get(&owner).await };
    let rows: Vec<_> = stream::iter(owners).map(read).buffered(READS_AT_ONCE).try_collect().await?;
    // Other APIs can write an owner row that names no valid key.
    let keys = rows.into_iter().flatten().map(|row| row.value).filter(|key| head_key(key).len() <= KEY_BYTES_MAX);
    let phase = match next {
        Some(_) => Phase::LargeValues { from: next },
        None => Phase::Heads { from: None, last_commit: u64::MAX },
    };
    Ok((FlushStep::Named(keys.collect()), phase))
}

async fn delete_heads(
    database: &Database,
    from: Option<&Position>,
    last_commit: u64,
) -> Result<(FlushStep, Phase), ServiceError> {
    let among = (Bytes::new(), Bytes::from_static(HEADS_END));
    let (page, next) = database.scan_page(&among, from, LISTED_HEADS_MAX).await?;
    let Some(first) = page.entries.into_iter().find(|entry| entry.commit_timestamp <= last_commit) else {
        return Ok((
            FlushStep::Deleted(0),
            next.map_or(Phase::Done, |next| Phase::Heads { from: Some(next), last_commit }),
        ));
    };
    // The listing may have used most of the time.
    let database = Database { until: Instant::now() + COMMAND_TIMEOUT, ..database.clone() };
    let written = database.delete_heads(&first.key).await?;
    // The shard keeps some rows among the heads, such as a bookmark, so the listing must pass this one.
    let after = (Slot::of(&first.key), [&first.key[..], &[0]].concat().into());
    Ok((FlushStep::Deleted(written.deleted), Phase::Heads { from: Some(after), last_commit: written.commit_timestamp }))
}
