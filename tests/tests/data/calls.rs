//! Counters, range deletions, counts, reverse scans and watches from a version, alone and under a keyspace's policies.
//!
//! Not here: the same calls under faults (nemesis, languages), and in each client (tests/clients).

mod adds;
mod bounded_work;
mod counters;
mod deletions;
mod policies;
mod tombstones;

use anyhow::{Result, ensure};
use kv_client::Keyspace;
use kv_proto::pb::v1::{RequestHeader, Session};
use kv_tests::clients::raw;

use crate::combinations::site::refusal;

/// The header of a write in the one session that these tests use. The shard keeps all its replies.
fn in_session(keyspace: &str, sequence: u64) -> Option<RequestHeader> {
    let session = Some(Session { client_id: vec![7; 16].into(), sequence, lowest_unfinished: 1 });
    raw::header().map(|header| RequestHeader { keyspace: keyspace.to_owned(), session, ..header })
}

/// Writes `count` keys below a prefix, and returns them in ascending order.
async fn fill(keyspace: &Keyspace, prefix: &str, count: usize) -> Result<Vec<String>> {
    let keys: Vec<String> = (0..count).map(|number| format!("{prefix}{number:05}")).collect();
    for part in keys.iter().fold(keyspace.batch(), |batch, key| batch.put(key, "v")).spread().await? {
        part.result?;
    }
    Ok(keys)
}

fn expect_refusal<T, E: Into<anyhow::Error>>(result: Result<T, E>, reason: &str) -> Result<()> {
    let message = refusal(result).map_err(|error| error.context(format!("expected {reason:?}")))?;
    ensure!(message.contains(reason), "expected {reason:?}: {message}");
    Ok(())
}
