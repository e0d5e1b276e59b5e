//! The errors of creating, reading and restoring backups.

use std::io::{self, ErrorKind};

use bytes::Bytes;
use kv_client::{Outcome, ServiceError, Timestamp};

/// Why a backup operation failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// A request to the cluster failed.
    #[error("{doing}: {error}")]
    Cluster {
        /// The operation that failed.
        doing: String,
        /// The client's error.
        error: Box<kv_client::Error>,
    },
    /// A request to the directory or object store failed.
    #[error("{doing}: {}", store_cause(error))]
    Store {
        /// The operation that failed.
        doing: String,
        /// The store's error.
        error: object_store::Error,
    },
    /// The target's address or configuration is invalid.
    #[error("{0}")]
    Target(String),
    /// Files are missing or corrupt.
    #[error("{}", damages.join("\n"))]
    Damaged {
        /// One line per problem, naming the file.
        damages: Vec<String>,
    },
    /// The operation is not possible as requested.
    #[error("{why}")]
    Refused {
        /// The reason.
        why: String,
        /// The suggested remedy; may be empty.
        advice: String,
    },
    /// The backup's snapshot expired before all keys were copied.
    #[error("the snapshot that was being backed up has expired ({0})")]
    TooSlow(Timestamp),
    /// None of a tenant's keys decrypts a value. The message omits the key, because it reaches logs and alerts.
    #[error("keyspace {keyspace} has a value that cannot be decrypted: `kvctl doctor --all-values` lists such keys")]
    Undecryptable {
        /// The keyspace's name.
        keyspace: String,
        /// The first such key.
        key: Bytes,
    },
}

/// The result of a backup operation.
pub type Result<T> = std::result::Result<T, BackupError>;

/// Describes a store's error without the name of the library's type that reported it.
fn store_cause(error: &object_store::Error) -> String {
    if let object_store::Error::Generic { source, .. } = error { source.to_string() } else { error.to_string() }
}

impl BackupError {
    /// Returns whether a write to a directory failed because its disk is full or a disk quota is used up.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        let Self::Store { error: object_store::Error::Generic { source, .. }, .. } = self else { return false };
        let kind = source.downcast_ref::<io::Error>().map(io::Error::kind);
        matches!(kind, Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded))
    }

    /// Returns the message for a user who may see the names of keys.
    #[must_use]
    pub fn with_key_names(&self) -> String {
        let Self::Undecryptable { keyspace, key } = self else { return self.to_string() };
        format!(
            "the value of key \"{}\" in keyspace {keyspace} cannot be decrypted: write the key again or delete it. \
             `kvctl doctor --all-values` lists all such keys",
            key.escape_ascii()
        )
    }

    pub(crate) fn refused(why: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::Refused { why: why.into(), advice: advice.into() }
    }

    pub(crate) fn cluster(doing: impl Into<String>, error: kv_client::Error) -> Self {
        Self::Cluster { doing: doing.into(), error: Box::new(error) }
    }

    pub(crate) fn damaged(damage: impl Into<String>) -> Self {
        Self::Damaged { damages: vec![damage.into()] }
    }
}

/// Returns the error with which a node refuses a request for a keyspace that it does not know.
pub(crate) fn keyspace_not_found(name: &str) -> kv_client::Error {
    let error = ServiceError::KeyspaceNotFound { name: name.to_owned() };
    kv_client::Error::Service { error, outcome: Outcome::NotApplied, attempts: 1 }
}

/// Converts an error to a [`BackupError`] that names the failed operation.
pub(crate) trait ErrorContext<T> {
    fn doing(self, doing: impl FnOnce() -> String) -> Result<T>;
}

impl<T> ErrorContext<T> for kv_client::Result<T> {
    fn doing(self, doing: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|error| BackupError::cluster(doing(), error))
    }
}

impl<T> ErrorContext<T> for object_store::Result<T> {
    fn doing(self, doing: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|error| BackupError::Store { doing: doing(), error })
    }
}
