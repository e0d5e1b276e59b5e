//! Recognises the replication bookmark: the internal key in which a standby keyspace stores how far it has replicated
//! its primary, and the rows of its undo log.
//!
//! Invariants: the bookmark is neither restored nor exported, since it is valid only in the keyspace where it was
//! written.
//!
//! Not here: how replication changes its content (kv-mirror, `state`).

use bytes::Bytes;
use prost::Message;

use crate::timestamp::Timestamp;

/// The bookmark's key, which is reserved while the keyspace is a standby.
pub const KEY: &[u8] = b"replicate:state";

/// The prefix of the undo log's keys. The first byte hides them from Redis clients, and the hash tag puts them in the
/// bookmark's slot. Their values also start with [`MAGIC`].
pub const UNDO_PREFIX: &[u8] = b"\xffu{replicate:state}";

/// The key that marks a keyspace while a restore into it is unfinished (kv-backup, `resume`). Nodes leave it out of
/// scans and watches. It has the form of an undo row, so that earlier releases neither export nor replicate it.
pub const RESTORE_MARKER_KEY: &[u8] = b"\xffu{replicate:state}restore";

/// Ends [`RESTORE_MARKER_KEY`] and every [`recovery_marker_key`].
pub const MARKER_SUFFIX: &[u8] = b"restore";

/// The prefix of the bookmark's value. It is not valid UTF-8, which distinguishes it from a user's text under the same
/// key in an ordinary keyspace.
pub const MAGIC: &[u8] = b"\xffkvstate1";

/// Ends the bookmark's value in the batches of a rollback, which nodes accept although a quota or disk is full. It is a
/// Protobuf field that readers of the bookmark skip.
pub const ROLLBACK_SUFFIX: &[u8] = b"\x7a\x08rollback";

/// The bookmark's value, after [`MAGIC`].
#[doc(hidden)] // Public for kv-backup and kv-mirror.
#[derive(Clone, PartialEq, Message)]
pub struct StoredState {
    /// The keyspace's ID in the primary cluster.
    #[prost(uint32, tag = "1")]
    pub source: u32,
    /// The random ID of the replicating process.
    #[prost(fixed64, tag = "2")]
    pub owner: u64,
    /// The encoded checkpoint from which replication resumes.
    #[prost(bytes = "vec", tag = "3")]
    pub place: Vec<u8>,
    /// Set during a full comparison: the last compared key, or empty at the start.
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub compared: Option<Bytes>,
    /// Whether some changes from after the checkpoint's timestamp have been applied.
    #[prost(bool, tag = "5")]
    pub is_torn: bool,
    /// The last timestamp at which the whole keyspace was consistent; 0 if it never was.
    #[prost(uint64, tag = "6")]
    pub whole: u64,
    /// The number of the link under which the state was written.
    #[prost(uint64, tag = "7")]
    pub link: u64,
    /// An older build drops this field with its first write, so it cannot leave an outdated log valid.
    #[prost(message, optional, tag = "8")]
    pub undo: Option<UndoLog>,
    /// Whether the compared keys of an etcd keyspace have their leases and versions. An older build drops this too.
    #[prost(bool, tag = "9")]
    pub copies_leases: bool,
    // Tag 15 is taken by `ROLLBACK_SUFFIX`.
}

/// The encoding of [`StoredState::place`].
#[doc(hidden)] // Public for kv-mirror.
#[derive(Clone, PartialEq, Message)]
pub struct StoredCheckpoint {
    /// The copy has every change that was committed up to this timestamp.
    #[prost(uint64, tag = "1")]
    pub reached: u64,
    /// A watch position before every change that the copy lacks.
    #[prost(bytes = "vec", tag = "2")]
    pub position: Vec<u8>,
}

/// The length and validity of a standby's undo log, which leads back to [`StoredState::whole`].
#[doc(hidden)] // Public for kv-mirror.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct UndoLog {
    /// The number of stored segments.
    #[prost(uint32, tag = "1")]
    pub segments: u32,
    /// The size of all segments that were added.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    /// Whether the log covers every write since the keyspace was last consistent. If not, it awaits deletion.
    #[prost(bool, tag = "3")]
    pub is_complete: bool,
}

impl UndoLog {
    /// The value with the longest encoding.
    pub const LARGEST: Self = Self { segments: u32::MAX, bytes: u64::MAX, is_complete: true };
}

/// Returns the timestamp up to which a bookmark's standby has all changes; `None` if it has none under this link.
#[must_use]
pub fn reached(value: &[u8], link: u64) -> Option<Timestamp> {
    let state = StoredState::decode(value.strip_prefix(MAGIC)?).ok().filter(|state| state.link == link)?;
    let reached = StoredCheckpoint::decode(state.place.as_slice()).ok()?.reached;
    (reached > 0).then_some(Timestamp(reached))
}

/// Whether a standby reserves this key for its bookmark or undo log.
#[must_use]
pub fn is_reserved(key: &[u8]) -> bool {
    key == KEY || key.starts_with(UNDO_PREFIX)
}

/// The key that marks a keyspace while its recovery from a mirror's table is unfinished (kv-mirror, `recovery`).
#[must_use]
pub fn recovery_marker_key(database: &str, table_oid: u32) -> Vec<u8> {
    [UNDO_PREFIX, format!("{database}.{table_oid}.").as_bytes(), MARKER_SUFFIX].concat()
}

/// Whether a key marks an unfinished restore or recovery. Nodes leave such keys out of scans and watches.
#[must_use]
pub fn is_marker(key: &[u8]) -> bool {
    key.starts_with(UNDO_PREFIX) && key.ends_with(MARKER_SUFFIX)
}

/// Whether an entry is the bookmark or a row of its undo log.
#[must_use]
pub fn is_bookmark(key: &[u8], value: &[u8]) -> bool {
    is_reserved(key) && value.starts_with(MAGIC)
}
