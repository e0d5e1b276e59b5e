//! Constructors of the two errors with which any layer of a node declines a request: `REFUSED` and `NOT_READY`.
//!
//! Not here: converting the errors of replicas and peers (`errors`).

use std::time::Duration;

use kv_proto::errors::ServiceError;

/// Returns the error for a request that the cluster's state does not allow, and that cannot be forced.
pub fn refused(why: impl Into<String>) -> ServiceError {
    refused_unless_forced(why, "")
}

/// Returns the error for a request that failed a safety check, which `--force CHECK` overrides.
pub fn refused_unless_forced(why: impl Into<String>, check: &str) -> ServiceError {
    ServiceError::Refused { why: why.into(), force: check.to_owned() }
}

/// Returns the error for a request that the client should retry after a pause, or at another node.
pub fn not_ready(why: impl Into<String>, retry_after: Duration) -> ServiceError {
    ServiceError::NotReady { why: why.into(), retry_after }
}
