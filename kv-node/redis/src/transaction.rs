//! A connection's WATCH and MULTI state, and the execution of EXEC.
//!
//! The queued data commands run as one atomic job. Commands that the frontend handles run after that job, and their
//! replies are merged back in queue order.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_proto::pb::redis::v1::{self as pb, Job, Publication, Watched};
use kv_resp::Reply;
use kv_values::args::integer;
use kv_values::spec::Effect;

use crate::commands::{Command, Handler};
use crate::failure::{Failure, Result, UNANSWERED, error};
use crate::request::{REQUEST_BYTES_MAX, WORD_BYTES};
use crate::retries::within_transaction;
use crate::session::Session;

const TOO_LARGE: Failure = error("ERR the transaction exceeds the limit of 128 MiB");
const ABORTED: Failure = error("EXECABORT Transaction discarded because of previous errors.");

#[derive(Default)]
pub(crate) struct Transaction {
    /// The queued commands. `Some` after MULTI.
    queued: Option<Vec<(&'static Command, Vec<Bytes>)>>,
    /// A command was rejected, so EXEC will fail.
    is_aborted: bool,
    /// The transaction cannot run as a single job in a shard queue.
    is_mixed: bool,
    /// A queued FLUSHDB stands for FLUSHALL, which is right only while no other database exists.
    flushes_all: bool,
    /// Versions by database and key.
    watched: BTreeMap<(u32, Bytes), u64>,
    bytes: usize,
}

impl Transaction {
    /// Returns the number of queued commands, or `None` outside MULTI.
    pub(crate) fn queued(&self) -> Option<usize> {
        self.queued.as_ref().map(Vec::len)
    }

    /// Returns whether neither MULTI nor WATCH is in effect.
    pub(crate) fn is_empty(&self) -> bool {
        self.queued.is_none() && self.watched.is_empty()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether EXEC is a single job with no special handling.
    pub(crate) fn is_plain(&self) -> bool {
        !self.is_mixed && self.queued().is_some_and(|count| count > 0)
    }

    pub(crate) fn first_key(&self) -> Option<&Bytes> {
        let named = self.queued.iter().flatten().find_map(|(command, words)| command.spec.keys.first(words));
        named.or(self.watched_keys().next())
    }

    pub(crate) fn watched_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.watched.keys().map(|(_, key)| key)
    }

    /// Returns the queued commands that `command` would run: none, unless it is EXEC.
    pub(crate) fn run_by(&self, command: &Command) -> impl Iterator<Item = (&'static Command, &[Bytes])> {
        let queued = self.queued.as_ref().filter(|_| matches!(command.run, Handler::Exec) && !self.is_aborted);
        queued.into_iter().flatten().map(|(command, words)| (*command, words.as_slice()))
    }

    pub(crate) fn open(&mut self) -> Result<Reply> {
        if self.queued.is_some() {
            return Err(error("ERR MULTI calls can not be nested"));
        }
        self.queued = Some(Vec::new());
        Ok(Reply::OK)
    }

    pub(crate) fn abort(&mut self) {
        self.is_aborted |= self.queued.is_some();
    }

    /// Records the versions that WATCH read. A key that is already watched keeps its earlier version.
    pub(crate) fn watch(&mut self, database: u32, keys: &[Bytes], reply: Reply) -> Result<Reply> {
        let Reply::Array(versions) = reply else { return Ok(reply) };
        if self.bytes + weight(keys) > REQUEST_BYTES_MAX {
            return Err(TOO_LARGE);
        }
        for (key, version) in keys.iter().zip(versions) {
            let Reply::Bulk(version) = version else { return Err(Failure::Close) };
            let version = u64::from_be_bytes(version.as_ref().try_into().map_err(|_| Failure::Close)?);
            self.watched.entry((database, Bytes::copy_from_slice(key))).or_insert_with(|| {
                self.bytes += key.len() + WORD_BYTES;
                version
            });
        }
        Ok(Reply::OK)
    }

    pub(crate) fn queue(
        &mut self,
        session: &Session,
        mut command: &'static Command,
        mut words: Vec<Bytes>,
    ) -> Result<Reply> {
        let database = session.client.settings().database;
        let is_other = |word: &Bytes| integer(word).is_some_and(|number| number != i64::from(database));
        match (command.spec.name, words.as_mut_slice()) {
            ("select", [_, number]) if is_other(number) => {
                return Err(error("ERR a transaction cannot span databases"));
            }
            ("flushall", [name, ..]) if is_only_database(session, database) => {
                (self.flushes_all, self.is_mixed) = (true, true);
                *name = "FLUSHDB".into();
                command = crate::commands::find(&words)?;
            }
            ("flushall", _) => return Err(error("ERR a transaction cannot span databases")),
            (name, _)
                if name.ends_with("subscribe") || matches!(name, "client|reply" | "client|tracking" | "monitor") =>
            {
                return Err(error("ERR Command not allowed inside a transaction"));
            }
            _ => {}
        }
        if self.bytes + weight(&words) > REQUEST_BYTES_MAX {
            return Err(TOO_LARGE);
        }
        if let Some(queued) = self.queued.as_mut().filter(|_| !self.is_aborted) {
            self.bytes += weight(&words);
            self.is_mixed |= !command.is_evaluated || matches!(command.run, Handler::Publish);
            self.is_mixed |= command.spec.effect == Effect::Scans;
            queued.push((command, words));
        }
        Ok(Reply::Status("QUEUED".into()))
    }

    /// Leaves MULTI, and returns the transaction to execute.
    pub(crate) fn close(&mut self, database: u32) -> Result<Self> {
        self.queued.as_ref().ok_or(error("ERR EXEC without MULTI"))?;
        let closed = std::mem::take(self);
        if closed.watched.keys().any(|(other, _)| *other != database) {
            return Err(error("EXECABORT Transaction discarded because of: keys of another database are watched"));
        }
        if closed.is_aborted { Err(ABORTED) } else { Ok(closed) }
    }

    pub(crate) fn into_job(self) -> Job {
        let evaluated = self.queued.into_iter().flatten().filter(|(command, _)| command.is_evaluated);
        Job {
            commands: evaluated.map(|(_, words)| pb::Command { words }).collect(),
            is_transaction: true,
            watched: self.watched.into_iter().map(|((_, key), version)| Watched { key, version }).collect(),
            ..Job::default()
        }
    }

    /// Executes a transaction that is not a plain job.
    pub(crate) async fn run(self, session: &Session) -> Result<Reply> {
        let queued = self.queued.clone().unwrap_or_default();
        let database = session.client.settings().database;
        if self.flushes_all && !is_only_database(session, database) {
            return Err(error("EXECABORT Transaction discarded because of: a transaction cannot span databases"));
        }
        let job = self.into_job();
        let answer = if job.commands.is_empty() && job.watched.is_empty() {
            Reply::Array(Vec::new()).into()
        } else {
            session.evaluate(database, session.admit(database, job).await?).await?
        };
        session.shared.stats.count_lookups(session.client.id, answer.lookups);
        let counted = answer.publications.into_iter().map(|message| (session.publish_counted(&message), message));
        let mut counted = counted.collect::<Vec<_>>().into_iter();
        let Reply::Array(evaluated) = answer.reply else { return Ok(answer.reply) };
        let mut evaluated = evaluated.into_iter();
        let mut replies = Vec::with_capacity(queued.len());
        for (command, words) in queued {
            let reply = if command.is_evaluated {
                evaluated.next().ok_or(UNANSWERED)
            } else {
                command.run(session, &words).await
            };
            replies.push(match (reply, command.run) {
                (Ok(Reply::Integer(_)), Handler::Publish) => {
                    let is_it = |message: &Publication| {
                        [&message.channel, &message.payload].into_iter().eq(words.iter().skip(1))
                    };
                    let (sum, _) = counted.find(|(_, message)| is_it(message)).ok_or(UNANSWERED)?;
                    match sum {
                        Ok(sum) => sum.await.unwrap_or(0).into(),
                        Err(Failure::Error(text)) => Reply::Error(within_transaction(text)),
                        Err(failure) => return Err(failure),
                    }
                }
                (Ok(reply), _) => reply,
                (Err(Failure::Error(text) | Failure::MaybeApplied(text)), _) => Reply::Error(within_transaction(text)),
                (Err(failure), _) => return Err(failure),
            });
        }
        // A queued CLIENT CACHING ends with its transaction.
        session.client.state.lock().is_caching_set = false;
        Ok(Reply::Array(replies))
    }
}

fn is_only_database(session: &Session, database: u32) -> bool {
    session.shared.node.databases().iter().all(|other| *other == database)
}

fn weight(words: &[Bytes]) -> usize {
    words.iter().map(|word| word.len() + WORD_BYTES).sum()
}
