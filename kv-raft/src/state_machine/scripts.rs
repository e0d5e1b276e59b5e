//! Runs the golden scripts in `scripts/`, which test command evaluation. Each command is followed by its expected reply
//! and edits. Timestamps are written as `MILLIS.COUNTER`.
//!
//! Arguments of `write`:
//! - operations: `put.K=V`, `delete=K`, and `counter.K=V`, which refuses the increment if V is `none`;
//! - adds: first `assume.K=V`, where V may be `absent`, then `add.K=SUM`, which refuses the batch if SUM is `none`;
//! - conditions: `is.K=V`, `at.K=TIMESTAMP`, `exists=K`, `absent=K`, `alone.FROM=BEFORE`;
//! - conditions of Redis rounds: `still_absent.K=TIMESTAMP`, where the timestamp may be `changed`, `absent_until.K=MILLIS`
//!   and `heads.FROM=BEFORE`;
//! - the session, `client=N seq=N low=N`, and the leader's timestamp, `time=MILLIS`;
//! - expiry: `ttl=MILLIS` applies to later puts, `expire=K` sets it (or removes it without `ttl`), and
//!   `collect.K=MILLIS` removes an expired key;
//! - leases: after `lease=MILLIS` a put creates a lease, which `expire=K` renews and `collect.K=lease` ends. After
//!   `with=N` a put attaches its key to lease N, and `release.K=N` deletes that key. `renewal=MILLIS`
//!   makes a renewal pass read locks. `alive_after=TIMESTAMP` and `ended=N` report the leases of the attached keys;
//! - lease owners: `lease.USER=MILLIS` creates a user's leases, and `own.K=USER` and `own_or_unowned.K=USER` require
//!   that owner.
//!
//! `pass seconds=N` makes the leader write once per second for N seconds. `pages SLOT=N` stores N rows that are not
//! Redis heads under a slot prefix of six bytes.
//!
//! The script's shard is shard 1. The steps of a cross-shard transaction take the same arguments: `prepare` with
//! `shards=PRIMARY/OTHER` and optionally `latest=MILLIS`; `inquire`; `finish`, which aborts unless it has
//! `commit=TIMESTAMP` or `commit_otherwise=TIMESTAMP`; and `forget`. With `attempt.DIVISION=MILLIS` a step names an
//! attempt that expires then, and with `unnamed=PRIMARY/OTHER` that of a prepare without a name.

mod retries;
mod notation;

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::error::Error;
use std::fmt::Write as _;

use bytes::Bytes;
use goldenscript::{Argument, Context};
use kv_proto::ids::{ClientId, LeaseId, Sequence, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::redis_rows::HEADS_END;
use kv_proto::timestamp::Timestamp;

use self::notation::{mark, parse_participants, parse_stamp, stamp, until};
use super::decide::{Decision, Edit, Extension, Version, View, decide};
use super::session::{Outcome, Sessions};
use super::steps::finish;
use super::transactions::{Finish, Transactions};
use crate::command::{
    Command, Condition, Expected, Expiry, LEASED, LeaseStatus, Lifetime, NO_OWNER, Operation, Reply, SessionTag, Sums,
};
use crate::data_engine::rows::VersionHeader;
use crate::data_engine::{RowValue, TransactionRecord};
use crate::transaction::{Attempt, Commit, Prepared, Step};

#[derive(Default)]
struct Model {
    keys: BTreeMap<Vec<u8>, (VersionHeader, Vec<u8>)>,
    sessions: Sessions,
    transactions: Transactions,
    keeps_history: bool,
    last_commit: Timestamp,
    time: Timestamp,
    header_reads: Cell<usize>,
}

impl View for Model {
    type Error = Infallible;

    fn stamp(&self, key: &[u8]) -> Result<Option<VersionHeader>, Infallible> {
        self.header_reads.set(self.header_reads.get() + 1);
        Ok(self.keys.get(key).map(|(stamp, _)| *stamp))
    }

    fn version(&self, key: &[u8]) -> Result<Option<Version<'_>>, Infallible> {
        let version = self.keys.get(key);
        Ok(version.map(|(stamp, value)| Version { stamp: *stamp, value: Cow::Borrowed(value) }))
    }

    fn walk(&self, range: &KeyRange, ends: &mut dyn FnMut(&[u8], VersionHeader) -> bool) -> Result<(), Infallible> {
        let _ended = self.keys.iter().any(|(key, (stamp, _))| range.contains(key) && ends(key, *stamp));
        Ok(())
    }

    fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    fn transactions(&self) -> &Transactions {
        &self.transactions
    }

    fn shard(&self) -> ShardId {
        ShardId(1)
    }

    fn last_commit(&self) -> Timestamp {
        self.last_commit
    }

    fn keeps_history(&self) -> bool {
        self.keeps_history
    }
}

impl Model {
    fn write(&mut self, name: &str, arguments: &[Argument]) -> Result<String, Box<dyn Error>> {
        let mut command = Command { session: None, conditions: Vec::new(), operations: Vec::new() };
        let mut client = None;
        let mut sequence = 1;
        let mut lowest = 1;
        let mut expiry = None;
        let mut participants = Bytes::new();
        let mut latest = Timestamp(u64::MAX);
        let mut finish = None;
        let mut attempt = None;
        for argument in arguments {
            let Argument::KeyValue(name, value) = argument else { return Err("arguments are name=value".into()) };
            let (name, key) = name.split_once('.').unwrap_or((name, value));
            let key = key.as_bytes();
            let value = value.as_str();
            let condition = |expected| Condition { key, expected };
            match name {
                "put" => command.operations.push(match expiry {
                    None => Operation::Put { key, value: value.as_bytes() },
                    Some(expiry) => Operation::PutUntil { key, value: value.as_bytes(), expiry },
                }),
                "counter" => {
                    let value = (value != "none").then_some(value.as_bytes());
                    command.operations.push(Operation::SetCounter { key, value, expiry });
                }
                "assume" => {
                    let expected =
                        if value == "absent" { Expected::Exists(false) } else { Expected::Value(value.as_bytes()) };
                    command.operations.push(Operation::Assume(condition(expected)));
                }
                "add" => {
                    let sum = (value != "none").then_some(value.as_bytes());
                    let is_new = command.operations.contains(&Operation::Assume(condition(Expected::Exists(false))));
                    let position = (command.operations.len() - command.assumptions().count()).try_into()?;
                    command.operations.push(Operation::Add { key, sum, expiry, is_new, position });
                }
                "ttl" => expiry = Some(Expiry::After(value.parse()?)),
                "until" => expiry = Some(Expiry::At(value.parse()?)),
                "lease" if key == value.as_bytes() => expiry = Some(Expiry::Lease(value.parse()?)),
                "lease" => {
                    expiry = Some(Expiry::OwnedLease { ms: value.parse()?, owner: std::str::from_utf8(key)?.parse()? })
                }
                "own" | "own_or_unowned" => {
                    let expected = Expected::OwnedBy { user: value.parse()?, or_unowned: name != "own" };
                    command.conditions.push(condition(expected));
                }
                "with" => expiry = Some(Expiry::With(LeaseId(value.parse()?))),
                "renewal" => expiry = Some(Expiry::Renewal { ms: value.parse()?, owner: NO_OWNER }),
                "alive_after" => {
                    command.operations.push(Operation::CheckLeases(LeaseStatus::AliveAfter(parse_stamp(value)?)));
                }
                "ended" => command.operations.push(Operation::CheckLeases(LeaseStatus::Ended(LeaseId(value.parse()?)))),
                "release" => {
                    command.operations.push(Operation::Release { key, lease: LeaseId(value.parse()?) });
                }
                "expire" => command.operations.push(Operation::Expire { key, expiry }),
                "collect" => {
                    let expired = if value == "lease" { LEASED } else { Timestamp::from_millis(value.parse()?) };
                    command.operations.push(Operation::Collect { key, expired });
                }
                "otherwise" => command.operations.push(Operation::Otherwise),
                "since" => command.operations.push(Operation::Since { at: parse_stamp(value)? }),
                "cut" => command.operations.push(Operation::PinSnapshot { keep_ms: value.parse()? }),
                "delete" => command.operations.push(Operation::Delete { key }),
                "is" => command.conditions.push(condition(Expected::Value(value.as_bytes()))),
                "at" => command.conditions.push(condition(Expected::WrittenAt(parse_stamp(value)?))),
                "exists" => command.conditions.push(condition(Expected::Exists(true))),
                "alone" => command.conditions.push(condition(Expected::NoOthers(value.as_bytes()))),
                "absent" => command.conditions.push(condition(Expected::Exists(false))),
                "still_absent" => {
                    let checked_at = (value != "changed").then(|| parse_stamp(value)).transpose()?;
                    command.conditions.push(condition(Expected::StillAbsent { version: 1, checked_at }));
                }
                "absent_until" => {
                    command.conditions.push(condition(Expected::AbsentUntil(Timestamp::from_millis(value.parse()?))));
                }
                "heads" => command.conditions.push(condition(Expected::NoOtherHeads(value.as_bytes()))),
                "shards" => participants = parse_participants(value)?,
                "unnamed" => attempt = Some(Attempt::unnamed(&parse_participants(value)?)),
                "attempt" => {
                    let division = std::str::from_utf8(key)?.parse()?;
                    attempt = Some(Attempt { division, expires: Timestamp::from_millis(value.parse()?) });
                }
                "latest" => latest = Timestamp::from_millis(value.parse()?),
                "commit" => finish = Some(Commit { at: parse_stamp(value)?, otherwise: false }),
                "commit_otherwise" => finish = Some(Commit { at: parse_stamp(value)?, otherwise: true }),
                "client" => client = Some(ClientId(value.parse()?)),
                "seq" => sequence = value.parse()?,
                "low" => lowest = value.parse()?,
                "time" => self.time = Timestamp::from_millis(value.parse()?),
                _ => return Err(format!("unknown argument {name}").into()),
            }
        }
        let step = match name {
            "prepare" => Some(Step::Prepare { participants: &participants, began: Timestamp(0), latest }),
            "inquire" => Some(Step::Inquire),
            "finish" => Some(Step::Finish { commit: finish }),
            "forget" => Some(Step::Forget),
            _ => None,
        };
        if let Some(step) = step {
            command.operations.insert(0, Operation::step(attempt, step));
        }
        let tag = |client| SessionTag { client, sequence: Sequence(sequence), lowest_unfinished: Sequence(lowest) };
        command.session = client.map(tag);
        Ok(self.apply(&command))
    }

    /// Evaluates a command as [`super::apply::Core`] does.
    fn decide<'a>(&mut self, command: &Command<'a>, step: Option<&'a Finish>) -> (Timestamp, Decision<'a>) {
        let commit = self.time.max(self.last_commit.next());
        self.sessions.advance(self.time);
        let (Ok(decision), written) = match step {
            Some(step) => {
                let part = Command::decode(&step.part).unwrap();
                (finish(self, step, &part), step.commit.map_or(commit, |commit| commit.at))
            }
            None => (decide(self, commit, command), commit),
        };
        self.last_commit = commit.max(written);
        (written, decision)
    }

    fn apply(&mut self, command: &Command<'_>) -> String {
        let finish = self.transactions.finished_by(command);
        let (commit, Decision { reply, edits }) = self.decide(command, finish.as_ref());
        let mut out = String::new();
        let text = |bytes: &[u8]| bytes.escape_ascii().to_string();
        let list =
            |sums: Sums| sums.iter().map(|(at, sum)| format!("{at}:{}", text(sum))).collect::<Vec<_>>().join(" ");
        let _ = match reply {
            Reply::Written { commit, deleted } => writeln!(out, "{} written, {deleted} deleted", stamp(commit)),
            Reply::Otherwise { commit, deleted } => {
                writeln!(out, "{} written otherwise, {deleted} deleted", stamp(commit))
            }
            Reply::Refused { condition, current: None } => {
                writeln!(out, "refused by condition {condition}: no such key")
            }
            Reply::Refused { condition, current: Some(current) } => {
                let value = text(&current.value);
                let written = stamp(current.commit);
                writeln!(out, "refused by condition {condition}: it is {value}, written at {written}")
            }
            Reply::Counted { commit, value } => writeln!(out, "{} counted to {}", stamp(commit), text(&value)),
            Reply::Added { commit, deleted, sums } => {
                writeln!(out, "{} written, {deleted} deleted, sums {}", stamp(commit), list(sums))
            }
            Reply::PreparedAdds(prepared, sums) => {
                writeln!(out, "prepared at {}, sums {}", stamp(prepared.commit), list(sums))
            }
            Reply::AddRefused => writeln!(out, "refused by an add"),
            Reply::Outdated => writeln!(out, "outdated"),
            Reply::SessionStale => writeln!(out, "session is stale"),
            Reply::SessionsFull => writeln!(out, "sessions are full"),
            Reply::LeaseUnconfirmed => writeln!(out, "its leases must be read"),
            Reply::LeaseEnded(lease) => writeln!(out, "lease {lease} has ended"),
            Reply::Locked => writeln!(out, "locked"),
            Reply::PatchOutdated => writeln!(out, "patch outdated"),
            Reply::Prepared(Prepared { commit, otherwise: false, deleted, .. }) => {
                writeln!(out, "prepared at {}, {deleted} deleted", stamp(commit))
            }
            Reply::Prepared(Prepared { commit, deleted_otherwise, .. }) => {
                writeln!(out, "prepared at {} for otherwise, {deleted_otherwise} deleted", stamp(commit))
            }
            Reply::Aborted => writeln!(out, "aborted"),
            Reply::Moved => writeln!(out, "moved"),
            Reply::Etcd { .. } => unreachable!("`decide` evaluates no etcd call"),
            Reply::NotOwner { key } => writeln!(out, "not the owner of {}", text(&key)),
            Reply::ClockAhead { commit } => writeln!(out, "{} is too late", stamp(commit)),
        };
        let before = self.keys.clone();
        let resolve = |key: &[u8], value: RowValue<'_>| match value {
            RowValue::New(value) => value.to_vec(),
            RowValue::Unchanged => before[key].1.clone(),
        };
        for edit in edits {
            let _ = match edit {
                Edit::Keep { key } => before.get(key).map_or(Ok(()), |(VersionHeader { commit: start, .. }, value)| {
                    writeln!(out, "  keep {}={} of [{}, {})", text(key), text(value), stamp(*start), stamp(commit))
                }),
                Edit::Put { key, value, ends, .. } => {
                    let value = resolve(key, value);
                    self.keys.insert(key.to_vec(), (VersionHeader::new(commit, ends), value.clone()));
                    writeln!(out, "  put {}={}{}", text(key), text(&value), until(ends))
                }
                Edit::Renew { key, value, stamp: renewed } => {
                    let value = resolve(key, value);
                    self.keys.insert(key.to_vec(), (renewed, value.clone()));
                    writeln!(out, "  renew {}={}{}", text(key), text(&value), until(renewed.ends))
                }
                Edit::SetAttached { .. } => unreachable!("`decide` does not index attached keys"),
                Edit::Mark { key, expires } => writeln!(out, "  mark {} for {}", text(key), mark(expires)),
                Edit::Unmark { key, expires } => writeln!(out, "  unmark {} for {}", text(key), mark(expires)),
                Edit::Delete { key } => {
                    self.keys.remove(key);
                    writeln!(out, "  delete {}", text(key))
                }
                Edit::Settle { tag, outcome } => {
                    self.sessions.settle(&tag, outcome.clone());
                    let what = match outcome {
                        Some(Outcome::Written(_) | Outcome::Counted(_) | Outcome::Added(_) | Outcome::Etcd(_)) => {
                            "remember the reply to"
                        }
                        Some(Outcome::Refused) => "remember the refusal of",
                        None => "note the use of",
                    };
                    writeln!(out, "  {what} write {} of client {}", tag.sequence, tag.client)
                }
                Edit::Unpin { only } => writeln!(out, "  release the pins of {only:?}"),
                Edit::PinSnapshot { keep_ms, since: None, .. } => writeln!(out, "  pin a snapshot for {keep_ms} ms"),
                Edit::PinSnapshot {
                    keep_ms, since: Some(Extension::IfPinned(at) | Extension::IfReadable(at)), ..
                } => {
                    writeln!(out, "  keep all since {} for {keep_ms} ms", at.0)
                }
                Edit::SetTransaction { id, txn_record } => {
                    let what = match txn_record.as_deref() {
                        Some(TransactionRecord::Prepared { .. }) => "hold back",
                        Some(TransactionRecord::Committed { .. }) => "remember the commit of",
                        None => "hold no more of",
                    };
                    self.transactions.set(id, txn_record.map(|txn_record| *txn_record)).unwrap();
                    writeln!(out, "  {what} transaction {id}")
                }
            };
        }
        self.transactions.release().unwrap();
        out
    }
}

impl goldenscript::Runner for Model {
    type Command = goldenscript::Command;

    fn run(&mut self, command: &goldenscript::Command, _: &Context) -> Result<String, Box<dyn Error>> {
        match command.name.as_str() {
            name @ ("write" | "prepare" | "inquire" | "finish" | "forget") => self.write(name, &command.args),
            "keep_history" => {
                self.keeps_history = true;
                Ok(String::new())
            }
            "keys" => Ok(self.keys.iter().fold(String::new(), |mut out, (key, (found, value))| {
                let key = key.escape_ascii();
                let value = value.escape_ascii();
                let _ = writeln!(out, "{key}={value} written at {}", stamp(found.commit));
                out
            })),
            "pass" => self.pass(&command.args),
            "pages" => self.store_pages(&command.args),
            "clients" => Ok(format!("{}\n", self.sessions.len())),
            other => Err(format!("unknown command {other}").into()),
        }
    }
}

impl Model {
    fn store_pages(&mut self, arguments: &[Argument]) -> Result<String, Box<dyn Error>> {
        let [Argument::KeyValue(slot, count)] = arguments else { return Err("pages takes SLOT=N".into()) };
        for number in 0..count.parse::<u8>()? {
            let key = [slot.as_bytes(), HEADS_END, &[number]].concat();
            self.keys.insert(key, (VersionHeader::new(self.last_commit, Lifetime::Never), Vec::new()));
        }
        Ok(String::new())
    }

    fn pass(&mut self, arguments: &[Argument]) -> Result<String, Box<dyn Error>> {
        let [Argument::KeyValue(name, value)] = arguments else { return Err("pass takes seconds=N".into()) };
        if name != "seconds" {
            return Err("pass takes seconds=N".into());
        }
        for _ in 0..value.parse()? {
            self.time = Timestamp::from_millis(self.time.millis() + 1000);
            self.apply(&Command { session: None, conditions: Vec::new(), operations: Vec::new() });
        }
        Ok(String::new())
    }
}

fn run(name: &str) {
    let path = format!("{}/src/state_machine/scripts/{name}", env!("CARGO_MANIFEST_DIR"));
    goldenscript::run(&mut Model::default(), path).unwrap();
}

#[test]
fn increments_are_applied_once_and_keep_the_expiry() {
    run("counters");
}

#[test]
fn adds_are_applied_or_refused_once_and_only_in_the_assumed_state() {
    run("adds");
}

#[test]
fn commit_timestamps_follow_log_order_regardless_of_leader_clocks() {
    run("commit_timestamps_follow_the_log");
}

#[test]
fn a_failed_condition_changes_nothing_and_returns_the_current_state() {
    run("conditions");
}

#[test]
fn later_operations_of_a_command_see_earlier_ones() {
    run("operations_of_one_command");
}

#[test]
fn a_retried_write_is_not_applied_again() {
    run("sessions");
}

#[test]
fn a_key_expires_permanently_once_log_time_reaches_its_expiry() {
    run("expiry");
}

#[test]
fn a_lease_that_is_not_renewed_expires_together_with_its_keys() {
    run("leases");
}

#[test]
fn a_renewal_passes_read_locks_and_an_ended_lease_takes_over_no_key() {
    run("lease_guards");
}

#[test]
fn a_command_that_names_the_lease_of_another_user_changes_and_shows_nothing() {
    run("lease_owners");
}

#[test]
fn overwritten_versions_are_kept_if_the_keyspace_keeps_history() {
    run("history");
}

#[test]
fn a_cross_shard_transaction_is_not_applied_until_all_participants_have_prepared() {
    run("transactions");
}

#[test]
fn no_step_of_one_attempt_counts_for_another() {
    run("attempts");
}

#[test]
fn the_fences_of_a_redis_round_refuse_a_late_commit() {
    run("redis_fences");
}

#[test]
fn a_deletion_reads_its_key_once() {
    let expired = Timestamp::from_millis(2);
    let header = VersionHeader::new(Timestamp::from_millis(1), Lifetime::At(expired));
    for operation in [Operation::Collect { key: b"k", expired }, Operation::Delete { key: b"k" }] {
        let model = Model { keys: [(b"k".to_vec(), (header, Vec::new()))].into(), ..Model::default() };
        let (edits, _) = super::decide::operate(&model, expired, &[operation]).unwrap();
        assert!(matches!(edits[..], [Edit::Unmark { .. }, Edit::Delete { .. }]));
        assert_eq!(model.header_reads.get(), 1);
    }
}
