//! Reads imported keys back from the cluster, so that they can be written to another database.
//!
//! Small values are read together with DUMP. Others are read page by page, because a collection may exceed the limits
//! of one command, and older nodes have no DUMP.
//!
//! Invariants: a key must not change while it is read. As in a snapshot, a value is in memory whole.
//!
//! Not here: writing the keys (`cross_database`).

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use kv_client::{Redis, RedisError, Reply};
use kv_dumps::redis::{Consumer, Group, Payload, Pending, Stream, StreamId, Typed};
use kv_proto::limits::KEY_BYTES_MAX;
use kv_proto::timestamp;

use super::parts::BYTES_MAX;
use crate::commands::data::redis::replies::{Words, bytes, count, items, page, plain, read_failure, words};
use crate::io::exit::Failure;
use crate::io::values;

/// Maximum number of keys per request. Each may be a row of 1 MiB, and a transaction reads at most 256 MiB.
pub(super) const KEYS_MAX: usize = 100;
/// Number of elements in the first page of a collection.
const FIRST_PAGE_ELEMENTS: usize = 16;
/// Maximum number of elements per page.
const PAGE_ELEMENTS_MAX: usize = 1024;

const LAST_STREAM_ID: StreamId = StreamId(u64::MAX, u64::MAX);

/// A key's value and expiry time as the cluster stores them. Deferred expiry times are still shifted.
pub(super) struct StoredKey {
    pub(super) value: Typed,
    pub(super) expires_ms: Option<u64>,
}

/// Reads up to [`KEYS_MAX`] keys of one database, in order.
pub(super) struct KeyReader {
    redis: Redis,
    /// The remaining keys, with the estimated sizes of their values.
    keys: VecDeque<(Bytes, u64)>,
    /// The first remaining keys, if they were read ahead. `None` is a missing key.
    dumped: VecDeque<Option<StoredKey>>,
}

impl KeyReader {
    pub(super) async fn open(redis: Redis, keys: &[Bytes]) -> Result<Self, Failure> {
        let usage = try_read(&redis, keys.iter().map(|key| words!["MEMORY", "USAGE", key]).collect()).await?;
        let sizes = match usage {
            Some(replies) => replies.iter().map(|reply| count(reply).unwrap_or(0)).collect(),
            None => vec![u64::MAX; keys.len()],
        };
        Ok(Self { redis, keys: keys.iter().cloned().zip(sizes).collect(), dumped: VecDeque::new() })
    }

    /// Returns the next key, or `None` if the database does not have it.
    pub(super) async fn read(&mut self) -> Result<Option<StoredKey>, Failure> {
        if self.dumped.is_empty() {
            self.dumped = self.dump().await?.unwrap_or_default();
        }
        let Some((key, _)) = self.keys.pop_front() else { return Ok(None) };
        match self.dumped.pop_front() {
            Some(stored) => Ok(stored),
            None => PagedKey { redis: &self.redis, key: &key, elements: FIRST_PAGE_ELEMENTS }.read().await,
        }
    }

    /// Reads as many of the next keys as fit into one request. Returns `None` if the cluster refuses that.
    async fn dump(&self) -> Result<Option<VecDeque<Option<StoredKey>>>, Failure> {
        let mut total = 0_u64;
        let fitting = self.keys.iter().take_while(|(_, size)| {
            total = total.saturating_add(*size);
            total <= BYTES_MAX as u64
        });
        let commands = fitting.flat_map(|(key, _)| [words!["DUMP", key], words!["PEXPIRETIME", key]]).collect();
        let Some(replies) = try_read(&self.redis, commands).await? else { return Ok(None) };
        let stored = |[payload, time]: &[Reply; 2]| {
            let Reply::Bulk(payload) = payload else { return Some(None) };
            Some(Some(StoredKey { value: Payload::read(payload).ok()?.value, expires_ms: count(time) }))
        };
        Ok(replies.as_chunks::<2>().0.iter().map(stored).collect())
    }
}

/// Runs reads in one transaction. Returns `None` if the cluster refuses any of them.
async fn try_read(redis: &Redis, commands: Vec<Words>) -> Result<Option<Vec<Reply>>, Failure> {
    match redis.transaction(commands).await {
        Ok(replies) => Ok(Some(replies).filter(|all| !all.iter().any(|reply| matches!(reply, Reply::Error(_))))),
        Err(RedisError::Reply(_)) => Ok(None),
        Err(error) => Err(read_failure(&error, "reading keys for another database")),
    }
}

/// Reads one key in pages of about [`BYTES_MAX`].
struct PagedKey<'a> {
    redis: &'a Redis,
    key: &'a Bytes,
    /// The number of elements in the next page.
    elements: usize,
}

impl PagedKey<'_> {
    async fn read(mut self) -> Result<Option<StoredKey>, Failure> {
        let key = self.key;
        if key.len() > KEY_BYTES_MAX {
            return Ok(None);
        }
        let value = match &*bytes(&self.call(words!["TYPE", key]).await?) {
            b"none" => return Ok(None),
            b"string" => Typed::String(bytes(&self.call(words!["GET", key]).await?)),
            b"list" => Typed::List(self.list().await?),
            b"set" => Typed::Set(self.scan("SSCAN").await?.concat()),
            b"zset" => Typed::SortedSet(self.sorted_set().await?),
            b"hash" => Typed::Hash(self.hash().await?),
            b"stream" => Typed::Stream(Box::new(self.stream().await?)),
            _ => return Err(self.unexpected_reply()),
        };
        Ok(Some(StoredKey { value, expires_ms: count(&self.call(words!["PEXPIRETIME", key]).await?) }))
    }

    async fn list(&mut self) -> Result<Vec<Bytes>, Failure> {
        let key = self.key;
        let mut all = Vec::new();
        loop {
            let start = all.len();
            let range = |length: usize| words!["LRANGE", key, start.to_string(), (start + length - 1).to_string()];
            all.extend(items(&self.page(range).await?).iter().map(bytes));
            if all.len() == start {
                return Ok(all);
            }
        }
    }

    async fn sorted_set(&mut self) -> Result<Vec<(Bytes, f64)>, Failure> {
        let pairs = self.scan("ZSCAN").await?.concat();
        let scored = |[member, score]: &[Bytes; 2]| Some((member.clone(), str::from_utf8(score).ok()?.parse().ok()?));
        pairs.as_chunks::<2>().0.iter().map(scored).collect::<Option<_>>().ok_or_else(|| self.unexpected_reply())
    }

    async fn hash(&mut self) -> Result<Vec<(Bytes, Bytes, Option<u64>)>, Failure> {
        let mut all = Vec::new();
        for pairs in self.scan("HSCAN").await? {
            let (pairs, _) = pairs.as_chunks::<2>();
            let mut command = words!["HPEXPIRETIME", self.key, "FIELDS", pairs.len().to_string()];
            command.extend(pairs.iter().map(|[name, _]| name.clone()));
            let times = match self.redis.execute(command).await {
                // A node without this command stores no field expiry.
                Err(RedisError::Reply(text)) if text.starts_with("ERR unknown command") => Reply::Null,
                times => times.map_err(|error| self.failure(&error))?,
            };
            for (at, [name, value]) in pairs.iter().enumerate() {
                all.push((name.clone(), value.clone(), items(&times).get(at).and_then(count)));
            }
        }
        Ok(all)
    }

    async fn stream(&mut self) -> Result<Stream, Failure> {
        let key = self.key;
        let info = self.call(words!["XINFO", "STREAM", key, "FULL", "COUNT", "1"]).await?;
        let mut stream = empty_stream(&info).ok_or_else(|| self.unexpected_reply())?;
        let range = |start: &str, length: usize| words!["XRANGE", key, start, "+", "COUNT", length.to_string()];
        let fields = |row: &[Reply]| Some(items(row.first()?).iter().map(bytes).collect::<Words>());
        stream.entries = self.rows_by_id(range, fields).await?;
        for group in &mut stream.groups {
            let range =
                |start: &str, length: usize| words!["XPENDING", key, group.name, start, "+", length.to_string()];
            let pending = self.rows_by_id(range, pending_entry).await?;
            group.pending = pending.into_iter().collect();
        }
        Ok(stream)
    }

    /// Reads all rows of XRANGE or XPENDING. `parse` gets the part of a row after its entry id.
    async fn rows_by_id<T>(
        &mut self,
        command: impl Fn(&str, usize) -> Words,
        parse: impl Fn(&[Reply]) -> Option<T>,
    ) -> Result<Vec<(StreamId, T)>, Failure> {
        let parse_row = |row: &Reply| {
            let (id, rest) = items(row).split_first()?;
            Some((stream_id(id)?, parse(rest)?))
        };
        let mut all: Vec<(StreamId, T)> = Vec::new();
        loop {
            let start = match all.last() {
                None => "-".to_owned(),
                Some((id, _)) if *id == LAST_STREAM_ID => return Ok(all),
                Some((id, _)) => format!("({id}"),
            };
            let rows = self.page(|length| command(&start, length)).await?;
            if items(&rows).is_empty() {
                return Ok(all);
            }
            for row in items(&rows) {
                all.push(parse_row(row).ok_or_else(|| self.unexpected_reply())?);
            }
        }
    }

    /// Returns the non-empty pages of SSCAN, HSCAN or ZSCAN.
    async fn scan(&mut self, name: &str) -> Result<Vec<Words>, Failure> {
        let key = self.key;
        let mut pages = Vec::new();
        let mut next = Some(Bytes::from("0"));
        while let Some(cursor) = next {
            let reply = self.page(|length| words![name, key, cursor, "COUNT", length.to_string()]).await?;
            let (following, elements) = page(&reply);
            pages.extend((!elements.is_empty()).then_some(elements));
            next = following;
        }
        Ok(pages)
    }

    /// Runs the command for a number of elements, and adapts that number to the size of the reply.
    async fn page(&mut self, command: impl Fn(usize) -> Words) -> Result<Reply, Failure> {
        loop {
            match self.redis.execute(command(self.elements)).await {
                // The page may exceed the limits of a command.
                Err(RedisError::Reply(_)) if self.elements > 1 => self.elements = self.elements.div_ceil(4),
                reply => {
                    let reply = reply.map_err(|error| self.failure(&error))?;
                    let next = if reply.bytes() < BYTES_MAX { self.elements * 2 } else { self.elements / 2 };
                    self.elements = next.clamp(1, PAGE_ELEMENTS_MAX);
                    return Ok(plain(&reply));
                }
            }
        }
    }

    async fn call(&self, command: Words) -> Result<Reply, Failure> {
        self.redis.execute(command).await.map(|reply| plain(&reply)).map_err(|error| self.failure(&error))
    }

    fn failure(&self, error: &RedisError) -> Failure {
        read_failure(error, &format!("reading {} for another database", values::show(self.key)))
    }

    fn unexpected_reply(&self) -> Failure {
        self.failure(&RedisError::Reply("ERR the cluster's reply has an unknown form".to_owned()))
    }
}

/// Converts the reply of `XINFO STREAM FULL` into a stream without entries and pending entries.
fn empty_stream(info: &Reply) -> Option<Stream> {
    Some(Stream {
        entries: Vec::new(),
        last_id: stream_id(field(info, "last-generated-id")?)?,
        max_deleted_id: stream_id(field(info, "max-deleted-entry-id")?)?,
        entries_added: count(field(info, "entries-added")?)?,
        groups: items(field(info, "groups")?).iter().map(group).collect::<Option<_>>()?,
    })
}

fn group(info: &Reply) -> Option<Group> {
    Some(Group {
        name: bytes(field(info, "name")?),
        last_id: stream_id(field(info, "last-delivered-id")?)?,
        entries_read: field(info, "entries-read").and_then(count),
        consumers: items(field(info, "consumers")?).iter().map(consumer).collect::<Option<_>>()?,
        pending: BTreeMap::new(),
    })
}

fn consumer(info: &Reply) -> Option<Consumer> {
    Some(Consumer {
        name: bytes(field(info, "name")?),
        seen_ms: count(field(info, "seen-time")?)?,
        active_ms: field(info, "active-time").and_then(count),
    })
}

/// Converts a row of XPENDING, without its entry id.
fn pending_entry(row: &[Reply]) -> Option<Pending> {
    let [consumer, idle_ms, deliveries] = row else { return None };
    Some(Pending {
        consumer: Some(bytes(consumer)),
        delivered_ms: timestamp::now_ms().saturating_sub(count(idle_ms)?),
        deliveries: count(deliveries)?,
    })
}

/// Looks up a name in an array of alternating names and values.
fn field<'a>(record: &'a Reply, name: &str) -> Option<&'a Reply> {
    let (pairs, _) = items(record).as_chunks::<2>();
    pairs.iter().find(|[known, _]| bytes(known) == name.as_bytes()).map(|[_, value]| value)
}

fn stream_id(reply: &Reply) -> Option<StreamId> {
    let text = bytes(reply);
    let (ms, sequence) = str::from_utf8(&text).ok()?.split_once('-')?;
    Some(StreamId(ms.parse().ok()?, sequence.parse().ok()?))
}
