//! The one key of a keyspace that is none of its users' data: it says how far the keyspace has followed one of another cluster.
//!
//! Invariants: it is neither restored nor exported, since it is true only where it was written.
//!
//! Not here: what it holds (kv-mirror, state).

/// No user's key may be this one while the keyspace follows.
pub const KEY: &[u8] = b"replicate:state";

/// The value begins so. In a keyspace that follows nobody users may have a key of that name, and no text begins like this.
pub const MAGIC: &[u8] = b"\xffkvstate1";

/// Whether an entry is the bookmark.
#[must_use]
pub fn is_bookmark(key: &[u8], value: &[u8]) -> bool {
    key == KEY && value.starts_with(MAGIC)
}
