//! A table in PostgreSQL that follows a keyspace.
//!
//! All keys are read while what changes meanwhile is taken over: a key that changed is not written from what was read. That needs no
//! state of the past, however long it takes.
//!
//! Invariants: a reader of the table sees the keyspace as of one timestamp, which only advances. The only exceptions are keys
//! that PostgreSQL cannot store, which are reported.
//!
//! Not here: when it is tried again (kvctl).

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
use kv_client::latest::data::{KeyChange, KeyValue};
use kv_client::{Keyspace, Timestamp};
use kv_proto::redis_rows::database;
use tokio::time::sleep;

use self::table::{Source, Table};
use crate::feed::{Feed, Place};

pub use self::error::{Result, TableError};
pub use self::name::{NoTableName, TableName};
pub use self::reader::{Cell, Column, Field, MirrorColumns, MirroredEntry, TableReader};
pub use self::row::{KEY_TEXT_MAX, Values};
pub use self::server::Server;
pub use self::table::{Counts, Rejection};

/// As many as fit into an answer if they are small.
const PAGE: usize = 5000;

/// Between two tries to have the table.
const TURN: Duration = Duration::from_secs(1);

/// A keyspace, and the table that is to hold it.
#[derive(Clone, Debug)]
pub struct Mirror {
    /// What is mirrored.
    pub keyspace: Keyspace,
    /// Where to.
    pub server: Server,
    /// Created if there is none.
    pub table: TableName,
    /// What the values are; None: as they are in the table, or text in a new one.
    pub values: Option<Values>,
    /// Moments are so far apart.
    pub interval: Duration,
}

/// What there is to tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum News {
    /// Another process writes the table; this one goes on once that has ended.
    Waits,
    /// Everything is copied, since it is not known what changed after what is there.
    Anew,
    /// Everything is being copied.
    Copies(Counts),
    /// The table is what the keyspace was at this moment.
    Reached(Timestamp, Counts),
}

/// A problem that does not stop the mirror.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Warning {
    /// A sentence about the current connection, for example that it fell back to plain text.
    Connection(String),
    /// PostgreSQL refused a row.
    Rejected(Rejection),
}

impl Mirror {
    /// Has the table follow the keyspace for ever; tells how far it is.
    ///
    /// # Errors
    /// If the cluster or the database fails. Called again it goes on where it was.
    pub async fn follow(&self, told: impl Fn(News)) -> Result<Infallible> {
        self.follow_reporting(told, drop).await
    }

    /// Like [`Mirror::follow`], and passes each warning to `warn`.
    ///
    /// # Errors
    /// As [`Mirror::follow`].
    pub async fn follow_reporting(&self, told: impl Fn(News), warn: impl Fn(Warning)) -> Result<Infallible> {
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
                told(News::Waits);
            }
            sleep(TURN).await;
        }
        let mut place = table.place(&source).await?;
        self.see_all().await?;
        loop {
            match self.take_over(&mut table, &source, place.take(), &told, &rejected).await {
                Err(TableError::Cluster(error)) if error.is_position_collected() => {
                    table.give_up().await?;
                    self.see_all().await?;
                    told(News::Anew);
                }
                Err(error) if error.row_fault().is_some() && !table.isolates_rows => {
                    table.give_up().await?;
                    table.isolates_rows = true;
                    place = table.place(&source).await?;
                }
                ended => return ended,
            }
        }
    }

    /// Fails unless all shards can be written: what some nodes do not know, others may that are away.
    async fn see_all(&self) -> Result<()> {
        self.keyspace.snapshot().keep(Duration::from_millis(1)).await?;
        Ok(())
    }

    async fn take_over(
        &self,
        table: &mut Table,
        source: &Source,
        place: Option<Place>,
        told: &impl Fn(News),
        rejected: &impl Fn(Rejection),
    ) -> Result<Infallible> {
        let mut feed = match place {
            Some(place) => Feed::open(self.keyspace.clone(), place, self.interval).await?,
            None => self.copy(table, told, rejected).await?,
        };
        loop {
            let window = feed.next().await?;
            let changes = self.mirrored(window.changes);
            if !changes.is_empty() {
                table.change(&changes).await?;
                table.rejections.drain(..).for_each(rejected);
            }
            // What is not whole is shown with what makes it so.
            if window.is_whole {
                table.save(&window.place, source).await?;
                told(News::Reached(window.place.reached, table.counts));
            }
        }
    }

    /// Writes all keys. What comes next makes a moment of them.
    async fn copy(&self, table: &mut Table, told: &impl Fn(News), rejected: &impl Fn(Rejection)) -> Result<Feed> {
        // First: whoever reads no changes for long may not be told them any more.
        table.clear().await?;
        let place = Place::now(&self.keyspace).await?;
        let mut feed = Feed::open(self.keyspace.clone(), place, self.interval).await?;
        let mut pages = pin!(self.pages());
        let mut changed = HashSet::new();
        loop {
            tokio::select! {
                window = feed.next() => {
                    let changes = self.mirrored(window?.changes);
                    table.change(&changes).await?;
                    changed.extend(changes.into_iter().filter_map(key));
                }
                page = pages.try_next() => {
                    let Some(page) = page? else { break };
                    table.put(page.iter().filter(|entry| !changed.contains(&entry.key))).await?;
                }
            }
            table.rejections.drain(..).for_each(rejected);
            told(News::Copies(table.counts));
        }
        feed.hurry();
        Ok(feed)
    }

    fn pages(&self) -> impl Stream<Item = kv_client::Result<Vec<KeyValue>>> + '_ {
        stream::try_unfold(Some(None), |cursor| async {
            let Some(cursor) = cursor else { return Ok(None) };
            let (entries, next) = self.keyspace.scan().page_size(PAGE).page(cursor).in_full().await?;
            let entries =
                if self.is_database() { entries.into_iter().filter_map(strings::entry).collect() } else { entries };
            Ok(Some((entries, next.map(Some))))
        })
    }

    /// The changes that concern the table.
    fn mirrored(&self, changes: Vec<KeyChange>) -> Vec<KeyChange> {
        if self.is_database() { changes.into_iter().filter_map(strings::change).collect() } else { changes }
    }

    fn is_database(&self) -> bool {
        database(self.keyspace.name()).is_some()
    }
}

fn key(change: KeyChange) -> Option<Bytes> {
    change.entry.map(|entry| entry.key)
}
