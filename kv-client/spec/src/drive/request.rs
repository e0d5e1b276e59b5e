//! Parses the JSON fields of the conformance test driver's requests, and encodes its responses.

use std::ops::Bound;
use std::time::Duration;

use kv_client::connection::{ConnectionError, USER_CHANGED};
use kv_client::{Consistency, Data, Entry, Error, Event, Timestamp};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::driver::{Answer, Failure};

/// The fields of all ops.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Request {
    pub(super) id: u64,
    pub(super) op: String,
    pub(super) client: Option<String>,
    pub(super) txn: Option<String>,
    pub(super) watch: Option<String>,
    pub(super) lease: Option<String>,
    pub(super) lock: Option<String>,
    pub(super) consumer: Option<String>,
    pub(super) guard: Option<String>,
    pub(super) endpoints: Vec<String>,
    pub(super) cluster_id: Option<String>,
    pub(super) compression: bool,
    pub(super) ca: Option<String>,
    pub(super) certificate: Option<String>,
    pub(super) private_key: Option<String>,
    pub(super) bearer: Option<String>,
    pub(super) token_file: Option<String>,
    pub(super) user: Option<String>,
    pub(super) password: Option<String>,
    pub(super) keyspace: Option<String>,
    timeout_ms: Option<u64>,
    pub(super) connect_timeout_ms: Option<u64>,
    pub(super) attempt_timeout_ms: Option<u64>,
    ttl_ms: Option<u64>,
    pub(super) keep_ms: Option<u64>,
    pub(super) wait_ms: Option<u64>,
    pub(super) key: Option<Latin>,
    pub(super) keys: Vec<Latin>,
    pub(super) value: Option<Latin>,
    pub(super) prefix: Option<Latin>,
    pub(super) start: Option<Latin>,
    pub(super) end: Option<Latin>,
    pub(super) pattern: Option<Latin>,
    pub(super) limit: Option<usize>,
    pub(super) page_size: Option<usize>,
    pub(super) keys_only: bool,
    pub(super) user_keys_only: bool,
    pub(super) reverse: bool,
    pub(super) cursor: Option<String>,
    pub(super) keep_ttl: bool,
    pub(super) all: bool,
    pub(super) dry_run: bool,
    pub(super) delta: Option<String>,
    pub(super) min: Option<String>,
    pub(super) max: Option<String>,
    pub(super) partitions: Option<u16>,
    pub(super) previous: bool,
    pub(super) after_version: Option<Decimal>,
    pub(super) after: Option<String>,
    read: Option<Read>,
    pub(super) condition: Option<Condition>,
    pub(super) conditions: Vec<Condition>,
    pub(super) operations: Vec<Operation>,
    pub(super) fail: bool,
    pub(super) name: Option<String>,
    pub(super) mode: Option<String>,
    pub(super) owner: Option<String>,
}

/// Bytes, encoded as one character per byte.
#[derive(Clone, Default, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Latin(Vec<u8>);

/// A timestamp, as decimal text.
#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Decimal(pub(super) Timestamp);

#[derive(Clone, Copy, Deserialize)]
#[serde(tag = "mode", rename_all = "snake_case")]
enum Read {
    Linearizable,
    Lease,
    Stale { max_ms: u64 },
    Snapshot { at: Decimal },
}

#[derive(Deserialize)]
pub(super) struct Condition {
    pub(super) key: Latin,
    #[serde(flatten)]
    pub(super) expected: Expected,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Expected {
    Value(Latin),
    Version(Decimal),
    Exists(bool),
}

#[derive(Deserialize)]
pub(super) struct Operation {
    pub(super) key: Latin,
    pub(super) value: Option<Latin>,
    pub(super) ttl_ms: Option<u64>,
    pub(super) delta: Option<String>,
    pub(super) min: Option<String>,
    pub(super) max: Option<String>,
}

impl Request {
    pub(super) fn timeout(&self) -> Option<Duration> {
        self.timeout_ms.map(Duration::from_millis)
    }

    pub(super) fn ttl(&self) -> Option<Duration> {
        self.ttl_ms.map(Duration::from_millis)
    }

    pub(super) fn consistency(&self) -> Consistency {
        match self.read {
            None | Some(Read::Linearizable) => Consistency::Linearizable,
            Some(Read::Lease) => Consistency::Lease,
            Some(Read::Stale { max_ms }) => Consistency::Stale { max: Duration::from_millis(max_ms) },
            Some(Read::Snapshot { at }) => Consistency::Snapshot { at: at.0 },
        }
    }
}

impl Latin {
    /// Returns the bytes as UTF-8 text, if they are valid.
    pub(super) fn utf8(&self) -> Option<&str> {
        std::str::from_utf8(&self.0).ok()
    }
}

impl TryFrom<String> for Latin {
    type Error = std::char::TryFromCharError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.chars().map(u8::try_from).collect::<Result<_, _>>().map(Self)
    }
}

impl TryFrom<String> for Decimal {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Ok(Self(Timestamp(text.parse()?)))
    }
}

impl From<&Latin> for Data {
    fn from(bytes: &Latin) -> Self {
        bytes.0.clone().into()
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let reason = match &error {
            Error::Service { error, .. } if !error.latest().error.retry().helps() => error.reason(),
            // The one case in which the client gives up an unknown outcome before its deadline.
            Error::Service { error, .. } if error.latest().cause.contains(USER_CHANGED) => "OUTCOME_UNKNOWN",
            Error::Connection { error: ConnectionError::Closed, .. } => "CLOSED",
            Error::Service { .. } | Error::Connection { .. } | Error::DeadlineExceeded { .. } => "DEADLINE_EXCEEDED",
            Error::Usage { .. } => "INVALID_REQUEST",
        };
        Self { reason: reason.to_owned(), outcome: error.outcome().to_string(), message: error.to_string() }
    }
}

/// The failure of a watch or a lock waiter. Both outlast outages, so an unreachable node is no timeout here.
pub(super) fn wait_failure(error: Error) -> Failure {
    let is_unreachable = matches!(error, Error::Connection { error: ConnectionError::Unreachable { .. }, .. });
    let failure = Failure::from(error);
    if is_unreachable { Failure { reason: "UNREACHABLE".to_owned(), ..failure } } else { failure }
}

pub(super) fn given<T>(field: Option<T>) -> Answer<T> {
    field.ok_or_else(|| Failure::broken("a field of the request is missing or at fault"))
}

pub(super) fn integer(text: &str) -> Answer<i64> {
    given(text.parse().ok())
}

/// Returns the inclusive bounds of an add.
pub(super) fn bounds(min: Option<&str>, max: Option<&str>) -> Answer<(Bound<i64>, Bound<i64>)> {
    let bound = |text: Option<&str>| text.map_or(Ok(Bound::Unbounded), |text| integer(text).map(Bound::Included));
    Ok((bound(min)?, bound(max)?))
}

pub(super) fn text(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

pub(super) fn entry(entry: Entry) -> Value {
    json!({"key": text(&entry.key), "value": text(&entry.value), "version": entry.version.0.to_string()})
}

pub(super) fn events(events: &[Event], previous: &[Option<Entry>]) -> Vec<Value> {
    let event = |(place, event): (usize, &Event)| {
        let value = event.value().map(|value| text(value));
        let previous = previous.get(place).cloned().flatten();
        let version = event.version().0.to_string();
        json!({"key": text(event.key()), "value": value, "version": version, "previous": previous.map(entry)})
    };
    events.iter().enumerate().map(event).collect()
}
