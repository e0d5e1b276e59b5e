//! HTTP error responses as RFC 9457 problem details, extended with the reason and outcome of the gRPC error.

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use kv_client::OutOfBounds;
use kv_net::http::origin::OriginError;
use kv_proto::errors::{Explained, Outcome, ServiceError};
use kv_view::entries::{EntryView, KeyView};
use schemars::JsonSchema;
use serde::Serialize;
use tonic::Code;

/// Maps gRPC field names to their REST names in validation errors.
const RENAMED: [(&str, &str); 9] = [
    ("header.keyspace", "keyspace"),
    ("page_size", "limit"),
    ("expiry.after_ms", "ttl"),
    (".add.", "."),
    ("new_value", "value"),
    ("condition.key", "key"),
    ("start.after_timestamp", "after_version"),
    ("start.after", "from"),
    ("start.", ""),
];

/// An HTTP error response.
#[derive(Clone, Debug)]
pub struct Problem(pub(crate) Box<Details>);

/// Problem details, as defined by RFC 9457.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
#[schemars(rename = "Problem")]
pub(crate) struct Details {
    pub(crate) status: u16,
    pub(crate) title: &'static str,
    /// A human-readable description of the error and its remedy.
    pub(crate) detail: String,
    /// A machine-readable error code, such as NO_LEADER.
    pub(crate) reason: &'static str,
    /// NOT_APPLIED, or UNKNOWN if the change may have been applied despite the error.
    outcome: String,
    /// The minimum time to wait before retrying.
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_ms: Option<u64>,
    /// For INVALID_REQUEST: the invalid fields.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) fields: Vec<String>,
    /// For CONDITION_FAILED: the index of the first condition that failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) failed_condition: Option<u32>,
    /// For CONDITION_FAILED: the key's current state, or null if it does not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) current: Option<Option<EntryView>>,
    /// For OUT_OF_BOUNDS: the first add whose sum would have been outside its bounds.
    #[serde(skip_serializing_if = "Option::is_none")]
    bound_violation: Option<BoundViolation>,
    /// For a range deletion that failed midway: at least this many keys were deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    deleted: Option<u64>,
    /// The error of the gRPC call, if one failed.
    #[serde(skip)]
    pub(crate) cause: Option<ServiceError>,
}

/// The add that refused a batch.
#[derive(Clone, Debug, Serialize, JsonSchema)]
struct BoundViolation {
    #[serde(flatten)]
    key: KeyView,
    /// The add's index among all operations of the batch.
    operation: usize,
    /// The counter's value before this add, in decimal.
    current: String,
}

/// Error reasons that have no gRPC equivalent.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Reason {
    UnknownHost,
    CrossOrigin,
    NoRoute,
    KeyNotFound,
    Method,
    BodyLate,
    ConditionFailed,
    OutOfBounds,
    TooLarge,
    MediaType,
}

impl Reason {
    pub(crate) fn with(self, detail: impl Into<String>) -> Problem {
        let (status, reason) = match self {
            Self::UnknownHost => (StatusCode::FORBIDDEN, "UNKNOWN_HOST"),
            Self::CrossOrigin => (StatusCode::FORBIDDEN, "CROSS_ORIGIN"),
            Self::NoRoute => (StatusCode::NOT_FOUND, "NO_ROUTE"),
            Self::KeyNotFound => (StatusCode::NOT_FOUND, "KEY_NOT_FOUND"),
            Self::Method => (StatusCode::METHOD_NOT_ALLOWED, "METHOD_NOT_ALLOWED"),
            Self::BodyLate => (StatusCode::REQUEST_TIMEOUT, "BODY_LATE"),
            Self::ConditionFailed => (StatusCode::PRECONDITION_FAILED, "CONDITION_FAILED"),
            Self::OutOfBounds => (StatusCode::PRECONDITION_FAILED, "OUT_OF_BOUNDS"),
            Self::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "TOO_LARGE"),
            Self::MediaType => (StatusCode::UNSUPPORTED_MEDIA_TYPE, "MEDIA_TYPE"),
        };
        Problem::new(status, reason, detail.into(), Outcome::NotApplied)
    }
}

/// Returns a validation error for one field.
pub(crate) fn invalid(field: impl Into<String>, description: impl Into<String>) -> Problem {
    ServiceError::invalid(field, description).into()
}

/// Returns the error for a request that the state of the cluster or of a key does not allow.
pub(crate) fn refused(why: impl Into<String>) -> Problem {
    ServiceError::Refused { why: why.into(), force: String::new() }.into()
}

impl Problem {
    fn new(status: StatusCode, reason: &'static str, detail: String, outcome: Outcome) -> Self {
        let title = status.canonical_reason().unwrap_or_default();
        let outcome = outcome.to_string();
        Self(Box::new(Details { status: status.as_u16(), title, detail, reason, outcome, ..Details::default() }))
    }

    /// Converts the last error of a request. `outcome` covers all attempts.
    pub(crate) fn of(mut explained: Explained, outcome: Outcome) -> Self {
        let mut fields = Vec::new();
        if let ServiceError::Invalid { violations } = &mut explained.error {
            for violation in violations {
                violation.field =
                    RENAMED.iter().fold(violation.field.clone(), |field, (theirs, ours)| field.replace(theirs, ours));
                fields.push(violation.field.clone());
            }
        }
        let reason = Some(explained.error.reason()).filter(|reason| !reason.is_empty()).unwrap_or("TRANSPORT");
        let mut problem = Self::new(
            status(&explained.error, outcome),
            reason,
            explained.to_string().replace("--force ", "force="),
            outcome,
        );
        problem.0.retry_after_ms = explained.error.retry_after().and_then(|after| after.as_millis().try_into().ok());
        problem.0.fields = fields;
        problem.0.cause = Some(explained.error);
        problem
    }

    /// Adds the progress of a range deletion to the error of its failed step.
    pub(crate) fn after_deleting(mut self, deleted: u64) -> Self {
        if deleted > 0 {
            self.0.deleted = Some(deleted);
            self.0.outcome = Outcome::Unknown.to_string();
            self.0.detail += &format!(" (keys already deleted: at least {deleted}; repeat the request for the rest)");
        }
        self
    }

    /// Marks the error of a write that an earlier request with the same idempotency key may have applied. A transient
    /// error says nothing about that request.
    pub(crate) fn with_idempotency_key(mut self) -> Self {
        let is_transient = self.status().is_server_error()
            || self.status() == StatusCode::TOO_MANY_REQUESTS
            || matches!(self.0.cause, Some(ServiceError::StaleRoute { .. }));
        if is_transient {
            self.0.outcome = Outcome::Unknown.to_string();
        }
        self
    }

    pub(crate) fn status(&self) -> StatusCode {
        StatusCode::from_u16(self.0.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }
}

fn status(error: &ServiceError, outcome: Outcome) -> StatusCode {
    match error.code() {
        Code::Internal | Code::DataLoss | Code::Ok => StatusCode::INTERNAL_SERVER_ERROR,
        _ if outcome == Outcome::Unknown && !matches!(error, ServiceError::SessionStale { .. }) => {
            StatusCode::GATEWAY_TIMEOUT
        }
        _ if matches!(error, ServiceError::ReadOnly { .. }) => StatusCode::INSUFFICIENT_STORAGE,
        Code::InvalidArgument => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted | Code::FailedPrecondition => StatusCode::CONFLICT,
        Code::OutOfRange => StatusCode::GONE,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unimplemented | Code::Unknown => {
            StatusCode::SERVICE_UNAVAILABLE
        }
    }
}

impl From<ServiceError> for Problem {
    fn from(error: ServiceError) -> Self {
        let outcome = error.outcome();
        Self::of(error.into(), outcome)
    }
}

impl From<OutOfBounds> for Problem {
    fn from(error: OutOfBounds) -> Self {
        let mut problem = Reason::OutOfBounds.with(error.to_string());
        let OutOfBounds { key, operation, current, .. } = error;
        problem.0.bound_violation =
            Some(BoundViolation { key: KeyView::of(&key), operation, current: current.to_string() });
        problem
    }
}

impl From<OriginError> for Problem {
    fn from(error: OriginError) -> Self {
        let reason = match error {
            OriginError::UnknownHost(_) => Reason::UnknownHost,
            OriginError::CrossOrigin => Reason::CrossOrigin,
        };
        reason.with(error.to_string())
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let body = serde_json::to_string(&self.0).unwrap_or_default() + "\n";
        let mut response = (self.status(), [(CONTENT_TYPE, "application/problem+json")], body).into_response();
        if let Some(after_ms) = self.0.retry_after_ms {
            response.headers_mut().insert(RETRY_AFTER, after_ms.div_ceil(1000).into());
        }
        if self.status() == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kv_proto::ids::ShardId;

    use super::*;

    #[test]
    fn a_transient_error_does_not_deny_that_an_idempotency_key_was_applied() {
        let keyed = |problem: Problem| {
            let problem = problem.with_idempotency_key();
            (problem.status().as_u16(), problem.0.outcome)
        };
        let locked = ServiceError::Locked { shard: ShardId(3), retry_after: Duration::ZERO };
        assert_eq!(keyed(locked.into()), (503, Outcome::Unknown.to_string()));
        assert_eq!(keyed(ServiceError::Yielded { began: 7 }.into()), (409, Outcome::NotApplied.to_string()));
        assert_eq!(keyed(invalid("key", "is empty")), (400, Outcome::NotApplied.to_string()));
    }
}
