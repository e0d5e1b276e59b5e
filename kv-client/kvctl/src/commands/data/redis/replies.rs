//! Commands as words, and what is taken out of replies.
//!
//! Not here: how replies are shown (printed).

use bytes::{Bytes, BytesMut};
use kv_client::{Redis, RedisError, Reply};
use kv_resp::Protocol;

use crate::io::exit::{Explain as _, Failure};
use crate::io::values;

/// As SELECT numbers them, from 0.
pub(super) const DATABASES: u32 = 16;

/// Keys that are asked for at once: a page of the longest ones fits a message.
const PAGE: &str = "1000";

/// A name and its arguments.
pub(super) type Words = Vec<Bytes>;

/// A command of texts and bytes.
macro_rules! words {
    ($($word:expr),+ $(,)?) => { vec![$(bytes::Bytes::copy_from_slice(AsRef::<[u8]>::as_ref(&$word))),+] };
}
pub(super) use words;

/// Of a command that may have written.
pub(super) fn failure(error: &RedisError, doing: &str) -> Failure {
    match error {
        RedisError::Reply(text) => refused(text).doing(doing),
        RedisError::Request(error) => error.write(doing),
    }
}

/// Of a command that only reads.
pub(super) fn unread(error: &RedisError, doing: &str) -> Failure {
    match error {
        RedisError::Reply(text) => refused(text).doing(doing),
        RedisError::Request(error) => error.read(doing),
    }
}

/// An error reply, whose first word is the reason for programs.
pub(super) fn refused(text: &str) -> Failure {
    Failure::no(text.split(' ').next().unwrap_or_default(), values::show(text.trim().as_bytes()))
}

/// In the shapes of RESP2, which has only texts, numbers and arrays.
pub(super) fn plain(reply: &Reply) -> Reply {
    let mut bytes = BytesMut::new();
    reply.encode(Protocol::Resp2, &mut bytes);
    kv_resp::decode(&bytes).ok().flatten().map_or_else(|| reply.clone(), |(plain, _)| plain)
}

/// Of an array; none of anything else.
pub(super) fn items(reply: &Reply) -> &[Reply] {
    if let Reply::Array(items) = reply { items } else { &[] }
}

/// Of a string; none of anything else.
pub(super) fn bytes(reply: &Reply) -> Bytes {
    if let Reply::Status(line) = reply {
        return Bytes::copy_from_slice(line.as_bytes());
    }
    if let Reply::Bulk(bytes) = reply { bytes.clone() } else { Bytes::new() }
}

/// A number that is not negative.
pub(super) fn count(reply: &Reply) -> Option<u64> {
    if let Reply::Integer(number) = reply { u64::try_from(*number).ok() } else { None }
}

/// What SCAN and its kin answer: the cursor unless this is the end, and what was found.
pub(super) fn page(reply: &Reply) -> (Option<Bytes>, Vec<Bytes>) {
    let [cursor, found] = items(reply) else { return (None, Vec::new()) };
    (Some(bytes(cursor)).filter(|cursor| cursor != "0"), items(found).iter().map(bytes).collect())
}

/// The keys of one of our databases, page by page.
pub(super) struct Scan<'a> {
    redis: &'a Redis,
    pattern: Bytes,
    cursor: Option<Bytes>,
}

impl<'a> Scan<'a> {
    pub(super) fn new(redis: &'a Redis, pattern: impl Into<Bytes>) -> Self {
        Self { redis, pattern: pattern.into(), cursor: Some("0".into()) }
    }

    /// The next page that is not empty.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Bytes>>, Failure> {
        while let Some(cursor) = &self.cursor {
            let reply = self.redis.execute(words!["SCAN", cursor, "MATCH", self.pattern, "COUNT", PAGE]).await;
            let (cursor, keys) = page(&plain(&reply.map_err(|error| unread(&error, "list keys"))?));
            self.cursor = cursor;
            if !keys.is_empty() {
                return Ok(Some(keys));
            }
        }
        Ok(None)
    }
}
