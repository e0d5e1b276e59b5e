//! Percent-encoding and query parsing on bytes, because keys need not be UTF-8.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// Decodes a path segment.
pub(crate) fn decode(part: &str) -> Vec<u8> {
    percent_decode_str(part).collect()
}

/// Encodes bytes for a path or a query.
pub(crate) fn encode(bytes: impl AsRef<[u8]>) -> String {
    percent_encode(bytes.as_ref(), RESERVED).to_string()
}

/// The relative reference from a request's path to the node's root, as in `../`.
///
/// All links and redirects begin with it. They therefore work below a proxy's path prefix, and no forwarded header can
/// alter them.
pub(crate) fn root(uri: &axum::http::Uri) -> String {
    "../".repeat(uri.path().matches('/').count().saturating_sub(1))
}

/// Returns the decoded name and value of each query parameter.
pub(crate) fn query(uri: &axum::http::Uri) -> Vec<(String, Vec<u8>)> {
    let pairs = uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
    let pair = |(name, value): (&str, &str)| {
        (String::from_utf8_lossy(&decode(name)).into_owned(), decode(&value.replace('+', " ")))
    };
    pairs.map(|text| pair(text.split_once('=').unwrap_or((text, "")))).collect()
}
