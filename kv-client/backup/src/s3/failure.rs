//! Classifies a failed request to S3 or to a credential service such as STS as retryable or not, and builds its error
//! message. Does no I/O.
//!
//! Invariant: a message contains no credential. S3 echoes the session token in some error responses, so only their code
//! and their message are kept.

use std::error::Error;
use std::io;

use bytes::Bytes;
use serde::Deserialize;
use tonic::codegen::http::{Response, StatusCode};

/// Error codes that S3 and STS send with a 4xx status although the same request may succeed later.
const TRANSIENT_CODES: [&str; 9] = [
    "BadDigest",
    "ConditionalRequestConflict",
    "IDPCommunicationError",
    "IncompleteBody",
    "OperationAborted",
    "RequestLimitExceeded",
    "RequestTimeout",
    "SlowDown",
    "Throttling",
];

/// The store refuses credentials with these codes after they expired or were revoked.
const STALE_CREDENTIAL_CODES: [&str; 5] =
    ["ExpiredToken", "InvalidAccessKeyId", "InvalidToken", "InvalidTokenId", "TokenRefreshRequired"];

/// How hyper-util describes a failed lookup. Its error type is private.
const DNS_ERROR: &str = "dns error";

const MESSAGE_CHARS_MAX: usize = 400;

/// How a failure is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// No data moved for too long. The next attempt gets more time.
    Stalled,
    /// The host name did not resolve.
    Unresolved,
    /// No connection was established.
    Unreachable,
    Transient,
    /// The store does not accept the request in this form, perhaps because of one header.
    Rejected,
    Permanent,
}

impl Kind {
    /// Whether the same request may succeed later.
    pub(super) fn is_retryable(self) -> bool {
        match self {
            Self::Stalled | Self::Unresolved | Self::Unreachable | Self::Transient => true,
            Self::Rejected | Self::Permanent => false,
        }
    }
}

/// A failed attempt.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct Failure {
    pub(super) kind: Kind,
    pub(super) message: String,
}

impl Failure {
    pub(super) fn permanent(message: impl Into<String>) -> Self {
        Self { kind: Kind::Permanent, message: message.into() }
    }

    /// Puts what was being done before the message.
    pub(super) fn context(self, context: &str) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }

    /// Whether the store rejected a write because of its `Content-MD5` header.
    pub(super) fn rejects_md5(&self) -> bool {
        self.kind == Kind::Rejected
            && (self.message.contains("InvalidDigest") || self.message.to_ascii_lowercase().contains("md5"))
    }

    /// Describes an error of the network, TLS or HTTP with all its causes.
    pub(super) fn of_transport(error: &(dyn Error + 'static)) -> Self {
        let mut parts: Vec<String> = causes(error).map(ToString::to_string).collect();
        parts.dedup();
        // The outermost error of hyper's client names only a phase: "client error (Connect)".
        let of_client = error.downcast_ref::<hyper_util::client::legacy::Error>();
        if parts.len() > 1 && of_client.is_some() {
            parts.remove(0);
        }
        let message = parts.join(": ");
        let advice = match causes(error).find_map(|cause| cause.downcast_ref::<rustls::Error>()) {
            Some(rustls::Error::InvalidCertificate(_)) => {
                "the certificate must be current, name this host, and come from a CA of the system or of AWS_CA_BUNDLE"
            }
            Some(rustls::Error::InvalidMessage(_)) => "if the server does not use TLS, begin its URL with http://",
            Some(_) | None => {
                let inner = causes(error).find_map(|cause| cause.downcast_ref::<Self>());
                let kind = match inner {
                    Some(inner) if inner.kind != Kind::Transient => inner.kind,
                    _ if parts.iter().any(|part| part == DNS_ERROR) => Kind::Unresolved,
                    _ if of_client.is_some_and(hyper_util::client::legacy::Error::is_connect) => Kind::Unreachable,
                    _ => Kind::Transient,
                };
                return Self { kind, message };
            }
        };
        Self::permanent(format!("{message}; {advice}"))
    }
}

/// An error and its causes, including those that an `io::Error` wraps and leaves out of `source`.
pub(super) fn causes<'e>(error: &'e (dyn Error + 'static)) -> impl Iterator<Item = &'e (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| {
        let error: &'e (dyn Error + 'static) = *error;
        match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
            Some(wrapped) => Some(wrapped as &(dyn Error + 'static)),
            None => error.source(),
        }
    })
}

/// A response whose status is not a success.
pub(super) struct ErrorResponse {
    pub(super) status: StatusCode,
    /// Empty if the body has none.
    pub(super) code: String,
    /// The code and the message.
    pub(super) detail: String,
}

/// STS nests the fields in an element `Error`, and container agents send them as JSON.
///
/// The type is not recursive, because quick-xml does not limit the depth and would overflow the stack.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ErrorBody {
    #[serde(alias = "code")]
    code: String,
    #[serde(alias = "message")]
    message: String,
    error: Option<NestedError>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NestedError {
    #[serde(alias = "code")]
    code: String,
    #[serde(alias = "message")]
    message: String,
}

impl ErrorResponse {
    /// `secret` is the token that the request carried.
    pub(super) fn parse(response: &Response<Bytes>, secret: Option<&str>) -> Self {
        let text = String::from_utf8_lossy(response.body());
        let body = quick_xml::de::from_str::<ErrorBody>(&text).ok().or_else(|| serde_json::from_str(&text).ok());
        let ErrorBody { code, message, error } = body.unwrap_or_default();
        let NestedError { code, message } = error.unwrap_or(NestedError { code, message });
        let mut detail = if message.is_empty() { code.clone() } else { format!("{code}: {message}") };
        // Removing a line break after the redaction could join the parts of a token.
        detail.retain(|c| !c.is_control());
        if let Some(secret) = secret.map(str::trim).filter(|secret| !secret.is_empty()) {
            detail = detail.replace(secret, "[redacted]");
        }
        let mut detail: String = detail.chars().take(MESSAGE_CHARS_MAX).collect();
        let status = response.status();
        let region = response.headers().get("x-amz-bucket-region").and_then(|region| region.to_str().ok());
        if let Some(region) = region.filter(|_| status.is_redirection() || code == "AuthorizationHeaderMalformed") {
            detail = format!("{detail} The bucket is in another region: set AWS_REGION={region}");
        }
        Self { status, code, detail }
    }

    pub(super) fn has_stale_credentials(&self) -> bool {
        STALE_CREDENTIAL_CODES.contains(&self.code.as_str())
    }

    pub(super) fn failure(&self) -> Failure {
        let kind = match self.status.as_u16() {
            _ if TRANSIENT_CODES.contains(&self.code.as_str()) => Kind::Transient,
            400 if self.has_stale_credentials() => Kind::Permanent,
            400 | 416 | 501 => Kind::Rejected,
            408 | 429 | 500.. => Kind::Transient,
            _ => Kind::Permanent,
        };
        let separator = if self.detail.is_empty() { "" } else { ": " };
        Failure { kind, message: format!("{}{separator}{}", self.status, self.detail) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(status: u16, body: &'static str) -> Failure {
        let response = Response::builder().status(status).header("x-amz-bucket-region", "eu-west-1");
        ErrorResponse::parse(&response.body(Bytes::from(body)).unwrap(), Some("hidden")).failure()
    }

    #[test]
    fn only_responses_that_may_change_are_retried() {
        let cases = [
            (503, "<Error><Code>SlowDown</Code></Error>", Kind::Transient),
            (502, "<html><body>Bad Gateway<hr></body></html>", Kind::Transient),
            (429, "", Kind::Transient),
            (400, "<Error><Code>RequestTimeout</Code></Error>", Kind::Transient),
            (409, "<Error><Code>ConditionalRequestConflict</Code></Error>", Kind::Transient),
            (400, "<ErrorResponse><Error><Code>Throttling</Code></Error></ErrorResponse>", Kind::Transient),
            (400, "<Error><Code>BadDigest</Code></Error>", Kind::Transient),
            (400, "<Error><Code>IncompleteBody</Code></Error>", Kind::Transient),
            (400, "<Error><Code>ExpiredToken</Code></Error>", Kind::Permanent),
            (501, "<Error><Code>NotImplemented</Code></Error>", Kind::Rejected),
            (400, "<Error><Code>InvalidArgument</Code></Error>", Kind::Rejected),
            (403, "<Error><Code>AccessDenied</Code></Error>", Kind::Permanent),
            (407, "", Kind::Permanent),
        ];
        for (status, body, kind) in cases {
            assert_eq!(failure(status, body).kind, kind, "{status} {body}");
        }
    }

    #[test]
    fn an_error_response_keeps_its_cause_and_loses_the_token() {
        let echo = "<?xml version=\"1.0\"?>\n<Error><Code>ExpiredToken</Code><Message>hidden expired</Message><Token-0>hidden</Token-0></Error>";
        assert_eq!(failure(400, echo).message, "400 Bad Request: ExpiredToken: [redacted] expired");
        assert_eq!(failure(403, r#"{"code":"Denied","message":"no"}"#).message, "403 Forbidden: Denied: no");
        assert_eq!(failure(502, "x-amz-security-token: hidden").message, "502 Bad Gateway");
        assert!(
            failure(301, "<Error><Code>PermanentRedirect</Code></Error>").message.ends_with("AWS_REGION=eu-west-1")
        );
    }

    #[test]
    fn a_token_that_is_echoed_across_lines_is_redacted() {
        let echo = "<Error><Code>InvalidToken</Code><Message>hid\nden</Message></Error>";
        assert_eq!(failure(400, echo).message, "400 Bad Request: InvalidToken: [redacted]");
    }

    #[test]
    fn a_deeply_nested_error_does_not_overflow_the_stack() {
        let nested = ["<Error>", "</Error>"].map(|tag| tag.repeat(30_000)).concat();
        assert_eq!(failure(500, nested.leak()).kind, Kind::Transient);
    }

    #[test]
    fn a_bad_certificate_is_named_and_not_retried() {
        let tls = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
        let failure = Failure::of_transport(&io::Error::other(io::Error::new(io::ErrorKind::InvalidData, tls)));
        assert_eq!((failure.kind, failure.message.matches("UnknownIssuer").count()), (Kind::Permanent, 1));
        assert_eq!(Failure::of_transport(&io::Error::from(io::ErrorKind::ConnectionReset)).kind, Kind::Transient);
    }
}
