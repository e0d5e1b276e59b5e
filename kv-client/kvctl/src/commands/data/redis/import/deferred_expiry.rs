//! Defers key expiry during a live Redis migration.
//!
//! A key must not expire in the cluster while a command that extends its TTL is still in the replication stream. Until
//! the cut-over, each expiry time is therefore shifted millennia ahead, and commands carry it along like the real one.
//! The source replicates a DEL for each key that really expires.
//!
//! Invariant: every key with a shifted expiry time is recorded in [`DeferredExpiries`].

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_proto::limits::{EXPIRES_MS_MAX, KEY_BYTES_MAX};

use super::writer::Writer;
use crate::commands::data::redis::replies::{count, read_failure, refused, words};
use crate::io::exit::Failure;
use crate::io::progress::Progress;

/// The shift: 7,000 years. Times that are too large to shift are already far enough ahead.
const SHIFT_MS: u64 = 7000 * 365 * 24 * 3600 * 1000;

/// Number of expiry times read per request.
const PAGE_KEYS: usize = 400;

/// The keys that may have a shifted expiry time, by database.
#[derive(Debug, Default)]
pub(super) struct DeferredExpiries(BTreeMap<u64, BTreeSet<Bytes>>);

impl DeferredExpiries {
    /// Records the key and returns the shifted expiry time to write.
    pub(super) fn defer(&mut self, database: u64, key: &[u8], at_ms: u64) -> u64 {
        // A copy, so that the key does not keep a whole buffer alive.
        self.0.entry(database).or_default().insert(Bytes::copy_from_slice(key));
        at_ms.checked_add(SHIFT_MS).filter(|later| *later <= EXPIRES_MS_MAX).unwrap_or(at_ms.min(SHIFT_MS - 1))
    }

    /// Records that `to` inherits the expiry of `from`, as after RENAME or COPY.
    pub(super) fn pass_on(&mut self, database: u64, from: &[u8], to: &[u8]) {
        if let Some(keys) = self.0.get_mut(&database).filter(|keys| keys.contains(from)) {
            keys.insert(Bytes::copy_from_slice(to));
        }
    }

    pub(super) fn forget(&mut self, database: u64, key: &[u8]) {
        if let Some(keys) = self.0.get_mut(&database) {
            keys.remove(key);
        }
    }

    /// Restores the real expiry time of each recorded key.
    pub(super) async fn release(&mut self, writer: &mut Writer<'_>, progress: &Progress) -> Result<(), Failure> {
        for (database, keys) in std::mem::take(&mut self.0) {
            // An oversized key was never stored, and would make the cluster refuse its whole page.
            let keys = Vec::from_iter(keys.into_iter().filter(|key| key.len() <= KEY_BYTES_MAX));
            for (at, page) in keys.chunks(PAGE_KEYS).enumerate() {
                progress.set(0, format!("setting expiry in database {database}: {} of {}", at * PAGE_KEYS, keys.len()));
                let times = writer.redis(database).transaction(page.iter().map(|key| words!["PEXPIRETIME", key])).await;
                for (key, time) in page.iter().zip(times.map_err(|error| read_failure(&error, "reading expiry"))?) {
                    if let kv_client::Reply::Error(text) = &time {
                        return Err(refused(text).doing("reading expiry"));
                    }
                    if let Some(at_ms) = count(&time).and_then(|later| later.checked_sub(SHIFT_MS)) {
                        writer.add(database, vec![words!["PEXPIREAT", key, at_ms.to_string()]]).await?;
                    }
                }
            }
        }
        writer.flush().await
    }
}
