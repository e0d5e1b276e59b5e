//! Mirrors a keyspace into a PostgreSQL table (change data capture).
//!
//! Invariants:
//! - a reader of the table sees the keyspace as of one timestamp, which only advances. The only exceptions are keys
//!   that PostgreSQL cannot store, which are reported;
//! - the table may be the last copy of a keyspace. No row changes while a recovery from the table is unfinished, and an
//!   empty successor of the keyspace does not empty the table.
//!
//! Not here: retrying after a failure (kvctl).

#[doc(hidden)]
pub mod fuzzing;
mod copy;
mod table;
mod reader;
mod recovery;
mod binding;
mod server;
mod session;
mod tls;
mod hosts;
mod parameters;
mod row;
mod strings;
mod name;
mod error;

use std::convert::Infallible;
use std::time::Duration;

use futures::TryStreamExt as _;
use kv_client::{Keyspace, ServiceError, Timestamp};
use tokio::time::sleep;

use self::copy::{FullCopy, KeyFilter};
use self::recovery::Marker;
use self::table::{Source, Table};
use crate::feed::{Checkpoint, Feed};

pub use self::binding::TableBinding;
pub use self::error::{Result, TableError};
pub use self::name::{NoTableName, TableName};
pub use self::reader::{Cell, Column, Field, MirrorColumns, MirroredEntry, TableReader};
pub use self::recovery::Recovery;
pub use self::row::{KEY_TEXT_MAX, Values};
pub use self::server::Server;
pub use self::strings::LONG_STRING;
pub use self::table::{Counts, Rejection};

/// How often a waiting process tries to take the table's lock.
const LOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The configuration of one mirror: a keyspace and its destination table.
#[derive(Clone, Debug)]
pub struct Mirror {
    /// The keyspace to mirror.
    pub keyspace: Keyspace,
    /// The destination database.
    pub server: Server,
    /// The destination table, which is created if it does not exist.
    pub table: TableName,
    /// The type of the value column. `None` means that of the existing table, or text for a new one.
    pub values: Option<Values>,
    /// The interval between updates of the table.
    pub interval: Duration,
}

/// A progress report from [`Mirror::follow`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MirrorEvent {
    /// Another process is writing the table. This one takes over when that process ends.
    Waits,
    /// The changes after the table's checkpoint have been compacted, so a full copy starts.
    Anew,
    /// A full copy is in progress.
    Copies(Counts),
    /// The table matches the keyspace as of this timestamp.
    Reached(Timestamp, Counts),
}

#[doc(hidden)]
pub use self::MirrorEvent as News;

/// A problem that does not stop the mirror.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Warning {
    /// A sentence about the current connection, for example that it fell back to plain text.
    Connection(String),
    /// PostgreSQL refused a row, or the value is a [`LONG_STRING`].
    Rejected(Rejection),
}

impl Mirror {
    /// Keeps the table up to date until the future is dropped, and reports the progress.
    ///
    /// # Errors
    /// If the cluster or the database fails. Another call resumes from the stored checkpoint.
    pub async fn follow(&self, report: impl Fn(MirrorEvent)) -> Result<Infallible> {
        self.follow_reporting(report, drop).await
    }

    /// Like [`Mirror::follow`], and passes each warning to `warn`.
    ///
    /// # Errors
    /// As [`Mirror::follow`].
    pub async fn follow_reporting(&self, report: impl Fn(MirrorEvent), warn: impl Fn(Warning)) -> Result<Infallible> {
        self.follow_bound(&TableBinding::default(), report, warn).await
    }

    /// Like [`Mirror::follow_reporting`], and writes only the table of the first call with this `binding`.
    ///
    /// # Errors
    /// As [`Mirror::follow`], or if that table has been renamed or dropped.
    pub async fn follow_bound(
        &self,
        binding: &TableBinding,
        report: impl Fn(MirrorEvent),
        warn: impl Fn(Warning),
    ) -> Result<Infallible> {
        let rejected = |rejection| warn(Warning::Rejected(rejection));
        let routes = self.keyspace.routes().await?;
        let cluster = routes.cluster_id().to_owned();
        let keyspace = self.keyspace.name().to_owned();
        let source = Source { cluster, keyspace, id: routes.keyspace() };
        let mut session = self.server.connect().await?;
        session.warnings.drain(..).map(Warning::Connection).for_each(&warn);
        let mut table = Table::open(session, &self.table, binding, &source, self.values).await?;
        let mut waits = false;
        while !table.lock().await? {
            if !std::mem::replace(&mut waits, true) {
                report(MirrorEvent::Waits);
            }
            sleep(LOCK_POLL_INTERVAL).await;
        }
        let mut checkpoint = table.checkpoint(&source).await?;
        let marker = table.recovery_marker(&self.keyspace).await?;
        if marker.exists().await? {
            // Truncating the table abandons its recovery.
            if table.has_rows().await? || marker.delete().await.is_err() {
                return Err(marker.unfinished());
            }
            checkpoint = None;
        }
        self.check_all_shards().await?;
        loop {
            match self.replicate(&mut table, &source, &marker, checkpoint.take(), &report, &rejected).await {
                Err(TableError::Cluster(error)) if error.is_position_collected() => {
                    table.roll_back().await?;
                    self.check_all_shards().await?;
                    report(MirrorEvent::Anew);
                }
                Err(error) if error.row_fault().is_some() && !table.isolates_rows => {
                    table.roll_back().await?;
                    table.isolates_rows = true;
                    checkpoint = table.checkpoint(&source).await?;
                }
                // A successor refuses the feed's position as an invalid request.
                Err(TableError::Cluster(error)) if matches!(error.service(), Some(ServiceError::Invalid { .. })) => {
                    let is_replaced = self.keyspace.routes().await?.keyspace() != source.id;
                    return Err(if is_replaced { replaced(&source) } else { TableError::Cluster(error) });
                }
                ended => return ended,
            }
        }
    }

    /// Keeps a keyspace that was just created again from emptying the table, which may be the last copy of its data.
    /// `start` is a current checkpoint. It distinguishes the keyspaces named `default`, which all have the same id.
    async fn refuse_empty_successor(&self, table: &Table, source: &Source, start: &Checkpoint) -> Result<()> {
        let what = if !table.has_id_of(source) {
            "and the table has the rows of the deleted one"
        } else if table.last_checkpoint().is_some_and(|last| last.has_other_origin(start)) {
            "or a recovery of the cluster has lost its keys, and the table has the earlier rows"
        } else {
            return Ok(());
        };
        let first: Vec<_> = self.keyspace.scan().keys_only().limit(1).stream().try_collect().await?;
        if !first.is_empty() || !table.has_rows().await? {
            return Ok(());
        }
        Err(TableError::refused(
            format!("keyspace {} was created again and is empty, {what}", source.keyspace),
            "import the table or write the new keys first; to discard the rows, run TRUNCATE on the table",
        ))
    }

    /// Fails, for the caller to start again, unless the name still means the keyspace with which a copy began. Reads
    /// go by name, so they succeed in a successor.
    async fn check_not_replaced(&self, source: &Source, start: &Checkpoint) -> Result<()> {
        let now = Checkpoint::now(&self.keyspace).await?;
        if now.has_other_origin(start) || self.keyspace.routes().await?.keyspace() != source.id {
            return Err(replaced(source));
        }
        Ok(())
    }

    /// Fails unless every shard accepts writes. Unreachable nodes may still have changes that the reachable ones lack.
    async fn check_all_shards(&self) -> Result<()> {
        self.keyspace.snapshot().purpose("mirror").keep(Duration::from_millis(1)).await?;
        Ok(())
    }

    async fn replicate(
        &self,
        table: &mut Table,
        source: &Source,
        marker: &Marker,
        checkpoint: Option<Checkpoint>,
        report: &impl Fn(MirrorEvent),
        rejected: &impl Fn(Rejection),
    ) -> Result<Infallible> {
        let filter = KeyFilter { is_redis: self.keyspace.holds_redis_rows().await?, rejected };
        let mut feed = match checkpoint {
            Some(checkpoint) => Feed::open(self.keyspace.clone(), checkpoint, self.interval).await?,
            None => {
                let start = Checkpoint::now(&self.keyspace).await?;
                self.refuse_empty_successor(table, source, &start).await?;
                // If the keys that were just found are an import's, its marker came before them.
                marker.check_absent().await?;
                let mut feed = Feed::open(self.keyspace.clone(), start.clone(), self.interval).await?;
                let progress = |counts| report(MirrorEvent::Copies(counts));
                FullCopy::new(table, &mut feed, &filter, progress).run(&self.keyspace).await?;
                self.check_not_replaced(source, &start).await?;
                feed
            }
        };
        loop {
            let window = feed.next().await?;
            let changes = filter.changes(window.changes);
            if !changes.is_empty() {
                table.change(&changes).await?;
                table.rejections.drain(..).for_each(rejected);
            }
            // An incomplete window stays uncommitted until a complete one follows.
            if window.is_whole {
                if table.has_writes {
                    marker.check_absent().await?;
                }
                table.save(&window.place, source).await?;
                report(MirrorEvent::Reached(window.place.reached, table.counts));
            }
        }
    }
}

/// A transient error, because the next attempt decides whether to follow the new keyspace.
fn replaced(source: &Source) -> TableError {
    TableError::unavailable(format!("keyspace {} was replaced while it was being mirrored", source.keyspace))
}
