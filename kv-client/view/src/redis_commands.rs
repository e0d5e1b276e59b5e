//! The Redis commands that kvctl and REST send in place of `Increment` and `DeleteRange`, which nodes refuse in a Redis
//! database.
//!
//! Not here: sending the commands (kvctl, kv-web), and the range of rows to count or delete (`entries`).

use std::iter::once;

use bytes::Bytes;
use kv_proto::redis_rows::user_key;

/// The number of keys in one [`delete`]. Even the longest keys then fit in a request.
pub const DELETE_KEYS_MAX: u16 = 500;

/// Returns a transaction whose last reply is the counter's new value. The TTL applies only if the key is new.
#[must_use]
pub fn increment(key: &[u8], delta: i64, ttl_ms: Option<u64>) -> Vec<Vec<Bytes>> {
    let key = Bytes::copy_from_slice(key);
    let add = vec!["INCRBY".into(), key.clone(), delta.to_string().into()];
    let Some(ttl_ms) = ttl_ms else { return vec![add] };
    vec![vec!["SET".into(), key, "0".into(), "NX".into(), "PX".into(), ttl_ms.to_string().into()], add]
}

/// Returns the command that deletes the keys of these head rows, releases their pages, and replies with their number.
#[must_use]
pub fn delete<'a>(heads: impl Iterator<Item = &'a Bytes>) -> Vec<Bytes> {
    once(Bytes::from("DEL")).chain(heads.filter_map(user_key)).collect()
}
