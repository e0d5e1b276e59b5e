//! The client of another language, behind its driver, in the words of a history.
//!
//! Invariants: what the driver itself is at fault for fails the test, and is never taken for an outcome alone.
//!
//! Not here: the driver's protocol (kv-spec).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use kv_checkers::history::{Call, Change, Entry, Mode, News, Outcome, Versioned, Watched};
use kv_spec::driver::{Answer, BROKEN, Driver, Failure};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

/// The name of its one client.
const CLIENT: &str = "storm";

/// A key, and what was found.
pub(crate) type Read = (String, Option<Versioned>);

/// What one run of a transaction read and wrote.
pub(crate) type Seen = (Vec<Read>, Vec<(String, String)>);

/// See the module.
#[derive(Debug)]
pub struct Language {
    name: String,
    driver: Driver,
    /// Of transactions, watches and locks.
    names: AtomicU64,
    tally: Mutex<Tally>,
}

/// How often each op succeeded, and each failure came.
#[derive(Debug, Default)]
struct Tally {
    done: BTreeMap<&'static str, u64>,
    failed: BTreeMap<String, u64>,
    broken: Option<Failure>,
}

/// The fields of all answers.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Told {
    entry: Option<Found>,
    current: Option<Found>,
    entries: Vec<Option<Found>>,
    events: Vec<Found>,
    applied: Option<bool>,
    state: String,
    #[serde(alias = "token", deserialize_with = "decimal")]
    version: u64,
}

#[derive(Deserialize)]
struct Found {
    key: String,
    value: Option<String>,
    #[serde(deserialize_with = "decimal")]
    version: u64,
}

pub(crate) fn decimal<'de, D: Deserializer<'de>>(text: D) -> Result<u64, D::Error> {
    Option::<String>::deserialize(text)?.map_or(Ok(0), |text| text.parse().map_err(serde::de::Error::custom))
}

impl Found {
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

fn read(mode: Mode) -> Value {
    match mode {
        Mode::Linearizable => json!({"mode": "linearizable"}),
        Mode::Lease => json!({"mode": "lease"}),
        Mode::Stale { max_ms } => json!({"mode": "stale", "max_ms": max_ms}),
        Mode::Snapshot { at } => json!({"mode": "snapshot", "at": at.to_string()}),
    }
}

/// What a counter is expected to hold, and what it is set to.
pub(crate) fn increment(from: u64) -> (Option<String>, String) {
    ((from > 0).then(|| from.to_string()), (from + 1).to_string())
}

fn swap(key: &str, (expect, set): (Option<String>, String)) -> (&'static str, Value) {
    let condition = expect.map_or(json!({"key": key, "exists": false}), |value| json!({"key": key, "value": value}));
    ("compare_and_set", json!({"condition": condition, "value": set}))
}

pub(crate) fn batch(entries: &[(String, String)]) -> Value {
    let operations: Vec<Value> = entries.iter().map(|(key, value)| json!({"key": key, "value": value})).collect();
    json!({"conditions": [], "operations": operations})
}

pub(crate) fn with(mut fields: Value, name: &str, value: &str) -> Value {
    fields.as_object_mut().map(|fields| fields.insert(name.to_owned(), value.into()));
    fields
}

impl Language {
    /// Starts its driver, and connects.
    pub async fn start(name: &str, program: &[String], endpoints: &[String]) -> Result<Arc<Self>> {
        let driver = Driver::start(program)?;
        driver.ask("connect", json!({"client": CLIENT, "endpoints": endpoints})).await?;
        Ok(Arc::new(Self { name: name.to_owned(), driver, names: AtomicU64::new(0), tally: Mutex::default() }))
    }

    /// Ends its driver, which must have done each of these ops at least so often: who does nothing breaks no promise.
    pub async fn finish(&self, least: &[(&str, u64)]) -> Result<()> {
        {
            let tally = self.tally.lock();
            ensure!(tally.broken.is_none(), "{}: {:?}", self.name, tally.broken);
            for (op, least) in least {
                let done = tally.done.get(op).copied().unwrap_or(0);
                ensure!(done >= *least, "{}: {op} succeeded {done} times", self.name);
            }
        }
        self.driver.ask("close", json!({"client": CLIENT})).await?;
        self.driver.finish().await
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    async fn ask(&self, op: &'static str, fields: Value) -> Answer<Told> {
        self.ask_as(op, fields).await
    }

    async fn ask_as<T: DeserializeOwned>(&self, op: &'static str, fields: Value) -> Answer<T> {
        let answer = self.driver.ask(op, fields).await.and_then(|answer| {
            T::deserialize(&answer).map_err(|error| Failure::broken(format!("{op} was answered {answer}: {error}")))
        });
        let mut tally = self.tally.lock();
        match &answer {
            Ok(_) => *tally.done.entry(op).or_default() += 1,
            Err(failure) if failure.reason == BROKEN => tally.broken = Some(failure.clone()),
            Err(failure) => *tally.failed.entry(format!("{} {}", failure.reason, failure.outcome)).or_default() += 1,
        }
        answer
    }

    async fn ask_client(&self, op: &'static str, fields: Value) -> Answer<Told> {
        self.ask_client_as(op, fields).await
    }

    pub(crate) async fn ask_client_as<T: DeserializeOwned>(&self, op: &'static str, fields: Value) -> Answer<T> {
        self.ask_as(op, with(fields, "client", CLIENT)).await
    }

    pub(crate) fn fresh(&self) -> String {
        self.names.fetch_add(1, Ordering::Relaxed).to_string()
    }

    pub(crate) async fn call(&self, keyspace: &str, call: &Call) -> Outcome {
        let (op, fields) = match call {
            Call::Read { key, mode } => ("get", json!({"key": key, "read": read(*mode)})),
            Call::ReadMany { keys, mode } => ("get_many", json!({"keys": keys, "read": read(*mode)})),
            Call::Scan { prefix, mode } => ("scan", json!({"prefix": prefix, "page_size": 200, "read": read(*mode)})),
            Call::Write { key, value } => ("put", json!({"key": key, "value": value})),
            Call::Delete { key } => ("delete", json!({"key": key})),
            Call::CompareAndSet { key, expect, set } => swap(key, (expect.clone(), set.clone())),
            Call::Increment { key, from } => swap(key, increment(*from)),
            Call::WriteMany { entries } => ("batch", batch(entries)),
        };
        match (op, self.ask_client(op, with(fields, "keyspace", keyspace)).await) {
            (_, Err(failure)) => failed(failure),
            ("get", Ok(told)) => Outcome::Found { entry: told.entry.map(Found::versioned) },
            ("get_many" | "scan", Ok(told)) => {
                Outcome::Listed { entries: told.entries.into_iter().flatten().map(Found::listed).collect() }
            }
            (_, Ok(Told { applied: Some(false), current, .. })) => {
                Outcome::Refused { current: current.map(Found::versioned) }
            }
            (_, Ok(told)) => Outcome::Written { version: told.version },
        }
    }

    /// Reads these keys and writes what follows from them; what its last run did, and what became of it.
    pub(crate) async fn transaction(
        &self,
        keys: &[String],
        writes: impl Fn(&[Read]) -> Vec<(String, String)>,
    ) -> (Seen, Outcome) {
        let (txn, mut seen) = (self.fresh(), Seen::default());
        let mut state = self.ask_client("begin", json!({"txn": txn})).await;
        while state.as_ref().is_ok_and(|told| told.state == "running") {
            let ran = self.run(&txn, keys, &writes).await;
            state = self.ask("end", json!({"txn": txn, "fail": ran.is_err()})).await;
            seen = ran.unwrap_or_default();
        }
        let outcome = match state {
            Ok(told) if told.state == "committed" => {
                *self.tally.lock().done.entry("committed").or_default() += 1;
                Outcome::Written { version: told.version }
            }
            Ok(_) => Outcome::NotApplied { reason: "a read failed".to_owned() },
            Err(failure) => failed(failure),
        };
        (seen, outcome)
    }

    async fn run(&self, txn: &str, keys: &[String], writes: impl Fn(&[Read]) -> Vec<(String, String)>) -> Answer<Seen> {
        let mut reads = Vec::new();
        for key in keys {
            let found = self.ask("get", json!({"txn": txn, "key": key})).await?.entry;
            reads.push((key.clone(), found.map(Found::versioned)));
        }
        let writes = writes(&reads);
        for (key, value) in &writes {
            self.ask("put", json!({"txn": txn, "key": key, "value": value})).await?;
        }
        Ok((reads, writes))
    }

    /// The name of a watch that has begun.
    pub(crate) async fn watch(&self, keyspace: &str, of: &Watched) -> Answer<String> {
        let watch = self.fresh();
        let fields = json!({"watch": watch, "keyspace": keyspace});
        let fields = match of {
            Watched::Key(key) => with(fields, "key", key),
            Watched::Prefix(prefix) => with(fields, "prefix", prefix),
        };
        self.ask_client("watch", fields).await.map(|_| watch)
    }

    pub(crate) async fn next(&self, watch: &str) -> News {
        let change = |Found { key, value, version }| Change { key, value, version };
        match self.ask("next", json!({"watch": watch})).await {
            Ok(told) => News::Commit { changes: told.events.into_iter().map(change).collect() },
            Err(failure) if failure.reason == "POSITION_COLLECTED" => News::Collected,
            Err(failure) => News::Failed { reason: failure.to_string() },
        }
    }

    pub(crate) async fn stop(&self, watch: &str) -> Answer<()> {
        self.ask("stop", json!({"watch": watch})).await.map(drop)
    }

    /// The name of a lock that is held, and its token.
    pub(crate) async fn lock(&self, name: &str, ttl: Duration, wait: Duration) -> Option<(String, u64)> {
        let lock = self.fresh();
        let fields = json!({"lock": lock, "name": name, "ttl_ms": ttl.as_millis(), "wait_ms": wait.as_millis()});
        let token = self.ask_client("lock", fields).await.ok()?.version;
        (token != 0).then_some((lock, token))
    }

    pub(crate) async fn write_guarded(&self, lock: &str, entries: &[(String, String)]) -> Outcome {
        match self.ask_client("batch", with(batch(entries), "guard", lock)).await {
            Ok(Told { applied: Some(true), version, .. }) => Outcome::Written { version },
            Ok(_) => Outcome::NotApplied { reason: "the lock was lost".to_owned() },
            Err(failure) => failed(failure),
        }
    }

    pub(crate) async fn release(&self, lock: &str) {
        // If nobody can be told, it expires.
        let _ = self.ask("release", json!({"lock": lock})).await;
    }
}

impl fmt::Display for Language {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Tally { done, failed, .. } = &*self.tally.lock();
        write!(f, "{}: {done:?}, failed {failed:?}", self.name)
    }
}
