//! Loads an RDB snapshot into the cluster's Redis databases by sending the commands that recreate each key.
//!
//! Invariants: a key is imported with all its elements or not at all.
//!
//! Not here: the RDB format (kv-dumps), the commands for each type (`rebuild`).

use std::collections::BTreeSet;
use std::fs::File;

use bytes::Bytes;
use kv_dumps::DumpError;
use kv_dumps::redis::{Key, Reader, Summary, Typed};
use kv_proto::limits::EXPIRES_MS_MAX;
use kv_proto::timestamp;
use kv_view::human;
use tokio::sync::mpsc::{Receiver, channel};
use tokio::task::{JoinHandle, spawn_blocking};

use super::deferred_expiry::DeferredExpiries;
use super::rebuild::{commands, losses, obstacle};
use super::report::reason;
use super::writer::{ExistingKeys, Writer};
use crate::commands::data::redis::replies::words;
use crate::io::exit::Failure;
use crate::io::progress::Progress;

/// A page of keys ends once it takes this much memory. Each key is in memory whole, so only one page waits to be
/// written.
const PAGE_BYTES: usize = 1 << 20;

/// Parses a dump on a separate thread.
struct DumpReader<'a> {
    /// Each key, and whether it is a stream that had idempotency state.
    pages: Receiver<Vec<(Key, bool)>>,
    reader: JoinHandle<Result<(Summary, Vec<Bytes>), DumpError>>,
    name: &'a str,
}

impl<'a> DumpReader<'a> {
    fn begin(dump: File, name: &'a str) -> Self {
        let (sender, pages) = channel(1);
        let reader = spawn_blocking(move || {
            let mut reader = Reader::new(dump)?;
            loop {
                let page = next_page(&mut reader)?;
                if page.is_empty() || sender.blocking_send(page).is_err() {
                    return Ok((reader.summary().clone(), reader.libraries().to_vec()));
                }
            }
        });
        Self { pages, reader, name }
    }

    /// Returns the summary and the code of the function libraries.
    async fn end(self) -> Result<(Summary, Vec<Bytes>), Failure> {
        self.reader.await.unwrap_or_else(|error| Err(DumpError::Io(error.into()))).map_err(|error| {
            if let DumpError::Io(error) = &error {
                return Failure::local("read", self.name.as_ref(), error);
            }
            Failure::usage(format!("{}: {error}", self.name))
        })
    }
}

/// Reads the next page of keys, which is empty at the end of the dump.
fn next_page(reader: &mut Reader) -> Result<Vec<(Key, bool)>, DumpError> {
    let mut page = Vec::new();
    let mut bytes = 0;
    while bytes < PAGE_BYTES
        && let Some(key) = reader.next_key()?
    {
        bytes += memory_of(&key);
        page.push((key, reader.had_idempotency()));
    }
    Ok(page)
}

/// Returns the databases that have keys in the dump.
pub(super) async fn databases(dump: File, name: &str) -> Result<BTreeSet<u64>, Failure> {
    let mut reading = DumpReader::begin(dump, name);
    let mut databases = BTreeSet::new();
    while let Some(page) = reading.pages.recv().await {
        databases.extend(page.iter().map(|(key, _)| key.database));
    }
    reading.end().await.map(|_| databases)
}

/// Writes all keys. With `expiries`, this includes expired keys, which the replication stream may still change.
pub(super) async fn load(
    dump: File,
    name: &str,
    writer: &mut Writer<'_>,
    mut expiries: Option<&mut DeferredExpiries>,
    progress: &Progress,
) -> Result<(), Failure> {
    let mut reading = DumpReader::begin(dump, name);
    let mut seen = 0_u64;
    while let Some(page) = reading.pages.recv().await {
        for (key, had_idempotency) in page {
            if writer.wants(key.database) {
                import_key(key, had_idempotency, writer, expiries.as_deref_mut()).await?;
            }
            if seen.is_multiple_of(256) {
                progress.set(seen, format!("writing the snapshot: {} keys", human::grouped(seen)));
            }
            seen += 1;
        }
    }
    let (summary, libraries) = reading.end().await?;
    if summary.module_data > 0 {
        writer.report.miss_some("data of modules beside keys", summary.module_data);
    }
    writer.flush().await?;
    for code in libraries {
        writer.change_functions(words!["FUNCTION", "LOAD", "REPLACE", code]).await?;
    }
    Ok(())
}

async fn import_key(
    key: Key,
    had_idempotency: bool,
    writer: &mut Writer<'_>,
    mut expiries: Option<&mut DeferredExpiries>,
) -> Result<(), Failure> {
    let Key { database, name, mut value, expires_ms } = key;
    if expiries.is_none() && expire(&mut value, expires_ms, timestamp::now_ms()) {
        writer.report.expired += 1;
        return Ok(());
    }
    if let Some(why) = obstacle(&name, &value).or((!writer.takes(database)).then_some(reason::HIGH_DATABASE)) {
        writer.report.miss(why, database, &name);
        return Ok(());
    }
    for what in losses(&value, had_idempotency) {
        writer.report.miss(what, database, &name);
    }
    if let (Typed::Hash(fields), Some(expiries)) = (&mut value, &mut expiries) {
        for at_ms in fields.iter_mut().filter_map(|(.., expires_ms)| expires_ms.as_mut()) {
            *at_ms = expiries.defer_field(database, &name, *at_ms);
        }
    }
    let expires_ms =
        expires_ms.map(|at| expiries.map_or(at.min(EXPIRES_MS_MAX), |expiries| expiries.defer(database, &name, at)));
    let mut all = Vec::from_iter((writer.existing == ExistingKeys::Kept).then(|| words!["DEL", name]));
    all.extend(commands(&name, value));
    // The cluster would apply the other commands, which replace the existing value with a partial one.
    let is_large = all.iter().flatten().any(|word| word.len() > kv_proto::limits::VALUE_BYTES_MAX);
    if is_large && writer.lacks_large_values().await {
        writer.report.miss("a value above 1 MiB, before `kvctl upgrade finish`", database, &name);
        return Ok(());
    }
    all.extend(expires_ms.map(|at| words!["PEXPIREAT", name, at.to_string()]));
    *writer.report.keys.entry(database).or_default() += 1;
    writer.add(database, all).await
}

/// Removes the expired fields of a hash, and returns whether the whole key has expired.
fn expire(value: &mut Typed, expires_ms: Option<u64>, now_ms: u64) -> bool {
    let has_expired = |expires_ms: Option<u64>| expires_ms.is_some_and(|at| at <= now_ms);
    let Typed::Hash(fields) = value else { return has_expired(expires_ms) };
    fields.retain(|(.., expires_ms)| !has_expired(*expires_ms));
    fields.is_empty() || has_expired(expires_ms)
}

/// Returns roughly the memory that a key takes.
fn memory_of(key: &Key) -> usize {
    let string = |bytes: &Bytes| size_of::<Bytes>() + bytes.len();
    let value = match &key.value {
        Typed::String(bytes) => string(bytes),
        Typed::List(all) | Typed::Set(all) => all.iter().map(string).sum(),
        Typed::SortedSet(members) => members.iter().map(|(member, _)| string(member)).sum(),
        Typed::Hash(fields) => fields.iter().map(|(name, value, _)| string(name) + string(value)).sum(),
        Typed::Stream(stream) => stream.entries.iter().flat_map(|(_, fields)| fields).map(string).sum(),
        Typed::Unread(_) => 0,
    };
    size_of::<Key>() + key.name.len() + value
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[tokio::test]
    async fn large_keys_are_not_read_ahead_together() {
        let mut dump = tempfile::tempfile().expect("a temporary file");
        dump.write_all(b"REDIS0003").expect("written");
        for length in [1, 1, PAGE_BYTES, PAGE_BYTES, 1] {
            let prefix = u32::try_from(length).expect("fits").to_be_bytes();
            dump.write_all(&[&b"\0\x01k\x80"[..], &prefix, &vec![0; length]].concat()).expect("written");
        }
        dump.write_all(b"\xff").expect("written");
        let mut reading = DumpReader::begin(dump, "dump");
        let mut lengths = Vec::new();
        while let Some(page) = reading.pages.recv().await {
            lengths.push(page.len());
        }
        assert_eq!(lengths, [3, 1, 1]);
    }
}
