//! Runs the parsers of responses without a request, for the fuzz targets in tests/fuzz.

use bytes::Bytes;
use tonic::codegen::http::Response;

use super::failure::ErrorResponse;
use super::providers::{from_json, from_xml};

/// Returns the message for an error response to a request that carried `token`, or `None` if the status is invalid.
pub fn error_message(status: u16, body: &[u8], token: &str) -> Option<String> {
    let response = Response::builder().status(status).body(Bytes::copy_from_slice(body)).ok()?;
    Some(ErrorResponse::parse(&response, Some(token)).failure().message)
}

/// Returns the key ID, the secret key and any session token in a response of STS or of another source of credentials.
pub fn issued_credentials(body: &str) -> Option<Vec<String>> {
    let keys = from_xml(body).or_else(|_| from_json(body)).ok()?.keys;
    Some([&keys.key_id, &keys.secret_key].into_iter().chain(&keys.token).cloned().collect())
}
