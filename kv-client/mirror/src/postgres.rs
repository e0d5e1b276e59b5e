//! Mirrors a keyspace into a PostgreSQL table (change data capture).
//!
//! The initial copy scans all keys while it applies concurrent changes, and skips scanned keys that have changed. It
//! therefore needs no pinned snapshot, however long it takes.
//!
//! Invariants: a reader of the table sees the keyspace as of one timestamp, which only advances. The only exceptions
//! are keys that PostgreSQL cannot store, which are reported.
//!
//! Not here: retrying after a failure (kvctl).

#[doc(hidden)]
pub mod fuzzing;
mod table;
mod reader;
mod server;
mod session;
mod tls;
mod hosts;
mod parameters;
mod row;
mod strings;
mod name;
mod error;

use std::collections::HashSet;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, TryStreamExt as _, stream};
use kv_client::latest::bulk::Limiter;
use kv_client::latest::data::{KeyChange, KeyValue};
use kv_client::{Keyspace, Timestamp};
use tokio::time::sleep;

use self::table::{Source, Table};
use crate::feed::{Checkpoint, Feed};

pub use self::error::{Result, TableError};
pub use self::name::{NoTableName, TableName};
pub use self::reader::{Cell, Column, Field, MirrorColumns, MirroredEntry, TableReader};
pub use self::row::{KEY_TEXT_MAX, Values};
pub use self::server::Server;
pub use self::strings::LONG_STRING;
pub use self::table::{Counts, Rejection};

/// As many small entries as fit into one response.
const PAGE_ENTRIES: usize = 5000;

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
        let rejected = |rejection| warn(Warning::Rejected(rejection));
        let routes = self.keyspace.routes().await?;
        let cluster = routes.cluster_id().to_owned();
        let keyspace = self.keyspace.name().to_owned();
        let source = Source { cluster, keyspace, id: routes.keyspace() };
        let mut session = self.server.connect().await?;
        session.warnings.drain(..).map(Warning::Connection).for_each(&warn);
        let mut table = Table::open(session, &self.table, &source, self.values).await?;
        let mut waits = false;
        while !table.lock().await? {
            if !std::mem::replace(&mut waits, true) {
                report(MirrorEvent::Waits);
            }
            sleep(LOCK_POLL_INTERVAL).await;
        }
        let mut checkpoint = table.checkpoint(&source).await?;
        if checkpoint.is_none() && table.has_rows_of_predecessor(&source).await? {
            self.refuse_empty_keyspace().await?;
        }
        self.check_all_shards().await?;
        loop {
            match self.replicate(&mut table, &source, checkpoint.take(), &report, &rejected).await {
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
                ended => return ended,
            }
        }
    }

    /// Keeps a keyspace that was just created again from emptying the table, which may be the last copy of its data.
    async fn refuse_empty_keyspace(&self) -> Result<()> {
        let first: Vec<_> = self.keyspace.scan().keys_only().limit(1).stream().try_collect().await?;
        if !first.is_empty() {
            return Ok(());
        }
        let name = self.keyspace.name();
        Err(TableError::refused(
            format!("keyspace {name} was created again and is empty, and the table has the rows of the deleted one"),
            "import the table or write the new keys first; to discard the rows, run TRUNCATE on the table",
        ))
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
        checkpoint: Option<Checkpoint>,
        report: &impl Fn(MirrorEvent),
        rejected: &impl Fn(Rejection),
    ) -> Result<Infallible> {
        let is_redis = self.keyspace.holds_redis_rows().await?;
        let mut feed = match checkpoint {
            Some(checkpoint) => Feed::open(self.keyspace.clone(), checkpoint, self.interval).await?,
            None => self.copy(table, report, rejected).await?,
        };
        loop {
            let window = feed.next().await?;
            let changes = mirrored(window.changes, is_redis, rejected);
            if !changes.is_empty() {
                table.change(&changes).await?;
                table.rejections.drain(..).for_each(rejected);
            }
            // An incomplete window stays uncommitted until a complete one follows.
            if window.is_whole {
                table.save(&window.place, source).await?;
                report(MirrorEvent::Reached(window.place.reached, table.counts));
            }
        }
    }

    /// Copies all keys, uncommitted. The next complete window of the returned feed makes them a consistent snapshot.
    async fn copy(
        &self,
        table: &mut Table,
        report: &impl Fn(MirrorEvent),
        rejected: &impl Fn(Rejection),
    ) -> Result<Feed> {
        let is_redis = self.keyspace.holds_redis_rows().await?;
        // Clear the table before opening the feed: changes that go unread for long may be compacted.
        table.clear().await?;
        let checkpoint = Checkpoint::now(&self.keyspace).await?;
        let mut feed = Feed::open(self.keyspace.clone(), checkpoint, self.interval).await?;
        let mut pages = pin!(self.pages());
        let mut changed = HashSet::new();
        loop {
            tokio::select! {
                window = feed.next() => {
                    let changes = mirrored(window?.changes, is_redis, rejected);
                    table.change(&changes).await?;
                    changed.extend(changes.into_iter().filter_map(key));
                }
                page = pages.try_next() => {
                    let Some(mut page) = page? else { break };
                    if is_redis {
                        page.iter().filter_map(rejection).for_each(rejected);
                        page = page.into_iter().filter_map(strings::entry).collect();
                    }
                    table.put(page.iter().filter(|entry| !changed.contains(&entry.key))).await?;
                }
            }
            table.rejections.drain(..).for_each(rejected);
            report(MirrorEvent::Copies(table.counts));
        }
        feed.hurry();
        Ok(feed)
    }

    fn pages(&self) -> impl Stream<Item = kv_client::Result<Vec<KeyValue>>> + '_ {
        let first = (Limiter::for_keyspace(&self.keyspace), Some(None));
        stream::try_unfold(first, move |(limiter, cursor): (Limiter, _)| async move {
            let Some(cursor) = cursor else { return Ok(None) };
            let (entries, next) = limiter.read_page(&self.keyspace.scan(), PAGE_ENTRIES, cursor).await?;
            Ok(Some((entries, (limiter, next.map(Some)))))
        })
    }
}

/// The changes that concern the table.
fn mirrored(changes: Vec<KeyChange>, is_redis: bool, rejected: &impl Fn(Rejection)) -> Vec<KeyChange> {
    if !is_redis {
        return changes;
    }
    changes.iter().filter_map(|change| rejection(change.entry.as_ref()?)).for_each(rejected);
    changes.into_iter().filter_map(strings::change).collect()
}

/// Reports a Redis string that is stored in pages. Unlike a collection, the user expects it to have a row.
fn rejection(entry: &KeyValue) -> Option<Rejection> {
    let key = String::from_utf8_lossy(&strings::long_string_key(entry)?).into_owned();
    Some(Rejection { key, cause: LONG_STRING.to_owned(), has_row: false })
}

fn key(change: KeyChange) -> Option<Bytes> {
    change.entry.map(|entry| entry.key)
}
