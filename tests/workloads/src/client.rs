//! A workload's client for one keyspace: it sends calls, records them in a history of its own, and has them judged.
//!
//! Not here: the format of a history (recorder); the conversion of responses (calls).

use std::sync::atomic::{AtomicU64, Ordering};

use kv_checkers::history::{ApplyStatus, Call, Mode, Outcome};
use kv_checkers::known_writes::KnownWrites;
use kv_checkers::verdict;
use kv_client::Keyspace;

use crate::calls;
use crate::context::{Context, Judgement};
use crate::recorder::Recorder;

/// Small, so that splits and merges fall between the pages of a scan.
pub(crate) const PAGE_SIZE: usize = 4;
/// The process of the final reads.
const FINAL_READER: u64 = 1_000;

/// Sends and records the calls of all processes of one workload. Each process makes one call at a time.
pub struct RecordingClient {
    /// The workload's context.
    pub context: Context,
    /// The keyspace, for requests that are not recorded.
    pub keyspace: Keyspace,
    /// The workload's history.
    pub recorder: Recorder,
    next_value: AtomicU64,
}

impl RecordingClient {
    /// Starts with an empty history.
    #[must_use]
    pub fn new(context: &Context, keyspace: Keyspace) -> Self {
        let recorder = context.main_recorder().sibling();
        Self { context: context.clone(), keyspace, recorder, next_value: AtomicU64::new(0) }
    }

    /// Returns a value that no other call writes, as the checkers require.
    pub fn value(&self) -> String {
        self.next_value.fetch_add(1, Ordering::Relaxed).to_string()
    }

    /// Sends and records any call.
    pub async fn call(&self, process: u64, call: Call) -> Outcome {
        if let Some(key) = call.key() {
            self.context.offer_split_key(&self.keyspace, key);
        }
        self.recorder.record(process, &call, calls::send(&self.keyspace, &call, PAGE_SIZE)).await
    }

    /// Reads a key.
    pub async fn read(&self, process: u64, key: String, mode: Mode) -> Outcome {
        self.call(process, Call::Read { key, mode }).await
    }

    /// Reads all keys with a prefix.
    pub async fn scan(&self, process: u64, prefix: &str, mode: Mode) -> Outcome {
        self.call(process, Call::Scan { prefix: prefix.to_owned(), mode }).await
    }

    /// Writes a new value.
    pub async fn put(&self, process: u64, key: String) -> Outcome {
        self.call(process, Call::Write { key, value: self.value() }).await
    }

    /// Writes a new value to each key, in one batch.
    pub async fn put_many(&self, process: u64, keys: Vec<String>) -> Outcome {
        let entries = keys.into_iter().map(|key| (key, self.value())).collect();
        self.call(process, Call::WriteMany { entries }).await
    }

    /// Deletes a key.
    pub async fn delete(&self, process: u64, key: String) -> Outcome {
        self.call(process, Call::Delete { key }).await
    }

    /// Waits for the heal, reads every key that was written, and runs all checkers of `kv_checkers::verdict`.
    pub async fn judge(self) -> Judgement {
        self.context.healed().await;
        let keys: Vec<String> =
            self.recorder.with(|history| KnownWrites::of(history).keys().map(|(key, _)| key.to_owned()).collect());
        for key in keys {
            while self.read(FINAL_READER, key.clone(), Mode::Linearizable).await.apply_status() != ApplyStatus::Applied
            {
                self.context.back_off().await;
            }
        }
        let mut history = self.recorder.take();
        history.faults = self.context.main_recorder().with(|main| main.faults.clone());
        let mut judgement = Judgement::from(verdict::judge(&history));
        judgement.operations += history.leases.len();
        judgement.history = (!judgement.violations.is_empty()).then_some(history);
        judgement
    }
}
