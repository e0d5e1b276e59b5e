//! Sends imported commands to the cluster's Redis databases in batches, in order and exactly once.
//!
//! Invariants: a database is claimed (checked, and emptied if requested) before its first write; every command that
//! fails appears in the report.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::try_join_all;
use kv_client::latest::access::GetCallerRequest;
use kv_client::latest::as_maintenance;
use kv_client::latest::bulk::{ENTRY_COST_BYTES, Limiter};
use kv_client::{Outcome, Redis, RedisError, Reply, ServiceError};
use kv_proto::limits::TIMEOUT_MS_MAX;
use kv_view::access::may_read_all;

use super::parts::{BYTES_MAX, WORDS_MAX, bytes_of, split_command};
use super::report::Report;
use crate::commands::data::redis::kind::STRING_BYTES_MAX;
use crate::commands::data::redis::replies::{DATABASES, Scan, Words, failure, words};
use crate::commands::resume::Destination;
use crate::context::Context;
use crate::io::exit::{Explain as _, Failure};
use crate::io::values;

/// Maximum number of commands per request.
const COMMANDS_MAX: usize = 480;

/// The longest time for which a request can be retried, because one failure ends the whole import.
const WRITE_TIMEOUT: Duration = Duration::from_millis(TIMEOUT_MS_MAX as u64);

/// The policy for keys that already exist in a target database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExistingKeys {
    Refused,
    Deleted,
    Kept,
}

/// The commands buffered for one database.
#[derive(Default)]
struct Batch {
    commands: Vec<Words>,
    words: usize,
    bytes: usize,
}

impl Batch {
    fn has_room_for(&self, more: &[Words]) -> bool {
        self.commands.len() + more.len() <= COMMANDS_MAX
            && self.words + more.iter().map(Vec::len).sum::<usize>() <= WORDS_MAX
            && self.bytes + more.iter().map(|words| bytes_of(words)).sum::<usize>() <= BYTES_MAX
    }
}

/// Buffers and sends commands for all target databases.
pub(super) struct Writer<'a> {
    context: &'a Context,
    limiter: Limiter,
    only: Option<u64>,
    pub(super) existing: ExistingKeys,
    /// The pending batch of each claimed database.
    batches: BTreeMap<u64, Batch>,
    /// The keyspace of each database that was written. A write to a deleted database creates another keyspace.
    destinations: BTreeMap<u64, Destination<'a>>,
    restart_hint: &'static str,
    /// The FUNCTION commands so far, to be repeated in databases that are claimed later.
    function_changes: Vec<Words>,
    pub(super) report: Report,
}

impl<'a> Writer<'a> {
    pub(super) fn new(
        context: &'a Context,
        only: Option<u64>,
        existing: ExistingKeys,
        restart_hint: &'static str,
    ) -> Self {
        Self {
            context,
            limiter: Limiter::new(WRITE_TIMEOUT),
            only,
            existing,
            batches: BTreeMap::new(),
            destinations: BTreeMap::new(),
            restart_hint,
            function_changes: Vec::new(),
            report: Report::default(),
        }
    }

    /// Returns whether the user selected this database.
    pub(super) fn wants(&self, database: u64) -> bool {
        self.only.is_none_or(|only| only == database)
    }

    /// Returns whether this database is selected and exists in the cluster.
    pub(super) fn takes(&self, database: u64) -> bool {
        self.wants(database) && database < DATABASES.into()
    }

    /// Returns whether the cluster is known to refuse values above 1 MiB.
    pub(super) async fn lacks_large_values(&self) -> bool {
        self.context.feature_levels().await.is_ok_and(|(level, _)| level < kv_proto::levels::LARGE_REDIS)
    }

    pub(super) fn claimed(&self) -> Vec<u64> {
        self.batches.keys().copied().collect()
    }

    pub(super) fn redis(&self, database: u64) -> Redis {
        self.context.client.redis(u32::try_from(database).unwrap_or(u32::MAX)).timeout(WRITE_TIMEOUT)
    }

    /// Fails if a target database has keys and neither `--overwrite` nor `--add` is set.
    pub(super) async fn check_all(&self, databases: &BTreeSet<u64>) -> Result<(), Failure> {
        for database in databases.iter().filter(|database| self.takes(**database)) {
            let redis = self.redis(*database).timeout(self.context.global.timeout);
            if Scan::new(&redis, "*").next().await?.is_some() && self.existing == ExistingKeys::Refused {
                return Err(Failure::no("NOT_EMPTY", format!("database {database} of this cluster is not empty"))
                    .advise(format!(
                        "`kvctl redis -n {database} keys` lists its keys; --overwrite deletes them first"
                    )));
            }
        }
        Ok(())
    }

    /// Warns of each database in which the user cannot see all keys, because only visible keys are refused or deleted.
    pub(super) async fn warn_of_hidden_keys(&self, databases: &BTreeSet<u64>) {
        if self.existing == ExistingKeys::Kept {
            return;
        }
        // The requests that follow report why the cluster does not answer.
        let Ok(caller) = self.context.admin().get_caller(GetCallerRequest {}).await else { return };
        for database in databases.iter().filter(|database| self.takes(**database)) {
            if !may_read_all(&caller, &format!("redis{database}")) {
                let warning = format!(
                    "the user may not read all of database {database}: keys that it cannot read are neither noticed nor deleted"
                );
                self.context.output.note(&warning);
            }
        }
    }

    /// Warns of each database that `--overwrite` does not empty because the source has no keys in it. An interrupted
    /// import may have left keys there that the source has since moved or deleted.
    pub(super) async fn warn_of_remaining_keys(&self, databases: &BTreeSet<u64>) {
        if self.existing != ExistingKeys::Deleted {
            return;
        }
        for database in (0..DATABASES.into()).filter(|database| self.wants(*database) && !databases.contains(database))
        {
            let redis = self.redis(database).timeout(self.context.global.timeout);
            // A scan would create the database.
            if self.context.client.keyspace(&format!("redis{database}")).routes().await.is_ok()
                && matches!(Scan::new(&redis, "*").next().await, Ok(Some(_)))
            {
                self.context.output.note(&format!(
                    "database {database} of this cluster keeps its keys while the source has none in it; if they are \
                     from an earlier import, delete them with `kvctl redis -n {database} FLUSHDB` and start again"
                ));
            }
        }
    }

    /// Prepares the databases for writing. All are checked before any is emptied.
    pub(super) async fn claim_all(&mut self, mut databases: BTreeSet<u64>) -> Result<(), Failure> {
        databases.retain(|database| self.takes(*database) && !self.batches.contains_key(database));
        self.check_all(&databases).await?;
        for database in databases {
            self.batches.insert(database, Batch::default());
            if self.existing == ExistingKeys::Deleted {
                self.empty(database).await?;
            }
            for command in self.function_changes.clone() {
                self.send(database, vec![command]).await?;
            }
        }
        Ok(())
    }

    /// Binds a database to its keyspace, unless it is bound or has no keyspace yet.
    async fn bind(&mut self, database: u64) -> Result<(), Failure> {
        let destination = || Destination::new(self.context, &format!("redis{database}"), self.restart_hint);
        match self.destinations.entry(database).or_insert_with(destination).bind().await {
            Err(error) if !matches!(error.service(), Some(ServiceError::KeyspaceNotFound { .. })) => {
                let failure = error.read(&format!("writing to database {database}"));
                Err(if failure.is_access_denied() { failure } else { failure.advise(self.restart_hint) })
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Fails unless each database still is the keyspace that received its first write.
    pub(super) async fn confirm_destinations(&self) -> Result<(), Failure> {
        try_join_all(self.destinations.values().map(Destination::confirm)).await.map(drop)
    }

    /// Like [`Self::confirm_destinations`], but succeeds if the cluster does not answer soon.
    pub(super) async fn probe_destinations(&self) -> Result<(), Failure> {
        try_join_all(self.destinations.values().map(Destination::probe)).await.map(drop)
    }

    /// Applies a FUNCTION command to every target database, since each has its own libraries. If the source has no
    /// keys, the target is the default database.
    pub(super) async fn change_functions(&mut self, command: Words) -> Result<(), Failure> {
        let mut databases = BTreeSet::from_iter(self.claimed());
        if databases.is_empty() {
            databases.extend(Some(self.only.unwrap_or(0)).filter(|database| self.takes(*database)));
        }
        for database in databases {
            self.send(database, vec![command.clone()]).await?;
        }
        self.function_changes.push(command);
        Ok(())
    }

    /// Deletes all keys of a database, if it was claimed. FLUSHDB would have to do that in one batch.
    pub(super) async fn empty(&mut self, database: u64) -> Result<(), Failure> {
        let Some(waiting) = self.batches.get_mut(&database) else { return Ok(()) };
        *waiting = Batch::default();
        let redis = self.redis(database);
        let mut scan = Scan::new(&redis, "*");
        while let Some(keys) = scan.next().await? {
            for keys in keys.chunks(COMMANDS_MAX) {
                self.send(database, keys.iter().map(|key| words!["DEL", key]).collect()).await?;
            }
        }
        Ok(())
    }

    /// Queues commands. They are applied atomically if they fit in one request, and otherwise in order.
    pub(super) async fn add(&mut self, database: u64, commands: Vec<Words>) -> Result<(), Failure> {
        if !self.batches.contains_key(&database) {
            self.claim_all(BTreeSet::from([database])).await?;
        }
        let parts: Vec<Words> = commands.into_iter().flat_map(split_command).collect();
        self.flush_if_full(database, &parts).await?;
        // The limiter's size never divides commands that fit into one request.
        let is_atomic = Batch::default().has_room_for(&parts);
        for part in parts {
            if part.iter().any(|word| word.len() > STRING_BYTES_MAX) {
                self.miss(database, &part, "it has an argument above 64 MiB");
                continue;
            }
            if !is_atomic {
                self.flush_if_full(database, std::slice::from_ref(&part)).await?;
            }
            let batch = self.batches.entry(database).or_default();
            batch.words += part.len();
            batch.bytes += bytes_of(&part);
            batch.commands.push(part);
        }
        Ok(())
    }

    async fn flush_if_full(&mut self, database: u64, more: &[Words]) -> Result<(), Failure> {
        let batch = self.batches.entry(database).or_default();
        let total = batch.bytes + batch.words * ENTRY_COST_BYTES + cost(more);
        let fits = batch.has_room_for(more) && total <= self.limiter.batch_bytes();
        if fits { Ok(()) } else { self.flush_one(database).await }
    }

    /// Sends all buffered commands.
    pub(super) async fn flush(&mut self) -> Result<(), Failure> {
        for database in self.claimed() {
            self.flush_one(database).await?;
        }
        Ok(())
    }

    /// Claims a database and sends its buffered commands, so that reads from the returned database see them.
    pub(super) async fn flushed(&mut self, database: u64) -> Result<Redis, Failure> {
        self.claim_all(BTreeSet::from([database])).await?;
        self.flush_one(database).await?;
        Ok(self.redis(database))
    }

    async fn flush_one(&mut self, database: u64) -> Result<(), Failure> {
        let batch = std::mem::take(self.batches.entry(database).or_default());
        self.send(database, batch.commands).await
    }

    /// Sends a batch. If it is refused as a whole, bisects it until the parts are small enough or the invalid command
    /// is isolated.
    async fn send(&mut self, database: u64, commands: Vec<Words>) -> Result<(), Failure> {
        let mut rest = Vec::from_iter((!commands.is_empty()).then_some(commands.as_slice()));
        while let Some(commands) = rest.pop() {
            self.bind(database).await?;
            match (self.transaction(database, commands).await, commands) {
                (Ok(replies), _) => {
                    // This write may have created the keyspace.
                    self.bind(database).await?;
                    for (command, reply) in commands.iter().zip(replies) {
                        if let Reply::Error(text) = reply {
                            self.miss(database, command, &text);
                        }
                    }
                }
                (Err(error), _) if !is_invalid_batch(&error) => {
                    let failure = failure(&error, &format!("writing to database {database}"));
                    // Clear other hints, so that the caller adds the one about restarting the import.
                    return Err(if failure.is_access_denied() { failure } else { failure.advise("") });
                }
                (Err(error), [one]) => self.miss(database, one, &error.to_string()),
                (Err(_), _) => {
                    let (first, second) = commands.split_at(commands.len() / 2);
                    rest.extend([second, first]);
                }
            }
        }
        Ok(())
    }

    async fn transaction(&self, database: u64, commands: &[Words]) -> Result<Vec<Reply>, RedisError> {
        let request = |timeout| {
            let replies = self.redis(database).timeout(timeout).transaction(commands.iter().cloned());
            async move {
                match replies.await {
                    Err(RedisError::Request(error)) => Err(error),
                    answered => Ok(answered),
                }
            }
        };
        as_maintenance(self.limiter.run(cost(commands), request)).await?
    }

    /// Records a command that was not applied.
    pub(super) fn miss(&mut self, database: u64, command: &Words, why: &str) {
        let word = |at: usize| command.get(at).map(|word| values::show(word)).unwrap_or_default();
        let (name, key) = match word(0).as_str() {
            name @ ("XGROUP" | "BITOP") => (name.to_owned(), command.get(2)),
            "FUNCTION" => (format!("FUNCTION {}", word(1)), None),
            // The script of `equivalents`, whose arguments name the command that it replaces.
            "EVAL" if matches!(word(5).as_str(), "XDELEX" | "XACKDEL") => (word(5), command.get(3)),
            name => (name.to_owned(), command.get(1)),
        };
        let why = match why {
            _ if why.starts_with("ERR unknown command") => "there is no such command here",
            // The source has accepted the command.
            "ERR syntax error" => "it has an option that is newer than Redis 7.2",
            _ => why,
        };
        let why = format!("{name}: {}", values::show(why.as_bytes()));
        match key {
            Some(key) => self.report.miss(&why, database, key),
            None => drop(self.report.miss_some(&why, 1)),
        }
    }
}

/// Returns the size of commands for the limiter. Each word may change a row.
fn cost(commands: &[Words]) -> usize {
    commands.iter().map(|words| bytes_of(words) + words.len() * ENTRY_COST_BYTES).sum()
}

/// Returns whether the batch was refused without effect, because a command is unknown or the batch changes too many
/// rows or shards.
fn is_invalid_batch(error: &RedisError) -> bool {
    match error {
        RedisError::Reply(_) => true,
        RedisError::Request(error) => {
            error.outcome() == Outcome::NotApplied && matches!(error.service(), Some(ServiceError::Invalid { .. }))
        }
    }
}
