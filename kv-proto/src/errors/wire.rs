//! Encodes errors as `google.rpc.Status`, either in response headers or as a message within a stream.
//!
//! Invariants:
//! - every status has exactly one `ErrorInfo`, with a reason from [`REASONS`](super::REASONS) and the domain
//!   [`DOMAIN`];
//! - it has a `RetryInfo`, holding the minimum delay, if and only if a retry may help;
//! - it has a `RouteHint` if the request reached a node or shard that does not serve it;
//! - the metadata "outcome" states whether the write may have been applied, and "cause" holds the node's diagnosis, if
//!   any;
//! - errors round-trip unless they are truncated, and a status with an unknown reason becomes
//!   [`ServiceError::Foreign`];
//! - an error's headers always stay below [`HEADERS_BYTES_MAX`], and truncated text is marked as such.
//!
//! Not here: the meaning of each error (errors).

use std::borrow::Cow;
use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use prost_types::Any;
use tonic::{Code, Status};
use tonic_types::pb;

use super::{Explained, Outcome, ServiceError, Violation};
use crate::ids::ShardId;
use crate::pb::v1::{Failure, RouteHint};

/// The domain of every reason.
pub const DOMAIN: &str = "kv.v1";

/// The metadata key of the write's [`Outcome`].
const OUTCOME: &str = "outcome";

/// Full name of the detail that carries a route.
const ROUTE_HINT: &str = "kv.v1.RouteHint";

/// The response header size that every gRPC client accepts. Clients built on the C core (Python, Ruby, PHP, C++) reject
/// larger headers at random, and always from twice this size.
pub const HEADERS_BYTES_MAX: usize = 8 << 10;

/// The limit for the message. It is sent twice: percent-encoded in its own header, which can triple its size, and in
/// the details.
const MESSAGE_BYTES_MAX: usize = 768;

/// The limit for each string in the details.
const TEXT_BYTES_MAX: usize = 512;

/// The limit for all field violations together, and for a route hint in headers.
const DETAIL_BYTES_MAX: usize = 2 << 10;

/// The protobuf framing of one field violation.
const TAG_BYTES: usize = 4;

/// An allowance for tags, lengths, the count of omitted violations, and the standard response headers.
const OVERHEAD_BYTES: usize = 512;

/// The details are sent as base64.
const _: () = assert!(
    3 * MESSAGE_BYTES_MAX + (MESSAGE_BYTES_MAX + DETAIL_BYTES_MAX + 2 * TEXT_BYTES_MAX) * 4 / 3 + OVERHEAD_BYTES
        < HEADERS_BYTES_MAX
);

/// Encodes an error field, either as metadata text or as a separate detail.
pub(super) trait Field {
    fn text(&self) -> Option<String> {
        None
    }
    /// Returns the write's outcome, if this field holds it.
    fn outcome(&self) -> Option<Outcome> {
        None
    }
    /// Returns the minimum retry delay, if this field implies one.
    fn retry_after(&self) -> Option<Duration> {
        None
    }
}

/// Decodes an error field. `read` returns `None` if the field is missing.
pub(super) trait ReadField: Sized {
    fn read(details: &Details<'_>, name: &str) -> Option<Self>;
}

/// The details of a received status.
pub(super) struct Details<'a> {
    rpc: &'a pb::Status,
    info: &'a pb::ErrorInfo,
}

macro_rules! text_fields {
    ($($type:ty: $read:expr;)+) => {
        $(impl Field for $type {
            fn text(&self) -> Option<String> {
                Some(self.to_string())
            }
        }

        impl ReadField for $type {
            fn read(details: &Details<'_>, name: &str) -> Option<Self> {
                let read: fn(&str) -> Option<Self> = $read;
                read(details.info.metadata.get(name)?)
            }
        })+
    };
}

text_fields! {
    String: |text| Some(text.to_owned());
    u64: |text| text.parse().ok();
    ShardId: |text| text.parse().ok().map(ShardId);
}

impl Field for Outcome {
    fn outcome(&self) -> Option<Outcome> {
        Some(*self)
    }
}

impl ReadField for Outcome {
    fn read(details: &Details<'_>, _name: &str) -> Option<Self> {
        match details.info.metadata.get(OUTCOME)?.as_str() {
            "NOT_APPLIED" => Some(Self::NotApplied),
            "UNKNOWN" => Some(Self::Unknown),
            _ => None,
        }
    }
}

impl Field for Duration {
    fn retry_after(&self) -> Option<Duration> {
        Some(*self)
    }
}

impl ReadField for Duration {
    fn read(details: &Details<'_>, _name: &str) -> Option<Self> {
        let delay = detail::<pb::RetryInfo>(details.rpc, "google.rpc.RetryInfo")?.retry_delay?;
        Self::try_from(delay).ok()
    }
}

/// A redirected client may retry immediately.
impl Field for Box<RouteHint> {
    fn retry_after(&self) -> Option<Duration> {
        Some(Duration::ZERO)
    }
}

impl ReadField for Box<RouteHint> {
    fn read(details: &Details<'_>, _name: &str) -> Option<Self> {
        detail::<RouteHint>(details.rpc, ROUTE_HINT).map(Self::new)
    }
}

impl Field for Vec<Violation> {}

impl ReadField for Vec<Violation> {
    fn read(details: &Details<'_>, _name: &str) -> Option<Self> {
        let request: pb::BadRequest = detail(details.rpc, "google.rpc.BadRequest")?;
        Some(request.field_violations.into_iter().map(violation_from_rpc).collect())
    }
}

impl ServiceError {
    /// Encodes the error for a reply within a stream.
    #[must_use]
    pub fn to_failure(&self) -> Failure {
        failure(self, "")
    }

    /// The inverse of [`ServiceError::to_failure`].
    #[must_use]
    pub fn from_failure(failure: Failure) -> Self {
        Explained::from_failure(failure).error
    }

    /// The inverse of `Status::from(error)`.
    #[must_use]
    pub fn from_status(status: &Status) -> Self {
        Explained::from_status(status).error
    }

    /// Returns whether the client's transport produced this error for a broken connection, rather than a node sending
    /// it.
    #[must_use]
    pub fn is_broken_connection(&self) -> bool {
        let breaks = [Code::Unknown, Code::Unavailable, Code::Internal, Code::Cancelled];
        if let Self::Foreign { code, .. } = self { breaks.contains(code) } else { false }
    }
}

impl Explained {
    /// Encodes the error and its cause for a reply within a stream.
    #[must_use]
    pub fn to_failure(&self) -> Failure {
        failure(&self.error, &self.cause)
    }

    /// The inverse of [`Explained::to_failure`].
    #[must_use]
    pub fn from_failure(failure: Failure) -> Self {
        let rpc = pb::Status { code: failure.code, message: failure.message, details: failure.details };
        from_rpc(&rpc)
            .unwrap_or_else(|| ServiceError::Foreign { code: Code::from_i32(rpc.code), message: rpc.message }.into())
    }

    /// The inverse of `Status::from(explained)`.
    #[must_use]
    pub fn from_status(status: &Status) -> Self {
        let foreign = || ServiceError::Foreign { code: status.code(), message: status.message().to_owned() }.into();
        pb::Status::decode(status.details()).ok().and_then(|rpc| from_rpc(&rpc)).unwrap_or_else(foreign)
    }
}

impl From<ServiceError> for Status {
    fn from(error: ServiceError) -> Self {
        Explained::from(error).into()
    }
}

impl From<Explained> for Status {
    fn from(Explained { error, cause }: Explained) -> Self {
        let mut rpc = to_rpc(&error, &cause);
        if let Some(hint) = error.route_hint().filter(|hint| hint.encoded_len() > DETAIL_BYTES_MAX) {
            rpc.details.pop();
            rpc.details.push(any(ROUTE_HINT, &shortened(hint)));
        }
        let details = Bytes::from(rpc.encode_to_vec());
        Self::with_details(Code::from_i32(rpc.code), rpc.message, details)
    }
}

fn failure(error: &ServiceError, cause: &str) -> Failure {
    let rpc = to_rpc(error, cause);
    Failure { code: rpc.code, message: rpc.message, details: rpc.details }
}

fn to_rpc(error: &ServiceError, cause: &str) -> pb::Status {
    let message = if let ServiceError::Foreign { message, .. } = error {
        truncate(message, MESSAGE_BYTES_MAX).into_owned()
    } else {
        truncate(&super::with_cause(error, cause), MESSAGE_BYTES_MAX).into_owned()
    };
    let mut rpc = pb::Status { code: error.code().into(), message, details: vec![] };
    if let ServiceError::Foreign { .. } = error {
        return rpc;
    }
    let fields = error.fields().into_iter().filter_map(|(name, field)| Some((name, field.text()?)));
    let texts = fields.chain((!cause.is_empty()).then(|| ("cause", cause.to_owned())));
    let mut metadata: HashMap<String, String> =
        texts.map(|(key, value)| (key.to_owned(), truncate(&value, TEXT_BYTES_MAX).into_owned())).collect();
    metadata.insert(OUTCOME.to_owned(), error.outcome().to_string());
    let info = pb::ErrorInfo { reason: error.reason().to_owned(), domain: DOMAIN.to_owned(), metadata };
    rpc.details.push(any("google.rpc.ErrorInfo", &info));
    if let Some(delay) = error.retry_after() {
        let retry_delay = prost_types::Duration::try_from(delay).ok();
        rpc.details.push(any("google.rpc.RetryInfo", &pb::RetryInfo { retry_delay }));
    }
    if let ServiceError::Invalid { violations } = error {
        rpc.details.push(any("google.rpc.BadRequest", &pb::BadRequest { field_violations: listed(violations) }));
    }
    // The hint comes last, so that it can be replaced if it does not fit into headers.
    if let Some(hint) = error.route_hint() {
        rpc.details.push(any(ROUTE_HINT, hint));
    }
    rpc
}

/// How releases before feature level 24 reject an add, which they decode as an empty operation.
const UNKNOWN_OPERATION: &str = "is neither put nor delete nor expire";

/// Decodes a status. Returns `None` if its details do not follow this contract.
fn from_rpc(rpc: &pb::Status) -> Option<Explained> {
    let info: pb::ErrorInfo = detail(rpc, "google.rpc.ErrorInfo")?;
    if info.domain != DOMAIN {
        return None;
    }
    let mut error = ServiceError::from_details(&info.reason, &Details { rpc, info: &info })?;
    if matches!(error, ServiceError::Invalid { .. }) && rpc.message.contains(UNKNOWN_OPERATION) {
        let why = "the node does not support adds: upgrade all nodes, then run `kvctl upgrade finish`".to_owned();
        error = ServiceError::Refused { why, force: String::new() };
    }
    Some(error.because(info.metadata.get("cause").cloned().unwrap_or_default()))
}

fn any(name: &str, message: &impl prost::Message) -> Any {
    Any { type_url: format!("type.googleapis.com/{name}"), value: message.encode_to_vec() }
}

fn detail<M: prost::Message + Default>(rpc: &pb::Status, name: &str) -> Option<M> {
    let is_named = |any: &&Any| any.type_url.rsplit('/').next() == Some(name);
    rpc.details.iter().find(is_named).and_then(|any| M::decode(any.value.as_slice()).ok())
}

/// Encodes as many violations as fit. The last one states how many were omitted.
fn listed(violations: &[Violation]) -> Vec<pb::bad_request::FieldViolation> {
    let mut capacity = DETAIL_BYTES_MAX;
    let mut listed: Vec<pb::bad_request::FieldViolation> = Vec::new();
    for Violation { field, description } in violations {
        let field = truncate(field, TEXT_BYTES_MAX).into_owned();
        let description = truncate(description, TEXT_BYTES_MAX);
        let violation =
            pb::bad_request::FieldViolation { field, description: description.into_owned(), ..Default::default() };
        let Some(left) = capacity.checked_sub(violation.encoded_len() + TAG_BYTES) else { break };
        capacity = left;
        listed.push(violation);
    }
    let more = violations.len() - listed.len();
    if let Some(last) = listed.last_mut().filter(|_| more > 0) {
        last.description.push_str(&format!(" (and {more} more violations)"));
    }
    listed
}

fn violation_from_rpc(violation: pb::bad_request::FieldViolation) -> Violation {
    Violation { field: violation.field, description: violation.description }
}

/// Shrinks a hint to fit into headers: keeps only its `shard`, or nothing if that shard's bounds are too long.
fn shortened(hint: &RouteHint) -> RouteHint {
    let alone = RouteHint { shard: hint.shard.clone(), current: vec![] };
    if alone.encoded_len() > DETAIL_BYTES_MAX { RouteHint::default() } else { alone }
}

/// Truncates `text` to `bytes_max`, including a note with its original length.
fn truncate(text: &str, bytes_max: usize) -> Cow<'_, str> {
    if text.len() <= bytes_max {
        return text.into();
    }
    let note = format!("… ({} bytes in all)", text.len());
    let mut end = bytes_max.saturating_sub(note.len());
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    let (begin, _) = text.split_at(end);
    format!("{begin}{note}").into()
}
