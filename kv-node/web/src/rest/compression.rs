//! Compresses a REST response with gzip if `Accept-Encoding` allows it.
//!
//! Invariants: a streamed body passes unchanged; the ETag stays the key's version, which clients parse. No cache can
//! confuse the two encodings, because no response may be stored.
//!
//! Not here: choosing the routes (`rest`); deciding what is worth compressing (the node).

use axum::body::{HttpBody as _, to_bytes};
use axum::http::HeaderValue;
use axum::http::header::{CONTENT_ENCODING, VARY};
use axum::response::Response;

use crate::call::Call;
use crate::responses;

pub(super) async fn compress(call: &Call, response: Response) -> Response {
    if !call.header("accept-encoding").is_some_and(accepts_gzip) || response.body().size_hint().exact().is_none() {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let plain = to_bytes(body, usize::MAX).await.expect("a body of known length is in memory");
    let compressed = call.shared.node.gzip(&plain).await;
    // The plain body is already charged, so it can be sent even if the account has no room.
    let Some(compressed) = compressed.and_then(|body| responses::hold(call, body.into()).ok()) else {
        return Response::from_parts(head, plain.into());
    };
    head.headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    head.headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
    Response::from_parts(head, compressed.into())
}

/// Returns whether the header names gzip with a weight above zero.
fn accepts_gzip(header: &str) -> bool {
    header.to_ascii_lowercase().split(',').any(|item| {
        let (name, parameter) = item.split_once(';').unwrap_or((item, "q=1"));
        let weight = parameter.trim().strip_prefix("q=").and_then(|weight| weight.parse::<f32>().ok());
        name.trim() == "gzip" && weight.is_some_and(|weight| weight > 0.0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gzip_must_be_named_and_not_excluded() {
        assert!(["gzip", "br, GZip", "gzip ; Q=0.5, zstd"].into_iter().all(accepts_gzip));
        assert!(!["", "identity", "*", "br", "gzip;q=0", "gzip;q=0.000, *", "gzip;q=x"].into_iter().any(accepts_gzip));
    }
}
