//! Compresses the gRPC responses of the key-value service for clients that ask for it.
//!
//! Invariants: other services are never compressed, because their responses may hold secrets; a caller that is not
//! authenticated gets no compression, which also keeps it from compressing requests that `decompress` would refuse.
//!
//! Not here: the memory budget (`unsent`), to which a response stays charged with its uncompressed size.

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::HeaderValue;
use axum::response::Response;
use kv_net::compression::grpc::{ENCODING, RESPONSE_ENCODING, compress_body};
use kv_net::compression::{Compression, Compressor, Encoding};
use kv_raft::metrics::CompressionMetrics;

use super::gate;
use crate::node::NodeShared;

/// Returns the format in which to compress the response to this request, if any.
pub(super) fn negotiate(shared: &NodeShared, request: &Request) -> Option<Encoding> {
    let encoding = Encoding::named(request.headers().get(RESPONSE_ENCODING)?.as_bytes())?;
    let is_allowed = shared.config.compression != Compression::Off
        && request.uri().path().starts_with("/kv.v1.KvService/")
        && gate::is_authenticated(shared, request);
    is_allowed.then_some(encoding)
}

/// Compresses the large messages of a response.
pub(super) fn response(mut response: Response, encoding: Encoding, metrics: &CompressionMetrics) -> Response {
    if response.body().is_end_stream() {
        return response;
    }
    response.headers_mut().insert(ENCODING, HeaderValue::from_static(encoding.name()));
    response.map(|body| Body::new(compress_body(body, Compressor::new(encoding, Compression::Eager), metrics.clone())))
}
