//! Going through the keys of another server, for types and sizes that have no room here.
//!
//! Invariants: no command takes the server longer than going through [`ELEMENTS_MAX`] elements.

use bytes::Bytes;
use kv_client::Reply;
use kv_proto::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use kv_view::human;

use super::findings::{Findings, Topic};
use crate::commands::data::redis::kind::{ELEMENT_BYTES_MAX, Kind};
use crate::commands::data::redis::replies::{bytes, count, items, page, refused, words};
use crate::commands::data::redis::server::Server;
use crate::io::exit::Failure;
use crate::io::progress::Progress;
use crate::io::values;

/// Of one key that are looked at.
const ELEMENTS_MAX: u64 = 10_000;
/// Elements that are read at once.
const PAGE: u64 = 100;
/// Characters of a key that is named.
const SHOWN: usize = 24;

/// Through all databases.
pub(super) struct Walk<'a> {
    pub(super) server: Server,
    pub(super) findings: &'a mut Findings,
    pub(super) progress: Progress,
    /// Keys that were looked at.
    pub(super) seen: u64,
    /// Those of them whose elements were not all read.
    pub(super) sampled: u64,
}

impl Walk<'_> {
    pub(super) async fn database(&mut self, database: u64, keys_max: u64) -> Result<(), Failure> {
        // The first one is chosen already, and a server in cluster mode knows no other.
        if database != 0 {
            self.server.ask(words!["SELECT", database.to_string()]).await?;
        }
        let (mut cursor, before) = (Some(Bytes::from("0")), self.seen);
        while let Some(at) = cursor.filter(|_| self.seen - before < keys_max) {
            let (next, keys) =
                page(&self.server.ask(words!["SCAN", at, "COUNT", keys_max.min(500).to_string()]).await?);
            cursor = next;
            self.keys(database, &keys).await?;
            self.seen += keys.len() as u64;
            self.progress.set(self.seen, format!("database {database}"));
        }
        Ok(())
    }

    async fn keys(&mut self, database: u64, keys: &[Bytes]) -> Result<(), Failure> {
        let kinds = self.server.ask_all(&keys.iter().map(|key| words!["TYPE", key]).collect::<Vec<_>>()).await?;
        let mut known = Vec::new();
        for (key, kind) in keys.iter().zip(kinds) {
            if key.len() > KEY_BYTES_MAX {
                self.findings.add(Topic::KEY, 1, || example(database, key, &human::size(key.len() as u64)));
            }
            let name = bytes(&allowed(kind)?);
            match Kind::named(&name) {
                Some(kind) => known.push((key, kind)),
                None if name == "none" => {}
                None => self.findings.add(Topic::TYPE, 1, || example(database, key, &values::show(&name))),
            }
        }
        let sizes = self.server.ask_all(&known.iter().map(|(key, kind)| kind.measure(key)).collect::<Vec<_>>()).await?;
        let mut collections = Vec::new();
        for ((key, kind), size) in known.into_iter().zip(sizes) {
            let size = count(&allowed(size)?).unwrap_or(0);
            if !kind.is_string() {
                collections.push((key, kind, size));
            } else if size > VALUE_BYTES_MAX as u64 {
                self.findings.add(Topic::STRING, 1, || example(database, key, &human::size(size)));
            }
        }
        self.collections(database, collections).await
    }

    /// Most take less memory in all than one element may have; only the others are read.
    async fn collections(&mut self, database: u64, all: Vec<(&Bytes, &Kind, u64)>) -> Result<(), Failure> {
        let (short, mut suspects): (Vec<_>, Vec<_>) = all.into_iter().partition(|(.., size)| *size <= ELEMENTS_MAX);
        self.sampled += suspects.len() as u64;
        let asked: Vec<_> = short.iter().map(|(key, ..)| words!["MEMORY", "USAGE", key, "SAMPLES", "0"]).collect();
        let is_small = |memory: &Reply| count(memory).is_some_and(|bytes| bytes < ELEMENT_BYTES_MAX as u64);
        let weighed = short.into_iter().zip(self.server.ask_all(&asked).await?);
        suspects.extend(weighed.filter(|(_, memory)| !is_small(memory)).map(|(one, _)| one));
        for (key, kind, _) in suspects {
            if let Some(size) = self.too_large(key, kind).await? {
                self.findings.add(Topic::ELEMENT, 1, || example(database, key, &human::size(size as u64)));
            }
        }
        Ok(())
    }

    /// The size of the first element that is.
    async fn too_large(&mut self, key: &Bytes, kind: &Kind) -> Result<Option<usize>, Failure> {
        let (mut cursor, mut read) = (Some(Bytes::from(if kind.name == "stream" { "-" } else { "0" })), 0);
        while let Some(at) = cursor.filter(|_| read < ELEMENTS_MAX) {
            let (next, sizes) = self.elements(key, kind, &at, read).await?;
            if let Some(size) = sizes.iter().find(|size| **size > ELEMENT_BYTES_MAX) {
                return Ok(Some(*size));
            }
            (cursor, read) = (next, read + sizes.len().max(1) as u64);
        }
        Ok(None)
    }

    /// Where to go on, and the sizes of a page of elements. A key that has become something else has none.
    async fn elements(
        &mut self,
        key: &Bytes,
        kind: &Kind,
        at: &Bytes,
        read: u64,
    ) -> Result<(Option<Bytes>, Vec<usize>), Failure> {
        let most = PAGE.to_string();
        let (command, together) = match kind.name {
            "list" => {
                let asked = words!["LRANGE", key, read.to_string(), (read + PAGE - 1).to_string()];
                let found = allowed(self.server.try_ask(asked).await?)?;
                return Ok((items(&found).last().map(|_| at.clone()), items(&found).iter().map(length).collect()));
            }
            "stream" => {
                let found = allowed(self.server.try_ask(words!["XRANGE", key, at, "+", "COUNT", most]).await?)?;
                let last = items(&found).last().and_then(|entry| items(entry).first());
                return Ok((
                    last.map(|id| [b"(", &*bytes(id)].concat().into()),
                    items(&found).iter().map(length).collect(),
                ));
            }
            "hash" => ("HSCAN", 2),
            "zset" => ("ZSCAN", 2),
            _ => ("SSCAN", 1),
        };
        let (next, found) = page(&allowed(self.server.try_ask(words![command, key, at, "COUNT", most]).await?)?);
        Ok((next, found.chunks(together).map(|parts| parts.iter().map(Bytes::len).sum()).collect()))
    }
}

/// What may not be read cannot be called fine.
fn allowed(reply: Reply) -> Result<Reply, Failure> {
    if let Reply::Error(text) = &reply
        && text.starts_with("NOPERM")
    {
        return Err(refused(text).advise("the check needs a user who may read all keys"));
    }
    Ok(reply)
}

/// Of all strings in it.
fn length(reply: &Reply) -> usize {
    bytes(reply).len() + items(reply).iter().map(length).sum::<usize>()
}

fn example(database: u64, key: &[u8], about: &str) -> String {
    let place = if database == 0 { String::new() } else { format!(", database {database}") };
    format!("{} ({about}{place})", values::shorten(&values::show(key), SHOWN))
}
