//! Recognises the replication bookmark: the internal key in which a standby keyspace stores how far it has replicated
//! its primary, and the rows of its undo log.
//!
//! Invariants: the bookmark is neither restored nor exported, since it is valid only in the keyspace where it was
//! written.
//!
//! Not here: its content (kv-mirror, `state`).

/// The bookmark's key, which is reserved while the keyspace is a standby.
pub const KEY: &[u8] = b"replicate:state";

/// The prefix of the undo log's keys. The first byte hides them from Redis clients, and the hash tag puts them in the
/// bookmark's slot. Their values also start with [`MAGIC`].
pub const UNDO_PREFIX: &[u8] = b"\xffu{replicate:state}";

/// The key that marks a keyspace while a restore into it is unfinished (kv-backup, `resume`). Nodes leave it out of
/// scans and watches. It has the form of an undo row, so that earlier releases neither export nor replicate it.
pub const RESTORE_MARKER_KEY: &[u8] = b"\xffu{replicate:state}restore";

/// The prefix of the bookmark's value. It is not valid UTF-8, which distinguishes it from a user's text under the same
/// key in an ordinary keyspace.
pub const MAGIC: &[u8] = b"\xffkvstate1";

/// Ends the bookmark's value in the batches of a rollback, which nodes accept although a quota or disk is full. It is a
/// Protobuf field that readers of the bookmark skip.
pub const ROLLBACK_SUFFIX: &[u8] = b"\x7a\x08rollback";

/// Whether a standby reserves this key for its bookmark or undo log.
#[must_use]
pub fn is_reserved(key: &[u8]) -> bool {
    key == KEY || key.starts_with(UNDO_PREFIX)
}

/// Whether an entry is the bookmark or a row of its undo log.
#[must_use]
pub fn is_bookmark(key: &[u8], value: &[u8]) -> bool {
    is_reserved(key) && value.starts_with(MAGIC)
}
