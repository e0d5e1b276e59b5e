//! Carries out the calls of one workload through kv-client, records them, and has kv-checkers judge the history.
//!
//! Not here: the history of the register clients (`crate::history`), whose clock and faults this one shares.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use futures::TryStreamExt as _;
use kv_checkers::history::{Call, Entry, Fate, History, Mode, Operation, Outcome, Versioned};
use kv_checkers::known_writes::KnownWrites;
use kv_checkers::verdict;
use kv_client::{Batch, BatchResult, Consistency, Keyspace, Timestamp};

use super::context::{Context, Judgement};
use crate::clients::{failed, versioned};

/// Small, so that splits and merges fall between the pages of a scan.
pub(super) const PAGE_SIZE: usize = 4;
/// The process of the final reads.
const FINAL_READER: u64 = 1_000;

/// The history of a workload on one keyspace.
pub(super) struct Recorder {
    pub(super) context: Context,
    pub(super) keyspace: Keyspace,
    pub(super) history: RefCell<History>,
    values: Cell<u64>,
}

impl Recorder {
    pub(super) fn new(context: &Context, keyspace: Keyspace) -> Self {
        Self { context: context.clone(), keyspace, history: RefCell::default(), values: Cell::default() }
    }

    /// A value that no other call writes.
    pub(super) fn value(&self) -> String {
        self.values.replace(self.values.get() + 1).to_string()
    }

    pub(super) async fn read(&self, process: u64, key: String, mode: Mode) -> Outcome {
        let get = self.keyspace.get(&key).consistency(consistency(mode));
        let found = async { Ok(Outcome::Found { entry: get.await?.map(versioned) }) };
        self.record(process, Call::Read { key, mode }, found).await
    }

    pub(super) async fn read_many(&self, process: u64, keys: Vec<String>, mode: Mode) -> Outcome {
        let get = self.keyspace.batch_get(&keys).consistency(consistency(mode));
        let found = async { Ok(Outcome::Listed { entries: get.await?.into_iter().flatten().map(listed).collect() }) };
        self.record(process, Call::ReadMany { keys, mode }, found).await
    }

    pub(super) async fn scan(&self, process: u64, prefix: &str, mode: Mode) -> Outcome {
        let scan = self.keyspace.scan().prefix(prefix).page_size(PAGE_SIZE).consistency(consistency(mode));
        let found = async { Ok(Outcome::Listed { entries: scan.stream().map_ok(listed).try_collect().await? }) };
        self.record(process, Call::Scan { prefix: prefix.to_owned(), mode }, found).await
    }

    pub(super) async fn put(&self, process: u64, key: String) -> Outcome {
        let value = self.value();
        let put = self.keyspace.put(&key, &value);
        self.record(process, Call::Write { key, value }, async { Ok(Outcome::Written { version: put.await?.0 }) }).await
    }

    pub(super) async fn delete(&self, process: u64, key: String) -> Outcome {
        let delete = self.keyspace.delete(&key);
        let deleted = async { Ok(Outcome::Written { version: delete.await?.version.0 }) };
        self.record(process, Call::Delete { key }, deleted).await
    }

    /// Writes the entries in a batch that may already have conditions.
    pub(super) async fn write_many(&self, process: u64, batch: Batch, entries: Vec<(String, String)>) -> Outcome {
        let batch = entries.iter().fold(batch, |batch, (key, value)| batch.put(key, value));
        let written = async {
            Ok(match batch.await? {
                BatchResult::Applied { version, .. } => Outcome::Written { version: version.0 },
                BatchResult::Refused { .. } => Outcome::NotApplied { reason: "a condition failed".to_owned() },
            })
        };
        self.record(process, Call::WriteMany { entries }, written).await
    }

    async fn record(
        &self,
        process: u64,
        call: Call,
        request: impl Future<Output = kv_client::Result<Outcome>>,
    ) -> Outcome {
        if let Some(key) = call.key() {
            self.context.offer_split_key(&self.keyspace, key);
        }
        let invoke = self.context.now();
        let outcome = request.await.unwrap_or_else(|error| failed(&error));
        let complete = Some(self.context.now());
        let operation = Operation { process, shard: None, invoke, complete, call, outcome: outcome.clone() };
        tracing::debug!(?operation);
        self.history.borrow_mut().operations.push(operation);
        outcome
    }

    /// Waits for the heal, reads every key that was written, and runs all checkers.
    pub(super) async fn judge(self) -> Judgement {
        self.context.healed().await;
        let keys: BTreeSet<String> =
            KnownWrites::of(&self.history.borrow()).keys().map(|(key, _)| key.to_owned()).collect();
        for key in keys {
            while self.read(FINAL_READER, key.clone(), Mode::Linearizable).await.fate() != Fate::Applied {
                self.context.back_off().await;
            }
        }
        let faults = self.context.world.state.lock().history.faults().to_vec();
        let history = History { faults, ..self.history.into_inner() };
        let verdict = verdict::judge(&history);
        verdict.judged.iter().for_each(|(checker, count)| self.context.count(checker, *count));
        let violations = verdict.violations.iter().map(ToString::to_string).collect();
        Judgement { operations: verdict.figures.checked + history.leases.len(), violations }
    }
}

fn consistency(mode: Mode) -> Consistency {
    match mode {
        Mode::Linearizable => Consistency::Linearizable,
        Mode::Lease => Consistency::Lease,
        Mode::Stale { max_ms } => Consistency::Stale { max: Duration::from_millis(max_ms) },
        Mode::Snapshot { at } => Consistency::Snapshot { at: Timestamp(at) },
    }
}

fn listed(entry: kv_client::Entry) -> Entry {
    let key = String::from_utf8_lossy(&entry.key).into_owned();
    let Versioned { value, version } = versioned(entry);
    Entry { key, value, version }
}
