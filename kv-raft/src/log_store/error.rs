//! Errors from opening and using the Raft log engine.
//!
//! Not here: decoding errors (`codec`).

use std::io;
use std::path::{Path, PathBuf};

use kv_proto::ids::{ReplicaId, ShardId};

use super::record::{ENCRYPTED_FORMAT, FORMAT};
use crate::encryption::KeyId;

/// A failure to open the log directory. Its contents are unchanged.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process, or another engine of this one, has the directory open.
    #[error("log directory {} is in use by another process", .0.display())]
    Locked(PathBuf),
    /// Acknowledged data is missing or corrupt.
    #[error("log directory is damaged at {}: {what}", .file.display())]
    Damaged {
        /// The damaged file, or the directory if no single file is at fault.
        file: PathBuf,
        /// A description of the damage.
        what: String,
    },
    /// The log has an unsupported format.
    #[error(
        "log directory {} has format {found}, but this build supports only formats {FORMAT} and {ENCRYPTED_FORMAT}",
        .dir.display()
    )]
    Format {
        /// The directory.
        dir: PathBuf,
        /// The stored format.
        found: u32,
    },
    /// A segment is encrypted with a storage key that the node does not have.
    #[error("{} needs storage key {key}, which is missing: restore this node's storage keys", .file.display())]
    MissingKey {
        /// The segment.
        file: PathBuf,
        /// The key that its header names.
        key: KeyId,
    },
    /// A segment is intact, but the storage key of its id does not decrypt it.
    #[error("storage key {key} is not the key that encrypted {}: restore this node's storage keys", .file.display())]
    WrongKey {
        /// The segment.
        file: PathBuf,
        /// The key that its header names.
        key: KeyId,
    },
    /// An I/O operation failed.
    #[error("cannot use {}", .path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}

impl OpenError {
    pub(super) fn io(path: &Path) -> impl Fn(io::Error) -> Self + '_ {
        move |source| Self::Io { path: path.to_owned(), source }
    }

    pub(super) fn damaged(file: &Path, what: impl Into<String>) -> Self {
        Self::Damaged { file: file.to_owned(), what: what.into() }
    }
}

/// The start of the text of every [`LogError::Poisoned`]. kv-node's log filter matches it.
pub const LOG_ENGINE_FAILED: &str = "the log engine failed";

/// Why an operation on an open log engine failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LogError {
    /// A write or an fsync failed once; the process must end and recover from disk.
    #[error("{LOG_ENGINE_FAILED} and rejects all writes: {0}")]
    Poisoned(String),
    /// The engine is closed or closing.
    #[error("the log engine is closed")]
    Closed,
    /// The shard's log was destroyed, or never created.
    #[error("this node holds no log of shard {0}")]
    NoLog(ShardId),
    /// The log on disk belongs to another incarnation of the replica; destroy it first.
    #[error("the log of shard {shard} belongs to replica {held}, not {asked}")]
    OtherReplica {
        /// The shard.
        shard: ShardId,
        /// The replica that owns the log.
        held: ReplicaId,
        /// The replica that requested the log.
        asked: ReplicaId,
    },
    /// An append does not continue the log.
    #[error("entry {index} does not continue the log of shard {shard}, whose next index is {next}")]
    Hole {
        /// The shard.
        shard: ShardId,
        /// The entry's index.
        index: u64,
        /// The expected index.
        next: u64,
    },
    /// Entries could not be read back.
    #[error("cannot read the log of shard {shard}: {reason}")]
    Read {
        /// The shard.
        shard: ShardId,
        /// The cause.
        reason: String,
    },
}

impl From<LogError> for io::Error {
    fn from(error: LogError) -> Self {
        Self::other(error)
    }
}
