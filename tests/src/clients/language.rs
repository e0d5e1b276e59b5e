//! The client of another language, behind its driver. Converts the driver's responses into the terms of a history.
//!
//! Invariants: a failure of the driver itself fails the test, and is never only recorded as an outcome.
//!
//! Not here: the driver's protocol (kv-spec).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use kv_checkers::history::{Call, Change, Entry, Mode, Outcome, Versioned, WatchEvent, WatchTarget};
use kv_spec::driver::{Answer, BROKEN, Driver, Failure};
use kv_workloads::calls::increment_values;
use kv_workloads::recorder::Attempt;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

/// The name of the driver's only client.
const CLIENT: &str = "storm";

/// A key, and its entry if it exists.
type Read = (String, Option<Versioned>);

/// A driver process with one connected client.
#[derive(Debug)]
pub struct Language {
    name: String,
    driver: Driver,
    /// Numbers the handles of transactions, watches and locks.
    next_handle: AtomicU64,
    tally: Mutex<Tally>,
}

/// Counts the successes of each operation, and the failures by reason and outcome.
#[derive(Debug, Default)]
struct Tally {
    done: BTreeMap<&'static str, u64>,
    failed: BTreeMap<String, u64>,
    broken: Option<Failure>,
}

/// The fields of all responses.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Response {
    entry: Option<DriverEntry>,
    current: Option<DriverEntry>,
    entries: Vec<Option<DriverEntry>>,
    events: Vec<DriverEntry>,
    applied: Option<bool>,
    state: String,
    #[serde(alias = "token", deserialize_with = "decimal")]
    version: u64,
}

#[derive(Deserialize)]
struct DriverEntry {
    key: String,
    value: Option<String>,
    #[serde(deserialize_with = "decimal")]
    version: u64,
}

pub(crate) fn decimal<'de, D: Deserializer<'de>>(text: D) -> Result<u64, D::Error> {
    Option::<String>::deserialize(text)?.map_or(Ok(0), |text| text.parse().map_err(serde::de::Error::custom))
}

impl DriverEntry {
    fn versioned(self) -> Versioned {
        Versioned { value: self.value.unwrap_or_default(), version: self.version }
    }

    fn listed(self) -> Entry {
        Entry { key: self.key, value: self.value.unwrap_or_default(), version: self.version }
    }
}

fn failed(failure: Failure) -> Outcome {
    let reason = failure.message;
    if failure.outcome == "NOT_APPLIED" { Outcome::NotApplied { reason } } else { Outcome::Unknown { reason } }
}

fn read_options(mode: Mode) -> Value {
    match mode {
        Mode::Linearizable => json!({"mode": "linearizable"}),
        Mode::Lease => json!({"mode": "lease"}),
        Mode::Stale { max_ms } => json!({"mode": "stale", "max_ms": max_ms}),
        Mode::Snapshot { at } => json!({"mode": "snapshot", "at": at.to_string()}),
    }
}

fn swap(key: &str, (expect, set): (Option<String>, String)) -> (&'static str, Value) {
    let condition = expect.map_or(json!({"key": key, "exists": false}), |value| json!({"key": key, "value": value}));
    ("compare_and_set", json!({"condition": condition, "value": set}))
}

pub(crate) fn batch(entries: &[(String, String)]) -> Value {
    let operations: Vec<Value> = entries.iter().map(|(key, value)| json!({"key": key, "value": value})).collect();
    json!({"conditions": [], "operations": operations})
}

pub(crate) fn with_field(mut fields: Value, name: &str, value: &str) -> Value {
    fields.as_object_mut().map(|fields| fields.insert(name.to_owned(), value.into()));
    fields
}

impl Language {
    /// Starts the driver, and connects its client.
    pub async fn start(name: &str, program: &[String], endpoints: &[String]) -> Result<Arc<Self>> {
        let driver = Driver::start(program)?;
        driver.ask("connect", json!({"client": CLIENT, "endpoints": endpoints})).await?;
        Ok(Arc::new(Self { name: name.to_owned(), driver, next_handle: AtomicU64::new(0), tally: Mutex::default() }))
    }

    /// Ends the driver. Fails unless each of these operations succeeded at minimums that often, because an idle client
    /// passes every checker.
    pub async fn finish(&self, minimums: &[(&str, u64)]) -> Result<()> {
        {
            let tally = self.tally.lock();
            ensure!(tally.broken.is_none(), "{}: {:?}", self.name, tally.broken);
            for (op, minimum) in minimums {
                let done = tally.done.get(op).copied().unwrap_or(0);
                ensure!(done >= *minimum, "{}: {op} succeeded {done} times", self.name);
            }
        }
        self.driver.ask("close", json!({"client": CLIENT})).await?;
        self.driver.finish().await
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    async fn request(&self, op: &'static str, fields: Value) -> Answer<Response> {
        self.request_as(op, fields).await
    }

    async fn request_as<T: DeserializeOwned>(&self, op: &'static str, fields: Value) -> Answer<T> {
        let response = self.driver.ask(op, fields).await.and_then(|response| {
            T::deserialize(&response).map_err(|error| Failure::broken(format!("{op} returned {response}: {error}")))
        });
        let mut tally = self.tally.lock();
        match &response {
            Ok(_) => *tally.done.entry(op).or_default() += 1,
            Err(failure) if failure.reason == BROKEN => tally.broken = Some(failure.clone()),
            Err(failure) => *tally.failed.entry(format!("{} {}", failure.reason, failure.outcome)).or_default() += 1,
        }
        response
    }

    async fn client_request(&self, op: &'static str, fields: Value) -> Answer<Response> {
        self.client_request_as(op, fields).await
    }

    pub(crate) async fn client_request_as<T: DeserializeOwned>(&self, op: &'static str, fields: Value) -> Answer<T> {
        self.request_as(op, with_field(fields, "client", CLIENT)).await
    }

    pub(crate) fn new_handle(&self) -> String {
        self.next_handle.fetch_add(1, Ordering::Relaxed).to_string()
    }

    pub(crate) async fn call(&self, keyspace: &str, call: &Call) -> Outcome {
        let (op, fields) = match call {
            Call::Read { key, mode } => ("get", json!({"key": key, "read": read_options(*mode)})),
            Call::ReadMany { keys, mode } => ("get_many", json!({"keys": keys, "read": read_options(*mode)})),
            Call::Scan { prefix, mode } => {
                ("scan", json!({"prefix": prefix, "page_size": 200, "read": read_options(*mode)}))
            }
            Call::Write { key, value } => ("put", json!({"key": key, "value": value})),
            Call::Delete { key } => ("delete", json!({"key": key})),
            Call::CompareAndSet { key, expect, set } => swap(key, (expect.clone(), set.clone())),
            Call::Increment { key, from } => swap(key, increment_values(*from)),
            Call::WriteMany { entries } => ("batch", batch(entries)),
        };
        match (op, self.client_request(op, with_field(fields, "keyspace", keyspace)).await) {
            (_, Err(failure)) => failed(failure),
            ("get", Ok(response)) => Outcome::Found { entry: response.entry.map(DriverEntry::versioned) },
            ("get_many" | "scan", Ok(response)) => {
                Outcome::Listed { entries: response.entries.into_iter().flatten().map(DriverEntry::listed).collect() }
            }
            (_, Ok(Response { applied: Some(false), current, .. })) => {
                Outcome::Refused { current: current.map(DriverEntry::versioned) }
            }
            (_, Ok(response)) => Outcome::Written { version: response.version },
        }
    }

    /// Reads the keys, and writes the entries that `writes` derives from them. Returns the last attempt and the
    /// outcome.
    pub(crate) async fn transaction(
        &self,
        keys: &[String],
        writes: impl Fn(&[Read]) -> Vec<(String, String)>,
    ) -> (Attempt, Outcome) {
        let (txn, mut last) = (self.new_handle(), Attempt::default());
        let mut state = self.client_request("begin", json!({"txn": txn})).await;
        while state.as_ref().is_ok_and(|response| response.state == "running") {
            let attempt = self.attempt(&txn, keys, &writes).await;
            state = self.request("end", json!({"txn": txn, "fail": attempt.is_err()})).await;
            last = attempt.unwrap_or_default();
        }
        let outcome = match state {
            Ok(response) if response.state == "committed" => {
                *self.tally.lock().done.entry("committed").or_default() += 1;
                Outcome::Written { version: response.version }
            }
            Ok(_) => Outcome::NotApplied { reason: "a read failed".to_owned() },
            Err(failure) => failed(failure),
        };
        (last, outcome)
    }

    async fn attempt(
        &self,
        txn: &str,
        keys: &[String],
        writes: impl Fn(&[Read]) -> Vec<(String, String)>,
    ) -> Answer<Attempt> {
        let mut reads = Vec::new();
        for key in keys {
            let found = self.request("get", json!({"txn": txn, "key": key})).await?.entry;
            reads.push((key.clone(), found.map(DriverEntry::versioned)));
        }
        let writes = writes(&reads);
        for (key, value) in &writes {
            self.request("put", json!({"txn": txn, "key": key, "value": value})).await?;
        }
        Ok(Attempt { reads, writes })
    }

    /// Starts a watch and returns its handle.
    pub(crate) async fn watch(&self, keyspace: &str, keys: &WatchTarget) -> Answer<String> {
        let watch = self.new_handle();
        let fields = json!({"watch": watch, "keyspace": keyspace});
        let fields = match keys {
            WatchTarget::Key(key) => with_field(fields, "key", key),
            WatchTarget::Prefix(prefix) => with_field(fields, "prefix", prefix),
        };
        self.client_request("watch", fields).await.map(|_| watch)
    }

    pub(crate) async fn next(&self, watch: &str) -> WatchEvent {
        let change = |DriverEntry { key, value, version }| Change { key, value, version };
        match self.request("next", json!({"watch": watch})).await {
            Ok(response) => WatchEvent::Commit { changes: response.events.into_iter().map(change).collect() },
            Err(failure) if failure.reason == "POSITION_COLLECTED" => WatchEvent::Collected,
            Err(failure) => WatchEvent::Failed { reason: failure.to_string() },
        }
    }

    pub(crate) async fn stop(&self, watch: &str) -> Answer<()> {
        self.request("stop", json!({"watch": watch})).await.map(drop)
    }

    /// Acquires a lock, and returns its handle and its fencing token.
    pub(crate) async fn lock(&self, name: &str, ttl: Duration, wait: Duration) -> Option<(String, u64)> {
        let lock = self.new_handle();
        let fields = json!({"lock": lock, "name": name, "ttl_ms": ttl.as_millis(), "wait_ms": wait.as_millis()});
        let token = self.client_request("lock", fields).await.ok()?.version;
        (token != 0).then_some((lock, token))
    }

    pub(crate) async fn write_guarded(&self, lock: &str, entries: &[(String, String)]) -> Outcome {
        match self.client_request("batch", with_field(batch(entries), "guard", lock)).await {
            Ok(Response { applied: Some(true), version, .. }) => Outcome::Written { version },
            Ok(_) => Outcome::NotApplied { reason: "the lock was lost".to_owned() },
            Err(failure) => failed(failure),
        }
    }

    pub(crate) async fn release(&self, lock: &str) {
        // If the release fails, the lock expires.
        let _ = self.request("release", json!({"lock": lock})).await;
    }
}

impl fmt::Display for Language {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Tally { done, failed, .. } = &*self.tally.lock();
        write!(f, "{}: {done:?}, failed {failed:?}", self.name)
    }
}
