//! Errors of a single attempt at one node: an error response, or a failed connection.
//!
//! Not here: the error of a whole request after its retries (`crate::error`).

use std::sync::Arc;
use std::time::Duration;

use kv_net::tls::connector::{NOT_TRUSTED, UNKNOWN_CA};
use kv_proto::errors as wire;
use kv_proto::errors::Outcome;
use kv_proto::phrases::{CIRCUIT_OPEN, CIRCUIT_RETRY};

use crate::service_error::ServiceError;

/// The node answered with an error, or did not answer.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum CallError {
    /// The node returned an error.
    #[error(transparent)]
    Service(#[from] ServiceError),
    /// The node did not respond.
    #[error(transparent)]
    Connection(#[from] ConnectionError),
}

impl CallError {
    /// Returns whether the request, if it was a write, may have been applied.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Service(error) => error.outcome(),
            Self::Connection(error) => error.outcome(),
        }
    }
}

/// Like [`CallError`], with the current service errors, which may gain variants.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum CallFailure {
    /// The node returned an error.
    #[error(transparent)]
    Service(#[from] wire::Explained),
    /// The node did not respond.
    #[error(transparent)]
    Connection(#[from] ConnectionError),
}

impl CallFailure {
    /// Returns whether the request, if it was a write, may have been applied.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Service(received) => received.error.outcome(),
            Self::Connection(error) => error.outcome(),
        }
    }

    /// Returns whether the attempt ran out of time.
    pub(crate) fn is_timeout(&self) -> bool {
        matches!(self, Self::Connection(ConnectionError::TimedOut { .. }))
            || matches!(self.service(), Some(wire::ServiceError::DeadlineExceeded { .. }))
    }

    /// Returns the node's error, if the node responded.
    #[must_use]
    pub fn service(&self) -> Option<&wire::ServiceError> {
        if let Self::Service(received) = self { Some(&received.error) } else { None }
    }
}

impl From<wire::ServiceError> for CallFailure {
    fn from(error: wire::ServiceError) -> Self {
        Self::Service(error.into())
    }
}

impl From<CallFailure> for CallError {
    fn from(failure: CallFailure) -> Self {
        match failure {
            CallFailure::Service(received) => Self::Service(received.into()),
            CallFailure::Connection(error) => Self::Connection(error),
        }
    }
}

/// The reason why a node did not respond.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionError {
    /// The node failed recently, and its circuit breaker is open.
    #[error("node {address} {CIRCUIT_OPEN}{CIRCUIT_RETRY} in {} ms", retry_after.as_millis())]
    CircuitOpen {
        /// The node's address.
        address: Arc<str>,
        /// The minimum delay before a retry.
        retry_after: Duration,
    },
    /// No connection could be made.
    #[error("cannot connect to {address}: {why}")]
    Unreachable {
        /// The node's address.
        address: Arc<str>,
        /// The underlying network error.
        why: String,
    },
    /// The connection broke before the answer came.
    #[error("lost the connection to node {address}: {why}")]
    Lost {
        /// The node's address.
        address: Arc<str>,
        /// The underlying network error.
        why: String,
        /// Whether the request may have reached the node.
        sent: bool,
    },
    /// The deadline passed before the answer came.
    #[error("{address} did not respond in time")]
    TimedOut {
        /// The node's address.
        address: Arc<str>,
        /// Whether the request may have reached the node.
        sent: bool,
    },
    /// The pool was closed.
    #[error("the connection pool is closed")]
    Closed,
}

/// Marks the error of [`ConnectionError::untrusted`]. A variant of its own would break programs that match
/// exhaustively.
const UNTRUSTED: &str =
    "the server's certificate is not trusted, so the cluster may have been replaced: connect a new client with its CA";

/// Marks the error of [`ConnectionError::needs_tls`], for the same reason.
pub(super) const CREDENTIALS_WITHOUT_TLS: &str =
    "refusing to send credentials to another machine without TLS: configure a CA to trust";

/// Marks the error of [`ConnectionError::reauthenticating`], for the same reason.
const REAUTHENTICATING: &str = "the client opens a stream with a new token, because the node answered: ";

impl ConnectionError {
    /// The error of a call on a stream whose token the node has refused, if there is another token to send it with.
    pub(super) fn reauthenticating(address: Arc<str>, refusal: &wire::Explained) -> Self {
        Self::Lost { address, why: format!("{REAUTHENTICATING}{refusal}"), sent: false }
    }

    /// The node's answer, if [`Self::reauthenticating`] made this error.
    pub(crate) fn refusal(&self) -> Option<wire::ServiceError> {
        let Self::Lost { why, .. } = self else { return None };
        why.strip_prefix(REAUTHENTICATING).map(|why| wire::ServiceError::Unauthenticated { why: why.to_owned() })
    }

    /// Returns the error that ends a watch, if `cause` is that no trusted CA has signed the certificate at `address`.
    pub(crate) fn untrusted(address: Arc<str>, cause: &str) -> Option<Self> {
        cause.contains(UNKNOWN_CA).then(|| Self::Unreachable { address, why: format!("{UNTRUSTED} ({cause})") })
    }

    /// Whether [`Self::untrusted`] made this error.
    pub(crate) fn is_untrusted(&self) -> bool {
        matches!(self, Self::Unreachable { why, .. } if why.starts_with(UNTRUSTED))
    }

    /// Returns whether the client did not try to connect, because it has credentials but no CA to trust.
    #[must_use]
    pub fn needs_tls(&self) -> bool {
        matches!(self, Self::Unreachable { why, .. } if why.contains(CREDENTIALS_WITHOUT_TLS))
    }

    /// Returns whether the client rejected the server's certificate, for example for its CA or its host name.
    #[must_use]
    pub fn is_certificate_rejected(&self) -> bool {
        matches!(self, Self::Unreachable { why, .. } | Self::Lost { why, .. } if why.contains(NOT_TRUSTED))
    }

    /// Whether the request may have reached the node.
    #[must_use]
    pub fn sent(&self) -> bool {
        match self {
            Self::Lost { sent, .. } | Self::TimedOut { sent, .. } => *sent,
            Self::CircuitOpen { .. } | Self::Unreachable { .. } | Self::Closed => false,
        }
    }

    /// Returns whether the request, if it was a write, may have been applied.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        if self.sent() { Outcome::Unknown } else { Outcome::NotApplied }
    }
}
