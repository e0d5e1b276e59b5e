//! Applies a Redis server's replication stream to the cluster, in order.
//!
//! Invariants: the applied offset never lies inside a transaction, or beyond a command that the cluster has not
//! acknowledged.
//!
//! Not here: receiving the stream (`replica`), rewriting its commands (`changes`).

use std::cell::Cell;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use futures::FutureExt as _;
use kv_proto::timestamp;
use kv_view::human;
use tokio::time::{Instant, timeout_at};

use super::changes::{CrossDatabaseWrite, ReplicatedCommand, classify, cross_database_write, rewritten};
use super::cross_database::{Transfers, swap};
use super::deferred_expiry::DeferredExpiries;
use super::equivalents::Translation;
use super::primary::Primary;
use super::replica::Spool;
use super::report::reason;
use super::writer::Writer;
use crate::commands::data::redis::replies::{Words, bytes, items};
use crate::io::exit::Failure;
use crate::io::progress::Progress;

/// Interval between polls of the source's replication offset.
const OFFSET_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between the checks of the target databases while the import waits for the cut-over.
const DESTINATION_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The import has caught up once it reaches the source's current offset within this time.
const CAUGHT_UP_LAG_MAX: Duration = Duration::from_secs(2);

/// Applies the spooled replication stream.
pub(super) struct Follower<'a> {
    spool: &'a Spool,
    applied: &'a Cell<u64>,
    pub(super) writer: Writer<'a>,
    pub(super) expiries: DeferredExpiries,
    /// Bytes from the spool that do not form a complete command yet. They start at `offset`.
    input: BytesMut,
    offset: u64,
    selected: u64,
    /// The number of write commands seen so far.
    pub(super) writes: u64,
    /// The writes since MULTI, all for the selected database; `None` outside a transaction.
    transaction: Option<Vec<Words>>,
    /// The latest writes, if they are transfers to another database.
    transfers: Transfers,
}

impl<'a> Follower<'a> {
    pub(super) fn new(
        spool: &'a Spool,
        applied: &'a Cell<u64>,
        writer: Writer<'a>,
        expiries: DeferredExpiries,
    ) -> Self {
        let offset = applied.get();
        Self {
            spool,
            applied,
            writer,
            expiries,
            input: BytesMut::new(),
            offset,
            selected: 0,
            writes: 0,
            transaction: None,
            transfers: Transfers::default(),
        }
    }

    /// Replicates until the user requests the cut-over.
    pub(super) async fn until_cut_over(
        &mut self,
        server: &mut Primary<'_>,
        cut_over_requested: impl Future<Output = ()>,
        progress: &Progress,
    ) -> Result<(), Failure> {
        tokio::pin!(cut_over_requested);
        let mut last_probe = Instant::now();
        loop {
            if (&mut cut_over_requested).now_or_never().is_some() {
                return Ok(());
            }
            if last_probe.elapsed() >= DESTINATION_POLL_INTERVAL {
                self.writer.probe_destinations().await?;
                last_probe = Instant::now();
            }
            self.show(server.offset().await?, "replicating (Enter cuts over)", progress);
            let next_poll = Instant::now() + OFFSET_POLL_INTERVAL;
            while Instant::now() < next_poll {
                self.step(next_poll).await?;
            }
        }
    }

    /// Replicates until the lag is small enough for a short pause.
    pub(super) async fn catch_up(&mut self, server: &mut Primary<'_>, progress: &Progress) -> Result<(), Failure> {
        loop {
            let began = Instant::now();
            self.reach(server, "catching up", progress).await?;
            if began.elapsed() < CAUGHT_UP_LAG_MAX {
                return Ok(());
            }
        }
    }

    /// Applies the stream up to the source's current offset.
    pub(super) async fn reach(
        &mut self,
        server: &mut Primary<'_>,
        doing: &str,
        progress: &Progress,
    ) -> Result<(), Failure> {
        let goal = server.offset().await?;
        while self.applied.get() < goal {
            self.step(Instant::now() + OFFSET_POLL_INTERVAL).await?;
            self.show(server.offset().await?, doing, progress);
        }
        Ok(())
    }

    fn show(&self, offset: u64, doing: &str, progress: &Progress) {
        let report = &self.writer.report;
        let behind = human::size(offset.saturating_sub(self.applied.get()));
        let missed = match report.misses() {
            0 => String::new(),
            misses => format!(", {} NOT imported", human::grouped(misses)),
        };
        progress.set(0, format!("{doing}: {} changes, {behind} behind{missed}", human::grouped(report.changes)));
    }

    /// Applies one chunk of the stream, if any arrives before `until`.
    async fn step(&mut self, until: Instant) -> Result<(), Failure> {
        let Ok(taken) = timeout_at(until, self.spool.take(&mut self.input)).await else { return Ok(()) };
        taken.map_err(|failure| failure.doing("replication"))?;
        let mut boundary = self.applied.get();
        let malformed = |error: kv_resp::Malformed| Failure::unavailable(error.to_string()).doing("replication");
        while let Some((command, length)) = kv_resp::decode(&self.input).map_err(malformed)? {
            self.input.advance(length);
            self.offset += length as u64;
            self.apply(classify(items(&command).iter().map(bytes).collect())).await?;
            if self.transaction.is_none() {
                boundary = self.offset;
            }
        }
        self.flush_transfers().await?;
        self.writer.flush().await?;
        self.applied.set(boundary);
        Ok(())
    }

    async fn apply(&mut self, change: ReplicatedCommand) -> Result<(), Failure> {
        if !matches!(change, ReplicatedCommand::Write(_) | ReplicatedCommand::None) {
            self.flush_transaction().await?;
        }
        let empties_database = matches!(change, ReplicatedCommand::FlushDatabase | ReplicatedCommand::FlushAll);
        if empties_database {
            self.flush_transfers().await?;
        }
        self.writes += u64::from(empties_database || matches!(change, ReplicatedCommand::Write(_)));
        match change {
            ReplicatedCommand::None => {}
            ReplicatedCommand::Select(database) => self.selected = database,
            ReplicatedCommand::Multi => self.transaction = Some(Vec::new()),
            ReplicatedCommand::Exec => self.transaction = None,
            ReplicatedCommand::FlushDatabase => self.writer.empty(self.selected).await?,
            ReplicatedCommand::FlushAll => {
                for database in self.writer.claimed() {
                    self.writer.empty(database).await?;
                }
            }
            ReplicatedCommand::Functions(words) => self.writer.change_functions(words).await?,
            ReplicatedCommand::Write(words) => self.write(words).await?,
        }
        Ok(())
    }

    async fn write(&mut self, words: Words) -> Result<(), Failure> {
        let database = self.selected;
        // These may change a selected database even from an unselected one.
        if let Some(write) = cross_database_write(&words, database) {
            self.write_across_databases(write, &words).await?;
        } else if self.writer.takes(database) {
            self.flush_transfers().await?;
            self.writer.report.changes += 1;
            let Translation { commands, losses } = rewritten(words, database, &mut self.expiries, timestamp::now_ms());
            for (why, key) in losses {
                self.writer.report.miss(why, database, &key);
            }
            match &mut self.transaction {
                Some(writes) => writes.extend(commands),
                None => self.writer.add(database, commands).await?,
            }
        } else if self.writer.wants(database) {
            self.writer.miss(database, &words, reason::HIGH_DATABASE);
        }
        Ok(())
    }

    async fn write_across_databases(&mut self, write: CrossDatabaseWrite, words: &Words) -> Result<(), Failure> {
        self.flush_transaction().await?;
        match write {
            CrossDatabaseWrite::Transfer(transfer) => {
                self.count_change([transfer.from, transfer.to]);
                self.transfers.add(transfer, &mut self.writer, &mut self.expiries).await
            }
            CrossDatabaseWrite::Swap(databases) => {
                self.count_change(databases);
                self.flush_transfers().await?;
                swap(databases, &mut self.writer, &mut self.expiries).await
            }
            CrossDatabaseWrite::Unknown => {
                self.writer.miss(self.selected, words, "it has an unknown option");
                Ok(())
            }
        }
    }

    fn count_change(&mut self, databases: [u64; 2]) {
        let is_imported = databases.iter().any(|database| self.writer.takes(*database));
        self.writer.report.changes += u64::from(is_imported);
    }

    async fn flush_transfers(&mut self) -> Result<(), Failure> {
        self.transfers.apply(&mut self.writer, &mut self.expiries).await
    }

    /// Passes a transaction's buffered writes to the writer, because a transaction cannot span databases.
    async fn flush_transaction(&mut self) -> Result<(), Failure> {
        match self.transaction.as_mut().map(std::mem::take).filter(|writes| !writes.is_empty()) {
            Some(writes) => self.writer.add(self.selected, writes).await,
            None => Ok(()),
        }
    }
}
