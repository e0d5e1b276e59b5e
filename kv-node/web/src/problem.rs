//! Errors as RFC 9457 has them, with the reason and the outcome that gRPC tells.

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use kv_proto::errors::{Explained, Outcome, ServiceError};
use kv_view::entries::EntryView;
use schemars::JsonSchema;
use serde::Serialize;
use tonic::Code;

/// Fields that gRPC calls otherwise.
const RENAMED: [(&str, &str); 7] = [
    ("header.keyspace", "keyspace"),
    ("page_size", "limit"),
    ("expiry.after_ms", "ttl"),
    ("new_value", "value"),
    ("condition.key", "key"),
    ("start.after", "from"),
    ("start.", ""),
];

/// Why a request failed.
#[derive(Clone, Debug)]
pub struct Problem(pub(crate) Box<Details>);

/// Why a request failed, as RFC 9457 has it.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
#[schemars(rename = "Problem")]
pub(crate) struct Details {
    pub(crate) status: u16,
    pub(crate) title: &'static str,
    /// What is wrong and what to do, for people.
    pub(crate) detail: String,
    /// The same for programs, as in NO_LEADER.
    pub(crate) reason: &'static str,
    /// NOT_APPLIED, or UNKNOWN if a change may have been made all the same.
    outcome: String,
    /// Least time until sending again may help.
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_ms: Option<u64>,
    /// Of INVALID_REQUEST: those at fault.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    fields: Vec<String>,
    /// Of CONDITION_FAILED: the position of the first that does not hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) failed_condition: Option<u32>,
    /// Of CONDITION_FAILED: its key as it is, null if that does not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) current: Option<Option<EntryView>>,
}

/// What only HTTP has.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Reason {
    UnknownHost,
    CrossOrigin,
    NoRoute,
    KeyNotFound,
    Method,
    BodyLate,
    ConditionFailed,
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
            Self::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "TOO_LARGE"),
            Self::MediaType => (StatusCode::UNSUPPORTED_MEDIA_TYPE, "MEDIA_TYPE"),
        };
        Problem::new(status, reason, detail.into(), Outcome::NotApplied)
    }
}

/// One field at fault.
pub(crate) fn invalid(field: impl Into<String>, description: impl Into<String>) -> Problem {
    ServiceError::invalid(field, description).into()
}

impl Problem {
    fn new(status: StatusCode, reason: &'static str, detail: String, outcome: Outcome) -> Self {
        let (title, outcome) = (status.canonical_reason().unwrap_or_default(), outcome.to_string());
        Self(Box::new(Details { status: status.as_u16(), title, detail, reason, outcome, ..Details::default() }))
    }

    /// The last error of a request, with what became of it over all attempts.
    pub(crate) fn of(mut told: Explained, outcome: Outcome) -> Self {
        let mut fields = Vec::new();
        if let ServiceError::Invalid { violations } = &mut told.error {
            for violation in violations {
                violation.field =
                    RENAMED.iter().fold(violation.field.clone(), |field, (theirs, ours)| field.replace(theirs, ours));
                fields.push(violation.field.clone());
            }
        }
        let reason = Some(told.error.reason()).filter(|reason| !reason.is_empty()).unwrap_or("TRANSPORT");
        let mut problem =
            Self::new(status(&told.error, outcome), reason, told.to_string().replace("--force ", "force="), outcome);
        problem.0.retry_after_ms = told.error.retry_after().and_then(|after| after.as_millis().try_into().ok());
        problem.0.fields = fields;
        problem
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
