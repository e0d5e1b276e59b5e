//! Converts decoding failures (malformed protobuf, invalid UTF-8, an oversized message) into the API's documented error
//! code and reason. tonic reports them as `INTERNAL` or `OUT_OF_RANGE` without a reason.
//!
//! Not here: validating decoded requests (`requests::validate`).

use axum::response::Response;
use kv_proto::errors::ServiceError;
use tonic::{Code, Status};

/// Prefixes of the decoder's error messages (tonic 0.14, prost 0.14). A test triggers each.
const DECODER_SAYS: [(Code, &str); 2] = [
    (Code::Internal, "failed to decode Protobuf message"),
    (Code::OutOfRange, "Error, decoded message length too large"),
];

/// Rewrites a response if it is a decoding failure.
pub(super) fn respond(response: Response) -> Response {
    // Only an error that comes before any message has its status among the headers.
    if !response.headers().contains_key("grpc-status") {
        return response;
    }
    match Status::from_header_map(response.headers()) {
        Some(status) if is_of_decoder(&status) => documented(status).into_http(),
        Some(_) | None => response,
    }
}

/// Converts a decoding failure, and returns any other error unchanged.
#[must_use]
pub fn documented(status: Status) -> Status {
    if is_of_decoder(&status) { ServiceError::invalid("request", status.message()).into() } else { status }
}

fn is_of_decoder(status: &Status) -> bool {
    let begins = |(code, says): &(Code, &str)| status.code() == *code && status.message().starts_with(says);
    status.details().is_empty() && DECODER_SAYS.iter().any(begins)
}
