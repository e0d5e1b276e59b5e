//! Errors of the data engine, which stores replica data in RocksDB.
//!
//! Invariants: an error is fatal for the replica or the node, unless its variant describes a request for unavailable
//! data or a cancelled read.
//!
//! Not here: refused commands, which are ordinary replies (`command::Reply`).

use std::io;
use std::path::{Path, PathBuf};

use kv_proto::ids::{ReplicaId, ShardId};
use kv_proto::timestamp::Timestamp;

use crate::transaction::TransactionId;

/// A failure to open the data directory. A directory that is in use or was written by a newer build is left unchanged.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process has locked the directory.
    #[error("data directory {} is in use by another process", dir.display())]
    Locked {
        /// The directory.
        dir: PathBuf,
    },
    /// A file is missing, truncated or corrupt.
    #[error("data directory {} is damaged: {what}", dir.display())]
    Damaged {
        /// The directory.
        dir: PathBuf,
        /// RocksDB's description. It names the file, unless the damage is inside a blob file.
        what: String,
    },
    /// Written by another version of this program.
    #[error("data directory {} has format {found}, but this build supports format {known}", dir.display())]
    Format {
        /// The directory.
        dir: PathBuf,
        /// The directory's format.
        found: u32,
        /// The format that this build writes.
        known: u32,
    },
    /// The directory was used at a feature level that this build does not support.
    #[error(
        "data directory {} was used at feature level {found}, but this build supports levels up to {known}: \
         start a newer build",
        dir.display()
    )]
    Level {
        /// The directory.
        dir: PathBuf,
        /// The directory's feature level.
        found: u32,
        /// The highest level that this build supports.
        known: u32,
    },
    /// The directory cannot be read or written.
    #[error("data directory {} cannot be opened", dir.display())]
    Io {
        /// The directory.
        dir: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}

/// Fails if this process may not read one of RocksDB's data files or directories. RocksDB would report that as
/// corruption or a missing file, or notice it only at a later read.
pub(super) fn check_readable(dir: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        let is_data = path.extension().is_some_and(|extension| extension == "sst" || extension == "blob");
        if (is_data || (path.is_dir() && !path.ends_with("lost+found")))
            && let Err(error) = std::fs::File::open(&path)
            && error.kind() == io::ErrorKind::PermissionDenied
        {
            return Err(io::Error::new(error.kind(), format!("{}: {error}", path.display())));
        }
    }
    Ok(())
}

/// Extracts a permission error from the text of a RocksDB error, without RocksDB's guess that a file is corrupt.
pub(super) fn denial_in(text: &str) -> Option<io::Error> {
    ["Permission denied", "Operation not permitted", "Read-only file system"].into_iter().find_map(|denial| {
        let (operation, _) = text.trim_start_matches("Corruption: ").split_once(denial)?;
        Some(io::Error::new(io::ErrorKind::PermissionDenied, format!("{operation}{denial}")))
    })
}

/// The start of the text of every [`DataError::Failed`]. kv-node's log filter matches it.
pub const DATA_ENGINE_FAILED: &str = "data engine failed";

/// Why a read, write or snapshot failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DataError {
    /// The disk failed or a file is damaged. The engine is unusable from then on.
    #[error("{DATA_ENGINE_FAILED}: {0}")]
    Failed(String),
    /// No replica of this shard is held here, or it was destroyed meanwhile.
    #[error("shard {0} has no replica here")]
    NotHeld(ShardId),
    /// The timestamp is older than the retained history.
    #[error("timestamp {asked} is before the oldest readable timestamp, {oldest}")]
    TooOld {
        /// The requested timestamp.
        asked: Timestamp,
        /// The oldest readable timestamp.
        oldest: Timestamp,
    },
    /// The key is outside the replica's range.
    #[error("key {key} is not in this shard")]
    OutsideRange {
        /// The encoded key, escaped.
        key: String,
    },
    /// The shard was split or merged after the view was taken. Retry with a new view.
    #[error("the shard was split or merged during the read")]
    RangeChanged,
    /// These prepared transactions may have committed writes to the keys. Retry after they are resolved.
    #[error("locked by {} unresolved transactions", .0.len())]
    Locked(Vec<TransactionId>),
    /// The read stopped early, because its caller no longer waits for it.
    #[error("the read was cancelled")]
    Cancelled,
    /// The received snapshot does not match its announcement.
    #[error("snapshot refused: {0}")]
    BadSnapshot(String),
}

impl DataError {
    /// Adds the path to an error of a file.
    pub(crate) fn of_file(path: &Path, error: &impl std::error::Error) -> Self {
        Self::Failed(format!("{}: {error}", path.display()))
    }
}

/// A failure to create a replica.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CreateError {
    /// This node holds a replica of the shard already.
    #[error("shard {shard} already has replica {replica} here")]
    Exists {
        /// The shard.
        shard: ShardId,
        /// The replica that is here.
        replica: ReplicaId,
    },
    /// A replica with this id or a higher one was destroyed on this node. Ids are never reused.
    #[error("replica {replica} of shard {shard} is refused: replica {destroyed} was destroyed here")]
    Destroyed {
        /// The shard.
        shard: ShardId,
        /// The requested replica.
        replica: ReplicaId,
        /// The highest replica id destroyed on this node.
        destroyed: ReplicaId,
    },
    /// The disk failed.
    #[error(transparent)]
    Data(#[from] DataError),
}

impl From<DataError> for io::Error {
    fn from(error: DataError) -> Self {
        Self::other(error)
    }
}
