//! Defers the expiry of keys and hash fields during a live Redis migration.
//!
//! A key must not expire in the cluster while a command that extends its TTL is still in the replication stream. Until
//! the cut-over, each expiry time is therefore shifted millennia ahead, and commands carry it along like the real one.
//! The source replicates a DEL or HDEL for each key or field that really expires.
//!
//! Invariant: every key with a shifted expiry time is recorded in [`DeferredExpiries`].

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_client::{RedisError, Reply};
use kv_proto::limits::{EXPIRES_MS_MAX, KEY_BYTES_MAX};

use super::writer::Writer;
use crate::commands::data::redis::replies::{count, items, page, plain, read_failure, refused, words};
use crate::io::exit::Failure;
use crate::io::progress::Progress;

/// The shift: 7,000 years. Times that are too large to shift are already far enough ahead.
const SHIFT_MS: u64 = 7000 * 365 * 24 * 3600 * 1000;

/// The latest expiry time of a hash field.
pub(super) const FIELD_EXPIRES_MS_MAX: u64 = (1 << 46) - 1;
/// The shift for hash fields: half of their range, about 1,100 years.
const FIELD_SHIFT_MS: u64 = 1 << 45;

/// Number of expiry times read per request.
const PAGE_KEYS: usize = 400;
/// Number of hashes scanned per request.
const PAGE_HASHES: usize = 50;

/// The keys that may have a shifted expiry time, by database, each with whether its fields may have one.
#[derive(Debug, Default)]
pub(crate) struct DeferredExpiries(BTreeMap<u64, BTreeMap<Bytes, bool>>);

impl DeferredExpiries {
    /// Records a key that has a shifted expiry time, or with `has_fields` a hash whose fields have one.
    pub(super) fn record(&mut self, database: u64, key: &[u8], has_fields: bool) {
        // A copy, so that the key does not keep a whole buffer alive.
        *self.0.entry(database).or_default().entry(Bytes::copy_from_slice(key)).or_default() |= has_fields;
    }

    /// Records the key and returns the shifted expiry time to write.
    pub(super) fn defer(&mut self, database: u64, key: &[u8], at_ms: u64) -> u64 {
        self.record(database, key, false);
        at_ms.checked_add(SHIFT_MS).filter(|later| *later <= EXPIRES_MS_MAX).unwrap_or(at_ms.min(SHIFT_MS - 1))
    }

    /// Records a hash and returns the shifted expiry time to write for one of its fields.
    pub(super) fn defer_field(&mut self, database: u64, key: &[u8], at_ms: u64) -> u64 {
        self.record(database, key, true);
        at_ms.min(FIELD_SHIFT_MS - 1) + FIELD_SHIFT_MS
    }

    /// Records that `to` inherits the expiry of `from`, as after RENAME or COPY.
    pub(super) fn pass_on(&mut self, database: u64, from: &[u8], to: &[u8]) {
        if let Some(&has_fields) = self.0.get(&database).and_then(|keys| keys.get(from)) {
            self.record(database, to, has_fields);
        }
    }

    pub(super) fn forget(&mut self, database: u64, key: &[u8]) {
        if let Some(keys) = self.0.get_mut(&database) {
            keys.remove(key);
        }
    }

    /// Restores the real expiry time of each recorded key.
    pub(super) async fn release(&mut self, writer: &mut Writer<'_>, progress: &Progress) -> Result<(), Failure> {
        for (database, mut keys) in std::mem::take(&mut self.0) {
            // An oversized key was never stored, and would make the cluster refuse its whole page.
            keys.retain(|key, _| key.len() <= KEY_BYTES_MAX);
            let hashes = Vec::from_iter(keys.iter().filter(|(_, has_fields)| **has_fields).map(|(key, _)| key));
            for (at, group) in hashes.chunks(PAGE_HASHES).enumerate() {
                let done = at * PAGE_HASHES;
                progress.set(0, format!("setting field expiry in database {database}: {done} of {}", hashes.len()));
                release_fields(writer, database, group).await?;
            }
            let keys = Vec::from_iter(keys.into_keys());
            for (at, page) in keys.chunks(PAGE_KEYS).enumerate() {
                progress.set(0, format!("setting expiry in database {database}: {} of {}", at * PAGE_KEYS, keys.len()));
                let times = writer.redis(database).transaction(page.iter().map(|key| words!["PEXPIRETIME", key])).await;
                for (key, time) in page.iter().zip(checked(times)?) {
                    if let Some(at_ms) = count(&time).and_then(|later| later.checked_sub(SHIFT_MS)) {
                        writer.add(database, vec![words!["PEXPIREAT", key, at_ms.to_string()]]).await?;
                    }
                }
            }
        }
        writer.flush().await
    }
}

/// Restores the real expiry times of the fields of these hashes. A key that now has another type has no fields.
async fn release_fields(writer: &mut Writer<'_>, database: u64, hashes: &[&Bytes]) -> Result<(), Failure> {
    let redis = writer.redis(database);
    let mut scans: Vec<(&Bytes, Bytes)> = hashes.iter().map(|key| (*key, "0".into())).collect();
    let mut width = PAGE_HASHES;
    let mut fields = PAGE_KEYS;
    while !scans.is_empty() {
        let group = scans.split_off(scans.len().saturating_sub(width));
        let commands =
            group.iter().map(|(key, cursor)| words!["HSCAN", key, cursor, "COUNT", fields.to_string(), "NOVALUES"]);
        let replies = match redis.transaction(commands).await {
            // The values count towards the limit of a transaction, although they are not returned.
            Err(RedisError::Reply(_)) if fields > 1 => {
                width = width.div_ceil(4);
                fields = fields.div_ceil(4);
                scans.extend(group);
                continue;
            }
            replies => checked(replies)?,
        };
        let mut pages = Vec::new();
        for ((key, _), reply) in group.into_iter().zip(replies) {
            let (next, names) = page(&plain(&reply));
            scans.extend(next.map(|cursor| (key, cursor)));
            pages.extend((!names.is_empty()).then_some((key, names)));
        }
        let commands = pages.iter().map(|(key, names)| {
            [words!["HPEXPIRETIME", key, "FIELDS", names.len().to_string()], names.clone()].concat()
        });
        for ((key, names), times) in pages.iter().zip(checked(redis.transaction(commands).await)?) {
            let restore = |(name, time): (&Bytes, &Reply)| {
                let at_ms = count(time)?.checked_sub(FIELD_SHIFT_MS)?;
                Some(words!["HPEXPIREAT", key, at_ms.to_string(), "FIELDS", "1", name])
            };
            writer.add(database, names.iter().zip(items(&times)).filter_map(restore).collect()).await?;
        }
    }
    Ok(())
}

/// Fails on any error but WRONGTYPE.
fn checked(replies: Result<Vec<Reply>, RedisError>) -> Result<Vec<Reply>, Failure> {
    let replies = replies.map_err(|error| read_failure(&error, "reading expiry"))?;
    for reply in &replies {
        if let Reply::Error(text) = reply
            && !text.starts_with("WRONGTYPE")
        {
            return Err(refused(text).doing("reading expiry"));
        }
    }
    Ok(replies)
}
