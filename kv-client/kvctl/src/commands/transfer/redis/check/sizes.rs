//! Scans an external Redis server for keys whose type or size kv does not support.
//!
//! Invariants: no command makes the server process more than [`ELEMENTS_MAX`] elements.

use bytes::Bytes;
use kv_client::Reply;
use kv_proto::limits::KEY_BYTES_MAX;
use kv_view::human;

use super::findings::{Findings, Topic};
use crate::commands::data::redis::kind::{RedisType, STRING_BYTES_MAX, oversized};
use crate::commands::data::redis::replies::{bytes, count, items, page, refused, words};
use crate::commands::transfer::redis::server::RedisConnection;
use crate::io::exit::Failure;
use crate::io::progress::Progress;
use crate::io::values;

/// Maximum number of elements checked per key.
const ELEMENTS_MAX: u64 = 10_000;
/// Elements read per request.
const PAGE_ELEMENTS: u64 = 100;
/// Maximum number of characters shown of a key.
const KEY_CHARS_MAX: usize = 24;
/// The most data that one command of the cluster reads or returns.
const DATA_BYTES_MAX: u64 = 256 << 20;
const LARGE_KEYS_NAMED_MAX: usize = 5;

/// The state of a scan over all databases.
pub(super) struct SizeCheck<'a> {
    pub(super) server: RedisConnection,
    pub(super) findings: &'a mut Findings,
    pub(super) progress: Progress,
    /// The number of keys checked.
    pub(super) seen: u64,
    /// The number of keys whose elements were only partly read.
    pub(super) sampled: u64,
    /// The first collections that may be too large for one command to read whole.
    pub(super) large: Vec<String>,
}

impl SizeCheck<'_> {
    pub(super) async fn database(&mut self, database: u64, keys_max: u64) -> Result<(), Failure> {
        // Database 0 is selected by default, and is the only one in cluster mode.
        if database != 0 {
            self.server.call(words!["SELECT", database.to_string()]).await?;
        }
        let mut cursor = Some(Bytes::from("0"));
        let before = self.seen;
        while let Some(at) = cursor.filter(|_| self.seen - before < keys_max) {
            let (next, keys) =
                page(&self.server.call(words!["SCAN", at, "COUNT", keys_max.min(500).to_string()]).await?);
            cursor = next;
            self.keys(database, &keys).await?;
            self.seen += keys.len() as u64;
            self.progress.set(self.seen, format!("database {database}"));
        }
        Ok(())
    }

    async fn keys(&mut self, database: u64, keys: &[Bytes]) -> Result<(), Failure> {
        let kinds = self.server.pipeline(&keys.iter().map(|key| words!["TYPE", key]).collect::<Vec<_>>()).await?;
        let mut known = Vec::new();
        for (key, kind) in keys.iter().zip(kinds) {
            if key.len() > KEY_BYTES_MAX {
                self.findings.add(Topic::KEY, 1, || example(database, key, &human::size(key.len() as u64)));
            }
            let name = bytes(&allowed(kind)?);
            match RedisType::named(&name) {
                Some(kind) => known.push((key, kind)),
                None if name == "none" => {}
                None => self.findings.add(Topic::TYPE, 1, || example(database, key, &values::show(&name))),
            }
        }
        let sizes =
            self.server.pipeline(&known.iter().map(|(key, kind)| kind.measure(key)).collect::<Vec<_>>()).await?;
        let mut collections = Vec::new();
        for ((key, kind), size) in known.into_iter().zip(sizes) {
            let size = count(&allowed(size)?).unwrap_or(0);
            if !kind.is_string() {
                collections.push((key, kind, size));
            } else if size > STRING_BYTES_MAX as u64 {
                self.findings.add(Topic::STRING, 1, || example(database, key, &human::size(size)));
            }
        }
        self.collections(database, collections).await
    }

    /// Checks element sizes. Skips collections whose total memory is below the limit for one element, which most are.
    async fn collections(&mut self, database: u64, all: Vec<(&Bytes, &RedisType, u64)>) -> Result<(), Failure> {
        let (short, mut suspects): (Vec<_>, Vec<_>) = all.into_iter().partition(|(.., size)| *size <= ELEMENTS_MAX);
        self.sampled += suspects.len() as u64;
        let request: Vec<_> = short.iter().map(|(key, ..)| words!["MEMORY", "USAGE", key, "SAMPLES", "0"]).collect();
        let is_small = |memory: &Reply| count(memory).is_some_and(|bytes| bytes < STRING_BYTES_MAX as u64);
        let weighed = short.into_iter().zip(self.server.pipeline(&request).await?);
        suspects.extend(weighed.filter(|(_, memory)| !is_small(memory)).map(|(one, _)| one));
        for (key, kind, _) in suspects {
            let memory = count(&self.server.try_call(words!["MEMORY", "USAGE", key]).await?).unwrap_or(0);
            if memory > DATA_BYTES_MAX && self.large.len() < LARGE_KEYS_NAMED_MAX {
                self.large.push(example(database, key, &human::size(memory)));
            }
            if let Some(size) = self.too_large(key, kind).await? {
                self.findings.add(Topic::ELEMENT, 1, || example(database, key, &human::size(size as u64)));
            }
        }
        Ok(())
    }

    /// Returns the size of the first oversized element, if any.
    async fn too_large(&mut self, key: &Bytes, kind: &RedisType) -> Result<Option<usize>, Failure> {
        let mut cursor = Some(Bytes::from(if kind.name == "stream" { "-" } else { "0" }));
        let mut read = 0;
        while let Some(at) = cursor.filter(|_| read < ELEMENTS_MAX) {
            let (next, sizes) = self.elements(key, kind, &at, read).await?;
            if let Some(size) = sizes.iter().flatten().next() {
                return Ok(Some(*size));
            }
            (cursor, read) = (next, read + sizes.len().max(1) as u64);
        }
        Ok(None)
    }

    /// Returns the next cursor and, for each element of one page, its size if it is too large.
    /// The page is empty if the key's type has changed.
    async fn elements(
        &mut self,
        key: &Bytes,
        kind: &RedisType,
        at: &Bytes,
        read: u64,
    ) -> Result<(Option<Bytes>, Vec<Option<usize>>), Failure> {
        let limit = PAGE_ELEMENTS.to_string();
        let (command, width) = match kind.name {
            "list" => {
                let request = words!["LRANGE", key, read.to_string(), (read + PAGE_ELEMENTS - 1).to_string()];
                let found = allowed(self.server.try_call(request).await?)?;
                return Ok((
                    items(&found).last().map(|_| at.clone()),
                    items(&found).iter().map(|one| oversized(&strings(one))).collect(),
                ));
            }
            "stream" => {
                let found = allowed(self.server.try_call(words!["XRANGE", key, at, "+", "COUNT", limit]).await?)?;
                let last = items(&found).last().and_then(|entry| items(entry).first());
                return Ok((
                    last.map(|id| [b"(", &*bytes(id)].concat().into()),
                    items(&found).iter().map(|one| oversized(&strings(one))).collect(),
                ));
            }
            "hash" => ("HSCAN", 2),
            "zset" => ("ZSCAN", 2),
            _ => ("SSCAN", 1),
        };
        let (next, found) = page(&allowed(self.server.try_call(words![command, key, at, "COUNT", limit]).await?)?);
        Ok((next, found.chunks(width).map(oversized).collect()))
    }
}

/// Fails on `NOPERM`, because unreadable keys cannot be reported as compatible.
fn allowed(reply: Reply) -> Result<Reply, Failure> {
    if let Reply::Error(text) = &reply
        && text.starts_with("NOPERM")
    {
        return Err(refused(text).advise("the check needs a user who may read all keys"));
    }
    Ok(reply)
}

/// Returns all strings in a reply.
fn strings(reply: &Reply) -> Vec<Bytes> {
    if let Reply::Array(items) = reply { items.iter().flat_map(strings).collect() } else { vec![bytes(reply)] }
}

fn example(database: u64, key: &[u8], about: &str) -> String {
    let location = if database == 0 { String::new() } else { format!(", database {database}") };
    format!("{} ({about}{location})", values::shorten(&values::show(key), KEY_CHARS_MAX))
}
