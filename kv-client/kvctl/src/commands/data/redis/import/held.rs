//! Expiry that is held back while a server is followed.
//!
//! A key that expired here could still be prolonged by a change on its way. So until the cut-over each moment is written as one that lies
//! millennia later, which commands carry along as they would the true one; the source itself sends a DEL for what expires there.
//!
//! Invariant: each key that has such a moment is in [`Held`].

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_proto::limits::{EXPIRES_MS_MAX, KEY_BYTES_MAX};

use super::writer::Writer;
use crate::commands::data::redis::replies::{count, refused, unread, words};
use crate::io::exit::Failure;
use crate::io::progress::Progress;

/// What is added to a moment: 7,000 years. Moments that have no room for it are far enough as they are.
const LATER_MS: u64 = 7000 * 365 * 24 * 3600 * 1000;

/// Keys whose moments are read by one request.
const PAGE: usize = 400;

/// Keys that may expire, by database.
#[derive(Debug, Default)]
pub(super) struct Held(BTreeMap<u64, BTreeSet<Bytes>>);

impl Held {
    /// The moment to write in the place of this one.
    pub(super) fn hold(&mut self, database: u64, key: &[u8], at_ms: u64) -> u64 {
        // A copy, so that the key does not keep a whole buffer alive.
        self.0.entry(database).or_default().insert(Bytes::copy_from_slice(key));
        at_ms.checked_add(LATER_MS).filter(|later| *later <= EXPIRES_MS_MAX).unwrap_or(at_ms.min(LATER_MS - 1))
    }

    /// A key gets the expiry of another.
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

    /// Gives each key its true moment.
    pub(super) async fn release(&mut self, writer: &mut Writer<'_>, progress: &Progress) -> Result<(), Failure> {
        for (database, keys) in std::mem::take(&mut self.0) {
            // An oversized key was never stored, and would make the cluster refuse its whole page.
            let keys = Vec::from_iter(keys.into_iter().filter(|key| key.len() <= KEY_BYTES_MAX));
            for (at, page) in keys.chunks(PAGE).enumerate() {
                progress.set(0, format!("setting expiry in database {database}: {} of {}", at * PAGE, keys.len()));
                let moments =
                    writer.redis(database).transaction(page.iter().map(|key| words!["PEXPIRETIME", key])).await;
                for (key, moment) in page.iter().zip(moments.map_err(|error| unread(&error, "reading expiry"))?) {
                    if let kv_client::Reply::Error(text) = &moment {
                        return Err(refused(text).doing("reading expiry"));
                    }
                    if let Some(at_ms) = count(&moment).and_then(|later| later.checked_sub(LATER_MS)) {
                        writer.add(database, vec![words!["PEXPIREAT", key, at_ms.to_string()]]).await?;
                    }
                }
            }
        }
        writer.flush().await
    }
}
