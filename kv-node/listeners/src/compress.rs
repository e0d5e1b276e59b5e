//! Compresses the gRPC responses of the key-value service for clients that ask for it.
//!
//! Invariants: other services are never compressed, because their responses may hold secrets; a caller that is not
//! authenticated gets no compression, which also keeps it from compressing requests that `decompress` would refuse.
//!
//! Not here: the memory budget (`unsent`), to which a response stays charged with its uncompressed size.

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue};
use axum::response::Response;
use kv_net::compression::grpc::{ENCODING, RESPONSE_ENCODING, compress_body};
use kv_net::compression::{Compression, Compressor, Encoding};
use kv_node_state::node::NodeShared;
use kv_raft::metrics::CompressionMetrics;

use super::decompress::ACCEPT_ENCODING;
use super::gate;

/// Returns the format in which to compress the response to this request, if any.
pub(super) fn negotiate(shared: &NodeShared, request: &Request) -> Option<Encoding> {
    let encoding = requested(request.headers())?;
    let is_allowed = shared.config.compression != Compression::Off
        && request.uri().path().starts_with("/kv.v1.KvService/")
        && gate::is_authenticated(shared, request);
    is_allowed.then_some(encoding)
}

/// Returns the format that the client asks for, unless its `grpc-accept-encoding` omits that format. Its gRPC library
/// would fail the call on such a response, even after a write was applied.
fn requested(headers: &HeaderMap) -> Option<Encoding> {
    let encoding = Encoding::named(headers.get(RESPONSE_ENCODING)?.as_bytes())?;
    let lists = headers.get_all(ACCEPT_ENCODING).into_iter().filter_map(|list| list.to_str().ok());
    let is_listed = lists.flat_map(|list| list.split(',')).any(|name| name.trim() == encoding.name());
    (is_listed || !headers.contains_key(ACCEPT_ENCODING)).then_some(encoding)
}

/// Compresses the large messages of a response.
pub(super) fn response(mut response: Response, encoding: Encoding, metrics: &CompressionMetrics) -> Response {
    if response.body().is_end_stream() {
        return response;
    }
    response.headers_mut().insert(ENCODING, HeaderValue::from_static(encoding.name()));
    response.map(|body| Body::new(compress_body(body, Compressor::new(encoding, Compression::Eager), metrics.clone())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format_for(asked: &'static str, accepted: &[&'static str]) -> Option<Encoding> {
        let mut headers = HeaderMap::new();
        headers.insert(RESPONSE_ENCODING, HeaderValue::from_static(asked));
        for list in accepted {
            headers.append(ACCEPT_ENCODING, HeaderValue::from_static(list));
        }
        requested(&headers)
    }

    #[test]
    fn a_format_is_used_only_if_the_library_of_the_client_can_read_it() {
        // The lists of grpcio, grpc-js, and grpc-go or grpc-java.
        for list in ["identity, deflate, gzip", "identity,deflate,gzip", "gzip"] {
            assert!(matches!(format_for("gzip", &[list]), Some(Encoding::Gzip)), "{list}");
            assert!(format_for("zstd", &[list]).is_none(), "{list}");
        }
        for lists in [&["zstd,identity"][..], &["gzip", "zstd"], &[]] {
            assert!(matches!(format_for("zstd", lists), Some(Encoding::Zstd)), "{lists:?}");
        }
        assert!(format_for("gzip", &["identity"]).is_none() && format_for("snappy", &["snappy"]).is_none());
    }
}
