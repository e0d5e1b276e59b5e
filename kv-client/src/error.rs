//! The error that a request returns to the application after all retries.
//!
//! Invariants: [`Error::outcome`] is [`Outcome::NotApplied`] only if no attempt of the write can have been applied.
//!
//! Not here: errors of one attempt (`connection`) and the retry rules (`retry`).

use std::time::Duration;

use kv_proto::errors as wire;
use kv_proto::errors::Outcome;
use kv_proto::words::limit;

use crate::connection::{CallError, CallFailure, ConnectionError};
use crate::service_error::ServiceError;

/// The result of a request.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The final error of a request.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// The cluster returned an error that a retry would not change, or the client detected that error before sending.
    #[error("{error}")]
    Service {
        /// The cluster's error.
        error: ServiceError,
        /// Whether any attempt may have been applied.
        outcome: Outcome,
        /// The number of attempts.
        attempts: u32,
    },
    /// A node did not answer, and sending again might apply the request twice. Also ends a watch that finds only
    /// servers of an unknown CA.
    #[error("{error}")]
    Connection {
        /// The connection error.
        error: ConnectionError,
        /// Whether any attempt may have been applied.
        outcome: Outcome,
        /// The number of attempts.
        attempts: u32,
    },
    /// The request timed out, or a write that may have been applied was sent again for a minute without success. A
    /// later attempt could be applied twice, because shards may forget a session after two minutes.
    #[error("timed out after {} (attempts: {attempts}){}", limit(*timeout), because(last.as_deref()))]
    DeadlineExceeded {
        /// The request's timeout, or that minute.
        timeout: Duration,
        /// The number of attempts.
        attempts: u32,
        /// Whether any attempt may have been applied.
        outcome: Outcome,
        /// The error that kept the request from succeeding.
        last: Option<Box<CallError>>,
    },
    /// An argument or option is invalid.
    #[error("{why}")]
    Usage {
        /// A one-line explanation.
        why: String,
    },
}

fn because(last: Option<&CallError>) -> String {
    last.map(|error| format!(": {error}")).unwrap_or_default()
}

impl Error {
    pub(crate) fn usage(why: impl Into<String>) -> Self {
        Self::Usage { why: why.into() }
    }

    /// Returns a service error that the client detected without sending a request.
    pub(crate) fn foreseen(error: impl Into<ServiceError>) -> Self {
        Self::Service { error: error.into(), outcome: Outcome::NotApplied, attempts: 0 }
    }

    /// Marks the error of a read-only request as not applied.
    pub(crate) fn of_no_write(self) -> Self {
        self.with_outcome(Outcome::NotApplied)
    }

    pub(crate) fn with_outcome(mut self, new: Outcome) -> Self {
        match &mut self {
            Self::Service { outcome, .. }
            | Self::Connection { outcome, .. }
            | Self::DeadlineExceeded { outcome, .. } => *outcome = new,
            Self::Usage { .. } => {}
        }
        self
    }

    pub(crate) fn from_call(error: CallFailure, outcome: Outcome, attempts: u32) -> Self {
        match error {
            CallFailure::Service(received) => Self::Service { error: received.into(), outcome, attempts },
            CallFailure::Connection(error) => Self::Connection { error, outcome, attempts },
        }
    }

    /// Returns whether the write may have been applied. Always [`Outcome::NotApplied`] for a read.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Service { outcome, .. }
            | Self::Connection { outcome, .. }
            | Self::DeadlineExceeded { outcome, .. } => *outcome,
            Self::Usage { .. } => Outcome::NotApplied,
        }
    }

    /// Returns whether the error is transient, so that a background task retries without reporting it. That excludes an
    /// untrusted certificate, which kvctl's long-running commands report and retry.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Connection { error, .. } => !error.is_untrusted(),
            Self::DeadlineExceeded { .. } => true,
            Self::Service { error, .. } => error.retry_after().is_some(),
            Self::Usage { .. } => false,
        }
    }

    /// Returns the cluster's last error, if the cluster responded.
    #[must_use]
    pub fn service(&self) -> Option<&ServiceError> {
        match self {
            Self::Service { error, .. } => Some(error),
            Self::DeadlineExceeded { last, .. } => match last.as_deref() {
                Some(CallError::Service(error)) => Some(error),
                Some(CallError::Connection(_)) | None => None,
            },
            Self::Connection { .. } | Self::Usage { .. } => None,
        }
    }

    /// Returns whether a watch cannot resume because its position was compacted or belongs to another cluster. Start a
    /// new watch, then read the keys again.
    #[must_use]
    pub fn is_position_collected(&self) -> bool {
        self.service().is_some_and(|error| matches!(error.latest().error, wire::ServiceError::PositionCollected { .. }))
    }

    /// Whether the client has no valid credentials: a node refused them and no other token could be loaded.
    #[must_use]
    pub fn is_unauthenticated(&self) -> bool {
        self.service().is_some_and(|error| error.code() == tonic::Code::Unauthenticated)
    }

    /// Returns the number of attempts.
    #[must_use]
    pub fn attempts(&self) -> u32 {
        match self {
            Self::Service { attempts, .. }
            | Self::Connection { attempts, .. }
            | Self::DeadlineExceeded { attempts, .. } => *attempts,
            Self::Usage { .. } => 0,
        }
    }
}
