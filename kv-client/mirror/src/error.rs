//! The errors of replication to a standby cluster, of switchover and of failover.

use kv_backup::error::BackupError;
use kv_client::latest::ServiceError;

/// Why a replication operation failed.
#[derive(Debug, thiserror::Error)]
pub enum MirrorError {
    /// A request to one of the clusters failed.
    #[error("{doing}: {error}")]
    Cluster {
        /// The operation that failed.
        doing: String,
        /// The client's error.
        error: Box<kv_client::Error>,
    },
    /// The operation is not possible as requested.
    #[error("{why}")]
    Refused {
        /// The reason.
        why: String,
        /// The suggested remedy; may be empty.
        advice: String,
    },
    /// A precondition does not hold yet. A retry may succeed.
    #[error("{0}")]
    NotYet(String),
    /// Another process has taken over the replication of this keyspace.
    #[error("another process is replicating keyspace {0}")]
    Overtaken(String),
}

/// The result of a replication operation.
pub type Result<T> = std::result::Result<T, MirrorError>;

/// Returns whether a cluster would return the same error for every retry.
fn is_permanent(error: &ServiceError) -> bool {
    matches!(
        error,
        ServiceError::PermissionDenied { .. }
            | ServiceError::Unauthenticated { .. }
            | ServiceError::ClusterMismatch { .. }
            | ServiceError::Refused { .. }
            | ServiceError::Invalid { .. }
    )
}

impl MirrorError {
    /// Returns whether the error is transient, as when a cluster is unreachable or a node restarts. Unlike the client,
    /// replication also waits for a keyspace that is missing or closed.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Cluster { error, .. } => error.service().is_none_or(|error| !is_permanent(&error.latest().error)),
            Self::Overtaken(_) | Self::NotYet(_) => true,
            Self::Refused { .. } => false,
        }
    }

    /// The released name of [`Self::is_transient`].
    #[doc(hidden)]
    #[must_use]
    pub fn is_passing(&self) -> bool {
        self.is_transient()
    }

    /// Whether the client of one of the clusters has no valid credentials.
    #[must_use]
    pub fn is_unauthenticated(&self) -> bool {
        matches!(self, Self::Cluster { error, .. } if error.is_unauthenticated())
    }

    pub(crate) fn refused(why: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::Refused { why: why.into(), advice: advice.into() }
    }

    /// Returns whether a cluster refused the request because of its current state.
    pub(crate) fn is_refused(&self) -> bool {
        let Self::Cluster { error, .. } = self else { return false };
        error.service().is_some_and(|error| matches!(error.latest().error, ServiceError::Refused { .. }))
    }

    /// Returns whether the primary has compacted changes that the standby has not received.
    pub(crate) fn is_gap(&self) -> bool {
        matches!(self, Self::Cluster { error, .. } if error.is_position_collected())
    }
}

impl From<BackupError> for MirrorError {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Cluster { doing, error } => Self::Cluster { doing, error },
            BackupError::Refused { why, advice } => Self::Refused { why, advice },
            BackupError::Store { .. }
            | BackupError::Target(_)
            | BackupError::Damaged { .. }
            | BackupError::Undecryptable { .. }
            | BackupError::TooSlow(_) => Self::refused(error.to_string(), ""),
        }
    }
}

/// Converts a client error to a [`MirrorError`] that names the failed operation.
pub(crate) trait ErrorContext<T> {
    fn doing(self, doing: impl FnOnce() -> String) -> Result<T>;
}

impl<T> ErrorContext<T> for kv_client::Result<T> {
    fn doing(self, doing: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|error| MirrorError::Cluster { doing: doing(), error: Box::new(error) })
    }
}
