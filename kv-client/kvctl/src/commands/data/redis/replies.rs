//! Helpers for building Redis commands and extracting values from replies.
//!
//! Not here: formatting replies (`commands::redis::printed`).

use bytes::{Bytes, BytesMut};
use kv_client::{Redis, RedisError, Reply};
use kv_resp::Protocol;

use crate::io::exit::{Explain as _, Failure};
use crate::io::values;

/// The number of Redis databases, which `SELECT` numbers from 0.
pub(crate) const DATABASES: u32 = 16;

/// The `COUNT` of a `SCAN`. A page of maximum-length keys still fits in one message.
const SCAN_COUNT: &str = "1000";

/// A command's name and arguments.
pub(crate) type Words = Vec<Bytes>;

/// Builds a command from strings and byte slices.
macro_rules! words {
    ($($word:expr),+ $(,)?) => { vec![$(bytes::Bytes::copy_from_slice(AsRef::<[u8]>::as_ref(&$word))),+] };
}
pub(crate) use words;

/// Converts the error of a command that may write.
pub(crate) fn failure(error: &RedisError, doing: &str) -> Failure {
    match error {
        RedisError::Reply(text) => refused(text).doing(doing),
        RedisError::Request(error) => error.write(doing),
    }
}

/// Converts the error of a read-only command.
pub(crate) fn read_failure(error: &RedisError, doing: &str) -> Failure {
    match error {
        RedisError::Reply(text) => refused(text).doing(doing),
        RedisError::Request(error) => error.read(doing),
    }
}

/// Converts an error reply. Its first word becomes the machine-readable reason.
pub(crate) fn refused(text: &str) -> Failure {
    Failure::no(text.split(' ').next().unwrap_or_default(), values::show(text.trim().as_bytes()))
}

/// Converts a reply to its RESP2 form, which has only strings, integers and arrays.
pub(crate) fn plain(reply: &Reply) -> Reply {
    let mut bytes = BytesMut::new();
    reply.encode(Protocol::Resp2, &mut bytes);
    kv_resp::decode(&bytes).ok().flatten().map_or_else(|| reply.clone(), |(plain, _)| plain)
}

/// Returns the items of an array, or an empty slice for any other reply.
pub(crate) fn items(reply: &Reply) -> &[Reply] {
    if let Reply::Array(items) = reply { items } else { &[] }
}

/// Returns the bytes of a string, or no bytes for any other reply.
pub(crate) fn bytes(reply: &Reply) -> Bytes {
    if let Reply::Status(line) = reply {
        return Bytes::copy_from_slice(line.as_bytes());
    }
    if let Reply::Bulk(bytes) = reply { bytes.clone() } else { Bytes::new() }
}

/// Returns the value of a non-negative integer reply.
pub(crate) fn count(reply: &Reply) -> Option<u64> {
    if let Reply::Integer(number) = reply { u64::try_from(*number).ok() } else { None }
}

/// Splits the reply of a `SCAN`-like command into the next cursor (`None` at the end) and the items.
pub(crate) fn page(reply: &Reply) -> (Option<Bytes>, Vec<Bytes>) {
    let [cursor, found] = items(reply) else { return (None, Vec::new()) };
    (Some(bytes(cursor)).filter(|cursor| cursor != "0"), items(found).iter().map(bytes).collect())
}

/// A paginated scan of one of the cluster's Redis databases.
pub(crate) struct Scan<'a> {
    redis: &'a Redis,
    pattern: Bytes,
    cursor: Option<Bytes>,
}

impl<'a> Scan<'a> {
    pub(crate) fn new(redis: &'a Redis, pattern: impl Into<Bytes>) -> Self {
        Self { redis, pattern: pattern.into(), cursor: Some("0".into()) }
    }

    /// Returns the next non-empty page.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Bytes>>, Failure> {
        while let Some(cursor) = &self.cursor {
            let reply = self.redis.execute(words!["SCAN", cursor, "MATCH", self.pattern, "COUNT", SCAN_COUNT]).await;
            let (cursor, keys) = page(&plain(&reply.map_err(|error| read_failure(&error, "list keys"))?));
            self.cursor = cursor;
            if !keys.is_empty() {
                return Ok(Some(keys));
            }
        }
        Ok(None)
    }
}
