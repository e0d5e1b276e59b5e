//! Applying the changes of a server in its order.
//!
//! Invariants: the offset that counts as applied never lies inside a transaction, nor beyond a command that was not answered.
//!
//! Not here: getting them (replica), what each becomes (changes).

use std::cell::Cell;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use futures::FutureExt as _;
use kv_view::human;
use tokio::time::{Instant, timeout_at};

use super::changes::{Change, classify, rewritten, spans_databases};
use super::equivalents::Translation;
use super::held::Held;
use super::replica::Spool;
use super::report::reason;
use super::writer::Writer;
use crate::commands::data::redis::replies::{Words, bytes, items};
use crate::commands::data::redis::server::Server;
use crate::io::exit::Failure;
use crate::io::progress::Progress;

/// How often the server is asked how far it is.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// It has caught up once all that the server had at some moment is here so soon after.
const CAUGHT_UP: Duration = Duration::from_secs(2);

/// Applies what the spool holds.
pub(super) struct Follower<'a> {
    spool: &'a Spool,
    applied: &'a Cell<u64>,
    pub(super) writer: Writer<'a>,
    pub(super) held: Held,
    /// What was taken from the spool and is no whole command yet, and its offset.
    input: BytesMut,
    offset: u64,
    selected: u64,
    /// Commands so far that changed something there.
    pub(super) writes: u64,
    /// Between MULTI and EXEC: the writes so far, all of the selected database.
    transaction: Option<Vec<Words>>,
}

impl<'a> Follower<'a> {
    pub(super) fn new(spool: &'a Spool, applied: &'a Cell<u64>, writer: Writer<'a>, held: Held) -> Self {
        let offset = applied.get();
        Self { spool, applied, writer, held, input: BytesMut::new(), offset, selected: 0, writes: 0, transaction: None }
    }

    /// Follows until somebody asks for the cut-over.
    pub(super) async fn until_asked(
        &mut self,
        server: &mut Server,
        asked: impl Future<Output = ()>,
        progress: &Progress,
    ) -> Result<(), Failure> {
        tokio::pin!(asked);
        loop {
            if (&mut asked).now_or_never().is_some() {
                return Ok(());
            }
            self.show(offset_of(server).await?, "following (Enter cuts over)", progress);
            let next_look = Instant::now() + LOOK_EVERY;
            while Instant::now() < next_look {
                self.step(next_look).await?;
            }
        }
    }

    /// Follows until a pause of the server would be short.
    pub(super) async fn catch_up(&mut self, server: &mut Server, progress: &Progress) -> Result<(), Failure> {
        loop {
            let began = Instant::now();
            self.reach(server, "catching up", progress).await?;
            if began.elapsed() < CAUGHT_UP {
                return Ok(());
            }
        }
    }

    /// Applies all that the server has now.
    pub(super) async fn reach(&mut self, server: &mut Server, doing: &str, progress: &Progress) -> Result<(), Failure> {
        let goal = offset_of(server).await?;
        while self.applied.get() < goal {
            self.step(Instant::now() + LOOK_EVERY).await?;
            self.show(offset_of(server).await?, doing, progress);
        }
        Ok(())
    }

    fn show(&self, offset: u64, doing: &str, progress: &Progress) {
        let (report, behind) = (&self.writer.report, human::size(offset.saturating_sub(self.applied.get())));
        let missed = match report.misses() {
            0 => String::new(),
            misses => format!(", {} NOT brought", human::grouped(misses)),
        };
        progress.set(0, format!("{doing}: {} changes, {behind} behind{missed}", human::grouped(report.changes)));
    }

    /// Applies some changes, if any come until then.
    async fn step(&mut self, until: Instant) -> Result<(), Failure> {
        let Ok(taken) = timeout_at(until, self.spool.take(&mut self.input)).await else { return Ok(()) };
        taken.map_err(|failure| failure.doing("following"))?;
        let mut whole = self.applied.get();
        let malformed = |error: kv_resp::Malformed| Failure::unavailable(error.to_string()).doing("following");
        while let Some((command, length)) = kv_resp::decode(&self.input).map_err(malformed)? {
            self.input.advance(length);
            self.offset += length as u64;
            self.apply(classify(items(&command).iter().map(bytes).collect())).await?;
            if self.transaction.is_none() {
                whole = self.offset;
            }
        }
        self.writer.flush().await?;
        self.applied.set(whole);
        Ok(())
    }

    async fn apply(&mut self, change: Change) -> Result<(), Failure> {
        if !matches!(change, Change::Write(_) | Change::None) {
            self.hand_over().await?;
        }
        self.writes += u64::from(matches!(change, Change::Write(_) | Change::FlushDatabase | Change::FlushAll));
        match change {
            Change::None => {}
            Change::Select(database) => self.selected = database,
            Change::Multi => self.transaction = Some(Vec::new()),
            Change::Exec => self.transaction = None,
            Change::FlushDatabase => self.writer.empty(self.selected).await?,
            Change::FlushAll => {
                for database in self.writer.claimed() {
                    self.writer.empty(database).await?;
                }
            }
            Change::LoadFunctions => drop(self.writer.report.miss_some(reason::FUNCTIONS, 1)),
            Change::Write(words) => self.write(words).await?,
        }
        Ok(())
    }

    async fn write(&mut self, words: Words) -> Result<(), Failure> {
        let database = self.selected;
        // These count also if they come from a database that was not asked for.
        if spans_databases(&words, database) {
            self.writer.miss(database, &words, "it spans two databases");
        } else if self.writer.takes(database) {
            self.writer.report.changes += 1;
            let Translation { commands, losses } = rewritten(words, database, &mut self.held, human::now_ms());
            for (why, key) in losses {
                self.writer.report.miss(why, database, &key);
            }
            match &mut self.transaction {
                Some(writes) => writes.extend(commands),
                None => self.writer.add(database, commands).await?,
            }
        } else if self.writer.wants(database) {
            self.writer.miss(database, &words, "a database above 15");
        }
        Ok(())
    }

    /// Gives the writer what a transaction has collected: it cannot go on in another database.
    async fn hand_over(&mut self) -> Result<(), Failure> {
        match self.transaction.as_mut().map(std::mem::take).filter(|writes| !writes.is_empty()) {
            Some(writes) => self.writer.add(self.selected, writes).await,
            None => Ok(()),
        }
    }
}

/// Bytes of all changes that a server has made.
async fn offset_of(server: &mut Server) -> Result<u64, Failure> {
    let info = server.info("replication").await?;
    if info.get("role") != "master" {
        return Err(server.failed("it has become a replica, so writes go elsewhere"));
    }
    info.get("master_repl_offset").parse().map_err(|_| server.failed("INFO does not tell how far its changes are"))
}
