//! Sends the calls of a history through kv-client, and converts responses and errors into outcomes.
//!
//! Invariants: an outcome is `NotApplied` only if kv-client guarantees that no attempt was applied.
//!
//! Not here: recording (recorder); plain gRPC and the clients of other languages (kv-tests).

use std::time::Duration;

use futures::TryStreamExt as _;
use kv_checkers::history::{Call, Change, Entry, Mode, Outcome, Versioned};
use kv_client::{Batch, BatchResult, CasResult, Consistency, Event, Keyspace, Timestamp};

/// Sends a call. A scan reads all its pages, of `page_size` entries each.
pub async fn send(keyspace: &Keyspace, call: &Call, page_size: usize) -> Outcome {
    try_send(keyspace, call, page_size).await.unwrap_or_else(|error| failed(&error))
}

async fn try_send(keyspace: &Keyspace, call: &Call, page_size: usize) -> kv_client::Result<Outcome> {
    Ok(match call {
        Call::Read { key, mode } => {
            Outcome::Found { entry: keyspace.get(key).consistency(consistency(*mode)).await?.map(versioned) }
        }
        Call::ReadMany { keys, mode } => {
            let found = keyspace.batch_get(keys).consistency(consistency(*mode)).await?;
            Outcome::Listed { entries: found.into_iter().flatten().map(entry).collect() }
        }
        Call::Scan { prefix, mode } => {
            let scan = keyspace.scan().prefix(prefix).page_size(page_size).consistency(consistency(*mode));
            Outcome::Listed { entries: scan.stream().map_ok(entry).try_collect().await? }
        }
        Call::Write { key, value } => Outcome::Written { version: keyspace.put(key, value).await?.0 },
        Call::Delete { key } => Outcome::Written { version: keyspace.delete(key).await?.version.0 },
        Call::CompareAndSet { key, expect, set } => compare_and_set(keyspace, key, expect.clone(), set).await?,
        Call::Increment { key, from } => {
            let (expect, set) = increment_values(*from);
            compare_and_set(keyspace, key, expect, &set).await?
        }
        Call::WriteMany { entries } => match with_puts(keyspace.batch(), entries).await? {
            BatchResult::Applied { version, .. } => Outcome::Written { version: version.0 },
            BatchResult::Refused { .. } => Outcome::Refused { current: None },
        },
    })
}

async fn compare_and_set(
    keyspace: &Keyspace,
    key: &str,
    expect: Option<String>,
    set: &str,
) -> kv_client::Result<Outcome> {
    let request = keyspace.compare_and_set(key);
    let request = match expect {
        None => request.expect_absent(),
        Some(value) => request.expect_value(value),
    };
    request.set(set).await.map(swapped)
}

/// Adds a put of each entry to a batch.
pub(crate) fn with_puts(batch: Batch, entries: &[(String, String)]) -> Batch {
    entries.iter().fold(batch, |batch, (key, value)| batch.put(key, value))
}

/// Returns the expected and the new value of the compare-and-set that carries out a [`Call::Increment`].
#[must_use]
pub fn increment_values(from: u64) -> (Option<String>, String) {
    ((from > 0).then(|| from.to_string()), (from + 1).to_string())
}

fn consistency(mode: Mode) -> Consistency {
    match mode {
        Mode::Linearizable => Consistency::Linearizable,
        Mode::Lease => Consistency::Lease,
        Mode::Stale { max_ms } => Consistency::Stale { max: Duration::from_millis(max_ms) },
        Mode::Snapshot { at } => Consistency::Snapshot { at: Timestamp(at) },
    }
}

/// The outcome of a request that kv-client reported as failed.
#[must_use]
pub fn failed(error: &kv_client::Error) -> Outcome {
    failure(error.outcome(), error.to_string())
}

/// The outcome of a failed request, from the outcome that its error states.
#[must_use]
pub fn failure(stated: kv_client::Outcome, reason: String) -> Outcome {
    match stated {
        kv_client::Outcome::NotApplied => Outcome::NotApplied { reason },
        kv_client::Outcome::Unknown => Outcome::Unknown { reason },
    }
}

/// The outcome of a compare-and-set that got a response.
#[must_use]
pub fn swapped(result: CasResult) -> Outcome {
    match result {
        CasResult::Applied { version } => Outcome::Written { version: version.0 },
        CasResult::Refused { current } => Outcome::Refused { current: current.map(versioned) },
    }
}

/// A key or a value as histories record it.
#[must_use]
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// An entry without its key, as histories record it.
#[must_use]
pub fn versioned(entry: kv_client::Entry) -> Versioned {
    Versioned { value: text(&entry.value), version: entry.version.0 }
}

/// An entry as histories record it.
#[must_use]
pub fn entry(entry: kv_client::Entry) -> Entry {
    Entry { key: text(&entry.key), value: text(&entry.value), version: entry.version.0 }
}

/// A watch event as histories record it.
#[must_use]
pub fn change(event: Event) -> Change {
    match event {
        Event::Put(put) => Change { key: text(&put.key), value: Some(text(&put.value)), version: put.version.0 },
        Event::Deleted { key, version } => Change { key: text(&key), value: None, version: version.0 },
    }
}
