//! Why a backup cannot be made, read or restored.

use kv_client::{Outcome, ServiceError, Timestamp};

/// See the module.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The cluster did not answer a request.
    #[error("{doing}: {error}")]
    Cluster {
        /// What was asked for.
        doing: String,
        /// What it said.
        error: Box<kv_client::Error>,
    },
    /// The store did not do what it was asked for.
    #[error("{doing}: {error}")]
    Store {
        /// What.
        doing: String,
        /// What it said.
        error: object_store::Error,
    },
    /// The target is none.
    #[error("{0}")]
    Target(String),
    /// Files are missing, or are not what was written.
    #[error("{}", damages.join("\n"))]
    Damaged {
        /// A line for each, which names the file.
        damages: Vec<String>,
    },
    /// What was asked for cannot be done.
    #[error("{why}")]
    Refused {
        /// Why.
        why: String,
        /// What to do instead; may be empty.
        advice: String,
    },
    /// The moment that was being read is no longer kept.
    #[error("the cluster no longer keeps the moment that was being backed up ({0})")]
    TooSlow(Timestamp),
}

/// Of everything here.
pub type Result<T> = std::result::Result<T, BackupError>;

impl BackupError {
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

/// Says what failed.
pub(crate) trait Doing<T> {
    fn doing(self, doing: impl FnOnce() -> String) -> Result<T>;
}

impl<T> Doing<T> for kv_client::Result<T> {
    fn doing(self, doing: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|error| BackupError::cluster(doing(), error))
    }
}

impl<T> Doing<T> for object_store::Result<T> {
    fn doing(self, doing: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|error| BackupError::Store { doing: doing(), error })
    }
}
